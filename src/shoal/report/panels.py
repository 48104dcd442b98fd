"""Figures as specifications: a chart has panels, and a panel has two axes and series.

Building a specification needs no matplotlib. :meth:`Chart.draw` imports it, lays the panels out
for a width, and escapes every label. It does not use pyplot or its global state. The figures of a run
share the colors, markers and axis styles here.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal

from shoal._support.names import safe_id

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure


INK = "#2f3e56"
FAINT = "#a9b4c4"
GRID = "#e7eaef"
MUTED = "#6b7686"
NARROW_BELOW = 6.0  # inches; narrower figures use the phone layout
SERIES = (INK, "#a6611a", "#7b5ea7", "#4d4d4d")


@dataclass(frozen=True)
class EventStyle:
    """Marker and line for an event kind, distinguishable without color."""

    color: str
    marker: str
    line: Literal["-", ""] | tuple[float, Sequence[float]]


EVENT_STYLES: Mapping[str, EventStyle] = {
    "join": EventStyle(color="#00836b", marker="^", line="-"),
    "leave": EventStyle(color="#0069b4", marker="v", line=(0, (5, 2))),
    "kill": EventStyle(color="#c8281e", marker="X", line=(0, (1, 1))),
    "hang": EventStyle(color=MUTED, marker="s", line=(0, (1, 3))),
    "fleet_lost": EventStyle(color=MUTED, marker="P", line=(0, (1, 3))),
    "coordinator_restarted": EventStyle(color=MUTED, marker="D", line=(0, (1, 3))),
    "resume": EventStyle(color=MUTED, marker=">", line=(0, (1, 3))),
    "checkpoint": EventStyle(color=MUTED, marker="|", line=""),
}


COLORS = (INK, "#a6611a", "#00836b", "#7b5ea7", "#0069b4", "#8c6d1f")
MARKERS = ("v", "o", "s", "D", "P", "X")
REACHED, MISSED, DIVERGED, BEST = "#2369bd", "#c8281e", "#1b1b1b", "#f2c230"

_FEW_TICKS = 3
_MAX_LABEL_CHARS = 80


@dataclass(frozen=True)
class CurveStyle:
    color: str
    marker: str


def assign_styles[KeyT](curves: Iterable[KeyT]) -> dict[KeyT, CurveStyle]:
    """Assign a style to each curve. Styles repeat after six curves."""
    styles = itertools.cycle(map(CurveStyle, COLORS, MARKERS))
    return {curve: next(styles) for curve in curves}


def style_axes(axes: Axes) -> None:
    """Remove all spines but the bottom one and add a faint grid."""
    axes.set_facecolor("none")
    for side in ("top", "right", "left"):
        axes.spines[side].set_visible(False)
    axes.spines["bottom"].set(color=FAINT, linewidth=0.8)
    axes.tick_params(which="both", length=0, labelsize=8.5, labelcolor=MUTED, pad=4)
    axes.grid(True, which="major", color=GRID, linewidth=0.8)
    axes.set_axisbelow(True)


def set_log_axis(
    axes: Axes, which: str, values: Sequence[float], *, base: int = 2, ticks: int = 7
) -> None:
    """Make axis ``which`` ("x" or "y") logarithmic, covering ``values`` with about ``ticks`` ticks."""
    from matplotlib.ticker import FixedLocator, FuncFormatter, NullLocator

    known = [v for v in values if v > 0 and math.isfinite(v)]
    low, high = (min(known), max(known)) if known else (1.0, float(base))
    pad = (high / low) ** 0.04 if high > low else base**0.5
    # Set the limits first: autoscaling a log axis fails around a single value.
    limits = low / pad, high * pad
    axes.set(**{f"{which}lim": limits})
    (axes.set_xscale if which == "x" else axes.set_yscale)("log", base=base)
    axis = axes.xaxis if which == "x" else axes.yaxis
    axis.set_major_locator(FixedLocator(_choose_ticks(*limits, base=base, most=ticks)))
    axis.set_minor_locator(NullLocator())
    axis.set_major_formatter(FuncFormatter(lambda value, _: format_tick(value)))


def _choose_ticks(low: float, high: float, *, base: int, most: int) -> list[float]:
    """Choose ticks at powers of ``base``, adding intermediate ones if there are too few."""
    first, last = math.floor(math.log(low, base)), math.ceil(math.log(high, base))
    every = [float(base) ** k for k in range(first, last + 1)]
    powers = [place for place in every if low <= place <= high]
    if len(powers) >= _FEW_TICKS:
        return powers[:: math.ceil(len(powers) / most)]
    for between in ((1.0, 1.5),) if base == 2 else ((1.0, 2.0, 5.0), (1.0, 3.0)):
        finer = [m * place for place in every for m in between if low <= m * place <= high]
        if len(finer) <= most:
            return finer
    return powers


def format_tick(value: float) -> str:
    """Format a tick label.

    Example:
        >>> format_tick(65536.0), format_tick(0.5), format_tick(1e-4)
        ('65,536', '0.5', '0.0001')
    """
    if value >= 1:
        return f"{value:,.0f}" if value == round(value) else f"{value:,.3g}"
    return f"{value:.4g}" if value >= 1e-4 else f"{value:.0e}"


def show_placeholder(axes: Axes, text: str) -> None:
    axes.set_yticks([])
    axes.text(
        0.5, 0.5, text, transform=axes.transAxes, ha="center", va="center", color=MUTED, fontsize=9
    )


def escape_label(name: str) -> str:
    """Make matplotlib draw a user's name literally. Long names are shortened to fit."""
    if len(name) > _MAX_LABEL_CHARS:
        name = f"{name[: _MAX_LABEL_CHARS // 2]}…{safe_id(name)[-8:]}"  # the hash keeps names apart
    label = "".join(char if char.isprintable() else " " for char in name).replace("$", r"\$")
    # Legends hide labels that start with an underscore.
    return "\N{ZERO WIDTH SPACE}" + label if label.startswith("_") else label


