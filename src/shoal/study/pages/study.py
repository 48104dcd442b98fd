"""The HTML pages of a study and of a comparison between studies, with their tables."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import geometric_mean
from typing import Any

from shoal._support.fs import atomic_write
from shoal.errors import UsageError
from shoal.report.html import require_packages, write_page
from shoal.report.tables import MISSING, Column, Table, to_csv
from shoal.report.text import format_count, format_number
from shoal.study.analysis.boundaries import BoundaryCheck
from shoal.study.analysis.compare import RatioComparison, compare_curves
from shoal.study.analysis.fit import FitEstimate, LackOfFit
from shoal.study.analysis.grouping import group_pairs
from shoal.study.analysis.intervals import ConfirmationResult, RepeatedSteps
from shoal.study.analysis.noise_scale import NoiseScale
from shoal.study.analysis.regimes import RegimeLimit, format_rounded
from shoal.study.analysis.results import GoalAnalysis, StudyAnalysis
from shoal.study.analysis.steps_to_result import GoalStatus
from shoal.study.pages.figures import (
    build_study_figures,
    format_by_curve,
    plot_normalized,
    plot_saved_advice,
)

_format_ratio = partial(format_number, digits=3)


def write_study_report(
    study: StudyAnalysis, directory: Path, *, noise_scales: Mapping[str, NoiseScale] | None = None
) -> Path:
    """Write ``report.html`` and ``figures/``, and return the path of the page.

    ``noise_scales`` maps curves to their measured gradient noise scale.
    """
    require_packages()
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
            tabulate_steps(goal),
            tabulate_fits(goal),
            *([tabulate_comparisons(goal)] if len(goal.curves) > 1 else []),
            tabulate_ranges(goal),
            *([tabulate_late_divergence(study)] if study.audits else []),
            *([tabulate_validation_noise(study)] if study.curve_noise else []),
            *([tabulate_noise_scales(goal, noise_scales)] if noise_scales else []),
        ],
        searches=to_csv(goal.rows),
    )


def write_comparison(studies: Mapping[str, StudyAnalysis], directory: Path) -> Path:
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
    figures = [replace(plot_normalized(goals), name="workloads")]
    fits = [
        replace(tabulate_fits(goal), id=f"fit-{name}", title=f"Trade-off fit: {name}")
        for name, goal in goals.items()
    ]
    return write_page(Path(directory), "comparison.html.j2", figures, goals=goals, tables=fits)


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


def tabulate_steps(goal: GoalAnalysis) -> Table[RepeatedSteps]:
    confirmed = {(c.curve, c.global_batch): c for c in goal.confirmed}
    void = {(key.curve, key.global_batch, key.repeat) for key in goal.void}
    searches = group_pairs(((row.curve, row.global_batch), row) for row in goal.rows)

    def valid(cell: RepeatedSteps, name: str) -> list[Any]:
        rows = searches[cell.place]
        return [getattr(row, name) for row in rows if (*cell.place, row.repeat) not in void]

    def flags(cell: RepeatedSteps) -> list[str] | None:
        return sorted({flag for row in searches[cell.place] for flag in row.flags}) or None

    def ratio(cell: RepeatedSteps) -> float | None:
        return confirmed[cell.place].ratio if cell.place in confirmed else None

    columns: list[Column[RepeatedSteps]] = [
        Column("Curve", "curve"),
        Column("Batch", "global_batch", "{:,}"),
        Column("S", lambda c: _format_steps(c.centre, c)),
        Column("95 % interval", "interval", lambda ends: " to ".join(map(format_count, ends))),
        Column("Range", lambda c: c if c.steps else None, _format_range),
        Column("Reached", lambda c: f"{len(c.steps)} of {len(valid(c, 'steps'))}"),
        Column("S_conf", lambda c: confirmed.get(c.place), _format_confirmed),
        Column("S_conf / best S", ratio, _format_ratio),
        Column("On every 2nd point", lambda c: valid(c, "steps_every_second"), _format_mean),
        Column("Two in a row", lambda c: valid(c, "steps_confirmed_by_two"), _format_mean),
        Column("Flags", flags, "; ".join),
    ]
    return Table(
        goal.cells,
        columns,
        id="steps",
        title="Steps to the goal",
        note=(
            "S is the best of many trials, so it is optimistic. To predict training time use "
            "S_conf, the median over reruns of the best setting with new seeds. S_conf is "
            "undefined if half of the reruns miss the goal. S also depends on the evaluation grid: "
            "two columns show S with every second evaluation, and S when two consecutive "
            "evaluations must meet the goal (geometric means over repeats)."
        ),
    )


def _format_confirmed(again: ConfirmationResult) -> str:
    seeds = again.steps_of_seeds
    missed = f"{seeds.count(None)} of {len(seeds)} missed"
    return missed if again.steps is None else format_count(again.steps)


def _format_steps(value: float | None, cell: RepeatedSteps) -> str:
    """Format steps, or else their lower bound."""
    if value is not None and math.isfinite(value):
        return format_count(value)
    return f"> {format_count(min(cell.censored_at))}" if cell.censored_at else MISSING


def _format_range(cell: RepeatedSteps) -> str:
    return f"{_format_steps(cell.lowest, cell)} to {_format_steps(cell.highest, cell)}"


def _format_mean(values: Sequence[Any]) -> str:
    return format_count(geometric_mean(values)) if values and all(values) else MISSING


def tabulate_late_divergence(study: StudyAnalysis) -> Table[Any]:
    """Compare S with and without the trials that diverge later."""
    columns: list[Column[Any]] = [
        Column("Search", "key"),
        Column("S, feasible at S", lambda audit: audit.steps or None, "{:,}"),
        Column("S, feasible over the budget", lambda audit: audit.steps_of_lasting or None, "{:,}"),
        Column("Trials that never diverge", "lasting", f"{{}} of {study.settings.budget.feasible}"),
    ]
    return Table(
        study.audits,
        columns,
        id="audit",
        title="Trials that diverge after S",
        note=(
            "S counts trials that have not diverged by step S. Over the whole budget, a trial that "
            "diverges later is replaced by the next one that does not."
        ),
    )


def tabulate_fits(goal: GoalAnalysis) -> Table[str]:
    def of_fit(name: str) -> Any:
        return lambda curve: goal.fits[curve] and getattr(goal.fits[curve], name)

    def of_regimes(name: str) -> Any:
        return lambda curve: goal.fits[curve] and getattr(goal.regimes[curve], name)

    def limit(name: str) -> Any:
        return lambda curve: goal.fits[curve] and _format_limit(getattr(goal.regimes[curve], name))

    columns: list[Column[str]] = [
        Column("Curve", str),
        Column("S_min", of_fit("s_min"), _format_estimate),
        Column("E_min (samples)", of_fit("e_min"), _format_estimate),
        Column("B_crit", of_fit("b_crit"), _format_estimate),
        Column("Perfect to", limit("perfect_to")),
        Column("Diminishing to", limit("worth_to")),
        Column("No gain beyond", limit("nothing_beyond")),
        Column("Observed: perfect to", of_regimes("observed_perfect_to"), "{:,}"),
        Column("Observed: minimum from", of_regimes("observed_least_from"), "{:,}"),
        Column("Spread of ln S", of_fit("sigma"), "{:.2f}"),
        Column("Lack of fit", of_fit("lack_of_fit"), _format_lack_of_fit),
    ]
    formula = "(1 + B_crit/B)"
    reasons: list[str] = []
    for curve, fit in goal.fits.items():
        if fit is None:
            reasons.append(f" {curve}: fewer than three batches reached the goal.")
            continue
        if fit.train_samples is not None:
            formula = f"(1 + B_crit (1/B - 1/n)), n = {fit.train_samples:,} training samples"
        reasons += [f" {curve}: {fit.refusal}."] if fit.refusal else []
        reasons += [f" Left out: {key} ({why})." for key, why in fit.left_out.items()]
    return Table(
        goal.curves,
        columns,
        id="fit",
        title="Trade-off fit",
        note=(
            f"S = S_min {formula}. Scaling is perfect up to 1.2 B0 + 0.2 B_crit (20 % more samples "
            "than at the smallest batch). Diminishing returns extend to 2 B_crit (the last "
            "doubling that saves a quarter of the steps). Beyond 10 B_crit, steps are within 10 % "
            "of their minimum. Parentheses give 95 % profile intervals. The observed columns use "
            f"no fit, so noise can change them by factors of two or more.{''.join(reasons)}"
        ),
    )


def _format_with_interval(value: float, low: float, high: float) -> str:
    end = format_rounded(high) if math.isfinite(high) else "…"
    return f"{format_rounded(value)}\n({format_rounded(low)} to {end})"


def _format_estimate(estimate: FitEstimate) -> str:
    return _format_with_interval(estimate.value, *estimate.profile)


def _format_limit(limit: RegimeLimit | None) -> str:
    if limit is None or math.isinf(limit.value):
        return "> largest batch" if limit else "not resolved"
    return _format_with_interval(limit.value, *limit.interval)


def _format_lack_of_fit(test: LackOfFit) -> str:
    return f"{'evident' if test.is_evident else 'none seen'}\n(p = {test.p_value:.2g})"


def tabulate_comparisons(goal: GoalAnalysis) -> Table[Any]:
    def verdict(found: RatioComparison) -> str:
        needs = f" (needs {found.repeats_needed} repeats)" if found.repeats_needed else ""
        return f"{found.verdict}{needs}{found.note and f': {found.note}'}"

    columns: list[Column[Any]] = [
        Column("Curves", lambda row: row[0], " / ".join),
        Column("Quantity", lambda row: row[1].what),
        Column("Ratio", lambda row: row[1].ratio, _format_ratio),
        Column("95 % interval", lambda row: row[1].interval, "{0.low:.2f} to {0.high:.2f}"),
        Column("Verdict", lambda row: row[1], verdict),
    ]
    rows = [(curves, found) for curves, each in compare_curves(goal).items() for found in each]
    return Table(
        rows,
        columns,
        id="comparison",
        title="Comparison of curves",
        note=(
            "Different: the 95 % interval excludes 1. Equivalent: the 90 % interval is within "
            "1/1.25 to 1.25. One comparison in twenty is called different by chance."
        ),
    )


def tabulate_validation_noise(study: StudyAnalysis) -> Table[Any]:
    """Tabulate the effect of resampling the validation set on S."""
    columns: list[Column[Any]] = [
        Column("Curve", "curve"),
        Column("Samples", "samples", "{:,}"),
        Column("Common shift (sd of ln S)", "common", "{:.2f}"),
        Column("Residual between searches", "between", "{:.2f}"),
        Column("Searches", "searches"),
    ]
    return Table(
        study.curve_noise,
        columns,
        id="validation",
        title="Validation set noise",
        note=(
            "The validation set is resampled with replacement, using the same draw for all "
            "searches. A common shift does not change the scaling regimes. Four times as many "
            "validation samples halve both values."
        ),
    )


def tabulate_noise_scales(goal: GoalAnalysis, scales: Mapping[str, NoiseScale]) -> Table[str]:
    b_crit = {curve: fit.b_crit.value for curve, fit in goal.usable_fits.items()}

    def verdict(curve: str) -> str:
        if curve not in b_crit:
            return "no usable B_crit to compare with"
        return f"{'' if scales[curve].predicts(b_crit[curve]) else 'not '}within a factor of 10"

    def interval(curve: str) -> str:
        return " to ".join(format_number(end, 2) for end in scales[curve].interval)

    values = {curve: scale.value for curve, scale in scales.items() if math.isfinite(scale.value)}
    columns: list[Column[str]] = [
        Column("Curve", str),
        Column("B_simple", values.get, format_rounded),
        Column("95 % interval", interval),
        Column("B_crit", b_crit.get, format_rounded),
        Column("Measurements", lambda curve: scales[curve].measurements),
        Column("Verdict", verdict),
    ]
    return Table(
        list(scales),
        columns,
        id="noise-scale",
        title="The gradient noise scale",
        note=(
            "B_simple is the trace of the gradient covariance divided by the squared gradient "
            "norm, averaged over equal intervals of log loss along a search's best trial. It "
            "predicts B_crit to an order of magnitude at best, and is only a proxy with momentum."
        ),
    )


def tabulate_ranges(goal: GoalAnalysis) -> Table[Any]:
    columns: list[Column[tuple[str, int, BoundaryCheck]]] = [
        Column("Curve", lambda row: row[0]),
        Column("Batch", lambda row: row[1], "{:,}"),
        Column("Parameter", lambda row: row[2].parameter),
        Column("Position", lambda row: row[2].words if row[2].side else row[2].place),
        Column("Median of the best", lambda row: row[2].median, _format_median),
        Column(
            "Insensitive", lambda row: row[2].is_insensitive, lambda yes: "yes" if yes else "no"
        ),
        Column("Trials at goal", lambda row: row[2].crossers),
    ]
    rows = [(*place, edge) for place, edges in goal.edges.items() for edge in edges]
    return Table(
        rows,
        columns,
        id="edges",
        title="Search ranges",
        note=(
            "The median position of the five best trials in the search range (0 to 1). At a "
            "boundary, a better setting may lie outside the range. Use shoal study recenter to "
            "get a new range."
        ),
    )


def _format_median(median: float) -> str:
    return f"{median:.2f}" if math.isfinite(median) else MISSING
