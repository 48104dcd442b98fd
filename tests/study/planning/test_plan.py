"""Cost estimates and design warnings."""

from __future__ import annotations

import dataclasses
import json
import math
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from shoal._support.format import format_bytes, format_duration
from shoal.errors import UsageError
from shoal.study import (
    Budget,
    CurveSpec,
    Goal,
    Grid,
    Integer,
    Log,
    ReverseLog,
    Space,
    StudySpec,
    Workload,
    classification_error,
    cross_entropy,
    load_workload,
)
from shoal.study.design import assumed_steps
from shoal.study.directory import StudyDirectory
from shoal.study.execution.evaluation import KEPT_POINTS
from shoal.study.planning.plan import (
    StudyMeasurements,
    StudyPlan,
    format_plan,
    needed_for_loss,
    needed_val_samples,
    plan,
    read_measurements,
)
from shoal.study.planning.probe import (
    InitialError,
    PilotSearch,
    evaluation_seconds,
    initial_error,
    run_pilots,
    step_seconds,
)
from shoal.study.run import begin, run_study
from shoal.study.storage.study_writer import StudyWriter, pack_samples
from shoal.study.trials.records import Evaluation, Measured

LR = Log(min=1e-3, max=1.0)
SPACE = Space({"lr": LR, "momentum": ReverseLog(min=0.0, max=0.99)})


def _workload(val: int = 4_000, test: bool = True, **changes: object) -> Workload:
    generator = torch.Generator().manual_seed(0)
    x, y = torch.randn(val, 3, generator=generator), torch.arange(val) % 4
    settings: dict[str, object] = {
        "name": "w",
        "model": lambda: nn.Linear(3, 4),
        "loss": cross_entropy,
        "train": (x, y),
        "val": (x, y),
        "test": (x, y) if test else None,
    }
    return Workload(**(settings | changes))  # pyright: ignore


def _spec(**changes: object) -> StudySpec:
    settings: dict[str, object] = {
        "name": "s",
        "workload": _workload(),
        "curves": {
            "sgd": CurveSpec(optimizer="sgd", space=Space({"lr": LR})),
            "nesterov": CurveSpec(optimizer="nesterov", space=SPACE),
            "adamw": CurveSpec(optimizer="adamw", space=Space({"lr": LR})),
        },
        "global_batches": (4, 8),
        "goals": (Goal(metric="val/classification_error", value=0.1),),
        "budget": Budget(feasible=20, draws=80, steps=1_000),
    }
    return StudySpec(**(settings | changes))  # pyright: ignore


def _plan(spec: StudySpec, *, errors: Sequence[float] = (0.75,), **settings: object) -> StudyPlan:
    given: dict[str, object] = {
        "seconds_per_step": lambda spec, curve, batch: 1e-3 * batch,
        "seconds_per_evaluation": lambda workload: 1e-2,
        "initial": lambda workload, metric: InitialError(mean=tuple(errors), is_zero_one=True),
    }
    return plan(spec, **(given | settings))  # pyright: ignore


def test_seconds_by_hand() -> None:
    spec = _spec()
    made = _plan(spec, steps={("sgd", 8): 40}, runners=2)
    assert made.searches == 3 * 2 * 5 and made.trials == 600 and made.draws == 80
    point = next(p for p in made.points if (p.curve, p.global_batch) == ("sgd", 8))
    assert point.steps == 40 and point.steps_measured
    # 5 repeats x 20 trials to the grid's floor of 3 x 40, and 66 grid points up to there.
    end, points = spec.grid.floor(120), len(spec.grid.points(120))
    assert (end, points) == (116, 66)
    assert point.seconds == pytest.approx(100 * (116 * 8e-3 + 66 * 1e-2))
    last, every = spec.steps, len(spec.grid.points(1_000))
    assert point.seconds_at_most == pytest.approx(100 * (last * 8e-3 + every * 1e-2))
    assert point.evaluations == 20 * 66
    assert made.seconds == pytest.approx(sum(p.seconds for p in made.points) / 2)
    assert made.seconds < made.seconds_at_most


