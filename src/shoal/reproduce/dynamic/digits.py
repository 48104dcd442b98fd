"""D1-D4: train on digits under each scaling rule, with all seeds in one stacked model."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from shoal.reproduce.dynamic.methods import METHODS, SHORT_METHODS, WARMUP_EPOCHS, WORKER_SAMPLES
from shoal.reproduce.dynamic.spikes import around_scale_outs, spikes
from shoal.reproduce.dynamic.stepping import NoiseMeasuringStepper, RateScheduler
from shoal.reproduce.problems.digits_mlp import DigitsTask, StackedMLP, evaluate, losses
from shoal.reproduce.progress import ProgressMeter
from shoal.scaling import schedules
from shoal.scaling.base import At, Rule

Array = NDArray[np.float64]

RECORDED_SEED_BASE = 71_000
QUICK_SEED_BASE = 52_000
RECORDED_SEEDS = 16
QUICK_SEEDS = 4


@dataclass(frozen=True, kw_only=True)
class DigitsSettings:
    """Settings of the main comparison and the short static runs.

    ``epoch_samples`` must be a multiple of every global batch used.
    """

    seeds: tuple[int, ...]
    epochs: int = 30
    epoch_samples: int = 4_096
    warmup_epochs: int = WARMUP_EPOCHS
    lr: float = 0.02
    short_epochs: tuple[int, ...] = (4, 8)
    short_lr: float = 0.005
    momentum: float = 0.9
    weight_decay: float = 1e-4


@dataclass(frozen=True, kw_only=True)
class TrainingHistory:
    """Trained models and their history.

    Attributes:
        losses: training loss before each update, shape (steps, seeds).
        batches: nominal global batch of each step.
        schedule_done: completed fraction of the schedule; below 1 if the rule tracks its own
            progress.
    """

    model: StackedMLP
    losses: Array
    batches: NDArray[np.int64]
    schedule_done: float


@dataclass(frozen=True, kw_only=True)
class MethodResult:
    """One method's test accuracy (%), test loss and spike by seed, and its loss around a scale-out."""

    accuracy: Array
    test_loss: Array
    spike: Array
    around: list[float]
    schedule_done: float

    def to_dict(self) -> dict[str, object]:
        return {
            "accuracy": self.accuracy.tolist(),
            "test_loss": self.test_loss.tolist(),
            "spike": self.spike.tolist(),
            "loss_around_scale_out": self.around,
            "schedule_done": self.schedule_done,
        }


def train(
    task: DigitsTask,
    settings: DigitsSettings,
    rule: Rule[Any],
    workers: Callable[[int], int],
    *,
    epochs: int,
    lr: float,
    tick: Callable[[float], None] = lambda work: None,
) -> TrainingHistory:
    """Train one model per seed with SGD and a cosine schedule.

    Args:
        rule: a scaling rule with a reference batch of 8.
        workers: maps an epoch to its number of virtual workers, with 8 samples each.
        tick: called with the cost of each finished epoch.
    """
    size = settings.epoch_samples
    model = StackedMLP(settings.seeds)
    # A noise-based rule needs one state per seed. Other rules share one.
    schedulers = [
        _start(rule, settings, workers(0) * WORKER_SAMPLES, epochs)
        for _ in (settings.seeds if rule.needs_noise else (0,))
    ]
    take_step = _steps(model, schedulers, settings, lr, is_measured=rule.needs_noise)
    seen: list[Tensor] = []
    batches: list[int] = []
    for epoch in range(epochs):
        inputs, labels = task.epoch(settings.seeds, epoch * size, size)
        batch = workers(epoch) * WORKER_SAMPLES
        for start in range(0, size, batch):
            part = slice(start, start + batch)
            seen.append(take_step(inputs[:, part], labels[:, part]))
            batches.append(batch)
        tick(epoch_work(size, batch))
    return TrainingHistory(
        model=model,
        losses=torch.stack(seen).double().numpy(),
        batches=np.array(batches, dtype=np.int64),
        schedule_done=float(np.mean([scheduler.progress for scheduler in schedulers]))
        / (epochs * size),
    )


def _start(
    rule: Rule[Any], settings: DigitsSettings, first_batch: int, epochs: int
) -> RateScheduler:
    size, momentum = settings.epoch_samples, settings.momentum
    at = At(step=0, samples=0, global_batch=first_batch, momentum=momentum, epoch_samples=size)
    # Rules that have their own warm-up get none from the schedule.
    has_warmup = rule.ramp_end(rule.init(at), at) is not None
    schedule = schedules.cosine(warmup_samples=0 if has_warmup else settings.warmup_epochs * size)
    return RateScheduler(
        rule,
        schedule.resolve(epochs * size),
        momentum=momentum,
        epoch_samples=size,
        global_batch=first_batch,
    )


