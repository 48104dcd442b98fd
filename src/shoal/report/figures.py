"""The matplotlib figures of a run. To add a panel, write its draw function and list it in ``PANELS``."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from shoal.report.plotting import (
    EVENT_STYLES,
    FAINT,
    INK,
    MUTED,
    NARROW_BELOW,
    SERIES,
    escape_label,
    show_placeholder,
    style_axes,
)
from shoal.report.run import MEMBERSHIP_EVENTS, MINOR_EVENTS, Floats, RunData, as_list, to_float
from shoal.report.series import (
    compute_throughput,
    downsample,
    find_ramps,
    find_upper_limit,
    sample_range,
    smooth,
    to_step_plot,
)
from shoal.report.text import format_elapsed, format_number, read_scores, score_label

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure


_LEFT, _RIGHT = 0.62, 0.28  # margins in inches


def overview(run: RunData, *, width: float = 9.2) -> Figure:
    """Plot all panels of a run against samples, with events marked.

    ``width`` is in inches; below 6 the layout suits a phone. Each panel's axes have the gid
    ``panel-NAME``. An empty run gives empty panels.
    """
    panels = select_panels(run)
    heights = [panel.height for panel in panels]
    gap, top, bottom = 0.42, legend_inches(run, width) + 0.4, 0.66
    total = sum(heights) + gap * (len(heights) - 1) + top + bottom
    figure = _figure(width, total)
    axes: list[Axes] = []
    edge = total - top
    for panel in panels:
        axes.append(_axes(figure, width, total, edge - panel.height, panel.height, axes[:1]))
        edge -= panel.height + gap
    for place, panel in zip(axes, panels, strict=True):
        _fill(place, panel, run)
    for place in axes[:-1]:
        place.tick_params(labelbottom=False)
    _label_samples(axes[-1], run)
    draw_event_legend(figure, run, left=_LEFT)
    return figure


def panel(run: RunData, name: str, *, width: float = 9.2) -> Figure:
    """Plot one panel of :func:`overview`.

    Raises:
        ValueError: ``name`` is not workers, global_batch, lr, loss, scores, throughput or rounds.
    """
    known = {panel.name: panel for panel in (*PANELS, LEADER_PANEL)}
    if name not in known:
        raise ValueError(f"Unknown panel {name!r}. Expected one of: {', '.join(known)}.")
    chosen = known[name]
    height = chosen.height * 1.6
    total = height + legend_inches(run, width) + 0.4 + 0.66
    figure = _figure(width, total)
    place = _axes(figure, width, total, 0.66, height, [])
    _fill(place, chosen, run)
    _label_samples(place, run)
    draw_event_legend(figure, run, left=_LEFT)
    return figure


def _figure(width: float, height: float) -> Figure:
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    figure = Figure(figsize=(width, height), dpi=100, facecolor="none")
    FigureCanvasAgg(figure)
    return figure


def _axes(
    figure: Figure, width: float, total: float, low: float, height: float, shared: Sequence[Axes]
) -> Axes:
    """Position axes in inches, so panels stay aligned regardless of their labels."""
    axes = figure.add_axes(
        (_LEFT / width, low / total, (width - _LEFT - _RIGHT) / width, height / total),
        sharex=shared[0] if shared else None,
    )
    style_axes(axes)
    axes.grid(False, axis="x")
    axes.margins(x=0)
    return axes


def _fill(axes: Axes, panel: RunPanel, run: RunData) -> None:
    axes.set_gid(f"panel-{panel.name}")
    axes.annotate(
        panel.title,
        (0, 1),
        xytext=(0, 9),
        xycoords="axes fraction",
        textcoords="offset points",
        fontsize=10,
        fontweight="bold",
        color=INK,
        gid=f"title-{panel.name}",
    )
    low, high = sample_range(run)
    axes.set_xlim(low, high)
    panel.draw(axes, run)
    if not len(run.steps) and panel.name != "scores":
        show_placeholder(axes, "no committed step yet")
    mark_events(axes, run)


def _label_samples(axes: Axes, run: RunData) -> None:
    """Label each x tick with samples and elapsed time."""
    from matplotlib.ticker import MaxNLocator

    narrow = axes.figure.bbox.width / axes.figure.dpi < NARROW_BELOW
    low, high = axes.get_xlim()
    ticks = [
        float(tick)
        for tick in MaxNLocator(4 if narrow else 8, integer=True).tick_values(low, high)
        if low <= tick <= high
    ]
    labels = [f"{tick:,.0f}" for tick in ticks]
    steps = run.steps
    if len(steps):
        at = np.interp(ticks, steps.samples, steps.seconds)
        labels = [
            f"{text}\n{format_elapsed(float(when))}" for text, when in zip(labels, at, strict=True)
        ]
    axes.set_xticks(ticks, labels)
    axes.tick_params(axis="x", labelbottom=True)
    axes.set_xlabel(
        "samples and elapsed time" if len(steps) else "samples",
        fontsize=8.5,
        color=MUTED,
        labelpad=6,
    )


def mark_events(axes: Axes, run: RunData) -> None:
    """Draw a line and marker per event, skipping checkpoint ticks that would overlap."""
    low, high = axes.get_xlim()
    ticked = -math.inf
    for place, row in enumerate(run.events):
        at = to_float(row["at"])
        if not math.isfinite(at):
            continue
        if row["kind"] == "checkpoint":
            if at - ticked < 0.008 * (high - low):
                continue
            ticked = at
        mark = EVENT_STYLES[str(row["kind"])]
        light = row["kind"] in MINOR_EVENTS
        gid = f"event-{place}-{axes.get_gid()}"
        if mark.line:
            axes.axvline(
                at,
                color=mark.color,
                linewidth=0.9 if light else 1.2,
                linestyle=mark.line,
                alpha=0.6 if light else 0.85,
                zorder=1.5,
                gid=gid,
            )
        axes.plot(
            [at],
            [0.0 if mark.marker == "|" else 1.0],
            transform=axes.get_xaxis_transform(),
            marker=mark.marker,
            markersize=4.5 if light else 7,
            color=mark.color,
            markeredgecolor=mark.color if light else "white",
            markeredgewidth=0.8 if light else 0.7,
            linestyle="",
            clip_on=False,
            zorder=4 if light else 4.1,
            gid=f"{gid}-marker",
        )


def legend_inches(run: RunData, width: float) -> float:
    """Return the height of the event legend."""
    if width >= NARROW_BELOW:
        return 0.2
    light = {str(row["kind"]) for row in run.events} & set(MINOR_EVENTS)
    return 0.2 + 0.17 * math.ceil(len(light) / 3)


def draw_event_legend(figure: Figure, run: RunData, *, left: float) -> None:
    """Draw the event legend along the top edge, starting ``left`` inches in."""
    seen = {str(row["kind"]) for row in run.events}
    light = [kind for kind in MINOR_EVENTS if kind in seen]
    width, height = figure.get_size_inches()
    if width >= NARROW_BELOW:
        _legend_row(figure, [*MEMBERSHIP_EVENTS, *light], (left / width, 1.0), 9.0)
        return
    _legend_row(figure, [*MEMBERSHIP_EVENTS], (left / width, 1.0), 9.0)
    for row, first in enumerate(range(0, len(light), 3)):
        top = 1.0 - (0.21 + 0.17 * row) / height
        _legend_row(figure, light[first : first + 3], (left / width, top), 7.5)


def _legend_row(figure: Figure, kinds: Sequence[str], at: tuple[float, float], size: float) -> None:
    from matplotlib.lines import Line2D

    handles = [
        Line2D(
            [],
            [],
            color=EVENT_STYLES[kind].color,
            marker=EVENT_STYLES[kind].marker,
            markersize=7 if kind in MEMBERSHIP_EVENTS else 4.5,
            linestyle=EVENT_STYLES[kind].line or "none",
            linewidth=1.2,
            label=EVENT_STYLES[kind].label,
        )
        for kind in kinds
    ]
    figure.legend(
        handles=handles,
        loc="upper left",
        bbox_to_anchor=at,
        ncols=len(handles),
        frameon=False,
        fontsize=size,
        labelcolor=INK,
        borderaxespad=0.2,
        borderpad=0.0,
        handlelength=1.8,
        handletextpad=0.6,
        columnspacing=1.2,
    )


RAMP = "#f2b134"


@dataclass(frozen=True, kw_only=True)
class RunPanel:
    name: str
    title: str
    height: float
    draw: Callable[[Axes, RunData], None]


def _draw_workers(axes: Axes, run: RunData) -> None:
    if not len(run.steps):
        return
    x, y = to_step_plot(run, run.steps.workers)
    axes.fill_between(x, y, color=INK, alpha=0.10, linewidth=0)
    axes.plot(x, y, color=INK, linewidth=1.8, solid_joinstyle="miter")
    top = find_upper_limit(y)
    axes.set_ylim(0, top * 1.3)
    axes.set_yticks(np.arange(0, top + 1, max(1, math.ceil(top / 4))))
    _label_levels(axes, x, y, top)


def _draw_global_batch(axes: Axes, run: RunData) -> None:
    if not len(run.steps):
        return
    x, y = to_step_plot(run, run.steps.global_batch)
    axes.fill_between(x, y, color=INK, alpha=0.10, linewidth=0)
    axes.plot(x, y, color=INK, linewidth=1.8, solid_joinstyle="miter")
    top = find_upper_limit(y)
    axes.set_ylim(0, top * 1.3)
    axes.locator_params(axis="y", nbins=4)
    axes.yaxis.set_major_formatter(_format_y_tick)
    _label_levels(axes, x, y, top)


def _label_levels(axes: Axes, x: Floats, y: Floats, top: float) -> None:
    """Label each level of a step plot that is wide enough."""
    low, high = axes.get_xlim()
    for begin, end, value in zip(x[0::2], x[1::2], y[0::2], strict=True):
        if end - begin > 0.05 * (high - low) and math.isfinite(value):
            axes.text(
                (begin + end) / 2,
                value + 0.04 * top,
                f"{value:,.0f}",
                ha="center",
                va="bottom",
                fontsize=8.5,
                color=INK,
            )


def _draw_lr(axes: Axes, run: RunData) -> None:
    if not len(run.steps):
        return
    lr, target = run.steps.lr, run.steps.lr_target
    for place, (begin, end) in enumerate(find_ramps(run)):
        axes.axvspan(begin, end, color=RAMP, alpha=0.22, linewidth=0, gid=f"ramp-{place}")
    axes.plot(
        *downsample(*to_step_plot(run, lr)), color=INK, linewidth=1.8, label="actual", zorder=2.1
    )
    axes.plot(
        *downsample(*to_step_plot(run, target)),
        color="#b07d12",
        linewidth=1.4,
        linestyle=(0, (3, 2)),
        label="target",
    )
    both = np.concatenate([lr, target])
    axes.set_ylim(0, find_upper_limit(both) * 1.15)
    axes.locator_params(axis="y", nbins=5)
    axes.yaxis.set_major_formatter(_format_y_tick)
    _draw_legend(axes, shaded="ramp" if find_ramps(run) else "")


def _draw_loss(axes: Axes, run: RunData) -> None:
    if not len(run.steps):
        return
    x, loss = run.steps.samples, run.steps.loss
    axes.plot(*downsample(x, loss), color=FAINT, linewidth=0.7, label="each step")
    window = max(5, len(loss) // 50)
    if len(loss) > window:
        mean = smooth(loss, window)
        axes.plot(*downsample(x, mean), color=INK, linewidth=1.8, label=f"mean of {window}")
    _draw_evaluations(axes, run, losses=True)
    finite = loss[np.isfinite(loss)]
    if not len(finite):
        show_placeholder(axes, "no finite loss")
    elif finite.min() > 0 and finite.max() > 50 * np.median(finite):
        axes.set_yscale("log")
        axes.minorticks_off()
    else:
        axes.set_ylim(bottom=min(0.0, float(finite.min())))
        axes.locator_params(axis="y", nbins=5)
    axes.yaxis.set_major_formatter(_format_y_tick)
    _mark_not_finite(axes, x[~np.isfinite(loss)])
    _draw_legend(axes)


def _mark_not_finite(axes: Axes, at: Floats) -> None:
    """Mark non-finite losses along the bottom edge, without overlap."""
    low, high = axes.get_xlim()
    shown: list[float] = []
    for place in at:
        if not shown or place - shown[-1] > 0.012 * (high - low):
            shown.append(float(place))
    if shown:
        axes.plot(
            shown,
            np.full(len(shown), 0.05),
            linestyle="",
            marker="x",
            markersize=4.5,
            color=EVENT_STYLES["kill"].color,
            transform=axes.get_xaxis_transform(),
            label="not finite",
            gid="not-finite",
        )


def _draw_scores(axes: Axes, run: RunData) -> None:
    names = _draw_evaluations(axes, run, losses=False)
    if not names:
        show_placeholder(axes, "no evaluations")
        return
    axes.margins(y=0.2)
    axes.locator_params(axis="y", nbins=4)
    axes.yaxis.set_major_formatter(_format_y_tick)
    _draw_legend(axes)


def _draw_evaluations(axes: Axes, run: RunData, *, losses: bool) -> list[str]:
    """Plot either the losses or the other scores, and return their labels."""
    lines: dict[str, list[tuple[float, float]]] = {}
    for row in run.evaluations:
        for key, value in read_scores(row).items():
            if (
                ("loss" in key) == losses
                and math.isfinite(value)
                and math.isfinite(to_float(row["at"]))
            ):
                name = score_label(row, key)
                lines.setdefault(name, []).append((to_float(row["at"]), value))
    colors = SERIES[1:] + SERIES[:1] if losses else SERIES
    for place, (name, points) in enumerate(lines.items()):
        axes.plot(
            *zip(*points, strict=True),
            color=colors[place % len(colors)],
            marker="osD^"[place % 4],
            markersize=4.5,
            markeredgecolor="white",
            markeredgewidth=0.6,
            linewidth=1.6,
            linestyle=("-", "--", "-.", ":")[place // 4 % 4],
            clip_on=False,
            zorder=3,
            label=f"{escape_label(name)}, last {format_number(points[-1][1], 3)}",
        )
    return list(lines)


def _draw_throughput(axes: Axes, run: RunData) -> None:
    x, rate = compute_throughput(run)
    if len(run.steps) and not np.isfinite(rate).any():
        show_placeholder(axes, "too few steps to measure")
    if not len(x):
        return
    axes.fill_between(x, rate, color=INK, alpha=0.10, linewidth=0)
    axes.plot(x, rate, color=INK, linewidth=1.2)
    axes.set_ylim(0, find_upper_limit(rate) * 1.1)
    axes.locator_params(axis="y", nbins=4)
    axes.yaxis.set_major_formatter(_format_y_tick)


def _format_y_tick(value: float, _place: float) -> str:
    return format_number(value, 4)


_LEGEND: dict[str, Any] = {
    "frameon": False,
    "fontsize": 8,
    "labelcolor": MUTED,
    "handlelength": 1.6,
    "columnspacing": 1.2,
    "borderpad": 0.2,
    "borderaxespad": 0.0,
    "handletextpad": 0.5,
}
_SMALL_LEGEND = _LEGEND | {"fontsize": 7, "handlelength": 1.1, "columnspacing": 0.8}
_OPTIONAL_LABEL = "each step"


def _draw_legend(axes: Axes, shaded: str = "") -> None:
    """Put the legend beside the title. If it does not fit, shrink it, then move it inside."""
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.patches import Patch
    from matplotlib.transforms import ScaledTranslation

    handles, labels = axes.get_legend_handles_labels()
    entries: list[tuple[Any, str]] = list(zip(handles, labels, strict=True))
    if shaded:
        entries.append((Patch(facecolor=RAMP, alpha=0.3, linewidth=0), shaded))
    if not entries:
        return
    renderer = FigureCanvasAgg(axes.figure.figure).get_renderer()
    titles = [text for text in axes.texts if str(text.get_gid()).startswith("title-")]
    end = max((text.get_window_extent(renderer).x1 for text in titles), default=0.0)
    above = axes.transAxes + ScaledTranslation(0, 6 / 72, axes.figure.dpi_scale_trans)
    fewer = [entry for entry in entries if entry[1] != _OPTIONAL_LABEL] or entries
    for chosen, options in (
        (entries, _LEGEND),
        (entries, _SMALL_LEGEND),
        (fewer, _SMALL_LEGEND),
    ):
        legend = axes.legend(
            *zip(*chosen, strict=True),
            loc="lower right",
            bbox_to_anchor=(1.0, 1.0),
            bbox_transform=above,
            ncols=len(chosen),
            **options,
        )
        if legend.get_window_extent(renderer).x0 > end + 5:
            return
    inside = _SMALL_LEGEND | {"frameon": True, "framealpha": 0.85, "edgecolor": "none"}
    axes.legend(*zip(*entries, strict=True), loc="upper right", ncols=1, **inside)


def _draw_rounds(axes: Axes, run: RunData) -> None:
    """Plot the range of scores in each round and color the best by leader."""
    rows = [row for row in run.rounds if row["kind"] == "round" and row.get("leader") is not None]
    if not rows:
        show_placeholder(axes, "no rounds")
        return
    at = np.array([to_float(row["at"]) for row in rows])
    scores = [[to_float(score) for score in as_list(row.get("scores"))] for row in rows]
    finite = [[score for score in each if math.isfinite(score)] for each in scores]
    low = np.array([min(each, default=math.nan) for each in finite])
    high = np.array([max(each, default=math.nan) for each in finite])
    axes.vlines(at, low, high, color=FAINT, linewidth=0.8)
    leaders = [str(row["leader"]) for row in rows]
    for place, name in enumerate(sorted(set(leaders), key=leaders.index)):
        chosen = np.array([leader == name for leader in leaders])
        share = f"{escape_label(name)} {100 * chosen.mean():.0f} %"
        axes.plot(
            at[chosen],
            low[chosen],
            linestyle="",
            marker="o",
            markersize=3.2,
            color=SERIES[place % len(SERIES)],
            label=share if place < _NAMED_LEADERS else None,
        )
    axes.locator_params(axis="y", nbins=4)
    axes.yaxis.set_major_formatter(_format_y_tick)
    _draw_legend(axes)


_NAMED_LEADERS = 6

LEADER_PANEL = RunPanel(name="rounds", title="Leaders", height=1.1, draw=_draw_rounds)


def select_panels(run: RunData) -> tuple[RunPanel, ...]:
    """Return the panels that apply to a run, top first."""
    has_leader = any(row.get("leader") is not None for row in run.rounds)
    return (*PANELS, LEADER_PANEL) if has_leader else PANELS


PANELS = (
    RunPanel(name="workers", title="Workers", height=0.85, draw=_draw_workers),
    RunPanel(
        name="global_batch",
        title="Global batch",
        height=0.85,
        draw=_draw_global_batch,
    ),
    RunPanel(name="lr", title="Learning rate", height=1.15, draw=_draw_lr),
    RunPanel(name="loss", title="Training loss", height=1.5, draw=_draw_loss),
    RunPanel(name="scores", title="Evaluation", height=1.05, draw=_draw_scores),
    RunPanel(
        name="throughput",
        title="Samples per second",
        height=0.9,
        draw=_draw_throughput,
    ),
)