def test_pilots_replace_the_assumed_steps_and_the_plain_times() -> None:
    spec = _spec()
    times = {"step_seconds": 4e-4, "evaluation_seconds": 1e-3, "autotuning_seconds": 2.0}
    pilot = PilotSearch(curve="sgd", global_batch=4, steps=40, **times)
    points = _plan(spec, pilots=[pilot], steps={("adamw", 8): 7}).points
    assert [point.steps for point in points] == [40, 21, 40, 21, 40, 7]
    confirmation = 10 * (56 * 4e-4 + len(spec.grid.points(56)) * 1e-3)
    assert points[0].seconds == pytest.approx(100 * (116 * 4e-4 + 66 * 1e-3) + confirmation + 2)
    unfinished = _plan(spec, pilots=[dataclasses.replace(pilot, steps=None)])
    assert unfinished.points[0].steps == assumed_steps(spec, 4)
    assert "--pilot-seconds" in unfinished.how[-1]


@pytest.mark.slow
@pytest.mark.release_check
def test_a_pilot_estimates_the_steps_of_the_search(tmp_path: Path) -> None:
    x = torch.randn(256, 3, generator=torch.Generator().manual_seed(0))
    data = (x, x.argmax(1))
    spec = _spec(
        workload=dataclasses.replace(_workload(), train=data, val=data),
        curves={"sgd": CurveSpec(optimizer="sgd", space=Space({"lr": LR}))},
        global_batches=(8,),
        goals=(Goal(metric="val/cross_entropy_error", value=0.3),),
        budget=Budget(feasible=6, draws=24, steps=300, kappa=1.0),
        repeats=1,
    )
    (pilot,) = run_pilots(spec, math.inf)
    run_study(spec, tmp_path, confirm_seeds=0)
    assert pilot.steps == pytest.approx(read_measurements(tmp_path).steps["sgd", 8], rel=0.2)
    missed = dataclasses.replace(spec, goals=(Goal(metric="val/cross_entropy_error", value=1e-9),))
    assert run_pilots(missed, math.inf)[0].steps == spec.steps
    assert run_pilots(spec, 0) == []


def test_checkpoint_size_includes_optimizer_state() -> None:
    made = _plan(_spec(), runners=3)
    numbers = 3 * 4 + 4
    by_curve = {p.curve: p.paused_bytes for p in made.points}
    assert by_curve == {
        "sgd": 20 * 4 * numbers,
        "nesterov": 20 * 8 * numbers,
        "adamw": 20 * 12 * numbers,
    }
    assert made.paused_bytes == 3 * by_curve["adamw"]


@pytest.mark.parametrize("full", [False, True])
def test_row_bytes_match_the_journal(tmp_path: Path, full: bool) -> None:
    spec = _spec(budget=Budget(feasible=20, draws=80, steps=1_000, full=full))
    made = _plan(spec)
    splits = ("val", "test", "train") if full else ("val",)
    names = ("classification_error", "cross_entropy_error") if full else ("classification_error",)
    metrics = {f"{split}/{name}": Measured(0.1234567890123) for split in splits for name in names}
    with StudyWriter(tmp_path / "rows.jsonl") as rows:
        for step in spec.grid.points(spec.steps):
            evaluation = Evaluation(step=step, metrics=metrics)
            rows.evaluation(spec.searches()[0], 7, evaluation, attempt="f" * 32, segment=0)
    written = 20 * (tmp_path / "rows.jsonl").stat().st_size
    # A bound takes more bytes than an exact value.
    assert all(written < point.row_bytes < 1.3 * written for point in made.points)
    assert made.row_bytes == sum(5 * p.row_bytes for p in made.points) + made.outcome_bytes


