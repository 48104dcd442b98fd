"""Batch-size criteria on synthetic studies and fixed numbers."""

import dataclasses
import math

import pytest

from shoal.papers.reproduce.batch_size import quadratic, verdicts
from shoal.papers.reproduce.batch_size.studies import AnalyzedStudy, mean_steps, recenter_spec
from shoal.papers.reproduce.paper import ClaimResult, ClaimVerdict, load_paper
from shoal.study import Budget, Grid, Log, Space, StudySpec
from shoal.study.spec_file import spec_from
from tests.support.synthetic_curves import SyntheticCurves
from tests.workloads import synthetic_study

# Keep the module on one worker so that its fixtures are built once.
pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("batch_size_judges"),
    pytest.mark.release_check,
]

SGD = SyntheticCurves(smallest_steps=100, fewest_samples=3200, goal=0.06, luck=0.1)
HEAVY = dataclasses.replace(SGD, smallest_steps=25, largest_rate=4.0)
PAPER = load_paper("batch-size")
QUADRATIC = PAPER.experiments[0].settings
MAIN = spec_from(PAPER.experiments[2].settings["study"] | {"repeats": 2})
BATCHES = (1, 2, 4, 16, 64, 256, 1024)


def judge(id: str, data) -> ClaimResult:
    return PAPER.claims[id].judge(data, (1811,))


def analysed(spec: StudySpec, curves) -> AnalyzedStudy:
    return AnalyzedStudy(spec, None, None, synthetic_study.analysed(spec, curves))


def planted_spec(**changes: object) -> StudySpec:
    """Run the digits study on synthetic curves, whose cross entropy is 2.5 times the error."""
    values: dict[str, object] = {
        "workload": SGD.workload(),
        "workload_parameters": {},
        "global_batches": BATCHES,
        "budget": Budget(feasible=15, draws=40, steps=6_000, kappa=1.2),
        "grid": Grid(ratio=1.07),
    }
    return dataclasses.replace(MAIN, **(values | changes))  # type: ignore[arg-type]


def planted(heavy: SyntheticCurves = HEAVY, **changes: object) -> AnalyzedStudy:
    return analysed(planted_spec(**changes), {"sgd": SGD, "heavy_ball": heavy, "nesterov": heavy})


@pytest.fixture(scope="module")
def analysis() -> AnalyzedStudy:
    return planted()


def by_id(claims: tuple[ClaimResult, ...]) -> dict[str, ClaimResult]:
    return {claim.id: claim for claim in claims}


def test_known_regimes_are_shown(analysis: AnalyzedStudy) -> None:
    claims = by_id([judge(f"P{n}", analysis) for n in (3, 4, 5, 6, 7, 8, 10)])
    shown = {name for name, claim in claims.items() if claim.verdict is ClaimVerdict.SHOWN}
    assert shown >= {"P3", "P4", "P6", "P8", "P10"}
    assert claims["P3"].value["slope 64 to 1024"] > -0.3  # type: ignore[index]
    assert claims["P6"].value["B_crit ratio"] == pytest.approx(4, rel=0.25)  # type: ignore[index]
    assert claims["P5"].verdict is ClaimVerdict.SHOWN
    assert claims["P5"].value["ratio"] == pytest.approx(28 / 103, rel=0.15)  # type: ignore[index]
    smoke = by_id([judge(id, analysis) for id in ("Q3", "Q5")])
    assert smoke["Q3"].verdict is ClaimVerdict.SHOWN and smoke["Q5"].verdict is ClaimVerdict.SHOWN
    # The true rate is linear up to B = 50, then constant. The plateau begins at 256.
    p7 = claims["P7"].value
    assert p7["rises by"] == pytest.approx(50, rel=0.3)  # type: ignore[index]
    assert p7["below the linear rule by"] == pytest.approx(256 / 50, rel=0.3)  # type: ignore[index]
    assert claims["P7"].verdict is ClaimVerdict.SHOWN
    assert all(claim.seeds == (1811,) for claim in claims.values())


def test_paper_claims_on_a_synthetic_study(analysis: AnalyzedStudy) -> None:
    assert judge("C3", analysis).verdict is ClaimVerdict.SHOWN
    rules = judge("C4", analysis)
    assert 0 < rules.value["sgd exponent"] < 1  # type: ignore[index]
    fits = verdicts.list_fits("digits", analysis)
    assert len(fits) == 9 and all(fit is not None for fit in fits.values())
    form = judge("C1", fits)
    assert form.verdict is ClaimVerdict.SHOWN, form.value


def test_momentum_claims_fail_when_curves_are_equal() -> None:
    analysis = planted(heavy=SGD, repeats=1)
    claims = by_id([judge(f"P{n}", analysis) for n in (3, 4, 5, 6, 7, 8, 10)])
    assert claims["P5"].verdict is ClaimVerdict.NOT_SHOWN
    assert claims["P6"].verdict is ClaimVerdict.NOT_SHOWN
    assert claims["P4"].verdict is ClaimVerdict.SHOWN
    assert judge("C3", analysis).verdict is ClaimVerdict.NOT_SHOWN


