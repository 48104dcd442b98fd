"""The figure of predicted time and cost against the number of workers."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from shoal._support.fs import write_json
from shoal.errors import ShoalError
from shoal.report.html import PageFigure
from shoal.report.plotting import BEST, FAINT, INK, create_panels, label_axes, set_log_axis
from shoal.study.advise.advice import Advice, advise_workers
from shoal.study.advise.step_time import StepTime
from shoal.study.advise.steps import select_curve
from shoal.study.analysis.curve_table import flat_row
from shoal.study.analysis.results import StudyAnalysis

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_INPUTS = "figures/advice.json"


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
    }
    write_json(directory / _INPUTS, inputs)


def plot_saved_advice(directory: Path, study: StudyAnalysis) -> list[PageFigure]:
    """Plot the advice for the stored inputs, if there are any and the study still supports it."""
    try:
        inputs = json.loads((directory / _INPUTS).read_bytes())
        if inputs["study"] != study.name:  # An archive holds several.
            return []
        predictor, step_time = select_curve(study, inputs["curve"]), StepTime(**inputs["step_time"])
        advice = advise_workers(predictor, step_time, inputs["local_batch"], **inputs["limits"])
    except (OSError, ValueError, KeyError, TypeError, ShoalError):
        return []
    return [plot_advice(advice)]


def plot_advice(advice: Advice) -> PageFigure:
    """Plot time and worker-hours with their intervals."""
    return PageFigure(
        name="advice",
        title=f"How many workers pay: {advice.curve}",
        caption=f"{advice.headline} The local batch is {advice.local_batch}. The dashed line "
        "is the advice. Open markers are extrapolated." + "".join(f" {w}" for w in advice.warnings),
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
        if len(workers) < 3:  # A short log axis would get ticks between whole numbers.
            ax.set_xticks(workers, [f"{count:g}" for count in workers])
            ax.set_xticks([], minor=True)
        label_axes(ax, "workers", f"{name.replace('_', '-')} to the goal")
    return figure
