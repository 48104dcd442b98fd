"""The figures of a study: S against the global batch, the searches that found it, and the advice."""

from __future__ import annotations

import itertools
import json
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from statistics import geometric_mean
from typing import Any

import numpy as np

from shoal._support.fs import write_json
from shoal._support.names import safe_id
from shoal.errors import ShoalError
from shoal.report.html import PageFigure
from shoal.report.panels import (
    BEST,
    DIVERGED,
    FAINT,
    INK,
    MISSED,
    MUTED,
    REACHED,
    Axis,
    Chart,
    CurveStyle,
    Panel,
    assign_styles,
)
from shoal.study.advise.advice import Advice, advise_workers, format_quote
from shoal.study.advise.step_time import StepTime
from shoal.study.advise.steps import select_curve
from shoal.study.analysis.boundaries import INNER, RangeLocation
from shoal.study.analysis.budgets import ScatterPoint, choose_budgets, fraction_reached, scatter
from shoal.study.analysis.grouping import group_pairs
from shoal.study.analysis.intervals import RepeatedSteps
from shoal.study.analysis.optima import fit_effective_lr
from shoal.study.analysis.regimes import format_rounded
from shoal.study.analysis.results import GoalAnalysis, StudyAnalysis
from shoal.study.analysis.search_summary import cells
from shoal.study.trials.records import Outcome

BATCH = Axis("batch (samples)", log=2)
_STEPS = Axis("steps to the goal, S", log=2)
_HEIGHT = 4.0
_PERFECT = {"color": MUTED, "lw": 1.0, "ls": "--", "label": "perfect scaling"}
_CENSORED = {"ms": 6.5, "mfc": "white", "zorder": 4}
_MEAN = {"ms": 7, "lw": 1.2, "mec": "white", "mew": 0.7, "zorder": 4}
_CONFIRMED = {"ms": 7, "color": MISSED, "mec": "white", "zorder": 5, "label": "S_conf, fresh seeds"}
_WINNER = {"ms": 12, "color": BEST, "mec": INK, "mew": 0.7, "label": "winner", "zorder": 5}
_OUTCOMES = {
    Outcome.DIVERGED: {"marker": "x", "color": DIVERGED, "label": "diverged"},
    Outcome.NOT_REACHED: {"marker": "^", "color": MISSED, "label": "not reached"},
    Outcome.REACHED: {"marker": "o", "color": REACHED, "label": "reached"},
}
_RULES = (("linear rule", "--", 1.0), ("square root rule", "-.", 0.5))
_QUANTITIES = {
    "effective_lr": "effective learning rate",
    "lr": "learning rate",
    "one_minus_momentum": "1 - momentum",
}
_INPUTS = "figures/advice.json"


def build_study_figures(study: StudyAnalysis) -> list[PageFigure]:
    """Return a study's figures in page order."""
    return [
        *plot_steps(study),
        *plot_overlays(study),
        *plot_goals(study),
        plot_samples(study),
        *plot_optima(study),
        *plot_budgets(study),
        plot_trial_counts(study),
        *plot_outcomes(study),
        *plot_ranges(study),
    ]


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
    return PageFigure(
        name=f"steps-{curve}",
        title=f"Steps to the goal: {curve}",
        caption=(
            "S is the fewest steps in which a feasible trial reaches the goal, "
            f"{goal.goal.describe()}. Small markers are single searches. Large markers show "
            "their geometric mean (the median if any is censored) with a 95 % interval, or the "
            "range if there is no interval. Hollow markers are lower bounds. A plus shows "
            "S_conf, the best setting rerun with new seeds. The dashed line is perfect scaling "
            f"from {anchor}, the solid line is the fit, and shading marks the range between "
            "perfect scaling and no gain."
        ),
        draw=Chart([panel], _HEIGHT).draw,
        rows=rows,
    )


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
    return [
        PageFigure(
            name="goals",
            title="Other goals",
            caption=(
                "S for each goal, from the same trials. If the curves have the same shape, the "
                "scaling regimes do not depend on the goal."
            ),
            draw=Chart(panels, across=2).draw,
            rows=rows,
        )
    ]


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
        PageFigure(
            name="optimizers",
            title="All curves",
            caption=(
                "Measured S of each curve. Momentum and plain SGD are expected to agree at small "
                "batches. The comparison table shows which differences are significant."
            ),
            draw=Chart([panel], _HEIGHT).draw,
            rows=rows,
        ),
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
    return PageFigure(
        name="comparison",
        title="Normalized curves",
        caption=(
            "S divided by its curve's minimum samples: the fitted E_min, or B × S at the smallest "
            "batch if there is no usable fit (the CSV says which). The dashed line is perfect "
            "scaling. The time per step differs between workloads."
        ),
        draw=Chart([panel], _HEIGHT, legend_columns=3).draw,
        rows=rows,
    )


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
    limits = "; ".join(
        f"{c}: B_crit {format_rounded(f.b_crit.value)}" for c, f in goal.usable_fits.items()
    )
    remark = f" {limits}." if limits else ""
    return PageFigure(
        name="samples",
        title="Samples against steps",
        caption=(
            "Samples to the goal (B × S) against steps. Lines show the fitted trade-off. "
            "Points at the bottom right use the fewest samples, and those at the top left the "
            f"fewest steps.{remark}"
        ),
        draw=Chart([panel], _HEIGHT).draw,
        rows=rows,
    )


