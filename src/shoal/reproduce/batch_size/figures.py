"""Figures of the batch-size reproduction."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from shoal.reproduce.batch_size.budgets import RepeatSummary
from shoal.reproduce.batch_size.quadratic import QuadraticStudy, fit
from shoal.reproduce.plotting import (
    AMBER,
    BLUE,
    GRAY,
    GREEN,
    ORANGE,
    PINK,
    new_figure,
    save_figure,
)
from shoal.study.analysis.budgets import Unit
from shoal.study.analysis.results import StudyAnalysis

if TYPE_CHECKING:
    from matplotlib.figure import Figure

STYLES = {
    "sgd": (BLUE, "o"),
    "heavy_ball": (ORANGE, "^"),
    "nesterov": (GREEN, "s"),
}
OTHERS = (PINK, AMBER, "#56B4E9", "#000000")


def draw_quadratic(study: QuadraticStudy, path: Path) -> None:
    """Plot S for both optimizers, with their fits and the perfect-scaling line."""
    figure, axes = _axes()
    for name, optima in (("sgd", study.sgd), ("heavy_ball", study.momentum)):
        color, mark = STYLES[name]
        batches = np.array([o.global_batch for o in optima], dtype=np.float64)
        axes.plot(
            batches, [o.steps for o in optima], mark, color=color, label=name.replace("_", " ")
        )
        found = fit(optima)
        axes.plot(batches, found.s_min * (1 + found.b_crit / batches), color=color, linewidth=1)
    _ideal(axes, study.sgd[0].global_batch, study.sgd[0].steps, study.sgd[-1].global_batch, 100)
    _finish(figure, axes, path, "steps to risk 0.01")


def draw_steps(analysis: StudyAnalysis, path: Path) -> None:
    """Plot S with its range over repeats and its fit. Open markers are censored searches."""
    figure, axes = _axes()
    goal = analysis.main
    for index, curve in enumerate(goal.curves):
        color, mark = STYLES.get(curve, (OTHERS[index % len(OTHERS)], "o"))
        cells = goal.cells_of(curve)
        known = [c for c in cells if c.centre is not None and c.steps]
        if known:
            x = [c.global_batch for c in known]
            centres = np.array([c.centre for c in known], dtype=np.float64)
            low = centres - np.array([min(c.steps) for c in known])
            high = np.array([max(c.steps) for c in known]) - centres
            bars = np.clip([low, high], 0, None)
            axes.errorbar(
                x, centres, yerr=bars, fmt=mark, color=color, label=curve.replace("_", " ")
            )
        for cell in cells:
            if cell.censored_at:
                axes.plot(
                    [cell.global_batch],
                    [max(cell.censored_at)],
                    mark,
                    color=color,
                    fillstyle="none",
                )
        found = goal.fits.get(curve)
        if found is not None:
            x = np.geomspace(found.batches[0], found.batches[-1], 100)
            axes.plot(x, [found.steps(b) for b in x], color=color, linewidth=1)
    _finish(figure, axes, path, f"steps to {goal.goal.metric} < {goal.goal.value:g}")


def draw_rates(analysis: StudyAnalysis, path: Path) -> None:
    """Plot the best effective learning rates against the linear and square-root rules."""
    figure, axes = _axes()
    for index, curve in enumerate(analysis.main.curves):
        color, mark = STYLES.get(curve, (OTHERS[index % len(OTHERS)], "o"))
        rows = [o for o in analysis.main.optima if o.curve == curve]
        x = np.array([o.global_batch for o in rows], dtype=np.float64)
        y = [o.effective_lr for o in rows]
        axes.plot(x, y, mark + "-", color=color, linewidth=1, label=curve.replace("_", " "))
        if index == 0 and rows:
            axes.plot(x, y[0] * x / x[0], "--", color=GRAY, linewidth=1, label="linear")
            axes.plot(x, y[0] * np.sqrt(x / x[0]), "-.", color=GRAY, linewidth=1, label="root")
    _finish(figure, axes, path, "best lr / (1 - momentum)")


def draw_budgets(table: Mapping[tuple[Unit, int], RepeatSummary], path: Path) -> None:
    """Plot the best error under step and sample budgets."""
    figure = new_figure(9, 3.6)
    panels = figure.subplots(1, 2, sharey=True)
    for axes, unit in zip(panels, ("steps", "samples"), strict=True):
        for (kind, budget), spread in table.items():
            if kind == unit:
                axes.plot(
                    list(spread.means),
                    list(spread.means.values()),
                    "o-",
                    label=f"{budget:,} {unit}",
                )
        axes.set_xscale("log", base=2)
        axes.set_yscale("log")
        axes.set_xlabel("global batch")
        axes.legend(frameon=False)
    panels[0].set_ylabel("best validation cross entropy")
    save_figure(figure, path)


def _axes() -> tuple[Figure, Any]:
    figure = new_figure(7, 4.2)
    axes = figure.subplots()
    axes.set_xscale("log", base=2)
    axes.set_yscale("log", base=2)
    return figure, axes


def _ideal(axes: Any, first: float, steps: float, last: float, floor: float) -> None:
    x: Sequence[float] = [first, min(last, first * steps / floor)]
    axes.plot(
        x, [steps, steps * first / x[1]], "--", color=GRAY, linewidth=1, label="perfect scaling"
    )


def _finish(figure: Figure, axes: Any, path: Path, label: str) -> None:
    axes.set_xlabel("global batch")
    axes.set_ylabel(label)
    axes.grid(visible=True, color="#E3E5E8", linewidth=0.6)
    if axes.get_legend_handles_labels()[0]:
        axes.legend(frameon=False)
    save_figure(figure, path)
