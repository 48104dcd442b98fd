"""The HTML pages of a study and of a comparison between studies."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from shoal._support.fs import atomic_write
from shoal.errors import UsageError
from shoal.report.html import (
    PageFigure,
    require_packages,
    write_page,
)
from shoal.report.study_budgets import budget_figure, trials_figure
from shoal.report.study_curves import steps_figures
from shoal.report.study_notes import expectation_notes, notes_of, plan_rows
from shoal.report.study_overlays import (
    comparison_figure,
    goals_figure,
    overlay_figures,
    samples_figure,
)
from shoal.report.study_settings import optima_figures, scatter_figures, space_figures
from shoal.report.study_text import (
    audit_table,
    comparison_table,
    edge_table,
    fit_table,
    noise_scale_table,
    steps_table,
    validation_table,
)
from shoal.study.analysis.curve_table import as_csv
from shoal.study.analysis.noise_scale import NoiseScale
from shoal.study.analysis.results import GoalAnalysis, StudyAnalysis


def study_figures(study: StudyAnalysis) -> list[PageFigure]:
    """Return a study's figures in page order."""
    maybe = [
        *steps_figures(study),
        *overlay_figures(study),
        goals_figure(study),
        samples_figure(study),
        *optima_figures(study),
        budget_figure(study),
        trials_figure(study),
        *scatter_figures(study),
        *space_figures(study),
    ]
    return [figure for figure in maybe if figure is not None]


def write_study_report(
    study: StudyAnalysis,
    out_dir: str | os.PathLike[str],
    *,
    noise_scales: Mapping[str, NoiseScale] | None = None,
) -> Path:
    """Write ``report.html`` and ``figures/``, and return the path of the page.

    ``noise_scales`` maps curves to their measured gradient noise scale.
    """
    require_packages()
    directory = Path(out_dir)
    for goal in study.goals:
        name = "searches.csv" if goal is study.main else f"searches-{goal.goal.value:g}.csv"
        atomic_write(directory / "figures" / name, as_csv(goal.rows))
    goal = study.main
    first = _first(goal)
    lead, rest = goal.findings[first]
    if len(goal.findings) > 1:
        lead = f"{first}: {lead[0].lower()}{lead[1:]}"
    return write_page(
        directory,
        "study.html.j2",
        name=study.name or "study",
        lead=lead,
        rest=rest,
        meaning=_meaning(goal),
        findings=[
            {"curve": curve, "lead": words[0], "rest": words[1]}
            for curve, words in goal.findings.items()
            if curve != first
        ],
        notes=notes_of(study),
        figures=study_figures(study),
        tables=[
            steps_table(goal),
            fit_table(goal),
            *([comparison_table(goal)] if goal.comparisons else []),
            edge_table(goal),
            *([audit_table(study)] if study.audits else []),
            *([validation_table(study)] if study.curve_noise else []),
            *([noise_scale_table(goal, noise_scales)] if noise_scales else []),
        ],
        searches=as_csv(goal.rows),
        design=plan_rows(study),
        limits=expectation_notes(study),
    )


def _first(goal: GoalAnalysis) -> str:
    """Pick the curve with the smallest S for the headline."""
    least = {
        curve: min(
            (c.centre for c in goal.cells_of(curve) if c.centre is not None), default=float("inf")
        )
        for curve in goal.findings
    }
    return min(least, key=lambda curve: least[curve])


def _meaning(goal: GoalAnalysis) -> str:
    """Explain the goal and the terms in the headline."""
    words = f"The goal is {goal.goal.metric} below {goal.goal.value:g}."
    if all(found.worth_to is None for found in goal.regimes.values()):
        return words
    return (
        f"{words} Perfect scaling: doubling the batch roughly halves the steps. A larger batch "
        "is worthwhile as long as doubling it saves a quarter of the steps. Beyond the last "
        "number, less than a tenth of the steps can be saved."
    )


def write_comparison(studies: Mapping[str, StudyAnalysis], out_dir: str | os.PathLike[str]) -> Path:
    """Write a page that compares studies on their first goals, and return its path.

    Raises:
        UsageError: fewer than two studies, unequal numbers of feasible trials, or a missing package.
    """
    if len(studies) < 2:
        raise UsageError(f"A comparison needs two or more studies, got {len(studies)}.")
    trials = {name: study.settings.budget.feasible for name, study in studies.items()}
    if len(set(trials.values())) > 1:
        some = ", ".join(f"{name}: {count}" for name, count in trials.items())
        raise UsageError(
            f"Cannot compare studies with different numbers of trials ({some}), because S is the "
            "best over all trials. Raise trials in the smaller study's file and run it again; "
            "only the missing trials are trained. For archives, pass --trials."
        )
    goals = {name: study.main for name, study in studies.items()}
    figure = comparison_figure(goals, name="workloads")
    return write_page(
        Path(out_dir),
        "study.html.j2",
        name="comparison of workloads",
        lead=f"{len(studies)} workloads side by side.",
        rest="The scaling regimes depend on the workload and its goal.",
        meaning="",
        findings=[
            {"curve": f"{name}: {curve}", "lead": words[0], "rest": words[1]}
            for name, goal in goals.items()
            for curve, words in goal.findings.items()
        ],
        notes=[],
        figures=[figure],
        tables=[
            replace(fit_table(goal), id=f"fit-{name}", title=f"Trade-off fit: {name}")
            for name, goal in goals.items()
        ],
        searches="",
        design=[],
        limits=["S counts steps. The time per step differs between workloads."],
    )