def _steps(
    model: StackedMLP,
    schedulers: list[RateScheduler],
    settings: DigitsSettings,
    lr: float,
    *,
    is_measured: bool,
) -> Callable[[Tensor, Tensor], Tensor]:
    """Build a function that steps all seeds on (inputs, labels) and returns their losses."""
    momentum, weight_decay = settings.momentum, settings.weight_decay
    if is_measured:
        runs = NoiseMeasuringStepper(
            model,
            schedulers,
            worker_samples=WORKER_SAMPLES,
            momentum=momentum,
            weight_decay=weight_decay,
        )
        return partial(runs.take_step, base_lr=lr)
    optimizer = torch.optim.SGD(
        model.parameters(), lr=lr, momentum=momentum, weight_decay=weight_decay
    )

    def take_step(inputs: Tensor, labels: Tensor) -> Tensor:
        each = losses(model(inputs), labels)
        schedulers[0].take_step(optimizer, each.sum(), base_lr=lr, global_batch=labels.shape[1])
        return each.detach()

    return take_step


def evaluate_history(training: TrainingHistory, task: DigitsTask) -> MethodResult:
    accuracy, test_loss = evaluate(training.model, task)
    return MethodResult(
        accuracy=accuracy.numpy(),
        test_loss=test_loss.double().numpy(),
        spike=spikes(training.losses, training.batches),
        around=around_scale_outs(training.losses, training.batches),
        schedule_done=training.schedule_done,
    )


@dataclass(frozen=True, kw_only=True)
class DigitsResults:
    """Results of the main comparison by method, and of the short runs by epochs and method."""

    settings: DigitsSettings
    main: dict[str, MethodResult]
    short: dict[int, dict[str, MethodResult]]


def epoch_work(epoch_samples: int, batch: int) -> float:
    """Estimate an epoch's cost as a fixed cost per step plus a cost per sample."""
    return epoch_samples / batch * (1 + batch / 100)


def total_work(settings: DigitsSettings) -> float:
    """Estimate the total cost, for progress reporting."""
    runs = [(method.workers, settings.epochs) for method in METHODS]
    runs += [
        (method.workers, epochs) for method in SHORT_METHODS for epochs in settings.short_epochs
    ]
    return sum(
        epoch_work(settings.epoch_samples, workers(epoch) * WORKER_SAMPLES)
        for workers, epochs in runs
        for epoch in range(epochs)
    )


def run_digits(
    task: DigitsTask,
    settings: DigitsSettings,
    progress: ProgressMeter,
) -> DigitsResults:
    """Train every method on every seed."""
    largest = max(method.workers(epoch) for method in METHODS for epoch in range(settings.epochs))
    assert settings.epoch_samples % (largest * WORKER_SAMPLES) == 0, settings.epoch_samples
    main: dict[str, MethodResult] = {}
    for method in METHODS:
        label = f"digits, {method.name}"
        training = train(
            task,
            settings,
            method.rule(),
            method.workers,
            epochs=settings.epochs,
            lr=settings.lr,
            tick=lambda work, label=label: progress.advance(work, label),
        )
        main[method.name] = evaluate_history(training, task)
        progress.log(f"{label}: {main[method.name].accuracy.mean():.2f} %")
    short: dict[int, dict[str, MethodResult]] = {}
    for epochs in settings.short_epochs:
        short[epochs] = {}
        for method in SHORT_METHODS:
            label = f"digits, {epochs} epochs, {method.name}"
            training = train(
                task,
                settings,
                method.rule(),
                method.workers,
                epochs=epochs,
                lr=settings.short_lr,
                tick=lambda work, label=label: progress.advance(work, label),
            )
            short[epochs][method.name] = evaluate_history(training, task)
            progress.log(f"{label}: {short[epochs][method.name].accuracy.mean():.2f} %")
    return DigitsResults(settings=settings, main=main, short=short)


def seeds_from(base: int, count: int) -> tuple[int, ...]:
    return tuple(range(base, base + count))


def sd(values: Sequence[float] | Array) -> float:
    """Sample standard deviation; 0 for a single value."""
    return float(np.std(values, ddof=1)) if len(values) > 1 else 0.0
