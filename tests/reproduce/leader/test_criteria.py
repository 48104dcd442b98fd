"""Each Leader SGD criterion on passing and failing values."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import pytest
import torch

from shoal.papers.reproduce.leader import comparison as compare
from shoal.papers.reproduce.leader import equivalence
from shoal.papers.reproduce.leader.comparison import (
    ComparisonSettings,
    MethodComparison,
    RunMetrics,
)
from shoal.papers.reproduce.leader.methods import CONTROL, ELASTIC, LOCAL, LSGD, SYNC, make_case
from shoal.papers.reproduce.leader.training import round_bytes
from shoal.papers.reproduce.paper import ClaimVerdict, load_paper
from shoal.papers.reproduce.statistics import estimate, format_mean_error
from shoal.study.rate_search import TuningResult, tune
from tests.reproduce.support import create_context

SHOWN, NOT_SHOWN = ClaimVerdict.SHOWN, ClaimVerdict.NOT_SHOWN


CLAIMS = load_paper("leader").claims


def judge(id: str, data) -> ClaimVerdict:
    return CLAIMS[id].judge(data).verdict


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
    assert judge("E1", {"leader": [leader, follower], "easgd": elastic}) is verdict


def rings(best, sequence=(0, 3, 0, 2), **changes):
    ends = {"leader": [-0.2172336] * 4, "easgd": [-0.0912693] * 4} | changes
    return judge("E2", {"ends": ends, "sequence": sequence, "best_worker": best})


BEST = {
    4: {"LGD": 0.43, "EAGD": 0.08, CONTROL: 0.04},
    8: {"LGD": 0.84, "EAGD": 0.14, CONTROL: 0.10},
    16: {"LGD": 0.99, "EAGD": 0.12, CONTROL: 0.19},
}


def test_e2() -> None:
    assert rings(BEST) is SHOWN
    for changes in (
        {"leader": [-0.2172336] * 3 + [-0.2172]},
        {"easgd": [-0.0913] * 4},
        {"sequence": (0, 3, 2)},
    ):
        assert rings(BEST, **changes) is NOT_SHOWN
    close = BEST | {8: {"LGD": 0.84, "EAGD": 0.35, CONTROL: 0.1}}
    assert rings(close) is NOT_SHOWN
    alone = BEST | {16: {"LGD": 0.99, "EAGD": 0.1, CONTROL: 0.5}}
    assert rings(alone) is NOT_SHOWN


def test_e3() -> None:
    good = {
        rank: {"EAGD": [0.012 * rank] * 2, "LGD": [1e-14, 1e-18], CONTROL: [1e-14] * 2}
        for rank in (1, 10)
    }
    assert judge("E3", good) is SHOWN
    floor = good | {10: good[10] | {"EAGD": [0.128, 0.128]}}
    assert judge("E3", floor) is NOT_SHOWN
    stuck = good | {1: good[1] | {"LGD": [1e-18, 1e-9]}}
    assert judge("E3", stuck) is NOT_SHOWN


# E4 - E6 --------------------------------------------------------------------------------------------


def turned(penalty: float, shares: tuple[float, ...]):
    return {"lambda": penalty, "shares": shares}


def test_e5() -> None:
    small, large = turned(0.1, (0.6, 0.49)), turned(100.0, (0.9, 0.2))
    assert judge("E5", ([small, large], 4000)) is SHOWN
    assert judge("E5", ([small, large], 4_000_000)) is NOT_SHOWN
    assert judge("E5", ([turned(0.01, (0.4,)), large], 4000)) is NOT_SHOWN
    assert judge("E5", ([small, turned(100.0, (0.9,))], 4000)) is NOT_SHOWN


def test_e6() -> None:
    def losses(*values):
        return {n: (v, b) for n, v, b in zip((0.0, 0.5, 2.0), values, (0.1, 0.5, 1.7), strict=True)}

    assert judge("E6", losses(1.0e-2, 1.02e-2, 1.049e-2)) is SHOWN
    assert judge("E6", losses(1.0e-2, 1.02e-2, 1.06e-2)) is NOT_SHOWN
    assert judge("E6", losses(2.0, 2.0, 2.0)) is NOT_SHOWN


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
    best = {make_case(m, 4, tau): 0.1 for m in errors for tau in SETTINGS.periods}
    scores = {case: {0.05: (0.5, 1.0), 0.1: (0.1, 1.0), 0.2: (0.4, 1.0)} for case in best}
    tuned = TuningResult(best=best, scores=scores, at_edge=())
    return MethodComparison(settings=SETTINGS, model_bytes=MESSAGE, tuned=tuned, runs=runs)


def verdicts(
    found: MethodComparison, locked: dict[int, float], alarms: int
) -> dict[str, ClaimVerdict]:
    return {id: judge(id, found) for id in ("E7", "E7m", "E8")} | {
        "E9": judge("E9", (found, locked, alarms))
    }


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
    assert found.has_exact_bytes(LSGD)
    assert not replace(found, runs=runs).has_exact_bytes(LSGD)
    assert verdicts(replace(found, runs=runs), {1: 0.9}, 1)["E7"] is NOT_SHOWN


@pytest.mark.parametrize("times", [{ELASTIC: 50.0}, {CONTROL: 49.0}, {LSGD: 85.0}])
def test_e8_fails_on_a_tie(times: dict[str, float]) -> None:
    assert verdicts(comparison(times=times), {1: 0.9}, 1)["E8"] is NOT_SHOWN


def test_a_target_never_reached_counts_as_the_end_of_the_run() -> None:
    run = outcome(LSGD, 4, 3.0, 50.0)
    assert compare.time_to_target(run) == (50.0, 2.5)
    assert compare.time_to_target(replace(run, reached={"mean": None})) == (STEPS, STEPS * 0.05)


def test_e9_needs_leaders_that_alternate_and_an_alarm_on_every_seed() -> None:
    assert verdicts(comparison(share=0.51), {1: 0.9}, 1)["E9"] is NOT_SHOWN
    assert verdicts(comparison(), {1: 0.9, 2: 0.9}, 1)["E9"] is NOT_SHOWN


def test_the_tables_show_every_model_and_the_control() -> None:
    context = create_context("leader", "E7, E7m, E8, E9")
    compare.report_comparison(context, comparison(share=0.25))
    part = context.result
    # Of four leaders that lead equally often, the entropy is ln 4.
    assert part.tables[3].values[0][-1] == 1
    for table in part.tables:
        names = {cell for row in table.values for cell in row if isinstance(cell, str)}
        assert CONTROL in names, table.title
    heads = tuple(part.tables[0].head)
    assert heads[-4:] == ("center", "mean", "best worker", "leader")
    scores = [tuple(row[5:7]) for row in part.tables[1].values if row[2] == LSGD]
    # p (p - 1) 12 / tau for an all-gather, p (p + 1) requests / tau for the coordinator
    assert scores == [("36", "3500"), ("9", "875")]


# E10 ------------------------------------------------------------------------------------------------


def suffered(error: float, led: int = 0):
    return {"leader": (error, error), "best_worker": (error, error), "led": (led, 0)}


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
    faults_: dict[str, dict],
    lies: dict[str, dict],
    verdict: ClaimVerdict,
) -> None:
    lied = {f"lie, {name}": found for name, found in (LIES | lies).items()}
    assert judge("E10", FAULTS | faults_ | lied) is verdict


# E11 - E14 ------------------------------------------------------------------------------------------


def groups(seconds: float, error: float, counted: int = 10) -> list:
    run = {"seconds": seconds, "bytes": counted, "predicted_bytes": 10, "per_sample": 1.0}
    return [run | {"leader": error + shift} for shift in (-0.1, 0.1)]


@pytest.mark.parametrize(
    ("several", "verdict"),
    [
        (groups(0.9, 3.0), SHOWN),
        (groups(1.0, 3.0), NOT_SHOWN),
        (groups(0.9, 3.3), NOT_SHOWN),
        (groups(0.9, 3.0, counted=11), NOT_SHOWN),
    ],
)
def test_e11(several: list, verdict: ClaimVerdict) -> None:
    found = {"1 leader": groups(1.0, 3.0), "4 leaders, tau_G = 2 tau": several}
    assert judge("E11", found) is verdict


def test_e12() -> None:
    idle = {
        "fixed_2x": 0.466,
        "fixed_4x": 0.702,
        "total-count_2x": 0.011,
        "total-count_4x": 0.021,
        "same_seed_same_run": 1.0,
    }
    assert judge("E12", idle) is SHOWN
    for spoilt in ({"fixed_2x": 0.449}, {"total-count_4x": 0.031}, {"same_seed_same_run": 0.0}):
        assert judge("E12", idle | spoilt) is NOT_SHOWN


def test_e13() -> None:
    x = torch.arange(4.0).reshape(1, 4)
    pairs = {"same": (x, x.clone()), equivalence.VECTORIZED: (x, x * (1 + 9e-6))}
    assert judge("E13", pairs) is SHOWN
    assert judge("E13", pairs | {equivalence.VECTORIZED: (x, x * (1 + 2e-5))}) is NOT_SHOWN
    assert judge("E13", pairs | {"bit": (x, torch.nextafter(x, x + 1))}) is NOT_SHOWN


@pytest.mark.parametrize(
    ("changes", "verdict"),
    [
        ({}, SHOWN),
        ({"death, rounds lost": 2}, NOT_SHOWN),
        ({"_ended": "diverged"}, NOT_SHOWN),
        ({"_samples_left": 1}, NOT_SHOWN),
        ({"longest / undisturbed": 10.1}, NOT_SHOWN),
    ],
)
def test_e14(changes: dict[str, object], verdict: ClaimVerdict) -> None:
    well = {
        "death, rounds lost": 1,
        "_ended": "finished",
        "_samples_left": 0,
        "longest / undisturbed": 10,
    }
    assert judge("E14", well | changes) is verdict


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
    assert estimate([5.0]).error == 0.0
    assert estimate([1.0, 3.0]).error == pytest.approx(1.0)
    assert format_mean_error([]) is None
    assert format_mean_error([1.0], digits=1) == "1.0"
    assert format_mean_error([1.0, 3.0], digits=1) == "2.0 (1.0)"
