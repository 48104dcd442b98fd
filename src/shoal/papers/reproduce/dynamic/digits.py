"""D1-D4: train on digits under each scaling rule, with all seeds in one stacked model."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from shoal.papers.reproduce.context import ExperimentContext, ReproductionOptions
from shoal.papers.reproduce.dynamic.spikes import BEFORE_STEPS, around_scale_outs, spikes
from shoal.papers.reproduce.dynamic.stepping import NoiseMeasuringStepper, RateScheduler, create_sgd
from shoal.papers.reproduce.paper import Measurement, Settings
from shoal.papers.reproduce.problems.digits_mlp import DigitsTask, StackedMLP, evaluate, losses
from shoal.papers.reproduce.statistics import Array, standard_deviation
from shoal.scaling import schedules
from shoal.scaling.base import At, Rule
from shoal.scaling.registry import by_name

Results = Mapping[str, Mapping[str, Any]]
"""Each method's metrics, such as its test ``accuracy`` in percent and its ``spike``, by seed."""

_QUOTED_METRICS = ("accuracy", "spike", "schedule_done")


class TrainingHistory(NamedTuple):
    """Trained models and their history.

    Attributes:
        losses: Training loss before each update, shape (steps, seeds).
        batches: Nominal global batch of each step.
        schedule_done: Completed fraction of the schedule; below 1 if the rule tracks its own
            progress.
    """

    model: StackedMLP
    losses: Array
    batches: NDArray[np.int64]
    schedule_done: float


