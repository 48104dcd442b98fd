"""Each criterion on both sides of its threshold."""

import numpy as np
import pytest

from shoal.papers.reproduce.dynamic.quadratic import LossResponse
from shoal.papers.reproduce.paper import ClaimVerdict, load_paper
from tests.reproduce.support import shown

PAPER = load_paper("dynamic")
PEAKS = {
    "linear": 7.99,
    "ramp_8": 2.86,
    "ramp_8r": 1.02,
    "drop": 1.0,
    "symmetric": 12.6,
    "update_variance": 210.4,
}
PLACES = {
    "linear": (1, 16, "linear, at once"),
    "ramp_8": (1, 16, "T=8"),
    "ramp_8r": (1, 16, "T=8r"),
    "drop": (16, 1, "linear, at once"),
    "symmetric": (16, 1, "T=128"),
}


def by_id(claims):
    return {claim.id: claim for claim in claims}


def judge_quadratic(peaks):
    found = {
        at: LossResponse([peaks[name]], peaks["update_variance"], rates=[])
        for name, at in PLACES.items()
    }
    return [PAPER.claims[f"T{n}"].judge(found) for n in range(1, 7)]


@pytest.mark.parametrize(
    ("claim", "field", "inside", "outside"),
    [
        ("T1", "linear", 7.0, 6.999),
        ("T2", "ramp_8", 2.0, 1.999),
        ("T2", "ramp_8", 3.5, 3.501),
        ("T3", "ramp_8r", 1.05, 1.0501),
        ("T4", "update_variance", 210.4 * 1.0199, 210.4 * 1.0201),
        ("T4", "update_variance", 210.4 * 0.9801, 210.4 * 0.9799),
        ("T5", "drop", 1.01, 1.0101),
        ("T6", "symmetric", 10.0, 9.999),
        ("T1", "linear", 7.0, float("nan")),
        ("T3", "ramp_8r", 1.0, float("nan")),
    ],
)
def test_quadratic_thresholds(claim: str, field: str, inside: float, outside: float) -> None:
    for value, verdict in ((inside, ClaimVerdict.SHOWN), (outside, ClaimVerdict.NOT_SHOWN)):
        claims = by_id(judge_quadratic(PEAKS | {field: value}))
        assert claims[claim].verdict is verdict
        others = [other.verdict for id, other in claims.items() if id != claim]
        assert set(others) == {ClaimVerdict.SHOWN}


def full(value: float, seeds: int = 16) -> np.ndarray:
    return np.full(seeds, value)


def runs(**changes: np.ndarray):
    base = {
        "static": 97.4,
        "linear": 95.9,
        "dynamic": 97.4,
        "linear_spike": 0.8,
        "dynamic_spike": 0.1,
        "short_none": 50.0,
    }
    own = {name: full(value) for name, value in base.items()} | changes
    return {
        "static 1x": {"accuracy": own["static"]},
        "linear, at once": {"accuracy": own["linear"], "spike": own["linear_spike"]},
        "T=8r up, drop at once (default)": {
            "accuracy": own["dynamic"],
            "spike": own["dynamic_spike"],
        },
        "4 epochs, static 16x, linear": {"accuracy": full(90.0)},
        "4 epochs, static 16x, none": {"accuracy": own["short_none"]},
    }


def judge_digits(given):
    return [PAPER.claims[id].judge(given) for id in ALL_SHOWN]


def verdicts(given) -> dict[str, ClaimVerdict]:
    return {claim.id: claim.verdict for claim in judge_digits(given)}


ALL_SHOWN = dict.fromkeys(("D1", "D2", "D3", "D4"), ClaimVerdict.SHOWN)


def test_all_digits_claims_can_pass() -> None:
    assert verdicts(runs()) == ALL_SHOWN


def test_kept_accuracy_allows_half_a_point() -> None:
    assert verdicts(runs(static=full(97.9)))["D1"] is ClaimVerdict.SHOWN
    assert verdicts(runs(static=full(97.91)))["D1"] is ClaimVerdict.NOT_SHOWN


def test_gap_needs_a_whole_point_on_the_mean() -> None:
    assert verdicts(runs(linear=full(96.4)))["D2"] is ClaimVerdict.SHOWN
    assert verdicts(runs(linear=full(96.41)))["D2"] is ClaimVerdict.NOT_SHOWN


@pytest.mark.parametrize(
    ("better", "verdict"), [(12, ClaimVerdict.SHOWN), (11, ClaimVerdict.NOT_SHOWN)]
)
def test_gap_needs_twelve_better_seeds_and_a_tie_is_not_better(
    better: int, verdict: ClaimVerdict
) -> None:
    linear = full(97.4)
    linear[:better] = 90.0
    claim = by_id(judge_digits(runs(linear=linear)))["D2"]
    assert claim.verdict is verdict
    assert isinstance(claim.value, dict)
    assert claim.value["seeds_better"] == better
    assert claim.value["seeds_tied"] == 16 - better
    assert claim.value["seeds_worse"] == 0


def test_many_better_seeds_do_not_make_up_for_a_small_mean() -> None:
    assert verdicts(runs(linear=full(97.3)))["D2"] is ClaimVerdict.NOT_SHOWN


def test_spike_must_be_half() -> None:
    assert verdicts(runs(dynamic_spike=full(0.4)))["D3"] is ClaimVerdict.SHOWN
    assert verdicts(runs(dynamic_spike=full(0.401)))["D3"] is ClaimVerdict.NOT_SHOWN


def test_divergence_fails_the_spike_criterion_only_for_dynamic() -> None:
    assert verdicts(runs(linear_spike=full(np.inf)))["D3"] is ClaimVerdict.SHOWN
    both = runs(linear_spike=full(np.inf), dynamic_spike=full(np.inf))
    assert verdicts(both)["D3"] is ClaimVerdict.NOT_SHOWN
    assert verdicts(runs(dynamic_spike=full(np.nan)))["D3"] is ClaimVerdict.NOT_SHOWN


def test_short_runs_need_twenty_points() -> None:
    assert verdicts(runs(short_none=full(70.0)))["D4"] is ClaimVerdict.SHOWN
    assert verdicts(runs(short_none=full(70.1)))["D4"] is ClaimVerdict.NOT_SHOWN


def test_a_smoke_test_has_the_bounds_of_its_claim() -> None:
    poor = runs(dynamic=full(90.0), dynamic_spike=full(0.7))
    assert all(shown(PAPER, id, runs()) for id in ("QD1", "QD3", "QD4"))
    assert not shown(PAPER, "QD1", poor) and not shown(PAPER, "QD3", poor)
    assert "4 seeds" in PAPER.claims["QD1"].criterion
    assert PAPER.claims["QD3"].claim.startswith("Smoke test of D3")
