"""Estimates of a study's remaining time."""

from __future__ import annotations

from collections.abc import Mapping

import pytest

from shoal.study import Budget, CurveSpec, Goal, Log, Space, StudySpec
from shoal.study.design import assumed_steps
from shoal.study.status import (
    BatchTimings,
    SearchTiming,
    estimate_time_left,
)

KAPPA, TRIALS, BUDGET = 2.0, 10, 3000
CURVE = CurveSpec(optimizer="sgd", space=Space({"lr": Log(min=0.1, max=1.0)}))


def spec(*, full: bool = False) -> StudySpec:
    return StudySpec(
        name="left",
        workload="digits_mlp",
        curves={"sgd": CURVE, "other": CURVE},
        global_batches=(8, 64, 512),
        goals=(Goal(metric="val/cross_entropy_error", value=0.4),),
        budget=Budget(feasible=TRIALS, draws=40, steps=BUDGET, kappa=KAPPA, full=full),
        repeats=3,
    )


def point(batch: int, curve: str = "sgd", **known: object) -> BatchTimings:
    return BatchTimings(curve=curve, global_batch=batch, searches=3, **known)  # type: ignore[arg-type]


def left(*points: BatchTimings, full: bool = False) -> Mapping[tuple[str, int], float | None]:
    study = spec(full=full)
    return {(p.curve, p.global_batch): estimate_time_left(study, p, points) for p in points}


def test_estimate_uses_finished_searches() -> None:
    ended = [SearchTiming(steps=100, trial_steps=1500, seconds=s) for s in (8.0, 12.0)]
    assert left(point(8, ended=ended))["sgd", 8] == 10.0
    running = SearchTiming(step=50, trial_steps=600, seconds=4.0)
    assert left(point(8, ended=ended, in_progress=[running]))["sgd", 8] == 6.0
    slow = SearchTiming(step=50, trial_steps=600, seconds=400.0)
    assert left(point(8, ended=ended, in_progress=[slow]))["sgd", 8] == 1.0
    assert left(point(8, ended=[*ended, ended[0]]))["sgd", 8] == 0.0


def test_no_estimate_without_timings() -> None:
    assert left(point(8), point(64)).keys() == {("sgd", 8), ("sgd", 64)}
    assert set(left(point(8), point(64)).values()) == {None}


def test_estimate_falls_back_to_engine_speed() -> None:
    # The plan's S at the smallest batch is T / kappa: its searches train to the budget.
    found = left(point(8, step_seconds=1e-3))["sgd", 8]
    assert found == pytest.approx(3 * TRIALS * BUDGET * 1e-3, rel=0.06)
    whole = left(point(512, step_seconds=1e-3), full=True)["sgd", 512]
    assert whole == pytest.approx(3 * TRIALS * BUDGET * 1e-3, rel=0.06)


def test_running_search_overrides_the_autotuned_speed() -> None:
    running = SearchTiming(step=100, trial_steps=1000, seconds=4.0)
    found = left(point(8, step_seconds=1e-3, in_progress=[running]))["sgd", 8]
    assert found == pytest.approx(3 * TRIALS * BUDGET * 4e-3 - 4.0, rel=0.06)


def test_first_steps_do_not_set_the_speed() -> None:
    running = SearchTiming(step=20, trial_steps=200, seconds=200.0)
    assert left(point(8, in_progress=[running]))["sgd", 8] is None


def test_estimate_extrapolates_from_other_batch_sizes() -> None:
    known = point(64, ended=[SearchTiming(steps=90, trial_steps=2000, seconds=2.0)])
    found = left(point(8), known, point(512), point(8, "other"))
    assert found["sgd", 64] == 4.0
    # S falls as the plan assumes; the speed of a smaller batch is at least the same.
    steps = 90 * assumed_steps(spec(), 8) / assumed_steps(spec(), 64)
    assert found["sgd", 8] == pytest.approx(3 * TRIALS * KAPPA * steps * 1e-3, rel=0.06)
    # A step of a larger batch takes longer, in proportion at most.
    steps = 90 * assumed_steps(spec(), 512) / assumed_steps(spec(), 64)
    assert found["sgd", 512] == pytest.approx(3 * TRIALS * KAPPA * steps * 8e-3, rel=0.06)
    # Another curve informs the speed but not S.
    assert found["other", 8] == pytest.approx(3 * TRIALS * BUDGET * 1e-3, rel=0.06)


def test_progress_overrides_the_assumed_horizon() -> None:
    few, many = (
        left(point(512, in_progress=[SearchTiming(step=at, trial_steps=1000, seconds=1.0)]))[
            "sgd", 512
        ]
        for at in (100, 2500)
    )
    assert few is not None and many is not None
    assert many == pytest.approx(3 * TRIALS * 2500 * 1e-3 - 1.0)
    assert few < many