def list_batches(settings: Settings) -> list[int]:
    """Return each epoch's global batch. ``workers`` take turns, for ``block_epochs`` each."""
    workers = settings["workers"]
    blocks = [epoch // settings["block_epochs"] for epoch in range(settings["epochs"])]
    return [workers[block % len(workers)] * settings["local_batch"] for block in blocks]


def estimate_work(settings: Settings, batch: int) -> float:
    """Estimate an epoch's cost as a fixed cost per step plus a cost per sample."""
    return settings["epoch_samples"] / batch * (1 + batch / 100)


def train(task: DigitsTask, settings: Settings, tick: Callable[[float], None]) -> TrainingHistory:
    """Train one model per seed with SGD and a cosine schedule, and ``tick`` each epoch's cost.

    ``settings`` are those of the experiment, with one method's ``rule`` and ``workers``.
    """
    size = settings["epoch_samples"]
    seeds = settings["seeds"]
    rule = by_name(reference_batch=settings["local_batch"], **settings["rule"])
    model = StackedMLP(seeds)
    optimizer = create_sgd(model, settings)
    # A noise-based rule needs one state per seed. Other rules share one.
    schedulers = [_start(rule, settings) for _ in (seeds if rule.needs_noise else seeds[:1])]
    stepper = NoiseMeasuringStepper(model, schedulers, settings) if rule.needs_noise else None
    seen: list[Tensor] = []
    batches: list[int] = []
    for epoch, batch in enumerate(list_batches(settings)):
        assert size % batch == 0, f"epoch_samples must be a multiple of {batch}"
        inputs, labels = task.epoch(seeds, epoch * size, size)
        for x, y in zip(inputs.split(batch, dim=1), labels.split(batch, dim=1), strict=True):
            if stepper:
                each = stepper.take_step(x, y)
            else:
                each = losses(model(x), y)
                schedulers[0].take_step(optimizer, each.sum(), settings["lr"], batch)
            seen.append(each.detach())
            batches.append(batch)
        tick(estimate_work(settings, batch))
    done = float(np.mean([one.progress for one in schedulers])) / (settings["epochs"] * size)
    return TrainingHistory(model, torch.stack(seen).double().numpy(), np.array(batches), done)


def _start(rule: Rule[Any], settings: Settings) -> RateScheduler:
    size = settings["epoch_samples"]
    momentum = settings["momentum"]
    batch = list_batches(settings)[0]
    at = At(step=0, samples=0, global_batch=batch, momentum=momentum, epoch_samples=size)
    # Rules that have their own warm-up get none from the schedule.
    has_warmup = rule.ramp_end(rule.init(at), at) is not None
    cosine = schedules.cosine(warmup_samples=0 if has_warmup else settings["warmup_epochs"] * size)
    return RateScheduler(rule, cosine.resolve(settings["epochs"] * size), momentum, size, batch)


def choose_seeds(settings: Settings, options: ReproductionOptions) -> list[int]:
    """Return the recorded seeds, the fewer ones of ``--quick``, or as many from ``--seed-base``."""
    chosen = settings["quick_seeds" if options.is_quick else "recorded_seeds"]
    first = chosen["first"] if options.seed_base is None else options.seed_base
    return list(range(first, first + chosen["count"]))


def run_digits(context: ExperimentContext) -> None:
    """Train every method on every seed, in the main comparison and in the short static runs."""
    settings = context.settings
    seeds = choose_seeds(settings, context.options)
    methods = dict(settings["methods"])
    for epochs in settings["short_epochs"]:
        for name, method in settings["short_methods"].items():
            short = {"epochs": epochs, "lr": settings["short_lr"]}
            methods[f"{epochs} epochs, {name}"] = method | short
    runs = {name: {**settings, **method, "seeds": seeds} for name, method in methods.items()}
    costs = [estimate_work(run, batch) for run in runs.values() for batch in list_batches(run)]
    context.progress.total = sum(costs)
    task = DigitsTask()
    results = {name: _measure(context, task, f"digits, {name}", run) for name, run in runs.items()}
    if len(seeds) >= settings["seeds_needed"]:
        context.judge(results, seeds=seeds)
    else:
        context.judge(results, *settings["smoke_tests"], seeds=seeds)
        needed = settings["seeds_needed"]
        context.explain_not_run(f"needs {needed} seeds and this run had {len(seeds)}")
    _report_main(context, results, seeds)
    _report_short(context, results)
    shown = settings["by_seed"]
    columns = [results[name][metric] for metric, names in shown.items() for name in names]
    context.table("seeds", zip(map(str, seeds), *columns, strict=True))
    context.raw["long"] = {}  # result.json has this key even without --long


def _measure(context: ExperimentContext, task: DigitsTask, label: str, run: Settings) -> Settings:
    history = train(task, run, lambda work: context.progress.advance(work, label))
    accuracy, test_loss = evaluate(history.model, task)
    context.progress.log(f"{label}: {accuracy.mean():.2f} %")
    return {
        "accuracy": accuracy.numpy(),
        "test_loss": test_loss.double().numpy(),
        "spike": spikes(history.losses, history.batches),
        "loss_around_scale_out": around_scale_outs(history.losses, history.batches),
        "schedule_done": history.schedule_done,
    }


def _format_accuracy(accuracy: Array) -> str:
    return f"{accuracy.mean():.2f} ({standard_deviation(accuracy):.2f})"


def _report_main(context: ExperimentContext, results: Results, seeds: list[int]) -> None:
    settings = context.settings
    methods = settings["methods"]
    context.raw["digits"] = {name: results[name] for name in methods}
    (around,) = context.figure("spikes")
    for name in settings["plotted"]:
        if curve := results[name]["loss_around_scale_out"]:
            around.plot(enumerate(curve, start=-BEFORE_STEPS), label=name)
    around.add("axvline", 0, color="C4", linewidth=0.8)
    (dots,) = context.figure("accuracies")
    dots.add("set_yticks", range(len(methods)), list(methods))
    dots.add("invert_yaxis")
    rows = []
    for place, (name, method) in enumerate(methods.items()):
        accuracy = np.sort(results[name]["accuracy"])
        color = method.get("color", "C4")
        heights = place + np.linspace(-0.22, 0.22, len(accuracy))
        dots.mark(zip(accuracy, heights, strict=True), "o", color=color, markersize=4.5, alpha=0.75)
        dots.plot([(accuracy.mean(), place + end) for end in (-0.36, 0.36)], color=color, lw=2.4)
        spike = results[name]["spike"].mean()
        row = (name, _format_accuracy(results[name]["accuracy"]), results[name]["test_loss"])
        spike = None if np.isnan(spike) else "inf" if np.isinf(spike) else spike
        rows.append((*row, spike))
    context.table("digits", rows, seeds=seeds, last_seed=seeds[-1])
    quoted = {
        key: {metric: np.mean(results[name][metric]) for metric in _QUOTED_METRICS}
        for key, name in settings["quoted"].items()
    }
    context.caveat("small_model")
    context.caveat("v_form", **quoted)
    context.caveat("adascale", percent=100 * quoted["adascale"]["schedule_done"])


def _report_short(context: ExperimentContext, results: Results) -> None:
    methods = context.settings["short_methods"]
    rows: dict[str, list[Any]] = {name: [name] for name in methods}
    columns: list[str] = []
    (panel,) = context.figure("short")
    panel.add("set_yticks", range(len(methods)), list(methods))
    panel.add("invert_yaxis")
    raw = context.raw["digits_short"] = {}
    for index, epochs in enumerate(context.settings["short_epochs"]):
        found = raw[epochs] = {name: results[f"{epochs} epochs, {name}"] for name in methods}
        columns.append(f"{epochs} epochs, acc % (sd)")
        for name, row in rows.items():
            row.append(_format_accuracy(found[name]["accuracy"]))
        means = [(own["accuracy"].mean(), place) for place, own in enumerate(found.values())]
        panel.mark(means, "D" if index % 2 else "o", label=f"{epochs} epochs")
    context.table("short", rows.values(), columns)


def measure_accuracy(results: Results, **methods: str) -> dict[str, float]:
    """Measure the mean accuracy of two labeled methods, and the first minus the second."""
    first, second = (results[name]["accuracy"] for name in methods.values())
    means = {label: float(results[name]["accuracy"].mean()) for label, name in methods.items()}
    # Round the paired difference, so that floating-point error cannot decide at a threshold.
    return means | {"difference": round(float((first - second).mean()), 9)}


def measure_wins(results: Results, **methods: str) -> Measurement:
    """Add to :func:`measure_accuracy` the number of seeds in which the first method is better."""
    first, second = (results[name]["accuracy"] for name in methods.values())
    better = int((first > second + 1e-9).sum())
    worse = int((first < second - 1e-9).sum())
    tied = len(first) - better - worse
    counts = {"seeds_better": better, "seeds_tied": tied, "seeds_worse": worse}
    return measure_accuracy(results, **methods) | counts | {"_share_better": better / len(first)}


def measure_spike(results: Results, dynamic: str, linear: str, share: float) -> Measurement:
    """Measure by how much Dynamic's mean spike exceeds ``share`` times that of linear scaling."""
    ours, theirs = (float(results[name]["spike"].mean()) for name in (dynamic, linear))
    ratio = ours / theirs if theirs > 0 else np.nan
    excess = ours - share * theirs
    return {"dynamic": ours, "linear_at_once": theirs, "ratio": ratio, "_excess": excess}
