"""Figures, tables and caveats of the batch-size reproduction."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from shoal.reproduce.batch_size.budgets import RepeatSummary
from shoal.reproduce.batch_size.criteria import C9_ARGUED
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
from shoal.reproduce.result import ResultTable, TableCell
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

CHOICES = (
    "All batch sizes share one evaluation grid: every step up to 40, then steps 5 % apart. S "
    "therefore has a resolution of 5 %, and is coarser below 20 steps.",
    "A trial is feasible if it has not diverged by step S, because searches stop early. The "
    "paper requires this for the whole budget. A trial has diverged when its loss is not "
    "finite or ten times its initial loss.",
    "Each point has five searches of 40 feasible trials, each with its own scrambled Halton "
    "sequence. The paper uses one search of 100 trials.",
    "We split the digits 1,024 / 386 / 387. The validation set is small: swapping it with the "
    "test set changed S by 25 to 40 % in a pilot.",
    C9_ARGUED,
)

CAVEATS = (
    "P9 and C6 are borderline: their verdicts differ between machines.",
    "The model is a small MLP on 1,797 images, so effect sizes do not transfer to large "
    "networks. Label smoothing, datasets larger than Fashion-MNIST and Transformers are not "
    "tested.",
    "S is the minimum over many trials and is therefore optimistic. A rerun takes 1.3 to 1.5 "
    "times as many steps. `shoal study run` measures this with fresh seeds; this command does "
    "not.",
    "The results count steps, not time. A plateau shows only that more workers cannot help.",
)


def steps_table(analysis: StudyAnalysis, title: str) -> ResultTable:
    """Tabulate S for the hardest goal."""
    goal = analysis.main
    rates = {(o.curve, o.global_batch): o.effective_lr for o in goal.optima}
    batches = sorted({cell.global_batch for cell in goal.cells})
    columns = ["B"]
    for curve in goal.curves:
        name = curve.replace("_", " ")
        columns += [name, "range", "effective lr"]
    rows: list[tuple[TableCell, ...]] = []
    for batch in batches:
        row: list[TableCell] = [str(batch)]
        for curve in goal.curves:
            cell = next((c for c in goal.cells_of(curve) if c.global_batch == batch), None)
            if cell is None:
                row += [None, None, None]
                continue
            spread = f"{min(cell.steps)}-{max(cell.steps)}" if cell.steps else ""
            spread += f" >{max(cell.censored_at)}" if cell.censored_at else ""
            centre = None if cell.centre is None else round(cell.centre, 1)
            row += [centre, spread.strip(), rates.get((curve, batch))]
        rows.append(tuple(row))
    fits = "; ".join(_fit_words(analysis, curve) for curve in goal.curves)
    return ResultTable(
        title=title,
        columns=tuple(columns),
        rows=tuple(rows),
        note=(
            f"Steps to {goal.goal.metric} < {goal.goal.value:g}: geometric mean and range over "
            f"searches. '>' marks a search that had not reached the goal by that step. {fits}."
        ),
    )


def _fit_words(analysis: StudyAnalysis, curve: str) -> str:
    fit = analysis.main.fits.get(curve)
    name = curve.replace("_", " ")
    if fit is None:
        return f"{name}: no fit"
    if not fit.is_usable:
        return f"{name}: {fit.refusal}"
    low, high = fit.b_crit.profile
    return (
        f"{name}: S_min {fit.s_min.value:.0f}, E_min {fit.e_min.value:.3g}, B_crit "
        f"{fit.b_crit.value:.1f} ({low:.1f}-{high:.1f})"
    )


def budgets_table(table: Mapping[tuple[Unit, int], RepeatSummary]) -> ResultTable:
    """Tabulate the best error by budget and batch size."""
    batches = sorted({batch for spread in table.values() for batch in spread.means})
    rows = tuple(
        (
            f"{budget:,} {unit}",
            *(round(spread.means[b], 4) if b in spread.means else None for b in batches),
            round(spread.sd, 4),
        )
        for (unit, budget), spread in table.items()
    )
    return ResultTable(
        title="Digits, heavy ball: best validation cross entropy within a budget",
        columns=("budget", *(str(b) for b in batches), "sd"),
        rows=rows,
        note="Mean over the searches of the best of 40 trials; sd of one search, pooled over B.",
    )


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
