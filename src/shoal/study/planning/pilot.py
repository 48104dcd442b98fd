"""Run a few reduced searches, so that a plan need not guess S or the engine's speed."""

from __future__ import annotations

import math
import time
from dataclasses import dataclass, replace

from shoal.study.design import draw_trials
from shoal.study.engines.autotuning import autotune
from shoal.study.engines.registry import build_engine
from shoal.study.engines.task import Task
from shoal.study.execution.device import flushed_denormals
from shoal.study.execution.evaluation import create_evaluator
from shoal.study.execution.search import SearchScheduler
from shoal.study.planning.probe import one_thread, wrap_step_errors
from shoal.study.spec import StudySpec
from shoal.study.trials.records import SearchKey

MAX_TRIALS = 16
GRID_POINTS = 24


@dataclass(frozen=True, kw_only=True)
class PilotSearch:
    """The measurements of a reduced search. Times are CPU seconds.

    Attributes:
        steps: An estimate of S. It is the budget if the goal was missed, and None if time ran out.
        step_seconds: One step of one trial in the autotuned engine.
        evaluation_seconds: One evaluation, which may end early.
    """

    curve: str
    global_batch: int
    steps: float | None
    step_seconds: float
    evaluation_seconds: float
    autotuning_seconds: float


def run_pilots(spec: StudySpec, seconds: float) -> list[PilotSearch]:
    """Search each curve at the middle, smallest and largest batch size, for about ``seconds`` at most.

    Raises:
        UsageError: A training step fails.
    """
    batches, _ = spec.global_batches, spec.resolved  # Loading the workload does not count.
    deadline = time.process_time() + seconds
    with one_thread(), flushed_denormals():
        pilots = [
            _run_pilot(spec, SearchKey(curve=curve, global_batch=batch, repeat=0), deadline)
            for batch in dict.fromkeys([batches[(len(batches) - 1) // 2], batches[0], batches[-1]])
            for curve in spec.curves
            if time.process_time() < deadline
        ]
    return [pilot for pilot in pilots if pilot is not None]


def _run_pilot(spec: StudySpec, key: SearchKey, deadline: float) -> PilotSearch | None:
    count, points = min(spec.budget.feasible, MAX_TRIALS), spec.grid.points(spec.steps)
    budget = replace(spec.budget, feasible=count, draws=4 * count, kappa=1.0, full=False)
    grid = [*points[: -1 : math.ceil(len(points) / GRID_POINTS)], points[-1]]
    scheduler = SearchScheduler(spec.goals, budget, grid)
    trials = draw_trials(spec, key, 0, budget.draws)
    task = Task(workload=spec.resolved, curve=spec.curves[key.curve], global_batch=key.global_batch)
    training = evaluating = 0.0
    with wrap_step_errors(spec, key.global_batch):
        choice = autotune(task, trials=count)
        engine, evaluator = build_engine(task, choice.candidate), create_evaluator(spec, key)
        while (wanted := scheduler.wanted()) and time.process_time() < deadline:
            for number in sorted(wanted.keys() - scheduler.curves.keys()):
                engine.admit(trials[number])
            for portion in engine.portions(sorted(wanted)):
                if (start := time.process_time()) > deadline:
                    break
                targets = {number: wanted[number] for number in portion}
                engine.advance(targets)
                trained = time.process_time()
                for number, evaluation in evaluator.evaluate_portion(engine, targets).items():
                    scheduler.add(number, evaluation)
                    if evaluation.diverged:
                        engine.release(number)
                training += trained - start
                evaluating += time.process_time() - trained
    if not scheduler.trial_steps:
        return None
    result = scheduler.result()
    steps: float | None = max(1, result.end) if scheduler.finished else None
    if (goal := result.goals[-1]).steps:
        steps = (goal.steps + (goal.previous or goal.steps)) / 2
    return PilotSearch(
        curve=key.curve,
        global_batch=key.global_batch,
        steps=steps,
        step_seconds=training / scheduler.trial_steps,
        evaluation_seconds=evaluating / sum(len(c.evaluations) for c in scheduler.curves.values()),
        autotuning_seconds=choice.seconds,
    )
