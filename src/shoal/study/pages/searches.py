"""Figures of a study's hyperparameter searches: optima, outcomes, ranges and budgets."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from shoal.report.html import PageFigure
from shoal.report.plotting import (
    BEST,
    DIVERGED,
    FAINT,
    INK,
    MISSED,
    MUTED,
    REACHED,
    add_legend,
    assign_styles,
    create_panels,
    label_axes,
    set_log_axis,
    set_title,
    show_placeholder,
)
from shoal.report.run import Row
from shoal.report.text import format_by_curve
from shoal.study.analysis.boundaries import INNER, RangeLocation
from shoal.study.analysis.budgets import ScatterPoint, choose_budgets, fraction_reached, scatter
from shoal.study.analysis.optima import (
    effective_lr,
    fit_effective_lr,
    learning_rate,
    momentum_of,
    rule,
)
from shoal.study.analysis.results import GoalAnalysis, StudyAnalysis
from shoal.study.analysis.search_summary import SearchSummary, cells
from shoal.study.pages.curves import BATCH
from shoal.study.trials.records import Outcome

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure


def plot_optima(study: StudyAnalysis) -> list[PageFigure]:
    """Plot the best learning rate and momentum against the batch, one figure per curve."""
    goal = study.main
    found: list[PageFigure] = []
    for curve in goal.curves:
        points = [o for o in goal.optima if o.curve == curve]
        if not points:
            continue
        rows: list[Row] = [
            {
                "curve": curve,
                "global_batch": s.key.global_batch,
                "repeat": s.key.repeat,
                "lr": learning_rate(s.winner.trial.parameters),
                "momentum": momentum_of(s.winner.trial.parameters),
                "effective_lr": effective_lr(s.winner.trial.parameters),
                "effective_lr_best_five": next(
                    o.effective_lr for o in points if o.global_batch == s.key.global_batch
                ),
            }
            for s in goal.winners_of(curve)
            if s.winner is not None
        ]
        found.append(
            PageFigure(
                name=f"optima-{curve}",
                title=f"Best settings: {curve}",
                caption=(
                    "Small markers show the best trial of each search, and large markers the "
                    "five best over all repeats. The solid line is a monotone fit for "
                    "interpolation. The linear (dashed) and square root (dash-dot) rules start "
                    f"from the smallest batch. {_describe_exponents(goal, curve)}"
                ),
                draw=partial(_draw_optima, goal, curve),
                rows=rows,
            )
        )
    return found


def _describe_exponents(goal: GoalAnalysis, curve: str) -> str:
    names = {
        "effective_lr": "effective learning rate",
        "lr": "learning rate",
        "one_minus_momentum": "1 - momentum",
    }
    phrases: dict[str, list[str]] = {}
    for where, found in (("over all batches", goal.exponents), ("up to B_crit", goal.rising)):
        for exponent in found.get(curve, ()):
            between = (
                f" ({exponent.interval.low:.2f} to {exponent.interval.high:.2f})"
                if exponent.interval
                else ""
            )
            parts = phrases.setdefault(names[exponent.parameter], [])
            parts.append(f"{exponent.value:.2f}{between} {where}")
    if "1 - momentum" not in phrases:
        # Without momentum, the effective learning rate equals the learning rate.
        phrases.pop("learning rate", None)
    words = "; ".join(f"{name} {', '.join(parts)}" for name, parts in phrases.items())
    return f"Fitted exponents (1 is the linear rule): {words}." if words else ""


def _draw_optima(goal: GoalAnalysis, curve: str, width: float) -> Figure:
    winners = goal.winners_of(curve)
    has_momentum = any(
        momentum_of(s.winner.trial.parameters) > 0 for s in winners if s.winner is not None
    )
    figure, axes = create_panels(width, 3 if has_momentum else 1, across=3, height=3.4)
    curve_style = assign_styles(goal.curves)[curve]
    points = [o for o in goal.optima if o.curve == curve]
    batches = [float(o.global_batch) for o in points]
    quantities: list[tuple[str, Callable[[SearchSummary], float], list[float]]] = [
        ("effective learning rate", _of_winner(effective_lr), [o.effective_lr for o in points])
    ]
    if has_momentum:
        quantities.append(("learning rate", _of_winner(learning_rate), [o.lr for o in points]))
        quantities.append(
            (
                "1 - momentum",
                _of_winner(lambda p: 1 - momentum_of(p)),
                [1 - o.momentum for o in points],
            )
        )
    for ax, (name, of, best) in zip(axes, quantities, strict=True):
        x = [float(s.key.global_batch) for s in winners]
        y = [of(s) for s in winners]
        ax.plot(
            x,
            y,
            linestyle="",
            marker=curve_style.marker,
            markersize=3.5,
            alpha=0.5,
            color=curve_style.color,
            label="winner of a search",
        )
        ax.plot(
            batches,
            best,
            linestyle="",
            marker=curve_style.marker,
            markersize=7,
            markeredgecolor="white",
            color=curve_style.color,
            label="five best trials",
        )
        if name != "1 - momentum":
            _draw_rules(ax, batches, best)
        if name == "effective learning rate":
            rising = fit_effective_lr(points)
            span = np.geomspace(batches[0], batches[-1], 60)
            ax.plot(
                span, [rising.at(b) for b in span], color=INK, linewidth=1.2, label="monotone fit"
            )
        set_title(ax, name)
        set_log_axis(ax, "x", batches)
        set_log_axis(ax, "y", [*y, *best], base=10)
        label_axes(ax, BATCH, "")
    add_legend(figure, axes[0], columns=5)
    return figure


def _of_winner(of: Callable[..., float]) -> Callable[[SearchSummary], float]:
    def value(search: SearchSummary) -> float:
        assert search.winner is not None
        return of(search.winner.trial.parameters)

    return value


def _draw_rules(axes: Axes, batches: Sequence[float], best: Sequence[float]) -> None:
    for label, style, values in (
        ("linear rule", "--", rule(batches, best[0], power=1.0)),
        ("square root rule", "-.", rule(batches, best[0], power=0.5)),
    ):
        axes.plot(batches, values, color=MUTED, linewidth=1.0, linestyle=style, label=label)


def plot_outcomes(study: StudyAnalysis) -> list[PageFigure]:
    """Plot trial outcomes per curve, and per budget for a full-budget study."""
    goal = study.main
    found: list[PageFigure] = []
    for curve in goal.curves:
        searches = goal.of(curve)
        if not all(s.has_learning_rates for s in searches):
            continue
        points = [p for s in searches for p in scatter(s)]
        found.append(_scatter_figure(curve, points, "", "by the end of each search"))
        if study.settings.grid is not None and not study.settings.budget.full:
            continue
        for unit, budgets in choose_budgets(searches).items():
            if len(budgets) > 2:
                budget = budgets[1]
                under = [p for s in searches for p in scatter(s, budget=budget, unit=unit)]
                words = f"within {budget:,} {unit}"
                found.append(_scatter_figure(curve, under, f"-{unit}", words))
    return found


def _scatter_figure(
    curve: str,
    points: Sequence[ScatterPoint],
    suffix: str,
    words: str,
) -> PageFigure:
    return PageFigure(
        name=f"scatter-{curve}{suffix}",
        title=f"Trial outcomes {words}: {curve}",
        caption=(
            "Each marker is one trial, and stars mark the best trial of each search. Faint "
            "lines join equal effective learning rates, lr/(1 - momentum). Panel titles give "
            "the percentage of trials that reached the goal."
        ),
        draw=partial(_draw_scatter, points),
        rows=[
            {
                "curve": curve,
                "global_batch": p.key.global_batch,
                "repeat": p.key.repeat,
                "trial": p.trial,
                "lr": p.lr,
                "momentum": 1 - p.one_minus_momentum,
                "effective_lr": p.effective_lr,
                "outcome": str(p.outcome),
                "steps": p.steps,
                "is_winner": p.is_best,
            }
            for p in points
        ],
    )


def _draw_scatter(points: Sequence[ScatterPoint], width: float) -> Figure:
    batches = sorted({p.key.global_batch for p in points})
    flat = not any(p.one_minus_momentum < 1 for p in points)
    figure, axes = create_panels(width, len(batches), across=4, height=2.5)
    lrs = [p.lr for p in points]
    rests = [p.one_minus_momentum for p in points]
    for ax, batch in zip(axes, batches, strict=True):
        here = [p for p in points if p.key.global_batch == batch]
        if not flat:
            _draw_contours(ax, lrs, rests)
        _draw_outcomes(ax, here, flat=flat)
        set_title(ax, f"batch {batch:,}: {100 * fraction_reached(here):.0f} %")
        set_log_axis(ax, "x", lrs, base=10, ticks=4)
        if flat:
            ax.set_yticks(sorted({p.key.repeat for p in points}))
            label_axes(ax, "learning rate", "repeat")
            ax.set_ylim(-0.6, max(p.key.repeat for p in points) + 0.6)
        else:
            set_log_axis(ax, "y", rests, base=10)
            label_axes(ax, "learning rate", "1 - momentum")
    add_legend(figure, axes[0])
    return figure


def _draw_contours(axes: Axes, lrs: Sequence[float], rests: Sequence[float]) -> None:
    """Draw ten contours of lr / (1 - momentum)."""
    low, high = min(lrs) / max(rests), max(lrs) / min(rests)
    x = np.array([min(lrs), max(lrs)])
    for level in np.geomspace(low, high, 12)[1:-1]:
        axes.plot(x, x / level, color=FAINT, linewidth=0.6, zorder=1)


def _draw_outcomes(axes: Axes, points: Sequence[ScatterPoint], *, flat: bool) -> None:
    looks_of = (
        (Outcome.DIVERGED, "x", DIVERGED, "diverged", 3.5),
        (Outcome.NOT_REACHED, "^", MISSED, "not reached", 3.5),
        (Outcome.REACHED, "o", REACHED, "reached", 3.5),
    )

    def place(p: ScatterPoint) -> float:
        return float(p.key.repeat) if flat else p.one_minus_momentum

    for outcome, marker, color, label, size in looks_of:
        chosen = [p for p in points if p.outcome is outcome]
        axes.plot(
            [p.lr for p in chosen],
            [place(p) for p in chosen],
            linestyle="",
            marker=marker,
            markersize=size,
            color=color,
            alpha=0.75,
            markeredgewidth=0.8,
            label=label,
        )
    best = [p for p in points if p.is_best]
    axes.plot(
        [p.lr for p in best],
        [place(p) for p in best],
        linestyle="",
        marker="*",
        markersize=12,
        color=BEST,
        markeredgecolor=INK,
        markeredgewidth=0.7,
        label="winner",
        zorder=5,
    )


def plot_ranges(study: StudyAnalysis) -> list[PageFigure]:
    """Plot steps against each searched parameter, to show whether its range was wide enough."""
    goal = study.main
    found: list[PageFigure] = []
    for curve, names in study.parameters.items():
        searches = goal.of(curve)
        for axis, name in enumerate(names):
            if not any(len(t.trial.unit) > axis for s in searches for t in s.trials):
                continue
            rows: list[Row] = [
                {
                    "curve": curve,
                    "parameter": name,
                    "global_batch": s.key.global_batch,
                    "repeat": s.key.repeat,
                    "trial": t.trial.id,
                    "unit": t.trial.unit[axis],
                    "value": t.trial.parameters.get(name),
                    "steps": t.crossing,
                    "is_winner": t.trial.id == s.result.winner,
                }
                for s in searches
                for t in s.trials
                if t.is_feasible and t.has_crossed and len(t.trial.unit) > axis
            ]
            found.append(
                PageFigure(
                    name=f"space-{curve}-{name}",
                    title=f"Search range: {name} of {curve}",
                    caption=(
                        f"Trials that reached the goal, by their position in the range of {name} "
                        "(0 to 1). Stars mark the best trial of each search. The median of the "
                        "five best trials should lie outside the shaded ends. Panel titles give "
                        "the result of this check."
                    ),
                    draw=partial(_draw_space, goal, curve, axis),
                    rows=rows,
                )
            )
    return found


def _draw_space(goal: GoalAnalysis, curve: str, axis: int, width: float) -> Figure:
    grouped = {batch: rows for (c, batch), rows in cells(goal.of(curve)).items() if c == curve}
    figure, axes = create_panels(width, len(grouped), across=4, height=2.3)
    for ax, (batch, searches) in zip(axes, grouped.items(), strict=True):
        crossed = [
            (t.trial.unit[axis], float(t.crossing or 1), t.trial.id == s.result.winner)
            for s in searches
            for t in s.trials
            if t.is_feasible and t.has_crossed and len(t.trial.unit) > axis
        ]
        for low, high in ((0.0, INNER[0]), (INNER[1], 1.0)):
            ax.axvspan(low, high, color=INK, alpha=0.06, linewidth=0)
        ax.plot(
            [u for u, _, _ in crossed],
            [s for _, s, _ in crossed],
            linestyle="",
            marker="o",
            markersize=3,
            alpha=0.6,
            color=REACHED,
            label="reached",
        )
        best = [(u, s) for u, s, wins in crossed if wins]
        ax.plot(
            [u for u, _ in best],
            [s for _, s in best],
            linestyle="",
            marker="*",
            markersize=11,
            color=BEST,
            markeredgecolor=INK,
            markeredgewidth=0.7,
            label="winner",
        )
        edges = goal.edges.get((curve, batch), ())
        edge = edges[axis] if axis < len(edges) else None
        word = "" if edge is None else f": {edge.place}"
        if edge is not None and edge.place is RangeLocation.INSIDE and edge.is_insensitive:
            word = ": insensitive"
        set_title(ax, f"batch {batch:,}{word}")
        if crossed:
            set_log_axis(ax, "y", [s for _, s, _ in crossed])
        else:
            show_placeholder(ax, "no trial reached the goal")
        ax.set_xlim(-0.03, 1.03)
        ax.set_xticks([0, 0.5, 1])
        label_axes(ax, "coordinate", "steps")
    add_legend(figure, axes[0])
    return figure


def plot_trial_counts(study: StudyAnalysis) -> PageFigure:
    """Plot how S depends on the number of trials."""
    goal = study.main
    keys = {str(s.key): s.key for s in goal.summaries}
    rows: list[Row] = [
        {
            "kind": "first trials",
            "curve": keys[r.key].curve,
            "global_batch": keys[r.key].global_batch,
            "repeat": keys[r.key].repeat,
            "trials": r.trials,
            "steps": r.steps,
            "error_of_log": None,
            "is_bound": r.steps is None,
        }
        for r in study.sensitivity
    ]
    rows += [
        {
            "kind": "expected best",
            "curve": e.curve,
            "global_batch": e.global_batch,
            "repeat": None,
            "trials": e.trials,
            "steps": e.steps,
            "error_of_log": e.error,
            "is_bound": e.is_bound,
        }
        for e in goal.expected
    ]
    warned = format_by_curve(study.still_falls)
    return PageFigure(
        name="trials",
        title="Would more trials help?",
        caption=(
            "S against the number of feasible trials, relative to S with all trials. Filled "
            "markers use the first n trials of each search (geometric mean over the repeats "
            "that reached the goal). Hollow markers show the expected best of n, estimated from "
            "all trials. "
            + (
                f"S still fell by more than 10 % over the last half of the trials: {warned}."
                if warned
                else "S never fell by more than 10 % over the last half of the trials."
            )
        ),
        draw=partial(_draw_trials, study),
        rows=rows,
    )


def _draw_trials(study: StudyAnalysis, width: float) -> Figure:
    from matplotlib import colormaps
    from matplotlib.ticker import MaxNLocator

    goal = study.main
    figure, axes = create_panels(width, len(goal.curves), across=2, height=3.2)
    keys = {str(s.key): s.key for s in goal.summaries}
    most = study.settings.budget.feasible
    for ax, curve in zip(axes, goal.curves, strict=True):
        batches = sorted({s.key.global_batch for s in goal.of(curve)})
        drawn: list[float] = [1.0]
        for place, batch in enumerate(batches):
            color = colormaps["viridis"](0.9 * place / max(1, len(batches) - 1))
            steps: dict[int, list[float]] = {}
            for r in study.sensitivity:
                key = keys[r.key]
                if (key.curve, key.global_batch) == (curve, batch) and r.steps:
                    steps.setdefault(r.trials, []).append(math.log(r.steps))
            if most not in steps:
                continue
            last = float(np.mean(steps[most]))
            x = sorted(steps)
            y = [math.exp(float(np.mean(steps[n])) - last) for n in x]
            expected = [
                (e.trials, e.steps / math.exp(last))
                for e in goal.expected
                if (e.curve, e.global_batch) == (curve, batch)
            ]
            ax.plot(
                x,
                y,
                color=color,
                marker="o",
                markersize=4,
                linewidth=1.1,
                label=f"batch {batch:,}",
            )
            ax.plot(
                [n for n, _ in expected],
                [v for _, v in expected],
                color=color,
                marker="o",
                markersize=5,
                markerfacecolor="white",
                linestyle=":",
                linewidth=0.9,
            )
            drawn += [*y, *(v for _, v in expected)]
        set_title(ax, curve)
        ax.set_xlim(0, most * 1.05)
        ax.xaxis.set_major_locator(MaxNLocator(5, integer=True))
        ax.set_ylim(min(drawn) * 0.92, max(drawn) * 1.08)
        label_axes(ax, "feasible trials", "S, relative to all trials")
    add_legend(figure, axes[0], columns=5)
    return figure


def plot_budgets(study: StudyAnalysis) -> PageFigure | None:
    """Plot the best error under step and sample budgets. Requires a full-budget study."""
    if not study.best_errors:
        return None
    return PageFigure(
        name="budgets",
        title="Best error within a budget",
        caption=(
            f"Lowest {study.main.goal.metric} of any trial within the budget (geometric mean "
            "over repeats). A step budget is expected to favor larger batches, and a sample "
            "budget smaller ones."
        ),
        draw=partial(_draw_budgets, study),
        rows=[
            {
                "curve": e.key.curve,
                "global_batch": e.key.global_batch,
                "repeat": e.key.repeat,
                "metric": e.metric,
                "unit": e.unit,
                "budget": e.budget,
                "best": e.value,
            }
            for e in study.best_errors
        ],
    )


def _draw_budgets(study: StudyAnalysis, width: float) -> Figure:
    curves = study.main.curves
    figure, axes = create_panels(width, 2 * len(curves), across=2, height=3.2)
    spots = [(curve, unit) for curve in curves for unit in ("steps", "samples")]
    for ax, (curve, unit) in zip(axes, spots, strict=True):
        here = [e for e in study.best_errors if e.key.curve == curve and e.unit == unit]
        budgets = sorted({e.budget for e in here})
        styles = assign_styles([str(b) for b in budgets])
        batches: list[float] = []
        for budget in budgets:
            means: dict[int, list[float]] = {}
            for e in here:
                if e.budget == budget and e.value is not None and e.value > 0:
                    means.setdefault(e.key.global_batch, []).append(math.log(e.value))
            x = sorted(means)
            ax.plot(
                x,
                [math.exp(float(np.mean(means[b]))) for b in x],
                color=styles[str(budget)].color,
                marker=styles[str(budget)].marker,
                markersize=5,
                linewidth=1.1,
                label=f"{budget:,} {unit}",
            )
            batches += [float(b) for b in x]
        set_title(ax, f"{curve}, {unit}")
        if batches:
            set_log_axis(ax, "x", batches)
            ax.legend(frameon=False, fontsize=8, labelcolor=INK)
        label_axes(ax, BATCH, study.main.goal.metric)
    return figure
