"""Figures as specifications: a chart has panels, and a panel has two axes and series.

Building a specification needs no matplotlib. :meth:`Chart.draw` imports it, lays the panels out
for a width, and escapes every label. It does not use pyplot or its global state.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

from shoal.report.plotting import (
    INK,
    MUTED,
    NARROW_BELOW,
    escape_label,
    set_log_axis,
    show_placeholder,
    style_axes,
)

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure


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


class Series(NamedTuple):
    """A call of the matplotlib ``Axes`` method ``kind``."""

    kind: str
    data: tuple[Any, ...]
    style: Mapping[str, Any]


@dataclass
class Panel:
    """Two axes and what is drawn on them.

    Attributes:
        empty: Shown if :meth:`plot` got no point.
        has_legend: Whether the panel lists its own series, instead of the chart's legend.
        xs: With ``ys``, the coordinates that logarithmic axes span.
    """

    x: Axis = Axis()
    y: Axis = Axis()
    title: str = ""
    empty: str = ""
    has_legend: bool = False
    series: list[Series] = field(default_factory=list)
    xs: list[float] = field(default_factory=list)
    ys: list[float] = field(default_factory=list)

    def add(self, kind: str, *data: Any, **style: Any) -> None:
        """Add any ``Axes`` call, such as ``"bar"`` or ``"axhline"``. Log axes need not span it."""
        self.series.append(Series(kind, data, style))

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
