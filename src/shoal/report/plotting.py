"""The colors, markers and axis styles that all figures share."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, TypeVar

from shoal._support.names import safe_id

if TYPE_CHECKING:
    from matplotlib.axes import Axes

KeyT = TypeVar("KeyT")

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


def assign_styles(curves: Iterable[KeyT]) -> dict[KeyT, CurveStyle]:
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