def test_boundary_optima_are_reported_and_recentered() -> None:
    narrow = dataclasses.replace(
        planted_spec().curves["sgd"], space=Space({"lr": Log(min=1e-3, max=0.05)})
    )
    budget = Budget(feasible=40, draws=60, steps=20_000, kappa=3.0)
    spec = planted_spec(
        curves={"sgd": narrow}, global_batches=(1, 64, 1024), repeats=1, budget=budget
    )
    analysis = analysed(spec, {"sgd": SGD})
    claim = judge("P10", dataclasses.replace(analysis, recentered={("sgd", 1): analysis}))
    assert claim.verdict is ClaimVerdict.NOT_SHOWN and "sgd at 64" in str(claim.value)
    assert "1 points recentred" in str(claim.value)
    again = recenter_spec(analysis)
    assert again is not None and 64 in again.curves["sgd"].spaces
    moved = again.curves["sgd"].spaces[64]["lr"]
    assert moved.max > 0.05 and moved.max / moved.min == pytest.approx(50)
    assert 1 not in again.curves["sgd"].spaces or 1 in again.global_batches


def test_censored_batches_have_no_mean() -> None:
    assert math.isnan(verdicts.slope({1: 10.0}, 1, 2))
    never = dataclasses.replace(SGD, hopeless=frozenset({64}))
    spec = planted_spec(
        curves={"sgd": planted_spec().curves["sgd"]}, global_batches=(16, 64), repeats=1
    )
    assert list(mean_steps(analysed(spec, {"sgd": never}), "sgd")) == [16]


def read_reference(name: str) -> dict[int, int]:
    return dict(zip(QUADRATIC["batches"], QUADRATIC["reference"][name], strict=True))


def test_least_squares_finds_an_exact_trade_off() -> None:
    batches = [4**k for k in range(1, 11)]
    found = quadratic.least_squares({b: 6757 * (1 + 823 / b) for b in batches})
    assert found.s_min == pytest.approx(6757, rel=1e-6)
    assert found.b_crit == pytest.approx(823, rel=1e-6)
    assert found.rms < 1e-6
    reference = quadratic.least_squares(read_reference("sgd"))
    assert reference.b_crit == pytest.approx(823, rel=0.02)
    assert reference.e_min == pytest.approx(5.56e6, rel=0.02)
    assert quadratic.least_squares(read_reference("momentum")).b_crit == pytest.approx(
        33_800, rel=0.02
    )


def test_the_quadratic_claims_on_the_reference_table() -> None:
    """The reference values pass and worse values fail."""
    steps = dict.fromkeys(("sgd", "cautious_sgd", "cautious_momentum"), read_reference("sgd"))
    steps["momentum"] = read_reference("momentum")
    p1, p2, p1r, p2r = (judge(id, steps) for id in ("P1", "P2", "P1r", "P2r"))
    assert (p1.verdict, p2.verdict, p1r.verdict) == (ClaimVerdict.SHOWN,) * 3
    assert p2r.verdict is ClaimVerdict.NOT_SHOWN
    assert p2.value["B_crit ratio"] == pytest.approx(41, rel=0.02)  # type: ignore[index]
    assert p1.value["S(2^20)/S(2^14)"] == pytest.approx(0.975, abs=1e-3)


def spread(sd: float, **means: float) -> verdicts.RepeatSummary:
    return verdicts.RepeatSummary(means={int(b[1:]): m for b, m in means.items()}, sd=sd)


def test_budgets_may_move_the_wrong_way_by_one_sd() -> None:
    good = {
        ("steps", 100): spread(0.01, b1=0.5, b8=0.3, b64=0.309),
        ("samples", 4000): spread(0.01, b1=0.5, b8=0.2, b64=0.4),
    }
    claim = judge("P9", (good, 7.6))  # type: ignore[arg-type]
    assert claim.verdict is ClaimVerdict.SHOWN
    # Below the end of perfect scaling a sample budget may go either way.
    assert judge("P9", (good, 0.5)).verdict is ClaimVerdict.NOT_SHOWN  # type: ignore[arg-type]
    assert judge("P9", (good, math.nan)).verdict is ClaimVerdict.NOT_SHOWN  # type: ignore[arg-type]
    bad = {("steps", 100): spread(0.01, b1=0.5, b8=0.3, b64=0.32)}
    assert judge("P9", (bad, 7.6)).verdict is ClaimVerdict.NOT_SHOWN  # type: ignore[arg-type]


def test_test_error_is_compared_with_the_smallest_batch() -> None:
    fine = spread(0.01, b1=0.5, b16=0.2, b64=0.21, b256=0.219)
    assert judge("C5", fine).verdict is ClaimVerdict.SHOWN
    worse = spread(0.01, b1=0.1, b16=0.2, b256=0.23)
    claim = judge("C5", worse)
    assert claim.verdict is ClaimVerdict.NOT_SHOWN
    assert claim.value["excess, sd"] == pytest.approx(3)  # type: ignore[index]


def test_shares_are_judged_by_rank() -> None:
    shares = {"steps": {1: 0.1, 8: 0.2, 64: 0.3}, "samples": {1: 0.0, 8: 0.5, 64: 0.4, 512: 0.1}}
    assert judge("C7", shares).verdict is ClaimVerdict.SHOWN  # type: ignore[arg-type]
    turned = {"steps": shares["samples"], "samples": shares["steps"]}
    assert judge("C7", turned).verdict is ClaimVerdict.NOT_SHOWN  # type: ignore[arg-type]
    assert math.isnan(verdicts.rank_correlation({1: 0.5, 2: 0.5, 4: 0.5}))


def test_batches_with_missing_repeats_are_skipped() -> None:
    found = verdicts.summarize_repeats({1: [1.0, 1.2], 2: [math.nan, 1.0], 4: [3.0, 3.2]})
    assert list(found.means) == [1, 4]
    assert found.sd == pytest.approx(math.sqrt(0.02))


def test_goals_match_p8() -> None:
    assert all(f"{goal.value:g}" in PAPER.claims["P8"].criterion for goal in MAIN.goals)