def test_outcome_bytes_match_stored_samples() -> None:
    wrong = np.arange(len(_spec().resolved.split("val")[0])) % 2
    bits, halves = len(pack_samples(wrong)), len(pack_samples(wrong + 0.25))
    by_errors = _plan(_spec())
    assert {p.outcome_bytes for p in by_errors.points} == {20 * (KEPT_POINTS + 1) * 2 * bits}
    loss = InitialError(mean=(0.7,), is_zero_one=False)
    by_loss = _plan(_spec(), initial=lambda workload, metric: loss)
    assert by_loss.outcome_bytes == 3 * 2 * 5 * 20 * (KEPT_POINTS + 1) * (halves + bits)


def test_unknown_steps_are_marked_as_assumed() -> None:
    spec = _spec(global_batches=(1, 64), budget=Budget(feasible=20, draws=80, steps=3_000))
    first = assumed_steps(spec, 1)
    assert first == round(spec.steps / 3)
    assert assumed_steps(spec, 64) == pytest.approx(first * (2 / 64) / (65 / 64), abs=1)
    made = _plan(spec)
    assert not any(point.steps_measured for point in made.points)
    assert any("assumed, not measured" in line for line in made.how)
    known = {(c, b): 50 for c in spec.curves for b in spec.global_batches}
    assert not any("assumed" in line for line in _plan(spec, steps=known).how)


def test_full_trains_everything_to_the_budget() -> None:
    full = _spec(budget=Budget(feasible=20, draws=80, steps=1_000, full=True))
    made = _plan(full)
    assert made.seconds == made.seconds_at_most
    assert made.unanswered == ()
    assert any("--full" in line for line in _plan(_spec()).unanswered)


def _says(made: StudyPlan, text: str) -> bool:
    return any(text in line for line in made.warnings)


def test_sound_study_has_no_warnings() -> None:
    assert _plan(_spec()).warnings == ()


@pytest.mark.parametrize(
    ("error", "need"), [(0.1, 2_025), (0.035, 6_204), (0.5, 225), (0.01, 22_275)]
)
def test_validation_samples_that_an_error_goal_needs(error: float, need: int) -> None:
    assert needed_val_samples(error) == need


@pytest.mark.parametrize(("samples", "warned"), [(2_024, True), (2_025, False)])
def test_validation_too_small_for_the_goal(samples: int, warned: bool) -> None:
    made = _plan(_spec(workload=_workload(val=samples)))
    assert _says(made, "val/classification_error < 0.1 needs about 2025") == warned
    assert _says(made, f"validation: {samples} samples") == warned


def test_validation_too_small_for_a_loss() -> None:
    goals = (Goal(metric="val/cross_entropy_error", value=0.1),)
    # (1.2 / 0.1)^2 (0.75 x 1.4 / 0.1 - 1)
    untrained = InitialError(mean=(1.4,), is_zero_one=False, spread=0.1)
    for samples, warned in ((1_367, True), (1_368, False)):
        made = _plan(
            _spec(workload=_workload(val=samples), goals=goals),
            initial=lambda workload, metric: untrained,
        )
        assert _says(made, "needs about 1368 (a guess") == warned


def test_samples_that_a_loss_needs_follow_its_spread_and_goal() -> None:
    """Measured on trained nets: (sd / mean)^2 over samples at goals, and before training."""
    digits = InitialError(mean=(2.31,), is_zero_one=False, spread=0.1)
    fashion = InitialError(mean=(2.32,), is_zero_one=False, spread=0.05)
    friedman = InitialError(mean=(0.99,), is_zero_one=False, spread=1.27)
    for untrained, goal, variance in (
        (digits, 0.13, 12.3),
        (digits, 0.2, 7.2),
        (digits, 0.3, 4.6),
        (fashion, 0.6, 2.3),
        (fashion, 0.45, 4.2),
        (friedman, 0.3, 3.0),
        (friedman, 0.1, 3.0),
    ):
        assert needed_for_loss(goal, untrained) == pytest.approx(144 * variance, rel=0.4)
    assert needed_for_loss(2.5, digits) == 0


