"""Figures of S, the steps needed to reach a goal, against the global batch."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from shoal._support.names import safe_id
from shoal.report.html import PageFigure
from shoal.report.plotting import (
    FAINT,
    INK,
    MUTED,
    CurveStyle,
    add_legend,
    assign_styles,
    create_panels,
    escape_label,
    label_axes,
    set_log_axis,
    set_title,
    show_placeholder,
)
from shoal.report.run import Row
from shoal.study.analysis.finding import number
from shoal.study.analysis.fit import TradeoffFit
from shoal.study.analysis.results import GoalAnalysis, StudyAnalysis

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure


STEPS, BATCH = "steps to the goal, S", "batch (samples)"


def plot_steps(study: StudyAnalysis) -> list[PageFigure]:
    """Plot S for the first goal, one figure per curve."""
    found: list[PageFigure] = []
    styles = assign_styles(study.main.curves)
    for curve in study.main.curves:
        goal = study.main
        found.append(
            PageFigure(
                name=f"steps-{curve}",
                title=f"Steps to the goal: {curve}",
                caption=(
                    f"S is the fewest steps in which a feasible trial reaches the goal, "
                    f"{goal.goal.describe()}. Small markers are single searches. Large markers show "
                    "their geometric mean (the median if any is censored) with a 95 % interval, "
                    "or the range if there is no interval. Hollow markers are lower bounds. A "
                    "plus shows S_conf, the best setting rerun with new seeds. The dashed line "
                    f"is perfect scaling{_anchor(goal, curve)}, the solid line is the fit, and "
                    "shading marks the range between perfect scaling and no gain."
                ),
                draw=partial(_draw_steps, goal, curve, styles[curve]),
                rows=_steps_rows(goal, curve),
            )
        )
    return found


def _anchor(goal: GoalAnalysis, curve: str) -> str:
    fit = goal.fits[curve]
    return (
        " from the fitted E_min"
        if fit is not None and fit.is_usable
        else " from the smallest batch"
    )


def _steps_rows(goal: GoalAnalysis, curve: str) -> list[Row]:
    confirmed = {(c.curve, c.global_batch): c.steps for c in goal.confirmed if c.curve == curve}
    fit = goal.fits[curve]
    rows: list[Row] = []
    for summary in goal.of(curve):
        rows.append(
            {
                "curve": curve,
                "global_batch": summary.key.global_batch,
                "repeat": summary.key.repeat,
                "reach": str(summary.result.reach),
                "steps": summary.steps,
                "previous": summary.previous if summary.steps is not None else None,
                "censored_at": summary.censored_at if summary.is_censored else None,
                "steps_confirmed": confirmed.get((curve, summary.key.global_batch)),
                "fitted": fit.steps(summary.key.global_batch) if fit is not None else None,
            }
        )
    return rows


def _draw_steps(goal: GoalAnalysis, curve: str, curve_style: CurveStyle, width: float) -> Figure:
    figure, (axes,) = create_panels(width, 1, height=4.2 if width > 6 else 3.6)
    batches, values = _draw_points(axes, goal, curve, curve_style, label=None, singles=True)
    fit, borders = goal.fits[curve], goal.regimes[curve]
    if batches:
        span = np.geomspace(min(batches), max(batches), 100)
        level = _min_samples(goal, curve)
        if level is not None:
            axes.plot(
                span,
                level / span,
                color=MUTED,
                linewidth=1.0,
                linestyle="--",
                label="perfect scaling",
            )
        if fit is not None:
            axes.plot(
                span,
                [fit.steps(b) for b in span],
                color=curve_style.color,
                linewidth=1.3,
                alpha=0.8 if fit.is_usable else 0.35,
                label="fit" if fit.is_usable else "fit (not usable)",
            )
        if borders.perfect_to is not None and borders.nothing_beyond is not None:
            end = min(borders.nothing_beyond.value, max(batches))
            begin = max(borders.perfect_to.value, min(batches))
            if end > begin:
                axes.axvspan(begin, end, color=INK, alpha=0.05, linewidth=0)
        set_log_axis(axes, "x", batches)
        set_log_axis(axes, "y", values)
        # A log axis cannot show a goal met at step 0.
        drawn = [value for value in values if value > 0]
        if level is not None and drawn:
            # Fit the axis to the measurements; the dashed line falls far below them.
            axes.set_ylim(min(drawn) / 1.6, max(drawn) * 1.3)
    else:
        show_placeholder(axes, "no search has a result yet")
    label_axes(axes, BATCH, STEPS)
    add_legend(figure, axes)
    return figure


def _min_samples(goal: GoalAnalysis, curve: str) -> float | None:
    """Return B * S under perfect scaling: the fitted E_min, or else B * S at the smallest batch."""
    fit = goal.fits[curve]
    if fit is not None and fit.is_usable:
        return fit.e_min.value
    for cell in goal.cells_of(curve):
        if cell.centre is not None:
            return cell.centre * cell.global_batch
    return None


def _draw_points(
    axes: Axes,
    goal: GoalAnalysis,
    curve: str,
    curve_style: CurveStyle,
    *,
    label: str | None,
    singles: bool,
    scale: float = 1.0,
) -> tuple[list[float], list[float]]:
    """Plot ``S / scale`` for one curve and return the x and y values that the axes must cover.

    Without a ``label``, the legend explains the marker types. ``singles`` also plots each search.
    """
    batches: list[float] = []
    values: list[float] = []
    line: list[tuple[float, float]] = []
    # Include the label, because a curve can appear several times in one figure.
    gid = safe_id(f"{curve} {label}" if label not in (None, curve) else curve)
    for cell in goal.cells_of(curve):
        batch = float(cell.global_batch)
        if singles and cell.steps:
            axes.plot(
                [batch] * len(cell.steps),
                [s / scale for s in cell.steps],
                marker=curve_style.marker,
                linestyle="",
                markersize=3.2,
                color=curve_style.color,
                alpha=0.45,
                label="one search" if label is None else None,
            )
            values += [s / scale for s in cell.steps]
            batches.append(batch)
        for end in sorted(set(cell.censored_at)):
            _draw_censored(axes, batch, end / scale, curve_style, gid=gid, named=label is None)
            batches.append(batch)
            values += [end / scale, 1.4 * end / scale]  # room for the arrow
        if cell.centre is not None:
            low, high = cell.interval or (cell.lowest or cell.centre, cell.highest or cell.centre)
            high = high if math.isfinite(high) else cell.centre
            line.append((batch, cell.centre / scale))
            axes.plot(
                [batch, batch],
                [low / scale, high / scale],
                color=curve_style.color,
                linewidth=1.2,
                zorder=3,
            )
            batches.append(batch)
            values += [cell.centre / scale, low / scale, high / scale]
    if line:
        axes.plot(
            [b for b, _ in line],
            [v for _, v in line],
            marker=curve_style.marker,
            markersize=7,
            linestyle="-" if label is not None else "",
            linewidth=1.2,
            color=curve_style.color,
            markeredgecolor="white",
            markeredgewidth=0.7,
            label=escape_label(label) if label else "S, mean of the repeats",
            zorder=4,
            gid=f"points-{gid}",
        )
    if label is None:
        _draw_confirmed(axes, goal, curve, scale, batches, values)
    return batches, values


def _draw_censored(
    axes: Axes, batch: float, value: float, curve_style: CurveStyle, *, gid: str, named: bool
) -> None:
    axes.annotate(
        "",
        (batch, value),
        xytext=(0, 18),
        textcoords="offset points",
        arrowprops={"arrowstyle": "<-", "color": curve_style.color, "linewidth": 1.0},
    )
    axes.plot(
        [batch],
        [value],
        marker=curve_style.marker,
        markersize=6.5,
        linestyle="",
        markerfacecolor="white",
        markeredgecolor=curve_style.color,
        label="not reached: S is larger" if named else None,
        zorder=4,
        gid=f"censored-{gid}-{batch:g}-{value:.6g}",
    )


def _draw_confirmed(
    axes: Axes,
    goal: GoalAnalysis,
    curve: str,
    scale: float,
    batches: list[float],
    values: list[float],
) -> None:
    rows = [c for c in goal.confirmed if c.curve == curve and c.steps is not None]
    if not rows:
        return
    axes.plot(
        [c.global_batch for c in rows],
        [(c.steps or 0) / scale for c in rows],
        marker="P",
        markersize=7,
        linestyle="",
        color="#c8281e",
        markeredgecolor="white",
        label="S_conf, fresh seeds",
        zorder=5,
    )
    batches += [float(c.global_batch) for c in rows]
    values += [(c.steps or 1) / scale for c in rows]


def plot_goals(study: StudyAnalysis) -> PageFigure | None:
    """Plot S for every goal, one panel per curve. Requires several goals."""
    if len(study.goals) < 2:
        return None
    rows: list[Row] = [
        {
            "curve": cell.curve,
            "goal": goal.goal.value,
            "global_batch": cell.global_batch,
            "steps": cell.centre,
            "censored": len(cell.censored_at),
        }
        for goal in study.goals
        for cell in goal.cells
    ]
    return PageFigure(
        name="goals",
        title="Other goals",
        caption=(
            "S for each goal, from the same trials. If the curves have the same shape, the "
            "scaling regimes do not depend on the goal."
        ),
        draw=partial(_draw_goals, study),
        rows=rows,
    )


def _draw_goals(study: StudyAnalysis, width: float) -> Figure:
    curves = study.main.curves
    figure, axes = create_panels(width, len(curves), across=2, height=3.4)
    styles = assign_styles([str(goal.goal.value) for goal in study.goals])
    for ax, curve in zip(axes, curves, strict=True):
        batches: list[float] = []
        values: list[float] = []
        for goal in study.goals:
            b, v = _draw_points(
                ax,
                goal,
                curve,
                styles[str(goal.goal.value)],
                label=f"goal {goal.goal.value:g}",
                singles=False,
            )
            batches, values = batches + b, values + v
        set_title(ax, curve)
        if batches:
            set_log_axis(ax, "x", batches)
            set_log_axis(ax, "y", values)
        label_axes(ax, BATCH, STEPS)
    add_legend(figure, axes[0])
    return figure


def plot_overlays(study: StudyAnalysis) -> list[PageFigure]:
    """Overlay all curves, raw and normalized. Requires several curves."""
    if len(study.main.curves) < 2:
        return []
    return [_plot_all_curves(study.main), plot_normalized({"": study.main}, name="comparison")]


def _plot_all_curves(goal: GoalAnalysis) -> PageFigure:
    """Overlay the measured S of all curves."""
    return PageFigure(
        name="optimizers",
        title="All curves",
        caption=(
            "Measured S of each curve. Momentum and plain SGD are expected to agree at small "
            "batches. The comparison table shows which differences are significant."
        ),
        draw=partial(_draw_optimizers, goal),
        rows=[
            {
                "curve": cell.curve,
                "global_batch": cell.global_batch,
                "steps": cell.centre,
                "low": cell.interval.low if cell.interval else cell.lowest,
                "high": cell.interval.high if cell.interval else cell.highest,
                "censored": len(cell.censored_at),
            }
            for cell in goal.cells
        ],
    )


def _draw_optimizers(goal: GoalAnalysis, width: float) -> Figure:
    figure, (axes,) = create_panels(width, 1, height=4.2 if width > 6 else 3.6)
    styles = assign_styles(goal.curves)
    batches: list[float] = []
    values: list[float] = []
    for curve in goal.curves:
        b, v = _draw_points(axes, goal, curve, styles[curve], label=curve, singles=False)
        batches, values = batches + b, values + v
    if batches:
        set_log_axis(axes, "x", batches)
        set_log_axis(axes, "y", values)
    label_axes(axes, BATCH, STEPS)
    add_legend(figure, axes)
    return figure


def plot_normalized(goals: Mapping[str, GoalAnalysis], *, name: str) -> PageFigure:
    """Overlay normalized curves. ``goals`` is keyed by study name, or ``""`` for a single study."""
    entries = [
        (f"{study}: {curve}" if study else curve, goal, curve)
        for study, goal in goals.items()
        for curve in goal.curves
        if _min_samples(goal, curve) is not None
    ]
    rows: list[Row] = []
    for label, goal, curve in entries:
        level = _min_samples(goal, curve) or math.nan
        for cell in goal.cells_of(curve):
            rows.append(
                {
                    "curve": label,
                    "global_batch": cell.global_batch,
                    "normalised_by": _describe_divisor(goal.fits[curve]),
                    "divisor": level,
                    "steps_normalised": cell.centre / level if cell.centre is not None else None,
                    "censored": len(cell.censored_at),
                }
            )
    return PageFigure(
        name=name,
        title="Normalized curves",
        caption=(
            "S divided by its curve's minimum samples: the fitted E_min, or B × S at the "
            "smallest batch if there is no usable fit (the CSV says which). The dashed line is "
            "perfect scaling. The time per step differs between workloads."
        ),
        draw=partial(_draw_comparison, entries),
        rows=rows,
    )


def _describe_divisor(fit: TradeoffFit | None) -> str:
    return "fitted E_min" if fit is not None and fit.is_usable else "B S at the smallest batch"


def _draw_comparison(entries: Sequence[tuple[str, GoalAnalysis, str]], width: float) -> Figure:
    figure, (axes,) = create_panels(width, 1, height=4.2 if width > 6 else 3.6)
    styles = assign_styles([label for label, _, _ in entries])
    batches: list[float] = []
    values: list[float] = []
    for label, goal, curve in entries:
        level = _min_samples(goal, curve) or math.nan
        b, v = _draw_points(
            axes, goal, curve, styles[label], label=label, singles=False, scale=level
        )
        batches, values = batches + b, values + v
    if batches:
        span = np.geomspace(min(batches), max(batches), 50)
        axes.plot(
            span, 1 / span, color=MUTED, linewidth=1.0, linestyle="--", label="perfect scaling"
        )
        set_log_axis(axes, "x", batches)
        set_log_axis(axes, "y", values)
    label_axes(axes, BATCH, "S / minimum samples")
    add_legend(figure, axes, columns=3)
    return figure


def plot_samples(study: StudyAnalysis) -> PageFigure:
    """Plot samples against steps, with each curve's fitted trade-off."""
    goal = study.main
    rows: list[Row] = [
        {
            "curve": s.key.curve,
            "global_batch": s.key.global_batch,
            "repeat": s.key.repeat,
            "steps": s.steps,
            "samples": s.steps * s.key.global_batch,
        }
        for curve in goal.curves
        for s in goal.winners_of(curve)
        if s.steps is not None
    ]
    borders = "; ".join(
        f"{curve}: B_crit {number(fit.b_crit.value)}"
        for curve, fit in goal.fits.items()
        if fit is not None and fit.is_usable
    )
    return PageFigure(
        name="samples",
        title="Samples against steps",
        caption=(
            "Samples to the goal (B × S) against steps. Lines show the fitted trade-off. Points "
            "at the bottom right use the fewest samples, and those at the top left the fewest "
            "steps." + (f" {borders}." if borders else "")
        ),
        draw=partial(_draw_samples, goal),
        rows=rows,
    )


