"""L1-L4: a small CNN on Fashion-MNIST with random and trace-driven worker counts."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from shoal.data import Order, image_task
from shoal.reproduce.dynamic.criteria import (
    L1,
    L2,
    L3,
    L4,
    LONG,
    LONG_SEEDS_NEEDED,
    Array,
    judge_accuracy,
    judge_spike,
)
from shoal.reproduce.dynamic.spikes import spikes
from shoal.reproduce.dynamic.stepping import RateScheduler
from shoal.reproduce.harness import (
    ExperimentContext,
)
from shoal.reproduce.jobs import (
    ResultCache,
    TrainingJob,
)
from shoal.reproduce.problems.counter_rng import keyed_integers
from shoal.reproduce.problems.fashion_cnn import SmallCNN, evaluate
from shoal.reproduce.result import ClaimResult
from shoal.scaling import Dynamic, Linear, schedules
from shoal.scaling.base import Rule

LONG_SEED_BASE = 83_000
MAX_WORKERS = 16
_WORKERS_STREAM = 7

# Workers at a step, as a function of (seed, epoch, step).
Availability = Callable[[int, int, int], int]

# A synthetic trace of spot capacity. The numbers are invented to imitate published traces:
# sudden large losses, followed by slow, partial recovery and stable periods.
SPOT_TRACE = (
    *(16, 16, 10, 9, 8, 8, 8, 9, 9, 11, 12, 12),
    *(16, 16, 16, 13, 6, 5, 5, 5, 7, 8, 8, 10),
    *(14, 16, 16, 9, 3, 1, 1, 2, 4, 8, 12, 16),
)
SPOT_ROW_STEPS = 150


def spot_workers(step: int) -> int:
    """Return the worker count at a step. The trace repeats."""
    return SPOT_TRACE[step // SPOT_ROW_STEPS % len(SPOT_TRACE)]


@dataclass(frozen=True, kw_only=True)
class DynamicLongSettings:
    """Settings shared by all runs. The field names are part of the cache key.

    Attributes:
        block_epochs: epochs between random changes of the worker count.
        worker_samples: the local batch.
        lr: base learning rate for one worker.
    """

    seeds: tuple[int, ...] = (LONG_SEED_BASE, LONG_SEED_BASE + 1, LONG_SEED_BASE + 2)
    epochs: int = 12
    block_epochs: int = 2
    worker_samples: int = 16
    lr: float = 0.01
    warmup_epochs: int = 1
    momentum: float = 0.9
    weight_decay: float = 1e-4


@dataclass(frozen=True, kw_only=True)
class FashionImages:
    """Standardized images of shape (samples, 1, 28, 28) with their labels."""

    train: Tensor
    train_labels: Tensor
    test: Tensor
    test_labels: Tensor


@cache
def load_images() -> FashionImages:
    """Load the 55,000 training and 10,000 test images.

    Raises:
        DataMissing: Fashion-MNIST is unavailable.
        UsageError: its files are corrupt.
    """
    task = image_task("fashion-mnist")
    return FashionImages(
        train=task.train[0],
        train_labels=task.train[1],
        test=task.test[0],
        test_labels=task.test[1],
    )


@dataclass(frozen=True, kw_only=True)
class FashionRun:
    """One training run. ``scenario`` is ``static``, ``drawn`` or ``trace``."""

    scenario: str
    method: str
    seed: int

    @property
    def name(self) -> str:
        return f"{self.scenario}-{self.method.replace(' ', '-')}-{self.seed}"


def list_runs(settings: DynamicLongSettings) -> tuple[FashionRun, ...]:
    """List all runs by seed, so that an interrupted experiment has complete seeds."""
    kinds = (
        ("static", "1x"),
        ("drawn", "linear at once"),
        ("drawn", "dynamic"),
        ("trace", "linear at once"),
        ("trace", "dynamic"),
    )
    return tuple(
        FashionRun(scenario=scenario, method=method, seed=seed)
        for seed in settings.seeds
        for scenario, method in kinds
    )


def availability(scenario: str, settings: DynamicLongSettings) -> Availability:
    """Return a scenario's worker count function."""

    def drawn(seed: int, epoch: int, step: int) -> int:
        block = np.array([epoch // settings.block_epochs], dtype=np.int64)
        return 1 + int(keyed_integers(seed, _WORKERS_STREAM, block, bound=MAX_WORKERS)[0])

    if scenario == "drawn":
        return drawn
    if scenario == "trace":
        return lambda seed, epoch, step: spot_workers(step)
    return lambda seed, epoch, step: 1


def make_rule(method: str, settings: DynamicLongSettings) -> Rule[Any]:
    if method == "dynamic":
        return Dynamic(reference_batch=settings.worker_samples)
    return Linear(reference_batch=settings.worker_samples)


def train_and_evaluate(run: FashionRun, settings: DynamicLongSettings) -> dict[str, object]:
    """Train and evaluate one model."""
    started = time.perf_counter()
    images = load_images()
    model = SmallCNN(run.seed)
    losses, batches = _train(model, run, settings, images)
    accuracy, test_loss = evaluate(model, images.test, images.test_labels)
    return {
        "accuracy": accuracy,
        "test_loss": test_loss,
        "spike": float(spikes(losses[:, None], batches)[0]),
        "workers": _stretches(batches // settings.worker_samples),
        "steps": len(batches),
        "seconds": round(time.perf_counter() - started, 1),
    }


def _train(
    model: SmallCNN,
    run: FashionRun,
    settings: DynamicLongSettings,
    images: FashionImages,
) -> tuple[Array, NDArray[np.int64]]:
    """Train ``model`` and return the loss and nominal global batch of every step."""
    count = len(images.train_labels)
    workers = availability(run.scenario, settings)
    schedule = schedules.cosine(warmup_samples=settings.warmup_epochs * count)
    scheduler = RateScheduler(
        make_rule(run.method, settings),
        schedule.resolve(settings.epochs * count),
        momentum=settings.momentum,
        epoch_samples=count,
        global_batch=workers(run.seed, 0, 0) * settings.worker_samples,
    )
    optimizer = torch.optim.SGD(
        model.parameters(),
        lr=settings.lr,
        momentum=settings.momentum,
        weight_decay=settings.weight_decay,
    )
    losses: list[Tensor] = []
    batches: list[int] = []
    for epoch in range(settings.epochs):
        left = torch.from_numpy(Order(n=count, seed=run.seed, epoch=epoch).take(0, count))
        while len(left):
            batch = workers(run.seed, epoch, scheduler.step) * settings.worker_samples
            chosen, left = left[:batch], left[batch:]
            logits = model(images.train[chosen])
            loss = nn.functional.cross_entropy(logits, images.train_labels[chosen])
            scheduler.take_step(
                optimizer, loss, base_lr=settings.lr, global_batch=batch, samples=len(chosen)
            )
            losses.append(loss.detach())
            batches.append(batch)
    return torch.stack(losses).double().numpy(), np.array(batches, dtype=np.int64)


def _stretches(workers: NDArray[np.int64]) -> list[list[int]]:
    """Pairs of (first step, workers) wherever the number changes."""
    starts = [0, *(int(step) + 1 for step in np.flatnonzero(np.diff(workers)))]
    return [[start, int(workers[start])] for start in starts]


def open_cache(
    directory: Path, settings: DynamicLongSettings, images: FashionImages
) -> ResultCache:
    known = asdict(settings) | {
        "train_samples": len(images.train_labels),
        "test_samples": len(images.test_labels),
        "trace": list(SPOT_TRACE),
        "trace_row_steps": SPOT_ROW_STEPS,
    }
    known.pop("seeds")
    return ResultCache(directory=directory, settings=known)


Finished = dict[str, Mapping[str, Any]]


def run_long(settings: DynamicLongSettings, context: ExperimentContext) -> Finished:
    """Run the uncached jobs and return all finished results, even if interrupted."""
    jobs = [
        TrainingJob(name=run.name, run=partial(train_and_evaluate, run, settings))
        for run in list_runs(settings)
    ]
    cache = open_cache(context.options.directory / "long", settings, load_images())
    with context.resumable_jobs(cache, len(jobs)) as pool:
        pool.run(jobs)
    return pool.finished


def judge_long(settings: DynamicLongSettings, finished: Finished) -> tuple[ClaimResult, ...]:
    """Judge L1-L4 if all runs of at least three seeds are finished."""
    complete = [
        seed
        for seed in settings.seeds
        if all(run.name in finished for run in list_runs(settings) if run.seed == seed)
    ]
    if len(complete) < LONG_SEEDS_NEEDED:
        return tuple(statement.not_run() for statement in LONG)

    def column(scenario: str, method: str, field: str) -> Array:
        names = [FashionRun(scenario=scenario, method=method, seed=seed).name for seed in complete]
        values = [finished[name][field] for name in names]
        return np.array([np.inf if value is None else value for value in values], dtype=np.float64)

    static = column("static", "1x", "accuracy")
    judged: list[ClaimResult] = []
    for scenario, kept, spike in (("drawn", L1, L2), ("trace", L3, L4)):
        judged += [
            judge_accuracy(kept, complete, static, column(scenario, "dynamic", "accuracy")),
            judge_spike(
                spike,
                complete,
                column(scenario, "linear at once", "spike"),
                column(scenario, "dynamic", "spike"),
            ),
        ]
    return tuple(judged)
