"""The figure of predicted time and cost against the number of workers."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from shoal.advise.advice import Advice
from shoal.report.html import PageFigure
from shoal.report.plotting import BEST, FAINT, INK, create_panels, label_axes, set_log_axis
from shoal.study.analysis.curve_table import flat_row

if TYPE_CHECKING:
    from matplotlib.figure import Figure


def plot_advice(advice: Advice) -> PageFigure:
    """Plot time and worker-hours with their intervals."""
    return PageFigure(
        name="advice",
        title=f"How many workers pay: {advice.curve}",
        caption=f"{advice.headline} The dashed line is the advice. Open markers are extrapolated.",
        draw=partial(_draw, advice),
        rows=[flat_row(option) for option in advice.options],
    )


def _draw(advice: Advice, width: float) -> Figure:
    figure, axes = create_panels(width, 2, across=2, height=3.2)
    workers = [float(option.workers) for option in advice.options]
    faces = ["white" if option.is_extrapolated else INK for option in advice.options]
    for ax, name in zip(axes, ("seconds", "worker_hours"), strict=True):
        value, low, high = zip(*(getattr(option, name) for option in advice.options), strict=True)
        ax.fill_between(workers, low, high, color=FAINT)
        ax.plot(workers, value, color=INK, linewidth=1.1)
        ax.scatter(workers, value, c=faces, edgecolors=INK, zorder=3)
        ax.axvline(advice.workers, color=BEST, linestyle="--")
        ax.set_ylim(bottom=0)
        set_log_axis(ax, "x", workers)
        label_axes(ax, "workers", f"{name.replace('_', '-')} to the goal")
    return figure
