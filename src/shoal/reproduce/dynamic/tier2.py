"""Tier 2: real images of digits, every rule on the same samples, all seeds in one program."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from shoal.reproduce.dynamic.measured import MeasuredRuns
from shoal.reproduce.dynamic.methods import METHODS, SHORT_METHODS, WARMUP_EPOCHS, WORKER_SAMPLES
from shoal.reproduce.dynamic.pace import Pace
from shoal.reproduce.dynamic.spikes import around_scale_outs, spikes
from shoal.reproduce.problems.digits_mlp import DigitsTask, StackedMLP, evaluate, losses
from shoal.reproduce.progress import Progress
from shoal.scaling import schedules
from shoal.scaling.base import At, Rule

Array = NDArray[np.float64]

RECORDED_SEED_BASE = 71_000
QUICK_SEED_BASE = 52_000
RECORDED_SEEDS = 16
QUICK_SEEDS = 4


@dataclass(frozen=True, kw_only=True)
class DigitsSettings:
    """Section 6.3 of the notes, in one place.

    Args:
        seeds: the paired runs.
        epochs: of the main comparison.
        epoch_samples: samples in an epoch; a multiple of every global batch used.
        warmup_epochs: linear warm-up from 0.
        lr: base learning rate of the main comparison.
        short_epochs: lengths of the short static runs.
        short_lr: their base learning rate.
        momentum: of SGD.
        weight_decay: of SGD, coupled.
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
class Training:
    """What a training of all seeds leaves.

    Args:
        model: the trained models.
        losses: training loss of each step before its update, shape (steps, seeds).
        batches: nominal global batch of each step.
        schedule_done: how much of the schedule the runs have gone through; 1 but for a rule with a
            progress of its own.
    """

    model: StackedMLP
    losses: Array
    batches: NDArray[np.int64]
    schedule_done: float


@dataclass(frozen=True, kw_only=True)
class Row:
    """One method's outcome; arrays have one entry per seed.

    Args:
        accuracy: test accuracy in percent.
        test_loss: mean cross-entropy on the test samples.
        spike: mean loss spike over the run's scale-outs; NaN where there was none.
        around: mean loss around a scale-out, see :func:`~.spikes.around_scale_outs`.
        schedule_done: as in :class:`Training`.
    """

    accuracy: Array
    test_loss: Array
    spike: Array
    around: list[float]
    schedule_done: float

    def to_dict(self) -> dict[str, object]:
        """Every number, as plain JSON values."""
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
) -> Training:
    """Train one model per seed with SGD under a scaling rule.

    Args:
        task: the data.
        settings: what all methods have in common.
        rule: a scaling rule with a reference batch of 8 samples.
        workers: virtual workers of 8 samples each, by epoch.
        epochs: length of the run; the cosine ends there.
        lr: base learning rate.
        tick: told after each epoch what it has cost, see :func:`epoch_work`.
    """
    size = settings.epoch_samples
    model = StackedMLP(settings.seeds)
    # Runs whose rule measures go their own ways, all others the same.
    paces = [
        _start(rule, settings, workers(0) * WORKER_SAMPLES, epochs)
        for _ in (settings.seeds if rule.needs_noise else (0,))
    ]
    take_step = _steps(model, paces, settings, lr, is_measured=rule.needs_noise)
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
    return Training(
        model=model,
        losses=torch.stack(seen).double().numpy(),
        batches=np.array(batches, dtype=np.int64),
        schedule_done=float(np.mean([pace.progress for pace in paces])) / (epochs * size),
    )


def _start(rule: Rule[Any], settings: DigitsSettings, first_batch: int, epochs: int) -> Pace:
    size, momentum = settings.epoch_samples, settings.momentum
    at = At(step=0, samples=0, global_batch=first_batch, momentum=momentum, epoch_samples=size)
    # A rule with a warm-up of its own gets none from the schedule.
    has_warmup = rule.ramp_end(rule.init(at), at) is not None
    schedule = schedules.cosine(warmup_samples=0 if has_warmup else settings.warmup_epochs * size)
    return Pace(
        rule,
        schedule.resolve(epochs * size),
        momentum=momentum,
        epoch_samples=size,
        global_batch=first_batch,
    )


def _steps(
    model: StackedMLP, paces: list[Pace], settings: DigitsSettings, lr: float, *, is_measured: bool
) -> Callable[[Tensor, Tensor], Tensor]:
    """What takes one step of all seeds on (inputs, labels), and gives their losses before it."""
    momentum, weight_decay = settings.momentum, settings.weight_decay
    if is_measured:
        runs = MeasuredRuns(
            model,
            paces,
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
        paces[0].take_step(optimizer, each.sum(), base_lr=lr, global_batch=labels.shape[1])
        return each.detach()

    return take_step


def outcome(training: Training, task: DigitsTask) -> Row:
    """Test scores and spikes of a finished training."""
    accuracy, test_loss = evaluate(training.model, task)
    return Row(
        accuracy=accuracy.numpy(),
        test_loss=test_loss.double().numpy(),
        spike=spikes(training.losses, training.batches),
        around=around_scale_outs(training.losses, training.batches),
        schedule_done=training.schedule_done,
    )


@dataclass(frozen=True, kw_only=True)
class DigitsRows:
    """All outcomes of tier 2.

    Args:
        settings: what was run.
        main: the long comparison, by method.
        short: the short static runs, by epochs and method.
    """

    settings: DigitsSettings
    main: dict[str, Row]
    short: dict[int, dict[str, Row]]


def epoch_work(epoch_samples: int, batch: int) -> float:
    """What an epoch costs, in steps of the small batch: a step has a fixed and a growing part."""
    return epoch_samples / batch * (1 + batch / 100)


def total_work(settings: DigitsSettings) -> float:
    """What all of tier 2 costs, the unit of its progress."""
    runs = [(method.workers, settings.epochs) for method in METHODS]
    runs += [
        (method.workers, epochs) for method in SHORT_METHODS for epochs in settings.short_epochs
    ]
    return sum(
        epoch_work(settings.epoch_samples, workers(epoch) * WORKER_SAMPLES)
        for workers, epochs in runs
        for epoch in range(epochs)
    )


def run_tier2(
    task: DigitsTask,
    settings: DigitsSettings,
    progress: Progress,
) -> DigitsRows:
    """Train every method on every seed.

    Args:
        task: the data.
        settings: section 6.3 and the seeds.
        progress: told of every epoch, see :func:`epoch_work`.
    """
    largest = max(method.workers(epoch) for method in METHODS for epoch in range(settings.epochs))
    assert settings.epoch_samples % (largest * WORKER_SAMPLES) == 0, settings.epoch_samples
    main: dict[str, Row] = {}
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
        main[method.name] = outcome(training, task)
        progress.finish_piece(f"{label}: {main[method.name].accuracy.mean():.2f} %")
    short: dict[int, dict[str, Row]] = {}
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
            short[epochs][method.name] = outcome(training, task)
            progress.finish_piece(f"{label}: {short[epochs][method.name].accuracy.mean():.2f} %")
    return DigitsRows(settings=settings, main=main, short=short)


def seeds_from(base: int, count: int) -> tuple[int, ...]:
    """``count`` seeds in a row from ``base``."""
    return tuple(range(base, base + count))


def sd(values: Sequence[float] | Array) -> float:
    """Sample standard deviation; 0 for a single value."""
    return float(np.std(values, ddof=1)) if len(values) > 1 else 0.0
