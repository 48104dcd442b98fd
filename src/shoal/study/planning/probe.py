"""Time a training step, a validation pass and a few reduced searches, so that a plan need not guess.

Times are single-threaded CPU seconds, so other load on the machine does not affect them.
"""

from __future__ import annotations

import math
import time
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass, replace

import torch

from shoal.errors import UsageError
from shoal.study.design import draw_trials
from shoal.study.engines.autotuning import autotune
from shoal.study.engines.eager import EagerEngine
from shoal.study.engines.registry import build_engine
from shoal.study.engines.task import Task
from shoal.study.execution.device import flushed_denormals
from shoal.study.execution.evaluation import create_evaluator
from shoal.study.execution.search import SearchScheduler
from shoal.study.spec import StudySpec
from shoal.study.trials.records import SearchKey
from shoal.study.workloads.workload import Workload

PROBE_SECONDS = 0.05
_BLOCK = 1000


@dataclass(frozen=True, kw_only=True)
class InitialError:
    """A validation metric before training.

    Attributes:
        mean: One mean per initial model.
        is_zero_one: Every per-sample value is 0 or 1.
        spread: Coefficient of variation over the samples.
    """

    mean: tuple[float, ...]
    is_zero_one: bool
    spread: float = 0.0


def step_seconds(
    spec: StudySpec, curve: str, global_batch: int, *, seconds: float = PROBE_SECONDS
) -> float:
    """Time one plain training step, averaged over ``seconds`` after a warm-up step.

    Raises:
        UsageError: The step fails.
    """
    key = SearchKey(curve=curve, global_batch=global_batch, repeat=0)
    engine = EagerEngine(
        Task(workload=spec.resolved, curve=spec.curves[curve], global_batch=global_batch)
    )
    # Use the smallest learning rate: a diverging trial would time denormals and NaNs.
    space = spec.curves[curve].space_at(global_batch)
    parameters = spec.curves[curve].parameters(global_batch, (0.0,) * len(space))
    trial = replace(draw_trials(spec, key, 0, 1)[0], parameters=parameters)
    with wrap_step_errors(spec, global_batch), one_thread():
        engine.admit(trial)
        engine.advance({trial.id: 1})
        done, share, start = 1, 1, time.process_time()
        while (taken := time.process_time() - start) < seconds or done == 1:
            engine.advance({trial.id: done + share})
            done, share = done + share, 2 * share
    return taken / (done - 1)


@contextmanager
def wrap_step_errors(spec: StudySpec, global_batch: int) -> Generator[None]:
    """Report a failed training step as a ``UsageError``."""
    try:
        yield
    except (RuntimeError, ValueError, TypeError) as error:
        reason = " ".join(str(error).split()) or type(error).__name__
        raise UsageError(
            f"In the workload {spec.resolved.name}, a training step at global batch "
            f"{global_batch} failed ({reason}). Check that loss(model(x), y).mean().backward() "
            "works. If memory ran out, set the workload's micro_batch."
        ) from error


def evaluation_seconds(workload: Workload) -> float:
    """Time one complete validation pass."""
    model = workload.build(0).eval()
    name = next(iter(workload.metrics))
    with one_thread():
        start = time.process_time()
        _values(workload, model, name)
        return time.process_time() - start


def initial_error(workload: Workload, metric: str, *, seeds: int = 3) -> InitialError:
    """Evaluate ``metric``, named without its split, on ``seeds`` untrained models."""
    every = [_values(workload, workload.build(seed).eval(), metric) for seed in range(seeds)]
    joined = torch.cat(every)
    return InitialError(
        mean=tuple(float(values.mean()) for values in every),
        is_zero_one=callable(workload.metrics[metric])
        and bool(((joined == 0) | (joined == 1)).all()),
        spread=float(
            torch.stack([v.std(correction=0) / v.mean() for v in every]).nan_to_num().mean()
        ),
    )


@contextmanager
def one_thread() -> Generator[None]:
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(threads)


@torch.no_grad()
def _values(workload: Workload, model: torch.nn.Module, metric: str) -> torch.Tensor:
    if not workload.has_tensor_metrics:
        result = workload.accumulate(model, "val")
        mean = torch.tensor([result.compute()[metric]], dtype=torch.float64)
        return torch.cat(result.per_sample.get(metric, [mean]))
    blocks = zip(*(part.split(_BLOCK) for part in workload.split("val")), strict=True)
    measure = workload.metrics[metric]
    return torch.cat([measure(model(x), y).double() for x, y in blocks])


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
