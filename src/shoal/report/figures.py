"""The matplotlib figures of a run. To add a panel, write its draw function and list it in ``PANELS``."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from shoal._support.thinning import count_merged
from shoal.report.panels import (
    EVENT_STYLES,
    FAINT,
    INK,
    MISSED,
    MUTED,
    NARROW_BELOW,
    SERIES,
    create_figure,
    escape_label,
    show_placeholder,
    style_axes,
)
from shoal.report.run import (
    MEMBERSHIP_EVENTS,
    MINOR_EVENTS,
    Floats,
    RunData,
    as_list,
    list_finite,
    to_float,
)
from shoal.report.text import format_elapsed, format_number, list_scores

if TYPE_CHECKING:
    from matplotlib.artist import Artist
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

# Margins are in inches, so that panels stay aligned regardless of their labels.
_LEFT = 0.62
_RIGHT = 0.28
_BOTTOM = 0.66
_GAP = 0.42
_RAMP = "#f2b134"
_NAMED_LEADERS = 6
_OPTIONAL_LABEL = "each step"
_TITLE: dict[str, Any] = {
    "xycoords": "axes fraction",
    "textcoords": "offset points",
    "size": 10,
    "weight": "bold",
}
_SCORE: dict[str, Any] = {
    "ms": 4.5,
    "mec": "white",
    "mew": 0.6,
    "lw": 1.6,
    "clip_on": False,
    "zorder": 3,
}
_LEGEND: dict[str, Any] = {"frameon": False, "fontsize": 8, "labelcolor": MUTED, "borderpad": 0.2}
_LEGEND |= {"handlelength": 1.6, "columnspacing": 1.2, "borderaxespad": 0, "handletextpad": 0.5}
_SMALL_LEGEND = _LEGEND | {"fontsize": 7, "handlelength": 1.1, "columnspacing": 0.8}
DRAWN_POINTS = 1500
_MAX_MARKERS = 100


@dataclass(frozen=True)
class RunPanel:
    """A panel that is ``height`` inches tall, with at most ``intervals`` between its y ticks."""

    name: str
    title: str
    height: float
    draw: Callable[[Axes, RunData], None]
    intervals: int = 4


def overview(run: RunData, *, width: float = 9.2) -> Figure:
    """Plot all panels of a run against samples, with events marked.

    ``width`` is in inches; below 6 the layout suits a phone. Each panel's axes have the gid
    ``panel-NAME``. An empty run gives empty panels.
    """
    panels = _select_panels(run)
    is_narrow = width < NARROW_BELOW
    seen = {row["kind"] for row in run.events}
    kinds = [*MEMBERSHIP_EVENTS, *(kind for kind in MINOR_EVENTS if kind in seen)]
    columns = 3 if is_narrow else len(kinds)
    top = 0.43 + 0.17 * math.ceil(len(kinds) / columns)  # for the legend and the first title
    total = sum(panel.height + _GAP for panel in panels) - _GAP + top + _BOTTOM
    figure = create_figure(width, total)
    edge = total - top
    for panel in panels:
        edge -= panel.height
        box = (_LEFT / width, edge / total, 1 - (_LEFT + _RIGHT) / width, panel.height / total)
        _fill(figure.add_axes(box, sharex=next(iter(figure.axes), None)), panel, run)
        edge -= _GAP
    _label_samples(figure.axes[-1], run, ticks=4 if is_narrow else 8)
    size = 7.5 if len(kinds) > columns else 9.0
    style = _LEGEND | {"fontsize": size, "labelcolor": INK, "ncols": columns, "handlelength": 1.8}
    handles = [_create_event_handle(kind) for kind in kinds]
    figure.legend(handles=handles, loc="upper left", bbox_to_anchor=(_LEFT / width, 1.0), **style)
    return figure


def _select_panels(run: RunData) -> list[RunPanel]:
    """Evaluated losses and other scores have different scales, so each kind gets its own panel."""
    has_losses = any(list_scores(row, losses=True) for row in run.evaluations)
    has_scores = any(list_scores(row, losses=False) for row in run.evaluations)
    is_shown = {"evaluation_loss": has_losses, "scores": has_scores or not has_losses}
    panels = [panel for panel in PANELS if is_shown.get(panel.name, True)]
    if any(row.get("leader") is not None for row in run.rounds):
        panels.append(LEADER_PANEL)
    return panels


def _fill(axes: Axes, panel: RunPanel, run: RunData) -> None:
    style_axes(axes)
    axes.grid(False, axis="x")
    axes.tick_params(labelbottom=False)
    axes.set(gid=f"panel-{panel.name}", xlim=sample_range(run))
    axes.locator_params(axis="y", nbins=panel.intervals)
    title = axes.annotate(
        panel.title, (0, 1), (0, 9), color=INK, gid=f"title-{panel.name}", **_TITLE
    )
    if len(run.steps) or panel.name in ("evaluation_loss", "scores", "rounds"):
        panel.draw(axes, run)
    else:
        show_placeholder(axes, "no committed step yet")
    axes.yaxis.set_major_formatter(lambda value, _place: format_number(value))
    _draw_legend(axes, title)
    _mark_events(axes, run)


def _label_samples(axes: Axes, run: RunData, ticks: int) -> None:
    """Label each x tick with samples and elapsed time."""
    from matplotlib.ticker import MaxNLocator

    low, high = axes.get_xlim()
    places = [
        x for x in MaxNLocator(ticks, integer=True).tick_values(low, high) if low <= x <= high
    ]
    labels = [f"{place:,.0f}" for place in places]
    if len(run.steps):
        times = map(format_elapsed, np.interp(places, run.steps.samples, run.steps.seconds))
        labels = [f"{label}\n{time}" for label, time in zip(labels, times, strict=True)]
    axes.set_xticks(places, labels)
    axes.tick_params(axis="x", labelbottom=True)
    name = "samples and elapsed time" if len(run.steps) else "samples"
    axes.set_xlabel(name, fontsize=8.5, color=MUTED, labelpad=6)


def _mark_events(axes: Axes, run: RunData) -> None:
    """Draw a line and marker per event, skipping checkpoints that would overlap.

    Among many events, those of the other kinds are skipped likewise, and lines would hide the plot.
    """
    low, high = axes.get_xlim()
    marked_at: dict[str, float] = {}
    is_crowded = sum(row["kind"] != "checkpoint" for row in run.events) > _MAX_MARKERS
    for place, row in enumerate(run.events):
        at = to_float(row["at"])
        is_tick = row["kind"] == "checkpoint"
        overlaps = at - marked_at.get(row["kind"], -math.inf) < 0.008 * (high - low)
        if not math.isfinite(at) or (overlaps and (is_tick or is_crowded)):
            continue
        marked_at[row["kind"]] = at
        mark = EVENT_STYLES[str(row["kind"])]
        line: dict[str, Any] = {"lw": 1.2, "alpha": 0.85}
        marker: dict[str, Any] = {"ms": 7, "mec": "white", "mew": 0.7, "zorder": 4.1}
        if row["kind"] in MINOR_EVENTS:
            line = {"lw": 0.9, "alpha": 0.6}
            marker = {"ms": 4.5, "mew": 0.8, "zorder": 4}
        gid = f"event-{place}-{axes.get_gid()}"
        if mark.line and not is_crowded:
            axes.axvline(at, color=mark.color, ls=mark.line, zorder=1.5, gid=gid, **line)
        marker |= {"transform": axes.get_xaxis_transform(), "clip_on": False, "color": mark.color}
        axes.plot([at], [0 if is_tick else 1], mark.marker, gid=f"{gid}-marker", **marker)


def _create_event_handle(kind: str) -> Artist:
    from matplotlib.lines import Line2D

    mark = EVENT_STYLES[kind]
    style: dict[str, Any] = {"color": mark.color, "marker": mark.marker, "ls": mark.line or "none"}
    size = 7 if kind in MEMBERSHIP_EVENTS else 4.5
    return Line2D([], [], markersize=size, linewidth=1.2, label=kind.replace("_", " "), **style)


def _draw_area(axes: Axes, x: Floats, y: Floats, line_width: float, headroom: float) -> float:
    """Draw a shaded step plot from zero, and return its highest value."""
    axes.fill_between(x, y, color=INK, alpha=0.10, linewidth=0)
    axes.plot(x, y, color=INK, lw=line_width, solid_joinstyle="miter")
    top = find_upper_limit(y)
    axes.set_ylim(0, top * headroom)
    return top


def _draw_levels(axes: Axes, run: RunData, values: Floats) -> float:
    """Draw a step plot, label each level that is wide enough, and return the highest."""
    x, y = to_step_plot(run, values)
    top = _draw_area(axes, x, y, line_width=1.8, headroom=1.3)
    low, high = axes.get_xlim()
    for begin, end, value in zip(x[0::2], x[1::2], y[0::2], strict=True):
        if end - begin > 0.05 * (high - low) and math.isfinite(value):
            at = ((begin + end) / 2, value + 0.04 * top)
            axes.text(*at, f"{value:,.0f}", ha="center", va="bottom", fontsize=8.5, color=INK)
    return top


def _draw_workers(axes: Axes, run: RunData) -> None:
    top = _draw_levels(axes, run, run.steps.workers)
    axes.set_yticks(np.arange(0, top + 1, max(1, math.ceil(top / 4))))


def _draw_global_batch(axes: Axes, run: RunData) -> None:
    _draw_levels(axes, run, run.steps.global_batch)


def _draw_lr(axes: Axes, run: RunData) -> None:
    actual = downsample(*to_step_plot(run, run.steps.lr))
    target = downsample(*to_step_plot(run, run.steps.lr_target))
    axes.plot(*actual, color=INK, lw=1.8, label="actual", zorder=2.1)
    axes.plot(*target, color="#b07d12", lw=1.4, ls=(0, (3, 2)), label="target")
    for place, span in enumerate(find_ramps(run)):
        label = None if place else "ramp"
        axes.axvspan(*span, color=_RAMP, alpha=0.22, lw=0, gid=f"ramp-{place}", label=label)
    axes.set_ylim(0, find_upper_limit(np.concatenate([actual[1], target[1]])) * 1.15)


def _draw_loss(axes: Axes, run: RunData) -> None:
    x = run.steps.samples
    loss = run.steps.loss
    axes.plot(*downsample(x, loss), color=FAINT, lw=0.7, label=_OPTIONAL_LABEL)
    # Merged rows are wider than single steps, so the mean is taken over evenly spaced steps.
    step = np.maximum.accumulate(np.nan_to_num(run.steps.step))
    even = np.searchsorted(step, np.linspace(step[0], step[-1], len(step)))
    if len(loss) > (window := max(5, len(loss) // 50)):
        mean = downsample(x[even], smooth(loss[even], window))
        window_steps = round(window * (step[-1] - step[0] + 1) / len(step))
        axes.plot(*mean, color=INK, lw=1.8, label=f"mean of {window_steps:,}")
    finite = loss[np.isfinite(loss)]
    if not len(finite):
        show_placeholder(axes, "no finite loss")
    elif finite.min() > 0 and finite.max() > 50 * np.median(finite):
        axes.set_yscale("log")
        axes.minorticks_off()
    else:
        axes.set_ylim(bottom=min(0.0, float(finite.min())))
    # Mark non-finite losses along the bottom edge, without overlap.
    low, high = axes.get_xlim()
    shown: list[float] = []
    for place in x[~np.isfinite(loss)]:
        if not shown or place - shown[-1] > 0.012 * (high - low):
            shown.append(float(place))
    if shown:
        style: dict[str, Any] = {"ms": 4.5, "color": MISSED, "label": "not finite"}
        edge = axes.get_xaxis_transform()
        axes.plot(shown, [0.05] * len(shown), "x", transform=edge, gid="not-finite", **style)


def _draw_evaluations(axes: Axes, run: RunData, *, losses: bool) -> None:
    """Plot either the losses or the other scores."""
    lines: dict[str, list[tuple[float, float]]] = {}
    for row in run.evaluations:
        if math.isfinite(at := to_float(row["at"])):
            for name, value in list_scores(row, losses=losses):
                lines.setdefault(name, []).append((at, value))
    for place, (name, points) in enumerate(lines.items()):
        shape = "osD^"[place % 4] + ("-", "--", "-.", ":")[place // 4 % 4]
        label = f"{escape_label(name)}, last {format_number(points[-1][1], 3)}"
        style: dict[str, Any] = _SCORE | {"markevery": math.ceil(len(points) / _MAX_MARKERS)}
        axes.plot(*zip(*points, strict=True), shape, color=SERIES[place % 4], label=label, **style)
    axes.margins(y=0.2)
    if not lines:
        show_placeholder(axes, "no finite scores" if run.evaluations else "no evaluations")


def _draw_throughput(axes: Axes, run: RunData) -> None:
    x, rate = compute_throughput(run)
    if np.isfinite(rate).any():
        _draw_area(axes, x, rate, line_width=1.2, headroom=1.1)
    else:
        show_placeholder(axes, "too few steps to measure")


def _draw_legend(axes: Axes, title: Artist) -> None:
    """Put the legend beside the title. If it does not fit, shrink it, then move it inside."""
    from matplotlib.transforms import ScaledTranslation

    handles = axes.get_legend_handles_labels()[0]
    if not handles:
        return
    above = axes.transAxes + ScaledTranslation(0, 6 / 72, axes.figure.dpi_scale_trans)
    place: dict[str, Any] = {
        "loc": "lower right",
        "bbox_to_anchor": (1, 1),
        "bbox_transform": above,
    }
    fewer = [handle for handle in handles if handle.get_label() != _OPTIONAL_LABEL] or handles
    for chosen, style in ((handles, _LEGEND), (handles, _SMALL_LEGEND), (fewer, _SMALL_LEGEND)):
        legend = axes.legend(handles=chosen, ncols=len(chosen), **place, **style)
        if legend.get_window_extent().x0 > title.get_window_extent().x1 + 5:
            return
    inside = _SMALL_LEGEND | {"frameon": True, "framealpha": 0.85, "edgecolor": "none"}
    axes.legend(handles=handles, loc="upper right", **inside)


def _draw_rounds(axes: Axes, run: RunData) -> None:
    """Plot the range of scores in each round and color the best by leader."""
    rows = [row for row in run.rounds if row["kind"] == "round" and row.get("leader") is not None]
    if not rows:
        show_placeholder(axes, "no rounds")
        return
    at = np.array([to_float(row["at"]) for row in rows])
    scores = [list(filter(math.isfinite, map(to_float, as_list(r.get("scores"))))) for r in rows]
    low = np.array([min(each, default=math.nan) for each in scores])
    axes.vlines(at, low, [max(each, default=math.nan) for each in scores], color=FAINT, lw=0.8)
    counts = np.array([count_merged(row) for row in rows])
    leaders = np.array([str(row["leader"]) for row in rows])
    for place, name in enumerate(dict.fromkeys(leaders)):
        chosen = leaders == name
        share = f"{escape_label(name)} {100 * counts[chosen].sum() / counts.sum():.0f} %"
        label = share if place < _NAMED_LEADERS else None
        axes.plot(at[chosen], low[chosen], "o", ms=3.2, color=SERIES[place % 4], label=label)


PANELS = (
    RunPanel("workers", "Workers", 0.85, _draw_workers),
    RunPanel("global_batch", "Global batch", 0.85, _draw_global_batch),
    RunPanel("lr", "Learning rate", 1.15, _draw_lr, intervals=5),
    RunPanel("loss", "Training loss", 1.5, _draw_loss, intervals=5),
    RunPanel("evaluation_loss", "Evaluation loss", 1.05, partial(_draw_evaluations, losses=True)),
    RunPanel("scores", "Evaluation", 1.05, partial(_draw_evaluations, losses=False)),
    RunPanel("throughput", "Samples per second", 0.9, _draw_throughput),
)
LEADER_PANEL = RunPanel("rounds", "Leaders", 1.1, _draw_rounds)


def sample_range(run: RunData) -> tuple[float, float]:
    """Return the limits of the x axis; (0, 1) for an empty run."""
    ends = list_finite((*run.events, *run.evaluations), "at")
    if len(run.steps):
        first = float(run.steps.samples[0]) - float(np.nan_to_num(run.steps.global_batch[0]))
        ends += [max(0.0, first), float(run.steps.samples[-1])]
    low, high = (min(ends), max(ends)) if ends else (0.0, 1.0)
    return (low, high) if high > low else (low, low + 1.0)


def downsample(x: Floats, y: Floats, points: int = DRAWN_POINTS) -> tuple[Floats, Floats]:
    """Reduce a line to about ``points`` points, keeping each bucket's finite minimum and maximum."""
    if len(x) <= points:
        return x, y
    kept: list[int] = [0]
    for bucket in np.array_split(np.arange(len(x)), max(1, points // 2)):
        finite = bucket[np.isfinite(y[bucket])]
        if len(finite):
            kept += [int(finite[np.argmin(y[finite])]), int(finite[np.argmax(y[finite])])]
        else:
            kept.append(int(bucket[0]))
    index = np.unique([*kept, len(x) - 1])
    return x[index], y[index]


def to_step_plot(run: RunData, values: Floats) -> tuple[Floats, Floats]:
    """Convert per-step values to the corners of a step plot over samples."""
    ends = run.steps.samples
    begins = np.concatenate([[sample_range(run)[0]], ends[:-1]])
    changed = np.concatenate([[True], values[1:] != values[:-1]])
    starts = begins[changed]
    stops = np.concatenate([starts[1:], ends[-1:]])
    x = np.column_stack([starts, stops]).ravel()
    y = np.repeat(values[changed], 2)
    return x, y


def find_ramps(run: RunData) -> list[tuple[float, float]]:
    """Return the sample intervals in which the learning rate differs from its target."""
    steps = run.steps
    if not len(steps):
        return []
    gap = np.abs(steps.lr - steps.lr_target) > 1e-9 * np.maximum(np.abs(steps.lr_target), 1e-30)
    begins = np.concatenate([[sample_range(run)[0]], steps.samples[:-1]])
    edges = np.flatnonzero(np.diff(np.concatenate([[False], gap, [False]]).astype(np.int8)))
    return [
        (float(begins[first]), float(steps.samples[after - 1]))
        for first, after in zip(edges[0::2], edges[1::2], strict=True)
    ]


def smooth(values: Floats, window: int) -> Floats:
    """Return the centered moving average of the finite values; NaN where a window has none."""
    finite = np.isfinite(values)
    sums = np.concatenate([[0.0], np.cumsum(np.where(finite, values, 0.0))])
    counts = np.concatenate([[0], np.cumsum(finite)])
    index = np.arange(len(values))
    low = np.maximum(index - window // 2, 0)
    high = np.minimum(index + window // 2 + 1, len(values))
    many = counts[high] - counts[low]
    return np.where(many > 0, (sums[high] - sums[low]) / np.maximum(many, 1), np.nan)


def compute_throughput(run: RunData, bins: int = 120) -> tuple[Floats, Floats]:
    """Return samples per second in equal bins of steps, as the corners of a step plot."""
    steps = run.steps
    if len(steps) < 2:
        return np.empty(0), np.empty(0)
    step = np.maximum.accumulate(np.nan_to_num(steps.step))
    edges = np.linspace(step[0], step[-1], min(bins, len(steps) - 1) + 1)
    index = np.unique(np.searchsorted(step, np.floor(edges)))
    seconds = np.diff(steps.seconds[index])
    rate = np.where(seconds > 0, np.diff(steps.samples[index]) / np.maximum(seconds, 1e-9), np.nan)
    ends = steps.samples[index]
    return np.column_stack([ends[:-1], ends[1:]]).ravel(), np.repeat(rate, 2)


def find_upper_limit(y: Floats) -> float:
    """Return the largest finite value if it is positive, else 1."""
    known = y[np.isfinite(y)]
    return float(known.max()) if len(known) and known.max() > 0 else 1.0