@pytest.mark.slow
@pytest.mark.release_check
def test_started_study_supplies_validation_noise(tmp_path: Path) -> None:
    given = _spec(
        workload=load_workload("digits_mlp"),
        curves={"sgd": CurveSpec(optimizer="sgd", space=Space({"lr": Log(min=0.1, max=1.0)}))},
        global_batches=(64,),
        goals=tuple(Goal(metric="val/cross_entropy_error", value=v) for v in (0.7, 1.0)),
        budget=Budget(feasible=4, draws=16, steps=200, kappa=1.5),
        repeats=2,
    )
    begin(StudyDirectory(tmp_path), given, confirm_seeds=0)
    assert read_measurements(tmp_path) == StudyMeasurements()
    run_study(given, tmp_path, confirm_seeds=0)
    found = read_measurements(tmp_path)
    assert 5 < found.steps[("sgd", 64)] < 200
    # 386 samples of which each one's loss at the goal is about as large as the mean.
    assert found.validation_noise is not None and 0.02 < found.validation_noise < 0.1
    known = {"steps": found.steps, "initial": initial_error}
    assert not _says(_plan(given, validation_noise=found.validation_noise, **known), "validation:")
    made = _plan(given, validation_noise=0.2, **known)
    assert _says(made, "386 samples") and _says(
        made, "needs about 1544 (measured: resampling moves the steps by 20 %"
    )


def test_a_goal_met_at_step_0_is_reported() -> None:
    goals = tuple(Goal(metric="val/classification_error", value=v) for v in (0.8, 0.1))
    made = _plan(_spec(goals=goals), errors=(0.75, 0.85, 0.7))
    assert _says(made, "< 0.8 is met at step 0 by 2 of 3 untrained models (best 0.7)")
    assert not _says(made, "< 0.1 is met")
    # A tie does not count.
    assert not _says(_plan(_spec(goals=goals), errors=(0.8,)), "met at step 0")


def test_steps_too_few_to_resolve() -> None:
    spec = _spec()
    assert _says(_plan(spec, steps={("sgd", 8): 19}), "sgd at batch 8 reaches the goal in 19 steps")
    assert not _says(_plan(spec, steps={("sgd", 8): 20}), "too few")
    assert _says(_plan(_spec(budget=Budget(feasible=20, draws=80, steps=19))), "max_steps = 19")


def test_gaps_between_batch_sizes() -> None:
    made = _plan(_spec(global_batches=(4, 8, 17)))
    assert _says(made, "8 to 17 is more than a factor 2") and _says(made, "Add 16")
    assert not _says(made, "4 to 8")


def test_a_coarse_grid() -> None:
    assert _says(_plan(_spec(grid=Grid(ratio=1.1))), "up to 1.1 apart")
    assert _says(_plan(_spec(grid=Grid(stride=2))), "grid")
    assert not _says(_plan(_spec(grid=Grid(ratio=1.02))), "grid")


def _decaying(length: object, **fixed: float) -> StudySpec:
    scales = {"lr": LR} | ({} if length is None else {"decay_steps": length})
    curve = CurveSpec(
        optimizer="sgd",
        schedule="linear_decay",
        space=Space(scales),  # pyright: ignore
        fixed={"end_factor": 0.1, **fixed},
    )
    return _spec(curves={"decay": curve})


def test_a_decay_tied_to_the_budget() -> None:
    tied = _plan(_decaying(Integer(min=500, max=1_000)))
    assert _says(tied, "curves.decay: decay_steps is drawn uniformly")
    assert _says(tied, "below 1000 steps will be void")
    assert _says(tied, "below 1000 steps will be void")
    assert sum("void" in line for line in tied.warnings) == 1
    assert _plan(_decaying(Log(min=20, max=1_000))).warnings == ()
    assert _plan(_decaying(Integer(min=20, max=1_000, log=True))).warnings == ()
    assert _says(_plan(_decaying(None, decay_steps=700.0)), "fixed at 700")


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"repeats": 2}, "repeats = 2"),
        ({"budget": Budget(feasible=10, draws=40, steps=1_000)}, "trials = 10"),
        ({"budget": Budget(feasible=20, draws=39, steps=1_000)}, "room for 19 diverged"),
    ],
)
def test_weak_designs_get_warnings(changes: dict[str, object], text: str) -> None:
    assert _says(_plan(_spec(**changes)), text)


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({}, "best error under a step or sample budget"),
        ({}, "would have reached the goal"),
        ({}, "goals harder than the hardest"),
        ({}, "fraction of trials that diverge"),
        ({"budget": Budget(feasible=20, draws=80, steps=1_000, kappa=1)}, "kappa = 1"),
        ({"repeats": 1}, "intervals"),
        ({"workload": _workload(test=False)}, "no test data"),
    ],
)
def test_unanswered_questions(changes: dict[str, object], text: str) -> None:
    assert any(text in line for line in _plan(_spec(**changes)).unanswered)


