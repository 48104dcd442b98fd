"""The training runs that ``shoal reproduce models`` compares, and what its claims measure.

Each function takes an experiment's ``training`` table, a method's table, a learning rate and a seed.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import isfinite, nan
from typing import Any

import numpy as np
import torch
from torch import nn

from shoal.papers.reproduce.context import ExperimentContext
from shoal.papers.reproduce.dynamic.spikes import spikes
from shoal.papers.reproduce.dynamic.stepping import RateScheduler
from shoal.papers.reproduce.jobs import JobResult
from shoal.papers.reproduce.leader.methods import choose_trigger, make_rule
from shoal.papers.reproduce.leader.training import ERROR, LOSS, evaluate_model
from shoal.papers.reproduce.models.workloads import build_workload
from shoal.papers.reproduce.paper import Measurement, Settings
from shoal.papers.reproduce.runs import Runs, collect, describe_difference, measure_slopes
from shoal.papers.simulation.config import SimulationConfig
from shoal.papers.simulation.training import OptimizerConfig
from shoal.scaling import Unscaled, schedules
from shoal.scaling.registry import by_name
from shoal.study.workloads.workload import Workload

MOMENTUM = 0.9
WEIGHT_DECAY = 1e-4


def _load(size: Settings) -> Workload:
    return build_workload(size["model"], size["width"], size["side"])


def check_data(context: ExperimentContext) -> None:
    _load(context.settings["training"])


def take_steps(
    workload: Workload, model: nn.Module, batches: list[int], lr: float, seed: int, **options: Any
) -> Iterator[float]:
    """Train with momentum and yield each step's loss. One pass per global batch synchronizes BatchNorm.

    ``options`` may name a scaling ``rule`` and turn off the cosine ``decay``. Others go to SGD.
    """
    count = workload.samples("train")
    total = sum(batches)
    random = np.random.default_rng(seed)
    order = np.concatenate([random.permutation(count) for _ in range(total // count + 1)])
    cosine = schedules.cosine(warmup_samples=total // 20)
    schedule = cosine if options.pop("decay", True) else schedules.constant()
    rule = by_name(options.pop("rule", Unscaled.name), reference_batch=batches[0])
    scheduler = RateScheduler(rule, schedule.resolve(total), MOMENTUM, count, batches[0])
    optimizer = torch.optim.SGD(model.parameters(), lr, MOMENTUM, foreach=True, **options)
    for size in batches:
        (batch,) = workload.batches("train", order[scheduler.samples :][:size])
        loss, _ = workload.batch_loss(model, batch)
        scheduler.take_step(optimizer, loss, lr, size)
        yield loss.item()


def train_elastic(size: Settings, method: Settings, lr: float, seed: int) -> JobResult:
    """Train on 8 workers, and on the method's ``workers`` after a quarter of the samples."""
    workload = _load(size)
    small, large = (workers * size["local_batch"] for workers in (8, method["workers"]))
    quarter = size["samples"] // 4
    batches = [small] * (quarter // small) + [large] * (3 * quarter // large)
    model = workload.build(seed)
    options = {"rule": method["rule"], "weight_decay": WEIGHT_DECAY}
    losses = list(take_steps(workload, model, batches, lr, seed, **options))
    return {
        "error": 100 * workload.evaluate(model, "test")[size["metric"]],
        "spike": float(spikes(np.array(losses)[:, None], np.array(batches))[0]),
    }


def train_workers(size: Settings, method: Settings, lr: float, seed: int) -> JobResult:
    """Train 4 workers under a sync rule. As in Teng et al., only CNN7 has a constant learning rate."""
    rule = make_rule(method["rule"], size["sync_every"])
    setup = SimulationConfig(
        workload=_load(size),
        rule=rule,
        trigger=choose_trigger(rule),
        samples=size["samples"],
        workers=4,
        local_batch=size["local_batch"],
        optimizer=OptimizerConfig(kind="sgd", lr=lr, weight_decay=WEIGHT_DECAY),
        schedule=None if size["model"] == "cnn7" else schedules.step([3 * size["samples"] // 4]),
        seed=seed,
        probe_samples=1024,
        models=(),
    )
    return evaluate_model(setup, "mean")


def train_to_goal(size: Settings, method: Settings, lr: float, seed: int) -> JobResult:
    """Count the steps to the goal at a constant learning rate, evaluating after every 15 % more.

    The run gives up after samples (B / 512 + 1 / 8), since a small batch B needs fewer.
    """
    workload = _load(size)
    batches = [method["batch"]] * int(size["samples"] * (1 / 512 + 1 / (8 * method["batch"])))
    model = workload.build(seed)
    due = len(batches) / 16
    value = nan
    losses = take_steps(workload, model, batches, lr, seed, decay=False, nesterov=True)
    for step, loss in enumerate(losses, start=1):
        if not isfinite(loss):
            return {"steps": nan, "score": (nan, nan)}
        if step >= due:
            due = 1.15 * step
            value = workload.evaluate(model)[size["metric"]]
            if value < size["goal"]:
                return {"steps": step, "score": (step, value)}
    return {"steps": nan, "score": (nan, value)}


def train_smoothed(size: Settings, method: Settings, lr: float, seed: int) -> JobResult:
    """Train for a fixed number of samples, with or without label smoothing."""
    workload = _load(size).tuned({"label_smoothing": method["smoothing"]})
    model = workload.build(seed)
    batches = [method["batch"]] * (size["samples"] // method["batch"])
    list(take_steps(workload, model, batches, lr, seed, nesterov=True))
    val, test = (workload.evaluate(model, split) for split in ("val", "test"))
    return {"error": 100 * test[ERROR], "score": (val[ERROR], val[LOSS])}


def measure_curve(runs: Runs) -> Measurement:
    """Measure the slopes of the mean log steps of methods named "batch B"."""
    batches = [int(name.split()[1]) for name in runs]
    log_steps = np.log([collect(own, "steps") for own in runs.values()])
    return measure_slopes(batches, log_steps.mean(axis=1))


def measure_smoothing(runs: Runs) -> Measurement:
    """Measure by how much more smoothing changes the error at the large batch than at the small one."""
    small, small_smoothed, large, large_smoothed = (collect(own, "error") for own in runs.values())
    change = large_smoothed - large
    found = describe_difference(change - (small_smoothed - small))
    return found | {"change_at_large_batch": float(change.mean())}
