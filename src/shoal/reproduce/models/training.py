"""The size of each experiment, and the training runs that it compares."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from math import isfinite, nan
from typing import Any

import numpy as np
import torch
from torch import nn

from shoal.reproduce.dynamic.spikes import spikes
from shoal.reproduce.dynamic.stepping import RateScheduler
from shoal.reproduce.jobs import JobResult
from shoal.reproduce.leader.methods import choose_trigger, make_rule
from shoal.reproduce.leader.training import ERROR, LOSS, evaluate_model
from shoal.reproduce.models.workloads import build_workload
from shoal.scaling import Dynamic, Linear, Unscaled, schedules
from shoal.scaling.base import Rule
from shoal.study.simulation.config import SimulationConfig
from shoal.study.simulation.training import OptimizerConfig
from shoal.study.workloads.workload import Workload

STATIC, LINEAR, DYNAMIC = "static", "immediate linear", "Dynamic SGD"
BATCHES = {f"batch {batch}": batch for batch in (2, 8, 32, 128, 512)}
SMOOTHING = {f"batch {b} smoothing {s:g}": (b, s) for b in (32, 512) for s in (0.0, 0.1)}
MOMENTUM, WEIGHT_DECAY = 0.9, 1e-4


@dataclass(frozen=True)
class ModelSettings:
    """The size of one experiment.

    Attributes:
        side: Image size in pixels, or sequence length.
        samples: Training samples per run. A run toward a goal gives up after
            samples (B / 512 + 1 / 8), since a small batch B needs fewer.
        lr: The learning rate, or where its tuning starts.
        goal: The validation ``metric`` to reach.
    """

    model: str
    width: int
    side: int
    samples: int
    lr: float
    metric: str = ERROR
    local_batch: int = 128
    sync_every: int = 16
    goal: float = 0.0

    @property
    def workload(self) -> Workload:
        return build_workload(self.model, self.width, self.side)


def _take_steps(
    workload: Workload,
    model: nn.Module,
    batches: list[int],
    lr: float,
    seed: int,
    *,
    rule: Callable[..., Rule[Any]] = Unscaled,
    decay: bool = True,
    **options: Any,
) -> Iterator[float]:
    """Train with momentum and yield each step's loss. One pass per global batch synchronizes BatchNorm."""
    count, total, random = workload.samples("train"), sum(batches), np.random.default_rng(seed)
    order = np.concatenate([random.permutation(count) for _ in range(total // count + 1)])
    schedule = schedules.cosine(warmup_samples=total // 20) if decay else schedules.constant()
    scheduler = RateScheduler(
        rule(reference_batch=batches[0]),
        schedule.resolve(total),
        momentum=MOMENTUM,
        epoch_samples=count,
        global_batch=batches[0],
    )
    optimizer = torch.optim.SGD(model.parameters(), lr, MOMENTUM, foreach=True, **options)
    for size in batches:
        (batch,) = workload.batches("train", order[scheduler.samples :][:size])
        loss, _ = workload.batch_loss(model, batch)
        scheduler.take_step(optimizer, loss, base_lr=lr, global_batch=size)
        yield loss.item()


def train_elastic(settings: ModelSettings, method: str, lr: float, seed: int) -> JobResult:
    """Train on 8 workers. Unless the method is static, grow to 128 after a quarter of the samples."""
    workload, small = settings.workload, 8 * settings.local_batch
    large, quarter = small if method == STATIC else 16 * small, settings.samples // 4
    batches = [small] * (quarter // small) + [large] * (3 * quarter // large)
    model, rule = workload.build(seed), Dynamic if method == DYNAMIC else Linear
    losses = [
        *_take_steps(workload, model, batches, lr, seed, rule=rule, weight_decay=WEIGHT_DECAY)
    ]
    return {
        "error": 100 * workload.evaluate(model, "test")[settings.metric],
        "spike": float(spikes(np.array(losses)[:, None], np.array(batches))[0]),
    }


def train_workers(settings: ModelSettings, method: str, lr: float, seed: int) -> JobResult:
    """Train 4 workers under a sync rule. As in Teng et al., only CNN7 has a constant learning rate."""
    rule = make_rule(method, settings.sync_every)
    setup = SimulationConfig(
        workload=settings.workload,
        rule=rule,
        trigger=choose_trigger(rule),
        samples=settings.samples,
        workers=4,
        local_batch=settings.local_batch,
        optimizer=OptimizerConfig(kind="sgd", lr=lr, weight_decay=WEIGHT_DECAY),
        schedule=None if settings.model == "cnn7" else schedules.step([3 * settings.samples // 4]),
        seed=seed,
        probe_samples=1024,
        models=(),
    )
    return evaluate_model(setup, "mean")


def train_to_goal(settings: ModelSettings, method: str, lr: float, seed: int) -> JobResult:
    """Count the steps to the goal at a constant learning rate, evaluating after every 15 % more."""
    workload, batch = settings.workload, BATCHES[method]
    batches = [batch] * int(settings.samples * (1 / 512 + 1 / (8 * batch)))
    model, due, value = workload.build(seed), len(batches) / 16, nan
    losses = _take_steps(workload, model, batches, lr, seed, decay=False, nesterov=True)
    for step, loss in enumerate(losses, start=1):
        if not isfinite(loss):
            return {"steps": nan, "score": (nan, nan)}
        if step >= due:
            due, value = 1.15 * step, workload.evaluate(model)[settings.metric]
            if value < settings.goal:
                return {"steps": step, "score": (step, value)}
    return {"steps": nan, "score": (nan, value)}


def train_smoothed(settings: ModelSettings, method: str, lr: float, seed: int) -> JobResult:
    """Train for a fixed number of samples, with or without label smoothing."""
    batch, smoothing = SMOOTHING[method]
    workload = settings.workload.tuned({"label_smoothing": smoothing})
    model, batches = workload.build(seed), [batch] * (settings.samples // batch)
    list(_take_steps(workload, model, batches, lr, seed, nesterov=True))
    val, test = (workload.evaluate(model, split) for split in ("val", "test"))
    return {"error": 100 * test[ERROR], "score": (val[ERROR], val[LOSS])}