def _average(points: Iterable[tuple[int, float | None]]) -> dict[int, float]:
    """Return the geometric mean of the positive values at each x, by ascending x."""
    groups = group_pairs((x, y) for x, y in points if y is not None and y > 0)
    return {x: geometric_mean(groups[x]) for x in sorted(groups)}


def plot_optima(study: StudyAnalysis) -> Iterator[PageFigure]:
    """Plot the best learning rate and momentum against the batch, one figure per curve."""
    goal = study.main
    for curve, style in assign_styles(goal.curves).items():
        optima = {o.global_batch: o for o in goal.optima if o.curve == curve}
        if not optima:
            continue
        winners = [
            p for s in goal.winners_of(curve) for p in scatter(s) if p.trial == s.result.winner
        ]
        batches = list(optima)
        panels: list[Panel] = []
        for name, title in _QUANTITIES.items():
            panel = Panel(BATCH, Axis(log=10), title)
            best = [getattr(optimum, name) for optimum in optima.values()]
            singles = [(p.key.global_batch, getattr(p, name)) for p in winners]
            panel.mark(singles, **vars(style), ms=3.5, alpha=0.5, label="winner of a search")
            means = zip(batches, best, strict=True)
            panel.mark(means, **vars(style), ms=7, mec="white", label="five best trials")
            if name.endswith("lr"):
                for label, line, power in _RULES:
                    values = [best[0] * (batch / batches[0]) ** power for batch in batches]
                    panel.add("plot", batches, values, color=MUTED, lw=1.0, ls=line, label=label)
            panels.append(panel)
        span = np.geomspace(batches[0], batches[-1], 60)
        fitted = list(map(fit_effective_lr(list(optima.values())).at, span))
        panels[0].add("plot", span, fitted, color=INK, lw=1.2, label="monotone fit")
        has_momentum = any(p.momentum > 0 for p in winners)
        chart = Chart(panels if has_momentum else panels[:1], legend_columns=5)
        rows = [
            vars(p.key)
            | {"lr": p.lr, "momentum": p.momentum, "effective_lr": p.effective_lr}
            | {"effective_lr_best_five": optima[p.key.global_batch].effective_lr}
            for p in winners
        ]
        exponents = _describe_exponents(goal, curve)
        yield PageFigure(
            name=f"optima-{curve}",
            title=f"Best settings: {curve}",
            caption=(
                "Small markers show the best trial of each search, and large markers the "
                "five best over all repeats. The solid line is a monotone fit for "
                "interpolation. The linear (dashed) and square root (dash-dot) rules start "
                f"from the smallest batch. {exponents}"
            ),
            draw=chart.draw,
            rows=rows,
        )


def _describe_exponents(goal: GoalAnalysis, curve: str) -> str:
    phrases: dict[str, list[str]] = {}
    for where, found in (("over all batches", goal.exponents), ("up to B_crit", goal.rising)):
        for exponent in found.get(curve, ()):
            between = " ({:.2f} to {:.2f})".format(*exponent.interval) if exponent.interval else ""
            parts = phrases.setdefault(_QUANTITIES[exponent.parameter], [])
            parts.append(f"{exponent.value:.2f}{between} {where}")
    if "1 - momentum" not in phrases:
        # Without momentum, the effective learning rate equals the learning rate.
        phrases.pop("learning rate", None)
    words = "; ".join(f"{name} {', '.join(parts)}" for name, parts in phrases.items())
    return f"Fitted exponents (1 is the linear rule): {words}." if words else ""


