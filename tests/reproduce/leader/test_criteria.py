"""Each Leader SGD criterion on passing and failing values."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import pytest
import torch

from shoal.reproduce.leader import (
    cluster,
    criteria,
    digits,
    equivalence,
    faults,
    faulty_worker,
    landscapes,
    theorems,
)
from shoal.reproduce.leader.comparison import ComparisonSettings, MethodComparison, RunMetrics
from shoal.reproduce.leader.methods import (
    CONTROL,
    ELASTIC,
    LOCAL,
    LSGD,
    PERIODIC,
    SYNC,
    MethodConfig,
)
from shoal.reproduce.leader.training import round_bytes
from shoal.reproduce.problems.double_well import DoubleWell
from shoal.reproduce.result import ClaimVerdict
from shoal.reproduce.statistics import format_mean_error, standard_error
from shoal.study.rate_search import TuningResult, tune

SHOWN, NOT_SHOWN = ClaimVerdict.SHOWN, ClaimVerdict.NOT_SHOWN


def test_claims_have_unique_ids_and_criteria() -> None:
    ids = [statement.id for statement in criteria.ALL]
    assert len(set(ids)) == len(ids)
    assert {f"E{n}" for n in range(1, 15)} <= set(ids)
    assert all(statement.claim and statement.criterion for statement in criteria.ALL)


# E1 - E3 --------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("leader", "follower", "elastic", "verdict"),
    [
        (-1.0, 0.7236068, (-0.8944272, 0.8944272), SHOWN),
        (-1.0 + 1e-9, 0.7236068, (-0.8944272, 0.8944272), NOT_SHOWN),
        (-1.0, 0.72361 + 1e-5, (-0.8944272, 0.8944272), NOT_SHOWN),
        (-1.0, 0.7236068, (-0.8944272, 0.89443), NOT_SHOWN),
    ],
)
def test_e1(
    leader: float, follower: float, elastic: tuple[float, float], verdict: ClaimVerdict
) -> None:
    points = torch.tensor([[leader], [follower]], dtype=torch.float64)
    others = torch.tensor(elastic, dtype=torch.float64).unsqueeze(1)
    assert landscapes.judge_wells(DoubleWell(), points, others).verdict is verdict


RINGS = landscapes.RingEnds(
    leader=[-0.2172336] * 4,
    coupled=[-0.2172336] * 4,
    elastic=[-0.0912693] * 4,
    sequence=(0, 3, 0, 2),
)
BEST = {
    4: {"LGD": 0.43, "EAGD": 0.08, CONTROL: 0.04},
    8: {"LGD": 0.84, "EAGD": 0.14, CONTROL: 0.10},
    16: {"LGD": 0.99, "EAGD": 0.12, CONTROL: 0.19},
}


def test_e2() -> None:
    assert landscapes.judge_rings(RINGS, BEST).verdict is SHOWN
    for changes in (
        {"leader": [-0.2172336] * 3 + [-0.2172]},
        {"elastic": [-0.0913] * 4},
        {"sequence": (0, 3, 2)},
    ):
        assert landscapes.judge_rings(replace(RINGS, **changes), BEST).verdict is NOT_SHOWN
    close = BEST | {8: {"LGD": 0.84, "EAGD": 0.35, CONTROL: 0.1}}
    assert landscapes.judge_rings(RINGS, close).verdict is NOT_SHOWN
    alone = BEST | {16: {"LGD": 0.99, "EAGD": 0.1, CONTROL: 0.5}}
    assert landscapes.judge_rings(RINGS, alone).verdict is NOT_SHOWN


def test_e3() -> None:
    good = {
        rank: {"EAGD": [0.012 * rank] * 2, "LGD": [1e-14, 1e-18], CONTROL: [1e-14] * 2}
        for rank in (1, 10)
    }
    assert landscapes.judge_matrices(good).verdict is SHOWN
    floor = good | {10: good[10] | {"EAGD": [0.128, 0.128]}}
    assert landscapes.judge_matrices(floor).verdict is NOT_SHOWN
    stuck = good | {1: good[1] | {"LGD": [1e-18, 1e-9]}}
    assert landscapes.judge_matrices(stuck).verdict is NOT_SHOWN


# E4 - E6 --------------------------------------------------------------------------------------------


def turned(penalty: float, shares: tuple[float, ...]) -> theorems.DirectionResult:
    return theorems.DirectionResult(dimensions=2, condition=10.0, penalty=penalty, shares=shares)


def test_e5() -> None:
    small, large = turned(0.1, (0.6, 0.49)), turned(100.0, (0.9, 0.2))
    assert theorems.judge_direction([small, large], 4000).verdict is SHOWN
    assert theorems.judge_direction([small, large], 4_000_000).verdict is NOT_SHOWN
    assert theorems.judge_direction([turned(0.01, (0.4,)), large], 4000).verdict is NOT_SHOWN
    assert theorems.judge_direction([small, turned(100.0, (0.9,))], 4000).verdict is NOT_SHOWN


def test_e6() -> None:
    bounds = {0.0: 0.1, 0.5: 0.5, 2.0: 1.7}
    assert (
        theorems.judge_noisy_choice({0.0: 1.0e-2, 0.5: 1.02e-2, 2.0: 1.049e-2}, bounds).verdict
        is SHOWN
    )
    worse = theorems.judge_noisy_choice({0.0: 1.0e-2, 0.5: 1.02e-2, 2.0: 1.06e-2}, bounds)
    assert worse.verdict is NOT_SHOWN
    above = theorems.judge_noisy_choice({0.0: 2.0, 0.5: 2.0, 2.0: 2.0}, bounds)
    assert above.verdict is NOT_SHOWN


# E7 - E9 --------------------------------------------------------------------------------------------

SETTINGS = ComparisonSettings(workers=(4,), periods=(4, 16), seeds=(1, 2, 3), tuning_seeds=(9,))
MESSAGE = 1000
STEPS = 160.0


def outcome(method: str, tau: int, error: float, steps: float, share: float = 0.3) -> RunMetrics:
    is_leader = method == LSGD
    rounds = int(STEPS) // tau if is_leader else 0
    others = (1 - share) / 3
    return RunMetrics(
        errors=dict.fromkeys(("mean", "best worker", "leader", "center"), error),
        steps=STEPS,
        seconds=STEPS * 0.05,
        bytes=rounds * round_bytes(4, MESSAGE) if is_leader else 7,
        rounds=rounds,
        reached={"mean": (steps, steps * 0.05)},
        shares={0: share, 1: others, 2: others, 3: others} if is_leader else {},
        switches=rounds // 2,
        curve=tuple((64 * k, 10 * k, float(k), {"mean": error}) for k in (1, 2)),
    )


def comparison(**changes: object) -> MethodComparison:
    """Build a comparison that passes all criteria unless ``changes`` are given."""
    errors = {LSGD: 3.0, SYNC: 3.0, LOCAL: 3.0, ELASTIC: 3.0, CONTROL: 4.0}
    times = {LSGD: 50.0, SYNC: 60.0, LOCAL: 60.0, ELASTIC: 80.0, CONTROL: 90.0}
    errors |= changes.get("errors", {})  # type: ignore[arg-type]
    times |= changes.get("times", {})  # type: ignore[arg-type]
    share = float(changes.get("share", 0.3))  # type: ignore[arg-type]
    jitter = (-0.1, 0.0, 0.1)
    runs = {
        method: {
            (4, tau): tuple(
                outcome(
                    method, tau, error + (j if method == LSGD else 0.0), times[method] + j, share
                )
                for j in jitter
            )
            for tau in SETTINGS.periods
        }
        for method, error in errors.items()
    }
    best = {
        MethodConfig(method=m, workers=4, sync_every=tau if m in PERIODIC else 1): 0.1
        for m in errors
        for tau in SETTINGS.periods
    }
    scores = {case: {0.05: (0.5, 1.0), 0.1: (0.1, 1.0), 0.2: (0.4, 1.0)} for case in best}
    tuned = TuningResult(best=best, scores=scores, at_edge=())
    return MethodComparison(settings=SETTINGS, model_bytes=MESSAGE, tuned=tuned, runs=runs)


def verdicts(
    found: MethodComparison, locked: dict[int, float], alarms: int
) -> dict[str, ClaimVerdict]:
    part = digits.summarize(found, locked, alarms)
    return {claim.id: claim.verdict for claim in part.claims}


def test_e7_to_e9_pass() -> None:
    found = verdicts(comparison(), {1: 0.9}, 1)
    assert found == {"E7": SHOWN, "E7m": SHOWN, "E8": SHOWN, "E9": SHOWN}


def test_e7_fails_for_a_worse_leader() -> None:
    worse = comparison(errors={LSGD: 3.2})
    found = verdicts(worse, {1: 0.9}, 1)
    assert (found["E7"], found["E7m"], found["E8"]) == (NOT_SHOWN, NOT_SHOWN, SHOWN)


def test_e7_fails_for_an_extra_byte() -> None:
    found = comparison()
    cell = (4, 16)
    first, *rest = found.runs[LSGD][cell]
    spoilt = (replace(first, bytes=first.bytes + 1), *rest)
    runs = {**found.runs, LSGD: {**found.runs[LSGD], cell: spoilt}}
    assert digits.bytes_exact(found)
    assert not digits.bytes_exact(replace(found, runs=runs))
    assert verdicts(replace(found, runs=runs), {1: 0.9}, 1)["E7"] is NOT_SHOWN


@pytest.mark.parametrize("times", [{ELASTIC: 50.0}, {CONTROL: 49.0}, {LSGD: 85.0}])
def test_e8_fails_on_a_tie(times: dict[str, float]) -> None:
    assert verdicts(comparison(times=times), {1: 0.9}, 1)["E8"] is NOT_SHOWN


def test_a_target_never_reached_counts_as_the_end_of_the_run() -> None:
    run = outcome(LSGD, 4, 3.0, 50.0)
    assert digits.time_to(run, "mean") == (50.0, 2.5)
    assert digits.time_to(replace(run, reached={"mean": None}), "mean") == (STEPS, STEPS * 0.05)


def test_e9_needs_leaders_that_alternate_and_an_alarm_on_every_seed() -> None:
    assert verdicts(comparison(share=0.51), {1: 0.9}, 1)["E9"] is NOT_SHOWN
    assert verdicts(comparison(), {1: 0.9, 2: 0.9}, 1)["E9"] is NOT_SHOWN
    # Of four leaders that lead equally often: the entropy is ln 4.
    assert outcome(LSGD, 4, 3.0, 1.0, share=0.25).entropy == pytest.approx(np.log(4))


def test_the_tables_show_every_model_and_the_control() -> None:
    part = digits.summarize(comparison(), {1: 0.9}, 1)
    for table in part.tables:
        names = {cell for row in table.rows for cell in row if isinstance(cell, str)}
        assert CONTROL in names, table.title
    heads = part.tables[0].columns
    assert heads[-4:] == ("center", "mean", "best worker", "leader")
    scores = [row[5:7] for row in part.tables[1].rows if row[2] == LSGD]
    # p (p - 1) 12 / tau for an all-gather, p (p + 1) requests / tau for the coordinator
    assert scores == [("36", "3200"), ("9", "800")]


def test_run_metrics_round_trip_through_json() -> None:
    import json

    run = outcome(LSGD, 4, 3.0, 50.0)
    assert RunMetrics.from_values(json.loads(json.dumps(run.to_values()))) == run


# E10 ------------------------------------------------------------------------------------------------


def suffered(error: float, led: int = 0) -> faulty_worker.FaultImpact:
    return faulty_worker.FaultImpact(leader=(error, error), best=(error, error), led=(led, 0))


FAULTS = {"clean": suffered(2.0, 9), "flip": suffered(2.4), "frozen": suffered(2.5)}
LIES = {"own loss": suffered(80.0), "self-evaluated probe": suffered(80.0), "verify": suffered(2.2)}


@pytest.mark.parametrize(
    ("faults_", "lies", "verdict"),
    [
        ({}, {}, SHOWN),
        ({"flip": suffered(2.6)}, {}, NOT_SHOWN),
        ({"frozen": suffered(2.0, led=1)}, {}, NOT_SHOWN),
        ({}, {"verify": suffered(2.6)}, NOT_SHOWN),
        ({}, {"own loss": suffered(2.3)}, NOT_SHOWN),
        ({}, {"self-evaluated probe": suffered(2.3)}, NOT_SHOWN),
    ],
)
def test_e10(
    faults_: dict[str, faulty_worker.FaultImpact],
    lies: dict[str, faulty_worker.FaultImpact],
    verdict: ClaimVerdict,
) -> None:
    assert (
        faulty_worker.judge_faulty_worker(FAULTS | faults_, LIES | lies, (1, 2)).verdict is verdict
    )


# E11 - E14 ------------------------------------------------------------------------------------------


def groups(seconds: float, error: float, counted: int = 10) -> cluster.GroupRuns:
    return cluster.GroupRuns(
        lr=0.1,
        models={"leader": [error - 0.1, error + 0.1]},
        seconds=[seconds, seconds],
        inter_bytes=[counted, 10],
        formula_bytes=[10, 10],
        per_sample=1.0,
    )


@pytest.mark.parametrize(
    ("several", "verdict"),
    [
        (groups(0.9, 3.0), SHOWN),
        (groups(1.0, 3.0), NOT_SHOWN),
        (groups(0.9, 3.3), NOT_SHOWN),
        (groups(0.9, 3.0, counted=11), NOT_SHOWN),
    ],
)
def test_e11(several: cluster.GroupRuns, verdict: ClaimVerdict) -> None:
    found = {cluster.SINGLE: groups(1.0, 3.0), "4 leaders, tau_G = 2 tau": several}
    assert cluster.judge_groups(found, (1, 2)).verdict is verdict


def test_e12() -> None:
    idle = {
        ("fixed", 2.0): 0.466,
        ("fixed", 4.0): 0.702,
        ("total-count", 2.0): 0.011,
        ("total-count", 4.0): 0.021,
    }
    assert cluster.judge_stragglers(idle, same=True).verdict is SHOWN
    assert cluster.judge_stragglers(idle, same=False).verdict is NOT_SHOWN
    for spoilt in ({("fixed", 2.0): 0.45 - 1e-3}, {("total-count", 4.0): 0.031}):
        assert cluster.judge_stragglers(idle | spoilt, same=True).verdict is NOT_SHOWN


def test_e13() -> None:
    x = torch.arange(4.0).reshape(1, 4)
    same = equivalence.EquivalenceCheck(name="same", left=x, right=x.clone())
    near = equivalence.EquivalenceCheck(name="near", left=x, right=x * (1 + 9e-6), is_exact=False)
    assert equivalence.judge_equivalence((same, near)).verdict is SHOWN
    off = equivalence.EquivalenceCheck(name="off", left=x, right=x * (1 + 2e-5), is_exact=False)
    assert equivalence.judge_equivalence((same, off)).verdict is NOT_SHOWN
    bit = equivalence.EquivalenceCheck(name="bit", left=x, right=torch.nextafter(x, x + 1))
    assert equivalence.judge_equivalence((bit, near)).verdict is NOT_SHOWN


@pytest.mark.parametrize(
    ("changes", "verdict"),
    [
        ({}, SHOWN),
        ({"lost": 2}, NOT_SHOWN),
        ({"ended": "diverged"}, NOT_SHOWN),
        ({"used": 99}, NOT_SHOWN),
        ({"seconds": 101.0}, NOT_SHOWN),
    ],
)
def test_e14(changes: dict[str, object], verdict: ClaimVerdict) -> None:
    well = faults.RecoveryResult(lost=1, ended="finished", used=100, wanted=100, seconds=10.0)
    found = {faults.BASELINE: replace(well, lost=0), "death": replace(well, **changes)}  # type: ignore[arg-type]
    assert faults.judge_faults(found).verdict is verdict


# Tuning ---------------------------------------------------------------------------------------------


def test_grid_is_extended_for_all_methods() -> None:
    tried: list[tuple[str, float]] = []

    def trials(pairs: Sequence[tuple[str, float]]) -> list[tuple[float, float]]:
        tried.extend(pairs)
        best = {"low": 0.25, "mid": 2.0}
        return [(abs(np.log2(rate / best[name])), 0.0) for name, rate in pairs]

    found = tune(["low", "mid"], [1.0, 2.0, 4.0], trials, extensions=5)
    assert found.best == {"low": 0.25, "mid": 2.0}
    assert found.at_edge == ()
    assert found.trials == 6  # the initial three rates plus 0.125, 0.25 and 0.5
    assert len(tried) == len(set(tried)) == 12


def test_optimum_at_the_grid_edge_is_reported() -> None:
    found = tune(["a"], [1.0, 2.0], lambda pairs: [(-r, 0.0) for _, r in pairs], extensions=2)
    assert found.at_edge == ("a",) and found.best == {"a": 8.0}


def test_diverged_trials_rank_last_and_loss_breaks_ties() -> None:
    scores = {1.0: (float("nan"), 0.0), 2.0: (0.3, 0.5), 4.0: (0.3, 0.4), 8.0: (0.5, float("nan"))}
    found = tune(["a"], list(scores), lambda pairs: [scores[r] for _, r in pairs], extensions=0)
    assert found.best == {"a": 4.0}


def test_mean_and_standard_error() -> None:
    assert standard_error([5.0]) == 0.0
    assert standard_error([1.0, 3.0]) == pytest.approx(1.0)
    assert format_mean_error([]) is None
    assert format_mean_error([1.0, 3.0], digits=1) == "2.0 (1.0)"
