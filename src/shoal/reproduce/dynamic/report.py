"""Figures, tables and caveats of the Dynamic SGD reproduction."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from shoal.reproduce.dynamic.digits import DigitsResults, sd
from shoal.reproduce.dynamic.long import DynamicLongSettings, list_runs
from shoal.reproduce.dynamic.methods import (
    ADASCALE,
    DYNAMIC,
    LINEAR,
    METHODS,
    SHORT_METHODS,
    STATIC,
)
from shoal.reproduce.dynamic.quadratic import Responses
from shoal.reproduce.dynamic.spikes import BEFORE_STEPS
from shoal.reproduce.plotting import (
    BLUE,
    GRAY,
    GREEN,
    ORANGE,
    PINK,
    new_figure,
    save_figure,
)
from shoal.reproduce.result import ResultTable, TableCell

COLORS = {"linear, at once": ORANGE, "T=8": PINK, "T=8r": BLUE, "noise-matched": GREEN}
SHOWN_STEPS = 150

PILOT = (
    "The pilot is an independent implementation, run on other seeds to choose the settings "
    "and criteria. Its data split and initialization may differ."
)
NO_CORRECTION = "linear, no momentum correction (v-form)"

CHOICES = (
    "The ramp is the paper's equation (6): the multiplier moves linearly to k over T steps, "
    "and the first step after a change uses the old learning rate.",
    "We chose T = 8r, where r = new multiplier / current multiplier. Secondary sources give "
    "the paper's T as 8, or 8 times the worker count. On the noisy quadratic, 8r removes the "
    "spike at every ratio and 8 only at small ratios.",
    "We drop the learning rate immediately when workers leave, because a large rate with a "
    "small batch is harmful (16 -> 1 on the noisy quadratic). We found no source on the "
    "paper's handling of this case.",
    "Starting a ramp from any multiplier and restarting it during a ramp are our extensions.",
    "The pilot's split, initialization and image padding were not recorded. We use a "
    "stratified split, N(0, 2 / fan-in) and zero padding. The short static runs keep the 2 "
    "warm-up epochs.",
)


def caveats(rows: DigitsResults) -> tuple[str, ...]:
    """Describe the limits of the digits results."""
    v_form, dynamic = rows.main[NO_CORRECTION], rows.main[DYNAMIC]
    return (
        "The model is a small MLP without BatchNorm, in a setting chosen because linear "
        "scaling fails there. In milder settings only the spike differs. With random worker "
        "counts, the pilot found no difference.",
        "A plain v-form without momentum correction does about as well here: "
        f"{v_form.accuracy.mean():.2f} % and spike {np.mean(v_form.spike):.3f}, against "
        f"{dynamic.accuracy.mean():.2f} % and {np.mean(dynamic.spike):.3f} for Dynamic.",
        "All methods train on the same number of samples. AdaScale had completed only "
        f"{100 * rows.main[ADASCALE].schedule_done:.0f} % of its own schedule by then. It "
        "cannot estimate gradient noise with a single worker.",
        "LEGW's warm-up takes the same number of steps at any batch size. With alternating "
        "workers it ends before the first scale-out. At a static 16x it takes 32 epochs, "
        "longer than the short runs.",
        "The paper's results on many GPUs (ImageNet, COCO, ADE20K) are not reproduced.",
        "360 test images: one image is 0.28 points.",
        "'square root' and 'none' look fine only because 30 epochs are plenty. The short static "
        "runs show the need for linear scaling.",
        "On the noisy quadratic a negative mean excess comes in part from the lower learning rate "
        "during a ramp: judge by the peak.",
    )


def _mean_sd(mean: float | None, deviation: float | None) -> str | None:
    if mean is None:
        return None
    return f"{mean:.2f}" if deviation is None else f"{mean:.2f} ({deviation:.2f})"


def main_table(rows: DigitsResults) -> ResultTable:
    """Tabulate each method's results next to the pilot's."""

    def row(name: str, pilot: tuple[float | None, ...]) -> tuple[TableCell, ...]:
        outcome = rows.main[name]
        spike = float(np.mean(outcome.spike))
        accuracy, accuracy_sd, test_loss, pilot_spike = pilot
        return (
            name,
            _mean_sd(float(outcome.accuracy.mean()), sd(outcome.accuracy)),
            _mean_sd(accuracy, accuracy_sd),
            round(float(outcome.test_loss.mean()), 3),
            test_loss,
            round(spike, 3) if np.isfinite(spike) else ("inf" if np.isinf(spike) else None),
            pilot_spike,
        )

    settings = rows.settings
    return ResultTable(
        title=f"Digits, {len(settings.seeds)} paired seeds, {settings.epochs} epochs",
        columns=(
            "method",
            "acc % (sd)",
            "pilot",
            "test loss",
            "pilot",
            "spike",
            "pilot",
        ),
        rows=tuple(row(method.name, method.pilot) for method in METHODS),
        note=(
            f"Alternating 1 and 16 workers, 2 epochs each, unless static; lr {settings.lr}, momentum "
            f"{settings.momentum}, weight decay {settings.weight_decay}, 8 samples per worker, "
            "cosine by samples. Spike: largest loss in the 40 steps after a scale-out minus the "
            f"mean of the 50 before. Seeds {settings.seeds[0]}-{settings.seeds[-1]}. {PILOT}"
        ),
    )


def seed_table(rows: DigitsResults) -> ResultTable:
    """Tabulate the main methods by seed."""
    names = (STATIC, LINEAR, "T=8 up, drop at once", DYNAMIC)
    body = tuple(
        (
            str(seed),
            *(round(float(rows.main[name].accuracy[row]), 2) for name in names),
            round(float(rows.main[LINEAR].spike[row]), 3),
            round(float(rows.main[DYNAMIC].spike[row]), 3),
        )
        for row, seed in enumerate(rows.settings.seeds)
    )
    return ResultTable(
        title="Digits by seed: test accuracy in percent and loss spike",
        columns=("seed", *names, "spike, linear at once", "spike, T=8r"),
        rows=body,
    )


def short_table(rows: DigitsResults) -> ResultTable:
    """Tabulate the short static runs."""
    epochs = tuple(rows.short)
    columns: list[str] = ["method"]
    for count in epochs:
        columns += [f"{count} epochs, acc % (sd)", "pilot"]
    body: list[tuple[TableCell, ...]] = []
    for method in SHORT_METHODS:
        row: list[TableCell] = [method.name]
        for count in epochs:
            accuracy = rows.short[count][method.name].accuracy
            row += [_mean_sd(float(accuracy.mean()), sd(accuracy)), method.pilot.get(count)]
        body.append(tuple(row))
    return ResultTable(
        title=f"Short static runs, lr {rows.settings.short_lr}",
        columns=tuple(columns),
        rows=tuple(body),
        note=f"In few epochs a batch of 128 needs the larger learning rate. {PILOT}",
    )


def long_table(
    settings: DynamicLongSettings, finished: Mapping[str, Mapping[str, Any]]
) -> ResultTable:
    """Tabulate all Fashion-MNIST runs, including unfinished ones."""
    body = tuple(
        (
            cell.scenario,
            cell.method,
            str(cell.seed),
            *(
                finished[cell.name].get(field) if cell.name in finished else None
                for field in ("accuracy", "test_loss", "spike", "steps", "seconds")
            ),
            "finished" if cell.name in finished else "not run",
        )
        for cell in list_runs(settings)
    )
    return ResultTable(
        title="Long: Fashion-MNIST, small CNN",
        columns=(
            "workers",
            "method",
            "seed",
            "acc %",
            "test loss",
            "spike",
            "steps",
            "seconds",
            "state",
        ),
        rows=body,
        note=(
            f"{settings.epochs} epochs, {settings.worker_samples} samples per worker, lr "
            f"{settings.lr}. drawn: 1-16 workers, redrawn every {settings.block_epochs} epochs. "
            "trace: a synthetic trace in the shape of spot capacity, not a recording."
        ),
    )


def draw_quadratic(responses: Responses, path: Path) -> None:
    """Plot the relative expected loss after scaling from 1 to 16 workers and back."""
    figure = new_figure(9, 3.6)
    panels = figure.subplots(1, 2)
    shown = (
        ((1, 16), ("linear, at once", "T=8", "noise-matched", "T=8r")),
        ((16, 1), ("linear, at once", "T=8", "T=8r", "T=128")),
    )
    for axes, (change, names) in zip(panels, shown, strict=True):
        for name in names:
            losses = responses[change, name].losses[:SHOWN_STEPS]
            axes.plot(losses, color=COLORS.get(name, GRAY), linewidth=1.8, label=name)
        axes.set_yscale("log")
        axes.set_yticks([0.3, 0.5, 1, 2, 5, 10], minor=False)
        axes.set_yticks([], minor=True)
        axes.yaxis.set_major_formatter("{x:g}")
        axes.axhline(1, color=GRAY, linewidth=0.8, zorder=0)
        axes.set_title(f"{change[0]} to {change[1]} workers", loc="left")
        axes.set_xlabel("steps since the change")
        axes.legend(frameon=False)
    panels[0].set_ylabel("expected loss / loss before")
    save_figure(figure, path)


def draw_accuracies(rows: DigitsResults, path: Path) -> None:
    """Plot each method's test accuracy by seed."""
    figure = new_figure(9, 4.6)
    axes = figure.subplots()
    names = [method.name for method in METHODS]
    for index, name in enumerate(names):
        values = np.sort(rows.main[name].accuracy)
        color = {LINEAR: ORANGE, DYNAMIC: BLUE}.get(name, GRAY)
        spread = index + np.linspace(-0.22, 0.22, len(values))
        axes.plot(values, spread, "o", color=color, markersize=4.5, alpha=0.75)
        axes.plot([values.mean()] * 2, [index - 0.36, index + 0.36], color=color, linewidth=2.4)
    axes.set_yticks(range(len(names)), names)
    axes.invert_yaxis()
    axes.set_xlabel("test accuracy, % (dot: one seed, bar: mean)")
    save_figure(figure, path)