def _draw_samples(goal: GoalAnalysis, width: float) -> Figure:
    figure, (axes,) = create_panels(width, 1, height=4.0 if width > 6 else 3.4)
    styles = assign_styles(goal.curves)
    steps: list[float] = []
    samples: list[float] = []
    for curve in goal.curves:
        reached = goal.winners_of(curve)
        x = [float(s.steps or 1) for s in reached]
        y = [float((s.steps or 1) * s.key.global_batch) for s in reached]
        axes.plot(
            x,
            y,
            linestyle="",
            marker=styles[curve].marker,
            markersize=5,
            color=styles[curve].color,
            label=escape_label(curve),
        )
        steps, samples = steps + x, samples + y
        fit = goal.fits[curve]
        if fit is not None and reached:
            span = np.geomspace(fit.batches[0], fit.batches[-1], 100)
            along = np.array([fit.steps(b) for b in span])
            axes.plot(along, along * span, color=styles[curve].color, linewidth=1.2, alpha=0.8)
    if steps:
        set_log_axis(axes, "x", steps)
        set_log_axis(axes, "y", samples)
    else:
        show_placeholder(axes, "no search reached the goal")
        axes.spines["bottom"].set(color=FAINT)
    label_axes(axes, STEPS, "samples to the goal, B × S")
    add_legend(figure, axes)
    return figure
