"""Create and save the figures of all reproductions."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from matplotlib.figure import Figure

# Okabe and Ito's colorblind-safe colors, and a neutral gray.
PALETTE = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#8A8F98", "#E69F00")
BLUE, ORANGE, GREEN, PINK, GRAY, AMBER = PALETTE


def new_figure(width: float, height: float) -> Figure:
    from matplotlib.figure import Figure

    return Figure(figsize=(width, height), layout="constrained")


def save_figure(figure: Figure, path: Path) -> None:
    """Save an SVG file whose bytes do not depend on the date or on random ids."""
    import matplotlib

    for axes in figure.axes:
        axes.spines[["top", "right"]].set_visible(False)
    path.parent.mkdir(parents=True, exist_ok=True)
    with matplotlib.rc_context({"svg.hashsalt": "shoal", "font.size": 11}):
        figure.savefig(path, format="svg", metadata={"Date": None})