def plot_outcomes(study: StudyAnalysis) -> Iterator[PageFigure]:
    """Plot trial outcomes per curve, and per budget for a full-budget study."""
    for curve in study.main.curves:
        searches = study.main.of(curve)
        if not all(s.has_learning_rates for s in searches):
            continue
        points = [p for s in searches for p in scatter(s)]
        yield _plot_scatter(curve, points, "", "by the end of each search")
        for unit, budgets in choose_budgets(searches).items():
            if study.settings.has_whole_curves and len(budgets) > 2:
                points = [p for s in searches for p in scatter(s, budget=budgets[1], unit=unit)]
                yield _plot_scatter(curve, points, f"-{unit}", f"within {budgets[1]:,} {unit}")


def _plot_scatter(curve: str, points: Sequence[ScatterPoint], suffix: str, when: str) -> PageFigure:
    """Plot the learning rate against 1 - momentum, or against the repeat if there is no momentum."""
    lrs = [p.lr for p in points]
    rests = [p.one_minus_momentum for p in points]
    repeats = sorted({p.key.repeat for p in points})
    has_momentum = min(rests) < 1
    x = Axis("learning rate", log=10, cover=lrs, ticks=4)
    y = Axis("repeat", ticks=repeats, limits=(-0.6, repeats[-1] + 0.6))
    if has_momentum:
        y = Axis("1 - momentum", log=10, cover=rests)

    def place(p: ScatterPoint) -> tuple[float, float]:
        return p.lr, p.one_minus_momentum if has_momentum else p.key.repeat

    panels: list[Panel] = []
    for batch, here in sorted(group_pairs((p.key.global_batch, p) for p in points).items()):
        panel = Panel(x, y, f"batch {batch:,}: {100 * fraction_reached(here):.0f} %")
        if has_momentum:  # ten contours of lr / (1 - momentum)
            ends = np.array([min(lrs), max(lrs)])
            for level in np.geomspace(ends[0] / max(rests), ends[1] / min(rests), 12)[1:-1]:
                panel.add("plot", ends, ends / level, color=FAINT, lw=0.6, zorder=1)
        for outcome, style in _OUTCOMES.items():
            chosen = [place(p) for p in here if p.outcome is outcome]
            panel.mark(chosen, **style, ms=3.5, alpha=0.75, mew=0.8)
        panel.mark([place(p) for p in here if p.is_best], "*", **_WINNER)
        panels.append(panel)
    names = ("trial", "lr", "momentum", "effective_lr", "outcome", "steps")
    rows = [
        vars(p.key) | {name: getattr(p, name) for name in names} | {"is_winner": p.is_best}
        for p in points
    ]
    chart = Chart(panels, height=2.5, across=4)
    return PageFigure(
        name=f"scatter-{curve}{suffix}",
        title=f"Trial outcomes {when}: {curve}",
        caption=(
            "Each marker is one trial, and stars mark the best trial of each search. Faint lines "
            "join equal effective learning rates, lr/(1 - momentum). Panel titles give the "
            "percentage of trials that reached the goal."
        ),
        draw=chart.draw,
        rows=rows,
    )


def plot_ranges(study: StudyAnalysis) -> Iterator[PageFigure]:
    """Plot steps against each searched parameter, to show whether its range was wide enough."""
    goal = study.main
    for curve, names in study.parameters.items():
        for axis, name in enumerate(names):
            if any(len(t.trial.unit) > axis for s in goal.of(curve) for t in s.trials):
                yield _plot_range(goal, curve, axis, name)


