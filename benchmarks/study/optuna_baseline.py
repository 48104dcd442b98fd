"""The search baselines: an optimized Optuna 5 script and a typical one.

Both train with the eager engine, without a DataLoader, and evaluate on the whole validation set.
"""

from __future__ import annotations

import math
import time
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.func import functional_call

from shoal.study import StudySpec
from shoal.study.design import draw_trials
from shoal.study.engines.eager import EagerEngine
from shoal.study.engines.task import Task
from shoal.study.trials.records import Trial

BLOCK = 256
DIVERGED = 10.0
USUAL_LR = (3e-3, 8.0)


class PhaseTimer:
    """Accumulates CPU seconds by phase."""

    def __init__(self) -> None:
        self.spent: dict[str, float] = {"training": 0.0, "evaluation": 0.0, "autotuning": 0.0}
        self.trial_steps = 0

    @contextmanager
    def measure(self, phase: str) -> Generator[None]:
        began = time.process_time()
        yield
        self.spent[phase] += time.process_time() - began


class BaselineTrial:
    """One trial of the baseline."""

    def __init__(self, spec: StudySpec, trial: Trial, timer: PhaseTimer) -> None:
        workload = spec.resolved
        curve = spec.curves[trial.search.curve]
        task = Task(workload=workload, curve=curve, global_batch=trial.search.global_batch)
        self._trial, self._timer = trial, timer
        self._engine = EagerEngine(task)
        self._engine.admit(self._trial)
        self._model = workload.build(0).eval()
        self._workload = workload
        self._metric = workload.metrics[spec.goals[0].metric.partition("/")[2]]
        self._block = float("nan")

    def advance(self, step: int) -> None:
        before = self._engine.step(self._trial.id)
        with self._timer.measure("training"):
            self._engine.advance({self._trial.id: step})
        self._timer.trial_steps += step - before

    def evaluate(self) -> tuple[float, bool]:
        """Return the metric and whether the trial has diverged."""
        with self._timer.measure("evaluation"):
            return self._evaluate()

    @torch.no_grad()
    def _evaluate(self) -> tuple[float, bool]:
        x, y = self._workload.split("val")
        weights: dict[str, Tensor] = dict(self._engine.weights(self._trial.id))
        output = torch.cat(
            [
                functional_call(self._model, weights, (x[i : i + 512],))
                for i in range(0, len(x), 512)
            ]
        )
        block = float(self._workload.loss(output[:BLOCK], y[:BLOCK]).double().mean())
        if self._engine.step(self._trial.id) == 0:
            self._block = block
        first, recent = self._engine.losses(self._trial.id)
        bad = not block <= DIVERGED * self._block or block != block
        if recent == recent or first == first:
            bad |= not recent <= DIVERGED * max(first, self._block)
        return float(self._metric(output, y).double().mean()), bad


def run_optimized(spec: StudySpec, out: Path, timer: PhaseTimer) -> int | None:
    """Search QMC points, stop trials at the goal or the best S so far, and replace diverged trials."""
    import optuna

    optuna.logging.set_verbosity(optuna.logging.WARNING)
    key, goal = spec.searches()[0], spec.goals[0]
    grid = spec.grid.points(spec.steps)
    best = spec.steps
    records: list[tuple[int | None, int | None]] = []

    def objective(trial: Any) -> float:
        nonlocal best
        lr = trial.suggest_float("lr", 1e-9, 1e9, log=True)
        trial.suggest_float("momentum", 0.0, 1.0)
        point = points[trial.number]
        assert abs(lr - point.parameters["lr"]) < 1e-9 * lr
        trained = BaselineTrial(spec, point, timer)
        for step in grid:
            if step > best:
                break
            trained.advance(step)
            value, diverged = trained.evaluate()
            if value < goal.value:
                best = min(best, step)
                records.append((step, None))
                return float(step)
            if diverged:
                records.append((None, step))
                raise optuna.TrialPruned
        records.append((None, None))
        return float("inf")

    study = optuna.create_study(sampler=optuna.samplers.RandomSampler(seed=0))
    points = draw_trials(spec, key, 0, spec.budget.draws)
    for point in points:
        study.enqueue_trial({name: point.parameters[name] for name in ("lr", "momentum")})

    def stop_when_enough(study: Any, _trial: Any) -> None:
        if (
            sum(crossed is not None or diverged is None for crossed, diverged in records)
            >= spec.budget.feasible
        ):
            study.stop()

    study.optimize(objective, n_trials=spec.budget.draws, callbacks=[stop_when_enough])
    study.trials_dataframe().to_csv(out / "trials.csv")
    return first_crossing(records, spec.budget.feasible)


def first_crossing(records: Sequence[tuple[int | None, int | None]], feasible: int) -> int | None:
    """Return S: the first step h at which one of the first N trials not diverged by h has met the
    goal.
    """
    for step in sorted({crossed for crossed, _ in records if crossed is not None}):
        count = 0
        for crossed, diverged in records:
            if diverged is not None and diverged <= step:
                continue
            count += 1
            if crossed is not None and crossed <= step:
                return step
            if count == feasible:
                break
    return None


def run_typical(spec: StudySpec, timer: PhaseTimer) -> int | None:
    """Search with TPE and a median pruner, evaluating once per epoch.

    Returns:
        The fewest steps, in whole epochs, after which a trial beat the goal.
    """
    import optuna

    optuna.logging.set_verbosity(optuna.logging.WARNING)
    key, goal = spec.searches()[0], spec.goals[0]
    epoch = max(1, spec.resolved.samples("train") // key.global_batch)
    crossed: list[int] = []
    low, high = USUAL_LR

    def objective(trial: Any) -> float:
        settings = {
            "lr": trial.suggest_float("lr", low, high, log=True),
            "momentum": trial.suggest_float("momentum", 0.0, 0.99),
        }
        drawn = draw_trials(spec, key, trial.number, trial.number + 1)[0]
        trained = BaselineTrial(
            spec, replace(drawn, parameters={**drawn.parameters, **settings}), timer
        )
        value = math.inf
        for step in range(epoch, spec.steps + 1, epoch):
            trained.advance(step)
            value, _ = trained.evaluate()
            if not math.isfinite(value):
                raise optuna.TrialPruned
            if value < goal.value:
                crossed.append(step)
            trial.report(value, step)
            if trial.should_prune():
                raise optuna.TrialPruned
        return value

    study = optuna.create_study(
        sampler=optuna.samplers.TPESampler(seed=spec.seed), pruner=optuna.pruners.MedianPruner()
    )
    study.optimize(objective, n_trials=spec.budget.feasible)
    return min(crossed, default=None)