@dataclass(frozen=True)
class Axis:
    """The label, scale and ticks of an axis.

    Attributes:
        log: The base of a logarithmic axis, or None for a linear one.
        cover: What a logarithmic axis spans. By default, the points of :meth:`Panel.plot`.
        limits: Override the span. None leaves one end free.
        ticks: The largest number of ticks, their positions, or their labels by position.
        format: Formats a tick's value.
    """

    label: str = ""
    log: int | None = None
    cover: Sequence[float] | None = None
    limits: tuple[float | None, float | None] | None = None
    ticks: int | Sequence[float] | Mapping[Any, str] | None = None
    format: Callable[[float], str] | None = None

    def apply(self, axes: Axes, which: str, drawn: Sequence[float]) -> None:
        from matplotlib.ticker import MaxNLocator

        axis = axes.xaxis if which == "x" else axes.yaxis
        axis.set_label_text(escape_label(self.label), fontsize=8.5, color=MUTED)
        axis.labelpad = 5
        cover = drawn if self.cover is None else self.cover
        if self.log and len(cover):
            most = self.ticks if isinstance(self.ticks, int) else 7
            set_log_axis(axes, which, cover, base=self.log, ticks=most)
        if isinstance(self.ticks, Mapping):
            axis.set_ticks(list(self.ticks), [escape_label(text) for text in self.ticks.values()])
        elif isinstance(self.ticks, Sequence):
            axis.set_ticks(self.ticks)
        elif self.ticks and not self.log:
            axis.set_major_locator(MaxNLocator(self.ticks, integer=True))
        if format_value := self.format:
            axis.set_major_formatter(lambda value, _place: format_value(value))
        if self.limits:
            axes.set(**{f"{which}lim": self.limits})


