"""The figure of predicted time and cost against the number of workers."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path

from shoal._support.fs import write_json
from shoal.errors import ShoalError
from shoal.report.html import PageFigure
from shoal.report.panels import BEST, FAINT, INK, Axis, Chart, Panel
from shoal.study.advise.advice import Advice, advise_workers
from shoal.study.advise.step_time import StepTime
from shoal.study.advise.steps import select_curve
from shoal.study.analysis.results import StudyAnalysis
from shoal.study.pages.text import describe_chart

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
    words = vars(advice) | {"warnings": "".join(f" {warning}" for warning in advice.warnings)}
    return describe_chart(
        "advice", Chart(panels, 3.2, across=2), map(vars, advice.options), **words
    )
