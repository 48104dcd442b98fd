"""The HTML pages of a study and of a comparison between studies."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from shoal._support.fs import atomic_write
from shoal.errors import UsageError
from shoal.report.html import (
    PageFigure,
    require_packages,
    write_page,
)
from shoal.report.text import format_by_curve, format_count
from shoal.study.analysis.boundaries import RangeLocation
from shoal.study.analysis.curve_table import as_csv
from shoal.study.analysis.noise_scale import NoiseScale
from shoal.study.analysis.results import GoalAnalysis, StudyAnalysis
from shoal.study.pages.advice import plot_saved_advice
from shoal.study.pages.curves import (
    plot_goals,
    plot_normalized,
    plot_overlays,
    plot_samples,
    plot_steps,
)
from shoal.study.pages.searches import (
    plot_budgets,
    plot_optima,
    plot_outcomes,
    plot_ranges,
    plot_trial_counts,
)
from shoal.study.pages.tables import (
    tabulate_comparisons,
    tabulate_fits,
    tabulate_late_divergence,
    tabulate_noise_scales,
    tabulate_ranges,
    tabulate_steps,
    tabulate_validation_noise,
)


def build_study_figures(study: StudyAnalysis) -> list[PageFigure]:
    """Return a study's figures in page order."""
    maybe = [
        *plot_steps(study),
        *plot_overlays(study),
        plot_goals(study),
        plot_samples(study),
        *plot_optima(study),
        plot_budgets(study),
        plot_trial_counts(study),
        *plot_outcomes(study),
        *plot_ranges(study),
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
    first = _pick_headline_curve(goal)
    lead, rest = goal.findings[first]
    if len(goal.findings) > 1:
        lead = f"{first}: {lead[0].lower()}{lead[1:]}"
    return write_page(
        directory,
        "study.html.j2",
        name=study.name or "study",
        lead=lead,
        rest=rest,
        meaning=_explain_headline(goal),
        findings=[
            {"curve": curve, "lead": words[0], "rest": words[1]}
            for curve, words in goal.findings.items()
            if curve != first
        ],
        notes=list_warnings(study),
        figures=[*plot_saved_advice(directory, study), *build_study_figures(study)],
        tables=[
            tabulate_steps(goal),
            tabulate_fits(goal),
            *([tabulate_comparisons(goal)] if goal.comparisons else []),
            tabulate_ranges(goal),
            *([tabulate_late_divergence(study)] if study.audits else []),
            *([tabulate_validation_noise(study)] if study.curve_noise else []),
            *([tabulate_noise_scales(goal, noise_scales)] if noise_scales else []),
        ],
        searches=as_csv(goal.rows),
        design=_describe_design(study),
        limits=_list_limitations(study),
    )


def _pick_headline_curve(goal: GoalAnalysis) -> str:
    """Pick the curve with the smallest S for the headline."""
    least = {
        curve: min(
            (c.centre for c in goal.cells_of(curve) if c.centre is not None), default=float("inf")
        )
        for curve in goal.findings
    }
    return min(least, key=lambda curve: least[curve])


def _explain_headline(goal: GoalAnalysis) -> str:
    """Explain the goal and the terms in the headline."""
    words = f"The goal is {goal.goal.describe()}."
    if all(found.worth_to is None for found in goal.regimes.values()):
        return words
    return (
        f"{words} Perfect scaling: doubling the batch roughly halves the steps. Diminishing "
        "returns: doubling it still saves at least a quarter. No gain: less than a tenth of the "
        "steps is left to save."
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
    figure = plot_normalized(goals, name="workloads")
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
            replace(tabulate_fits(goal), id=f"fit-{name}", title=f"Trade-off fit: {name}")
            for name, goal in goals.items()
        ],
        searches="",
        design=[],
        limits=["S counts steps. The time per step differs between workloads."],
    )


def list_warnings(study: StudyAnalysis) -> list[str]:
    """List the warnings that affect the study's results."""
    goal = study.main
    notes: list[str] = []
    at = format_by_curve(
        place
        for place, edges in goal.edges.items()
        if any(e.place is RangeLocation.BOUNDARY for e in edges)
    )
    if at:
        notes.append(
            f"The best settings lie at the boundary of their range: {at}. S may be overestimated "
            "there. Use shoal study recenter and run again."
        )
    if goal.void:
        notes.append(
            "Invalid because the decay length is at the lower end of its range: "
            f"{_abbreviate(goal.void)}."
        )
    short = [s.key for s in goal.summaries if s.is_short]
    if short:
        notes.append(f"Too few feasible trials within the draw limit: {_abbreviate(short)}.")
    unfinished = [s.key for s in goal.summaries if str(s.result.reach) == "unfinished"]
    if unfinished:
        notes.append(f"Not finished yet: {_abbreviate(unfinished)}.")
    missed = [s.key for s in goal.summaries if str(s.result.reach) == "not reached"]
    if missed:
        notes.append(f"The goal was not reached, so S is larger than shown: {_abbreviate(missed)}.")
    coarse = [s.key for s in goal.summaries if s.result.is_too_coarse]
    if coarse:
        notes.append(f"S is below 20 steps, which is too few to resolve: {_abbreviate(coarse)}.")
    few = [a for a in study.audits if a.lasting < study.settings.budget.feasible]
    if few:
        notes.append(
            f"Fewer than {study.settings.budget.feasible} trials completed the budget, so these "
            f"best errors rest on fewer trials: {_abbreviate([f'{a.key} ({a.lasting})' for a in few])}."
        )
    if study.still_falls:
        some = format_by_curve(study.still_falls)
        notes.append(f"S still fell by more than 10 % over the last half of the trials: {some}.")
    return notes


def _abbreviate(keys: Sequence[object]) -> str:
    shown = ", ".join(str(key) for key in keys[:6])
    return shown + (f" and {len(keys) - 6} more" if len(keys) > 6 else "")


def _describe_design(study: StudyAnalysis) -> list[tuple[str, str]]:
    budget = study.settings.budget
    grid = study.settings.grid
    goals = ", ".join(f"{g.value:g}" for g in study.settings.goals)
    searches = {s.key for s in study.main.summaries}
    rows = [
        ("metric", study.main.goal.metric),
        ("goals", goals),
        ("feasible trials per search", format_count(budget.feasible)),
        ("draw limit", format_count(budget.draws)),
        ("max steps", format_count(budget.steps)),
        ("training length", "the full budget" if budget.full else f"{budget.kappa:g} × S"),
        ("searches", format_count(len(searches))),
        ("trials drawn", format_count(sum(len(s.trials) for s in study.main.summaries))),
    ]
    if grid is not None and len(grid) > 2:
        rows.append(("largest ratio of grid points", f"{grid[-1] / grid[-2]:.3g}"))
    if study.settings.train_samples is not None:
        rows.append(("training samples", format_count(study.settings.train_samples)))
    return rows


def _list_limitations(study: StudyAnalysis) -> list[str]:
    lines = [
        "S counts steps. To estimate time, multiply S_conf by the measured step time at each "
        "batch.",
        "The scaling regimes apply only to this workload, goal and search space.",
        "A trial counts as feasible if it has not diverged by step S, even if it diverges later.",
    ]
    if not study.settings.budget.full and study.settings.grid is not None:
        lines.append(
            "Trials stopped soon after the goal, so this study does not measure the best error "
            "within a budget or how well larger batches generalize."
        )
    return lines