@dataclass
class Panel:
    """Two axes and what is drawn on them.

    Attributes:
        empty: Shown if :meth:`plot` got no point.
        has_legend: Whether the panel lists its own series, instead of the chart's legend.
        series: Calls of matplotlib's ``Axes``, as (method, arguments, keywords).
        xs: With ``ys``, the coordinates that logarithmic axes span.
    """

    x: Axis = Axis()
    y: Axis = Axis()
    title: str = ""
    empty: str = ""
    has_legend: bool = False
    series: list[tuple[str, tuple[Any, ...], Mapping[str, Any]]] = field(default_factory=list)
    xs: list[float] = field(default_factory=list)
    ys: list[float] = field(default_factory=list)

    def add(self, kind: str, *data: Any, **style: Any) -> None:
        """Add any ``Axes`` call, such as ``"bar"`` or ``"axhline"``. Log axes need not span it."""
        self.series.append((kind, data, style))

    def plot(self, points: Iterable[tuple[float, float]], **style: Any) -> None:
        """Add a line through (x, y) points, with the keywords of ``Axes.plot``."""
        pairs = list(points)
        xs = [x for x, _ in pairs]
        ys = [y for _, y in pairs]
        self.add("plot", xs, ys, **style)
        self.xs += xs
        self.ys += ys

    def mark(self, points: Iterable[tuple[float, float]], marker: str, **style: Any) -> None:
        """Add points without a line."""
        self.plot(points, marker=marker, ls="", **style)

    def draw(self, axes: Axes) -> None:
        for kind, data, style in self.series:
            label = {"label": escape_label(style["label"])} if style.get("label") else {}
            getattr(axes, kind)(*data, **{**style, **label})
        self.x.apply(axes, "x", self.xs)
        self.y.apply(axes, "y", self.ys)
        if self.title:
            title = escape_label(self.title)
            axes.set_title(title, loc="left", fontsize=9.5, fontweight="bold", color=INK, pad=8)
        if self.empty and not self.xs:
            show_placeholder(axes, self.empty)
        if self.has_legend and axes.get_legend_handles_labels()[0]:
            axes.legend(frameon=False, fontsize=8, labelcolor=INK)


@dataclass(frozen=True)
class Chart:
    """A grid of panels, with the legend of the first panel below it.

    Attributes:
        height: Of each row, in inches.
        across: Panels per row. A phone gets half as many, and does not share the y axis.
    """

    panels: Sequence[Panel]
    height: float = 3.4
    across: int = 3
    share_y: bool = False
    legend_columns: int = 4

    def draw(self, width: float) -> Figure:
        """Draw the chart ``width`` inches wide."""
        is_narrow = width < NARROW_BELOW
        columns = min(len(self.panels), max(1, self.across // 2) if is_narrow else self.across)
        rows = math.ceil(len(self.panels) / columns)
        figure = create_figure(width, rows * self.height)
        figure.set_layout_engine("constrained", w_pad=0.08, h_pad=0.08, wspace=0.03, hspace=0.03)
        for place in range(len(self.panels)):
            shared = figure.axes[0] if place and self.share_y and not is_narrow else None
            style_axes(figure.add_subplot(rows, columns, place + 1, sharey=shared))
        for panel, axes in zip(self.panels, figure.axes, strict=True):
            panel.draw(axes)
        handles, labels = figure.axes[0].get_legend_handles_labels()
        named = dict(zip(labels, handles, strict=True))
        if named and not self.panels[0].has_legend:
            figure.legend(
                list(named.values()),
                list(named),
                loc="outside lower left",
                ncols=2 if is_narrow else self.legend_columns,
                frameon=False,
                fontsize=8.5,
                labelcolor=INK,
                columnspacing=1.4,
            )
        return figure


def create_figure(width: float, height: float) -> Figure:
    """Create a transparent figure. Sizes are in inches."""
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    figure = Figure(figsize=(width, height), dpi=100, facecolor="none")
    FigureCanvasAgg(figure)
    return figure