def _plot_range(goal: GoalAnalysis, curve: str, axis: int, name: str) -> PageFigure:
    x = Axis("coordinate", ticks=[0, 0.5, 1], limits=(-0.03, 1.03))
    panels: list[Panel] = []
    rows: list[dict[str, Any]] = []
    for (_, batch), searches in cells(goal.of(curve)).items():
        here: list[dict[str, Any]] = [
            {"curve": curve, "parameter": name, **vars(s.key), "trial": t.trial.id}
            | {"unit": t.trial.unit[axis], "value": t.trial.parameters.get(name)}
            | {"steps": t.crossing, "is_winner": t.trial.id == s.result.winner}
            for s in searches
            for t in s.trials
            if t.is_feasible and t.has_crossed and len(t.trial.unit) > axis
        ]
        edge = goal.edges[curve, batch][axis]
        is_insensitive = edge.place is RangeLocation.INSIDE and edge.is_insensitive
        title = f"batch {batch:,}: {'insensitive' if is_insensitive else edge.place}"
        panel = Panel(x, Axis("steps", log=2), title, empty="no trial reached the goal")
        for low, high in ((0.0, INNER[0]), (INNER[1], 1.0)):
            panel.add("axvspan", low, high, color=INK, alpha=0.06, linewidth=0)
        reached = [(row["unit"], row["steps"] or 1) for row in here]
        panel.mark(reached, **_OUTCOMES[Outcome.REACHED], ms=3, alpha=0.6)
        panel.mark(itertools.compress(reached, (row["is_winner"] for row in here)), "*", **_WINNER)
        panels.append(panel)
        rows += here
    chart = Chart(panels, height=2.3, across=4)
    return PageFigure(
        name=f"space-{curve}-{name}",
        title=f"Search range: {name} of {curve}",
        caption=(
            f"Trials that reached the goal, by their position in the range of {name} (0 to 1). "
            "Stars mark the best trial of each search. The median of the five best trials should "
            "lie outside the shaded ends. Panel titles give the result of this check."
        ),
        draw=chart.draw,
        rows=rows,
    )


def format_by_curve(places: Iterable[tuple[str, int]]) -> str:
    """Format (curve, batch) pairs as ``nesterov at 2; sgd at 4, 8``."""
    groups = group_pairs((curve, f"{batch:,}") for curve, batch in sorted(places))
    return "; ".join(f"{curve} at {', '.join(batches)}" for curve, batches in groups.items())


def plot_trial_counts(study: StudyAnalysis) -> PageFigure:
    """Plot how S depends on the number of trials."""
    from matplotlib import colormaps

    goal = study.main
    most = study.settings.budget.feasible
    first = group_pairs((r.cell, (r.trials, r.steps)) for r in study.sensitivity)
    expected = group_pairs(((e.curve, e.global_batch), e) for e in goal.expected)
    panels: list[Panel] = []
    for curve in goal.curves:
        panel = Panel(Axis("feasible trials", ticks=5, limits=(0, most * 1.05)), title=curve)
        places = list(cells(goal.of(curve)))
        for index, place in enumerate(places):
            steps = _average(first[place])
            if most not in steps:
                continue
            color = colormaps["viridis"](0.9 * index / max(1, len(places) - 1))
            points = [(count, value / steps[most]) for count, value in steps.items()]
            panel.plot(points, color=color, marker="o", ms=4, lw=1.1, label=f"batch {place[1]:,}")
            points = [(e.trials, e.steps / steps[most]) for e in expected.get(place, ())]
            panel.plot(points, color=color, marker="o", ms=5, mfc="white", ls=":", lw=0.9)
        drawn = [1.0, *panel.ys]
        panel.y = Axis("S, relative to all trials", limits=(min(drawn) * 0.92, max(drawn) * 1.08))
        panels.append(panel)
    rows = [
        {"kind": "first trials", **vars(r.key), "trials": r.trials, "steps": r.steps}
        | {"error_of_log": None, "is_bound": r.steps is None}
        for r in study.sensitivity
    ] + [
        {"kind": "expected best", "curve": e.curve, "global_batch": e.global_batch}
        | {"trials": e.trials, "steps": e.steps, "error_of_log": e.error, "is_bound": e.is_bound}
        for e in goal.expected
    ]
    where = format_by_curve(study.still_falls)
    verb = "still fell" if where else "never fell"
    places = f": {where}" if where else ""
    return PageFigure(
        name="trials",
        title="Would more trials help?",
        caption=(
            "S against the number of feasible trials, relative to S with all trials. Filled "
            "markers use the first n trials of each search (geometric mean over the repeats that "
            "reached the goal). Hollow markers show the expected best of n, estimated from all "
            f"trials. S {verb} by more than 10 % over the last half of the trials{places}."
        ),
        draw=Chart(panels, 3.2, across=2, legend_columns=5).draw,
        rows=rows,
    )


