"""Figures of S, the steps needed to reach a goal, against the global batch."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace

import numpy as np

from shoal._support.names import safe_id
from shoal.report.html import PageFigure
from shoal.report.panels import Axis, Chart, Panel
from shoal.report.plotting import INK, MISSED, MUTED, CurveStyle, assign_styles
from shoal.study.analysis.finding import number
from shoal.study.analysis.intervals import RepeatedSteps
from shoal.study.analysis.results import GoalAnalysis, StudyAnalysis
from shoal.study.pages.text import describe_chart

BATCH = Axis("batch (samples)", log=2)
_STEPS = Axis("steps to the goal, S", log=2)
_HEIGHT = 4.0
_PERFECT = {"color": MUTED, "lw": 1.0, "ls": "--", "label": "perfect scaling"}
_CENSORED = {"ms": 6.5, "mfc": "white", "zorder": 4}
_MEAN = {"ms": 7, "lw": 1.2, "mec": "white", "mew": 0.7, "zorder": 4}
_CONFIRMED = {"ms": 7, "color": MISSED, "mec": "white", "zorder": 5, "label": "S_conf, fresh seeds"}


def _min_samples(goal: GoalAnalysis, curve: str) -> float | None:
    """Return B * S under perfect scaling: the fitted E_min, or else B * S at the smallest batch."""
    if fit := goal.usable_fits.get(curve):
        return fit.e_min.value
    cells = goal.cells_of(curve)
    return next((c.centre * c.global_batch for c in cells if c.centre is not None), None)


def _add_steps(
    panel: Panel, cells: list[RepeatedSteps], style: CurveStyle, label: str = "", scale: float = 1
) -> None:
    """Plot ``S / scale`` of one curve.

    Without a ``label`` the curve is alone in its panel. Each search is then shown too, and the
    legend explains the markers.
    """
    marks = vars(style)
    line: list[tuple[float, float]] = []
    gid = ""
    for cell in cells:
        batch = cell.global_batch
        # Include the label, because a curve can appear several times in one figure.
        gid = safe_id(cell.curve if label in ("", cell.curve) else f"{cell.curve} {label}")
        if not label and cell.steps:
            singles = [(batch, steps) for steps in cell.steps]
            panel.mark(singles, **marks, ms=3.2, alpha=0.45, label="one search")
        for end in (steps / scale for steps in sorted(set(cell.censored_at))):
            arrow = {"arrowstyle": "<-", "color": style.color, "linewidth": 1.0}
            point = (batch, end)
            panel.add("annotate", "", point, (0, 18), textcoords="offset points", arrowprops=arrow)
            name = None if label else "not reached: S is larger"
            point_gid = f"censored-{gid}-{batch:g}-{end:.6g}"
            panel.mark([point], **marks, **_CENSORED, label=name, gid=point_gid)
            panel.ys.append(1.4 * end)  # room for the arrow
        if cell.centre is not None:
            low, high = cell.interval or (cell.lowest or cell.centre, cell.highest or cell.centre)
            ends = (low, high if math.isfinite(high) else cell.centre)
            panel.plot([(batch, end / scale) for end in ends], color=style.color, lw=1.2, zorder=3)
            line.append((batch, cell.centre / scale))
    if line:
        name = label or "S, mean of the repeats"
        panel.plot(line, **marks, **_MEAN, ls="-" if label else "", label=name, gid=f"points-{gid}")


def plot_steps(study: StudyAnalysis) -> list[PageFigure]:
    """Plot S for the first goal, one figure per curve."""
    return [_plot_curve(study.main, *item) for item in assign_styles(study.main.curves).items()]


def _plot_curve(goal: GoalAnalysis, curve: str, style: CurveStyle) -> PageFigure:
    fit = goal.fits[curve]
    limits = goal.regimes[curve]
    confirmed = {c.global_batch: c.steps for c in goal.confirmed if c.curve == curve}
    panel = Panel(BATCH, _STEPS, empty="no search has a result yet")
    _add_steps(panel, goal.cells_of(curve), style)
    if reruns := [(batch, steps) for batch, steps in confirmed.items() if steps is not None]:
        panel.mark(reruns, "P", **_CONFIRMED)
    if panel.xs:
        span = np.geomspace(min(panel.xs), max(panel.xs), 100)
        if (level := _min_samples(goal, curve)) is not None:
            panel.add("plot", span, level / span, **_PERFECT)
            # Fit the axis to the measurements; the dashed line falls far below them.
            # A log axis cannot show a goal met at step 0.
            if drawn := [value for value in panel.ys if value > 0]:
                panel.y = replace(_STEPS, limits=(min(drawn) / 1.6, max(drawn) * 1.3))
        if fit is not None:
            alpha, label = (0.8, "fit") if fit.is_usable else (0.35, "fit (not usable)")
            steps = [fit.steps(batch) for batch in span]
            panel.add("plot", span, steps, color=style.color, lw=1.3, alpha=alpha, label=label)
        if limits.perfect_to is not None and limits.nothing_beyond is not None:
            begin = max(limits.perfect_to.value, span[0])
            if (end := min(limits.nothing_beyond.value, span[-1])) > begin:
                panel.add("axvspan", begin, end, color=INK, alpha=0.05, linewidth=0)
    names = ("curve", "global_batch", "repeat", "reach", "steps", "previous", "censored_at")
    rows = [
        {name: getattr(row, name) for name in names}
        | {"steps_confirmed": confirmed.get(row.global_batch)}
        | {"fitted": fit and fit.steps(row.global_batch)}
        for row in goal.rows
        if row.curve == curve
    ]
    anchor = "the fitted E_min" if curve in goal.usable_fits else "the smallest batch"
    words = {"curve": curve, "goal": goal.goal.describe(), "anchor": anchor}
    return describe_chart(f"steps-{curve}", Chart([panel], _HEIGHT), rows, **words)


def _describe_cell(cell: RepeatedSteps, **values: object) -> dict[str, object]:
    return {"global_batch": cell.global_batch, **values, "censored": len(cell.censored_at)}


def plot_goals(study: StudyAnalysis) -> list[PageFigure]:
    """Plot S for every goal, one panel per curve. Requires several goals."""
    if len(study.goals) < 2:
        return []
    styles = assign_styles([goal.goal for goal in study.goals])
    panels = [Panel(BATCH, _STEPS, curve) for curve in study.main.curves]
    rows: list[Mapping[str, object]] = []
    for goal in study.goals:
        value = goal.goal.value
        for panel in panels:
            _add_steps(panel, goal.cells_of(panel.title), styles[goal.goal], f"goal {value:g}")
        for cell in goal.cells:
            rows += [{"curve": cell.curve, "goal": value} | _describe_cell(cell, steps=cell.centre)]
    return [describe_chart("goals", Chart(panels, across=2), rows)]


def plot_overlays(study: StudyAnalysis) -> list[PageFigure]:
    """Overlay all curves, raw and normalized. Requires several curves."""
    goal = study.main
    if len(goal.curves) < 2:
        return []
    panel = Panel(BATCH, _STEPS)
    for curve, style in assign_styles(goal.curves).items():
        _add_steps(panel, goal.cells_of(curve), style, curve)
    rows: list[Mapping[str, object]] = []
    for cell in goal.cells:
        low, high = cell.interval or (cell.lowest, cell.highest)
        rows += [
            {"curve": cell.curve} | _describe_cell(cell, steps=cell.centre, low=low, high=high)
        ]
    return [
        describe_chart("optimizers", Chart([panel], _HEIGHT), rows),
        plot_normalized({"": goal}),
    ]


def plot_normalized(goals: Mapping[str, GoalAnalysis]) -> PageFigure:
    """Overlay normalized curves. ``goals`` is keyed by study name, or ``""`` for a single study."""
    entries = {
        f"{study}: {curve}" if study else curve: (goal, curve, level or math.nan)
        for study, goal in goals.items()
        for curve in goal.curves
        if (level := _min_samples(goal, curve)) is not None
    }
    panel = Panel(BATCH, Axis("S / minimum samples", log=2))
    rows: list[Mapping[str, object]] = []
    for label, style in assign_styles(entries).items():
        goal, curve, level = entries[label]
        _add_steps(panel, goal.cells_of(curve), style, label, level)
        source = "fitted E_min" if curve in goal.usable_fits else "B S at the smallest batch"
        for cell in goal.cells_of(curve):
            values = {"divisor": level, "steps_normalised": cell.centre and cell.centre / level}
            rows.append({"curve": label} | _describe_cell(cell, normalised_by=source, **values))
    if panel.xs:
        span = np.geomspace(min(panel.xs), max(panel.xs), 50)
        panel.add("plot", span, 1 / span, **_PERFECT)
    return describe_chart("comparison", Chart([panel], _HEIGHT, legend_columns=3), rows)


def plot_samples(study: StudyAnalysis) -> PageFigure:
    """Plot samples against steps, with each curve's fitted trade-off."""
    goal = study.main
    samples = Axis("samples to the goal, B × S", log=2)
    panel = Panel(_STEPS, samples, empty="no search reached the goal")
    rows: list[Mapping[str, object]] = []
    for curve, style in assign_styles(goal.curves).items():
        won = {s.key: s.steps or 0 for s in goal.winners_of(curve)}
        rows += [
            vars(key) | {"steps": s, "samples": s * key.global_batch} for key, s in won.items()
        ]
        points = [(max(s, 1), max(s, 1) * key.global_batch) for key, s in won.items()]
        panel.mark(points, **vars(style), ms=5, label=curve)
        if won and (fit := goal.fits[curve]):
            span = np.geomspace(fit.batches[0], fit.batches[-1], 100)
            steps = np.array([fit.steps(batch) for batch in span])
            panel.add("plot", steps, steps * span, color=style.color, lw=1.2, alpha=0.8)
    limits = "; ".join(f"{c}: B_crit {number(f.b_crit.value)}" for c, f in goal.usable_fits.items())
    return describe_chart("samples", Chart([panel], _HEIGHT), rows, limits=limits and f" {limits}.")
