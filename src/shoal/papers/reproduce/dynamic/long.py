"""F1-F4: a small CNN on Fashion-MNIST with random and trace-driven worker counts.

Without BatchNorm a step over the whole global batch equals the weighted mean over any split of it
into workers, so virtual workers need no loop of their own.
"""

from __future__ import annotations

from functools import cache, partial

import numpy as np
import torch
from torch import Tensor, nn

from shoal.data import Order, image_task
from shoal.data.image_tasks import ImageTask
from shoal.papers.reproduce.context import ExperimentContext
from shoal.papers.reproduce.dynamic.spikes import spikes
from shoal.papers.reproduce.dynamic.stepping import RateScheduler, create_sgd
from shoal.papers.reproduce.jobs import JobResult
from shoal.papers.reproduce.paper import Settings
from shoal.papers.reproduce.problems.counter_rng import keyed_integers
from shoal.papers.reproduce.runs import RunTable, collect, time_run, train_method
from shoal.scaling import schedules
from shoal.scaling.registry import by_name
from shoal.study.workloads.fashion import create_cnn


def build_cnn(seed: int) -> nn.Module:
    """Build the CNN of the workload ``fashion_cnn``, but with torch's default initialization."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        return create_cnn(8, 16, 24)


@torch.no_grad()
def evaluate(model: nn.Module, images: Tensor, labels: Tensor) -> tuple[float, float]:
    """Return the accuracy in percent and the mean cross entropy."""
    right, loss = 0, 0.0
    for part, wanted in zip(images.split(1_000), labels.split(1_000), strict=True):
        logits = model(part)
        right += int((logits.argmax(1) == wanted).sum())
        loss += float(nn.functional.cross_entropy(logits, wanted, reduction="sum"))
    return 100 * right / len(labels), loss / len(labels)


MAX_WORKERS = 16
_WORKERS_STREAM = 7
_COLUMNS = ("accuracy", "test_loss", "spike", "steps", "seconds")


@cache
def load_images() -> ImageTask:
    """Load the 55,000 training and 10,000 test images.

    Raises:
        DataMissing: Fashion-MNIST is unavailable.
        UsageError: its files are corrupt.
    """
    return image_task("fashion-mnist")


def check_data(context: ExperimentContext) -> None:
    load_images()


def count_workers(training: Settings, scenario: str, seed: int, epoch: int, step: int) -> int:
    """Return the worker count of the scenario ``static``, ``drawn`` or ``trace``, which repeats."""
    if scenario == "drawn":
        block = np.array([epoch // training["block_epochs"]], dtype=np.int64)
        return 1 + int(keyed_integers(seed, _WORKERS_STREAM, block, bound=MAX_WORKERS)[0])
    if scenario == "trace":
        return training["trace"][step // training["trace_row_steps"] % len(training["trace"])]
    return 1


def train_and_evaluate(training: Settings, method: Settings, lr: float, seed: int) -> JobResult:
    """Train and evaluate one model. ``workers`` lists (first step, workers) for each change."""
    images, labels = load_images().train
    count = len(labels)
    local_batch = training["worker_samples"]
    workers = partial(count_workers, training, method["scenario"], seed)
    rule = by_name(method["rule"], reference_batch=local_batch)
    cosine = schedules.cosine(warmup_samples=training["warmup_epochs"] * count)
    schedule = cosine.resolve(training["epochs"] * count)
    first_batch = workers(0, 0) * local_batch
    scheduler = RateScheduler(rule, schedule, training["momentum"], count, first_batch)
    model = build_cnn(seed)
    optimizer = create_sgd(model, training)
    losses: list[float] = []
    held: list[int] = []
    for epoch in range(training["epochs"]):
        left = torch.from_numpy(Order(n=count, seed=seed, epoch=epoch).take(0, count))
        while len(left):
            held.append(workers(epoch, scheduler.step))
            batch = held[-1] * local_batch
            chosen, left = left.tensor_split([batch])
            loss = nn.functional.cross_entropy(model(images[chosen]), labels[chosen])
            scheduler.take_step(optimizer, loss, lr, batch, samples=len(chosen))
            losses.append(loss.item())
    accuracy, test_loss = evaluate(model, *load_images().test)
    return {
        "accuracy": accuracy,
        "test_loss": test_loss,
        "spike": float(spikes(np.array(losses)[:, None], np.array(held))[0]),
        "workers": [[step, n] for step, n in enumerate(held) if not step or n != held[step - 1]],
        "steps": len(held),
    }


def run_long(context: ExperimentContext) -> None:
    """Make the uncached runs and tabulate all. The claims are judged once every run is finished."""
    settings = context.settings
    methods = settings["methods"]
    task = load_images()
    sizes = {"train_samples": len(task.train[1]), "test_samples": len(task.test[1])}
    lr = settings["training"]["lr"]
    total = len(methods) * len(settings["seeds"])
    with context.resumable_jobs("long", settings["training"] | sizes, total) as pool:
        table = RunTable(pool, partial(time_run, train_method, settings), "{method}-{seed}")
        runs = table.compare(dict.fromkeys(methods, lr), settings["seeds"])
        context.judge({name: collect_metrics(own) for name, own in runs.items()})
    rows = []
    for seed in settings["seeds"]:
        for name, method in methods.items():
            run = pool.finished.get(f"{name}-{seed}", {})
            state = "finished" if run else "not run"
            cells = [run.get(key) for key in _COLUMNS]
            rows.append((method["scenario"], method["label"], str(seed), *cells, state))
    context.table("long", rows)
    context.raw["long"] = pool.finished
    if len(pool.finished) < total:
        context.unfinished = f"{len(pool.finished)} of {total} long runs are finished."


def collect_metrics(runs: list[JobResult]) -> Settings:
    """Return the judged metrics by seed. The cache stores the infinite spike of a divergence as None."""
    found = {metric: collect(runs, metric) for metric in ("accuracy", "spike")}
    return {metric: np.where(np.isnan(own), np.inf, own) for metric, own in found.items()}