def plot_budgets(study: StudyAnalysis) -> list[PageFigure]:
    """Plot the best error under step and sample budgets. Requires a full-budget study."""
    if not study.best_errors:
        return []
    metric = study.main.goal.metric
    panels: list[Panel] = []
    for curve, unit in itertools.product(study.main.curves, ("steps", "samples")):
        panel = Panel(BATCH, Axis(metric), f"{curve}, {unit}", has_legend=True)
        here = [e for e in study.best_errors if e.key.curve == curve and e.unit == unit]
        errors = group_pairs((e.budget, (e.key.global_batch, e.value)) for e in here)
        for budget, style in assign_styles(sorted(errors)).items():
            points = _average(errors[budget]).items()
            panel.plot(points, **vars(style), ms=5, lw=1.1, label=f"{budget:,} {unit}")
        panels.append(panel)
    rows = [
        vars(e.key) | {"metric": e.metric, "unit": e.unit, "budget": e.budget, "best": e.value}
        for e in study.best_errors
    ]
    return [
        PageFigure(
            name="budgets",
            title="Best error within a budget",
            caption=(
                f"Lowest {metric} of any trial within the budget (geometric mean over repeats). A "
                "step budget is expected to favor larger batches, and a sample budget smaller ones."
            ),
            draw=Chart(panels, 3.2, across=2).draw,
            rows=rows,
        )
    ]


def save_advice_inputs(
    directory: Path,
    study: StudyAnalysis,
    advice: Advice,
    step_time: StepTime,
    limits: Mapping[str, float | None],
) -> None:
    """Store what the advice assumed, so that later pages can recompute it from new results."""
    inputs = {
        "study": study.name,
        "curve": advice.curve,
        "local_batch": advice.local_batch,
        "step_time": asdict(step_time),
        "limits": limits,
        "command_steps": {option.global_batch: option.max_steps for option in advice.options},
        # Limits apply to the command's steps, which a page cannot tell without the workload.
        "workers": advice.workers if limits["deadline_seconds"] or limits["budget"] else None,
    }
    write_json(directory / _INPUTS, inputs)


def plot_saved_advice(directory: Path, study: StudyAnalysis) -> list[PageFigure]:
    """Plot the advice for the stored inputs, if there are any and the study still supports it."""
    try:
        inputs = json.loads((directory / _INPUTS).read_bytes())
        if inputs["study"] != study.name:  # An archive holds several.
            return []
        predictor, step_time = select_curve(study, inputs["curve"]), StepTime(**inputs["step_time"])
        stored_steps = inputs.get("command_steps", {})

        def count_steps(batch: int) -> int:
            return stored_steps.get(str(batch)) or max(1, round(predictor.predict_steps(batch)))

        advice = advise_workers(
            predictor,
            step_time,
            inputs["local_batch"],
            count_steps=count_steps,
            workers=inputs.get("workers"),
            **inputs["limits"],
        )
    except (OSError, ValueError, KeyError, TypeError, ShoalError):
        return []
    return [plot_advice(advice)]


def plot_advice(advice: Advice) -> PageFigure:
    """Plot time and worker-hours with their intervals."""
    workers = [option.workers for option in advice.options]
    faces = ["white" if option.is_extrapolated else INK for option in advice.options]
    # A short log axis would get ticks between whole numbers.
    x = Axis("workers", log=2, ticks=workers if len(workers) < 3 else None)
    panels: list[Panel] = []
    for name in ("seconds", "worker_hours"):
        panel = Panel(x, Axis(f"{name.replace('_', '-')} to the goal", limits=(0, None)))
        value, low, high = zip(*(getattr(option, name) for option in advice.options), strict=True)
        panel.add("fill_between", workers, low, high, color=FAINT)
        panel.plot(zip(workers, value, strict=True), color=INK, lw=1.1)
        panel.add("scatter", workers, value, c=faces, edgecolors=INK, zorder=3)
        panel.add("axvline", advice.workers, color=BEST, ls="--")
        panels.append(panel)
    warnings = "".join(f" {warning}" for warning in advice.warnings)
    quotes = "; ".join(
        format_quote(option.workers, option.command_seconds, option.command_cost)
        for option in advice.options
        if option in (advice.options[0], advice.chosen)
    )
    return PageFigure(
        name="advice",
        title=f"How many workers pay: {advice.curve}",
        caption=(
            f"{advice.headline} The local batch is {advice.local_batch}. The command takes {quotes}. "
            "The curves end sooner, at the goal, since the command adds a margin. The dashed line is the "
            f"advice. Open markers are extrapolated.{warnings}"
        ),
        draw=Chart(panels, 3.2, across=2).draw,
        rows=[vars(option) for option in advice.options],
    )