def draw_spikes(rows: DigitsResults, path: Path) -> None:
    """Plot the mean training loss around a scale-out from 1 to 16 workers."""
    figure = new_figure(9, 3.8)
    axes = figure.subplots()
    shown = (
        (LINEAR, ORANGE),
        ("T=8 up, drop at once", PINK),
        ("noise-matched", GREEN),
        (DYNAMIC, BLUE),
        ("none", GRAY),
    )
    for name, color in shown:
        curve = rows.main[name].around
        if curve:
            steps = np.arange(len(curve)) - BEFORE_STEPS
            axes.plot(steps, curve, color=color, linewidth=1.6, label=name)
    axes.axvline(0, color=GRAY, linewidth=0.8)
    axes.set_xlabel("steps since the scale-out")
    axes.set_ylabel("training loss")
    if axes.get_lines()[:-1]:
        axes.legend(frameon=False)
    save_figure(figure, path)


def draw_short(rows: DigitsResults, path: Path) -> None:
    """Plot the accuracy of the short static runs."""
    figure = new_figure(9, 3.0)
    axes = figure.subplots()
    names = [method.name for method in SHORT_METHODS]
    marks = {0: ("o", BLUE), 1: ("D", ORANGE)}
    for number, (epochs, table) in enumerate(rows.short.items()):
        mark, color = marks[number % len(marks)]
        means = [float(table[name].accuracy.mean()) for name in names]
        axes.plot(means, range(len(names)), mark, color=color, label=f"{epochs} epochs")
    axes.set_yticks(range(len(names)), names)
    axes.invert_yaxis()
    axes.set_xlabel("mean test accuracy, %")
    axes.legend(frameon=False, loc="upper left")
    save_figure(figure, path)