def test_probes_time_the_workload() -> None:
    spec = _spec()
    for curve in spec.curves:
        assert 0 < step_seconds(spec, curve, 4, seconds=0.002) < 5
    assert 0 <= evaluation_seconds(spec.resolved) < 5
    threads = torch.get_num_threads()
    made = plan(spec, seconds_per_step=lambda s, c, b: step_seconds(s, c, b, seconds=0.002))
    assert made.seconds > 0 and torch.get_num_threads() == threads


def test_untrained_models_are_measured_on_validation_data() -> None:
    class Says(nn.Module):
        """Always class 1, with one trainable number."""

        def __init__(self) -> None:
            super().__init__()
            self.a = nn.Parameter(torch.zeros(()))

        def forward(self, x: Tensor) -> Tensor:
            return nn.functional.one_hot(torch.ones(len(x), dtype=torch.int64), 4) + self.a

    y = torch.tensor([1, 1, 1, 2] * 600)
    workload = _workload(val=2_400, model=Says)
    workload = dataclasses.replace(workload, val=(workload.split("val")[0], y))
    found = initial_error(workload, "classification_error", seeds=2)
    spread = pytest.approx(math.sqrt(0.75 / 0.25))
    assert found == InitialError(mean=(0.25, 0.25), is_zero_one=True, spread=spread)
    assert not initial_error(workload, "cross_entropy_error").is_zero_one


def test_failing_step_gives_a_one_line_error() -> None:
    def detached(output: Tensor, target: Tensor) -> Tensor:
        return classification_error(output.detach(), target)

    spec = _spec(workload=_workload(loss=detached, metrics={"classification_error": detached}))
    with pytest.raises(UsageError, match=r"a training step at global batch 4 failed") as refusal:
        step_seconds(spec, "sgd", 4)
    assert "\n" not in str(refusal.value)


def test_mistakes_show_before_anything_runs() -> None:
    with pytest.raises(UsageError, match="global batch 8192"):
        _plan(_spec(global_batches=(4_096, 8_192), workload=_workload(val=4_096)))
    with pytest.raises(UsageError, match="at least 1 runner"):
        _plan(_spec(), runners=0)


def test_text_and_json_agree() -> None:
    made = _plan(_spec(repeats=2), runners=2, steps={("sgd", 8): 40})
    facts = json.loads(json.dumps(made.to_dict()))
    assert facts["searches"] == 12 and facts["trials"] == 240
    assert facts["seconds"] == pytest.approx(made.seconds)
    assert len(facts["points"]) == 6
    text = "\n".join(format_plan(made))
    for part in (
        "study s: 12 searches of 20 feasible trials (240 trials, at most 80 draws a search)",
        f"estimated {format_duration(made.seconds, coarse=True)} on 2 processes",
        f"up to {format_bytes(made.paused_bytes)} on disk",
        f"up to {format_bytes(made.row_bytes)} on disk, including {format_bytes(made.outcome_bytes)}",
        "not answered by this study:",
        "warnings:",
        *made.warnings,
        *made.unanswered,
    ):
        assert part in text
    rows = {(r[0], r[1]): r[4] for r in map(str.split, text.splitlines()) if len(r) > 8}
    assert rows[("sgd", "8")] == "40" and rows[("sgd", "4")].startswith("~")
