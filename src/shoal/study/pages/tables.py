"""The tables of a study's page."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import partial
from statistics import geometric_mean
from typing import Any

from shoal.report.tables import MISSING, Column, Table
from shoal.report.text import format_count, format_number
from shoal.study.analysis.boundaries import BoundaryCheck
from shoal.study.analysis.compare import RatioComparison
from shoal.study.analysis.confirmation import ConfirmationResult
from shoal.study.analysis.finding import number
from shoal.study.analysis.fit import FitEstimate, LackOfFit
from shoal.study.analysis.grouping import group_pairs
from shoal.study.analysis.intervals import RepeatedSteps
from shoal.study.analysis.noise_scale import NoiseScale
from shoal.study.analysis.regimes import RegimeLimit
from shoal.study.analysis.results import GoalAnalysis, StudyAnalysis
from shoal.study.pages.text import describe_table

_format_ratio = partial(format_number, digits=3)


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
    return describe_table("steps", goal.cells, columns)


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
    return describe_table("audit", study.audits, columns)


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
    return describe_table("fit", goal.curves, columns, formula=formula, reasons="".join(reasons))


def _format_with_interval(value: float, low: float, high: float) -> str:
    return f"{number(value)}\n({number(low)} to {number(high) if math.isfinite(high) else '…'})"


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
    rows = [(curves, found) for curves, each in goal.comparisons.items() for found in each]
    return describe_table("comparison", rows, columns)


def tabulate_validation_noise(study: StudyAnalysis) -> Table[Any]:
    """Tabulate the effect of resampling the validation set on S."""
    columns: list[Column[Any]] = [
        Column("Curve", "curve"),
        Column("Samples", "samples", "{:,}"),
        Column("Common shift (sd of ln S)", "common", "{:.2f}"),
        Column("Residual between searches", "between", "{:.2f}"),
        Column("Searches", "searches"),
    ]
    return describe_table("validation", study.curve_noise, columns)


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
        Column("B_simple", values.get, number),
        Column("95 % interval", interval),
        Column("B_crit", b_crit.get, number),
        Column("Measurements", lambda curve: scales[curve].measurements),
        Column("Verdict", verdict),
    ]
    return describe_table("noise-scale", scales, columns)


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
    return describe_table("edges", rows, columns)


def _format_median(median: float) -> str:
    return f"{median:.2f}" if math.isfinite(median) else MISSING
