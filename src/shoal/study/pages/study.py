"""The HTML pages of a study and of a comparison between studies."""

from __future__ import annotations

import math
import os
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from shoal._support.fs import atomic_write
from shoal.errors import UsageError
from shoal.report.html import PageFigure, require_packages, write_page
from shoal.report.tables import to_csv
from shoal.report.text import format_by_curve
from shoal.study.analysis.noise_scale import NoiseScale
from shoal.study.analysis.results import StudyAnalysis
from shoal.study.analysis.steps_to_result import GoalStatus
from shoal.study.pages import curves, searches, tables
from shoal.study.pages.advice import plot_saved_advice


def build_study_figures(study: StudyAnalysis) -> list[PageFigure]:
    """Return a study's figures in page order."""
    return [
        *curves.plot_steps(study),
        *curves.plot_overlays(study),
        *curves.plot_goals(study),
        curves.plot_samples(study),
        *searches.plot_optima(study),
        *searches.plot_budgets(study),
        searches.plot_trial_counts(study),
        *searches.plot_outcomes(study),
        *searches.plot_ranges(study),
    ]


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
        atomic_write(directory / "figures" / name, to_csv(goal.rows))
    goal = study.main

    def fewest_steps(curve: str) -> float:
        return min(math.inf if c.centre is None else c.centre for c in goal.cells_of(curve))

    return write_page(
        directory,
        "study.html.j2",
        study=study,
        first=min(goal.curves, key=fewest_steps),
        notes=list_warnings(study),
        figures=[*plot_saved_advice(directory, study), *build_study_figures(study)],
        tables=[
            tables.tabulate_steps(goal),
            tables.tabulate_fits(goal),
            *([tables.tabulate_comparisons(goal)] if goal.comparisons else []),
            tables.tabulate_ranges(goal),
            *([tables.tabulate_late_divergence(study)] if study.audits else []),
            *([tables.tabulate_validation_noise(study)] if study.curve_noise else []),
            *([tables.tabulate_noise_scales(goal, noise_scales)] if noise_scales else []),
        ],
        searches=to_csv(goal.rows),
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
    figures = [replace(curves.plot_normalized(goals), name="workloads")]
    fits = [
        replace(tables.tabulate_fits(goal), id=f"fit-{name}", title=f"Trade-off fit: {name}")
        for name, goal in goals.items()
    ]
    return write_page(Path(out_dir), "comparison.html.j2", figures, goals=goals, tables=fits)


def list_warnings(study: StudyAnalysis) -> list[str]:
    """List the warnings that affect the study's results."""
    goal = study.main
    feasible = study.settings.budget.feasible
    notes: list[str] = []
    if at := format_by_curve(goal.at_boundary):
        notes.append(
            f"The best settings lie at the boundary of their range: {at}. S may be overestimated "
            "there. Use shoal study recenter and run again."
        )

    def ended(status: GoalStatus) -> list[object]:
        return [s.key for s in goal.summaries if s.result.reach is status]

    coarse = [s.key for s in goal.summaries if s.result.is_too_coarse]
    affected = {
        "Invalid because the decay length is at the lower end of its range": goal.void,
        "Too few feasible trials within the draw limit": ended(GoalStatus.SHORT),
        "Not finished yet": ended(GoalStatus.UNFINISHED),
        "The goal was not reached, so S is larger than shown": ended(GoalStatus.NOT_REACHED),
        "S is below 20 steps, which is too few to resolve": coarse,
        f"Fewer than {feasible} trials completed the budget, so these best errors rest on fewer "
        "trials": [f"{a.key} ({a.lasting})" for a in study.audits if a.lasting < feasible],
    }
    for warning, keys in affected.items():
        more = f" and {len(keys) - 6} more" if len(keys) > 6 else ""
        notes += [f"{warning}: {', '.join(map(str, keys[:6]))}{more}."] if keys else []
    if some := format_by_curve(study.still_falls):
        notes.append(f"S still fell by more than 10 % over the last half of the trials: {some}.")
    return notes
