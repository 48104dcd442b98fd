"""Figures of the Dynamic SGD reproduction."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from shoal.reproduce.dynamic.digits import DigitsResults
from shoal.reproduce.dynamic.methods import DYNAMIC, LINEAR, METHODS, SHORT_METHODS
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

COLORS = {"linear, at once": ORANGE, "T=8": PINK, "T=8r": BLUE, "noise-matched": GREEN}
SHOWN_STEPS = 150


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
