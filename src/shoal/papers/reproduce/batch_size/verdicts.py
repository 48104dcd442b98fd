"""Measure the claims about steps to the goal, and those that need full step budgets (P9, C5, C7)."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np

from shoal.papers.reproduce.batch_size.studies import (
    HEAVY,
    METRIC,
    NESTEROV,
    SGD,
    AnalyzedStudy,
    at_boundary,
    mean_steps,
)
from shoal.papers.reproduce.paper import Measurement
from shoal.study.analysis import budgets
from shoal.study.analysis.boundaries import INNER
from shoal.study.analysis.budgets import Unit
from shoal.study.analysis.fit import TradeoffFit, fit_curve
from shoal.study.analysis.intervals import pooled_spread
from shoal.study.analysis.search_summary import summarise
from shoal.study.trials.records import Goal, SearchKey

Fits = Mapping[str, TradeoffFit | None]
"""Trade-off fits by label. None marks a curve that could not be fitted."""


def slope(steps: Mapping[int, float], first: int, last: int) -> float:
    """Return the slope of log S over log B between two batches, or NaN if either has no S."""
    if first not in steps or last not in steps or first == last:
        return math.nan
    return math.log(steps[last] / steps[first]) / math.log(last / first)


def measure_slopes(study: AnalyzedStudy, smallest: int, largest: int | None = None) -> Measurement:
    """Measure SGD's slope from ``smallest`` to 16, and from 64 to ``largest`` (default: the last)."""
    steps = mean_steps(study, SGD)
    spans = ((smallest, 16), (64, largest or max(steps, default=64)))
    return {f"slope {first} to {last}": slope(steps, first, last) for first, last in spans}


def measure_small_batches(study: AnalyzedStudy, curve: str = HEAVY) -> dict[str, float]:
    """Return S(curve) / S(SGD) at the smallest batches, with NaN for missing values."""
    sgd = mean_steps(study, SGD)
    other = mean_steps(study, curve)
    return {f"B={b}": other.get(b, math.nan) / sgd.get(b, math.nan) for b in (1, 2, 4)}


def measure_least_steps(study: AnalyzedStudy) -> Measurement:
    """Compare heavy ball's minimum S, and the batch at which it lies, with SGD's."""
    curves = [mean_steps(study, curve) for curve in (SGD, HEAVY)]
    if not all(curves):
        return None
    (at_sgd, sgd), (at_heavy, heavy) = (
        min(own.items(), key=lambda item: item[1]) for own in curves
    )
    value = {"ratio": heavy / sgd, "SGD least": sgd, "at B": at_sgd, "heavy ball least": heavy}
    return value | {"at its B": at_heavy, "_batch_ratio": at_heavy / at_sgd}


def keep_usable(fits: Fits) -> dict[str, TradeoffFit]:
    """Keep the fits whose B_crit is usable."""
    return {name: fit for name, fit in fits.items() if fit is not None and fit.is_usable}


def _get_critical_batch(study: AnalyzedStudy, curve: str, goal: int = 0) -> float:
    fit = keep_usable(study.analysis.goals[goal].fits).get(curve)
    return math.nan if fit is None else fit.b_crit.value


def measure_fits(study: AnalyzedStudy) -> Measurement:
    fits = keep_usable(study.analysis.main.fits)
    if SGD not in fits or HEAVY not in fits:
        return "a fit is not usable: B_crit is not inside the batches"
    return {
        "E_min ratio": fits[HEAVY].e_min.value / fits[SGD].e_min.value,
        "B_crit ratio": fits[HEAVY].b_crit.value / fits[SGD].b_crit.value,
    }


def measure_rates(study: AnalyzedStudy, plateau_within: float) -> Measurement:
    """Measure SGD's best rate up to and on the plateau, where S is within a factor of its least."""
    steps = mean_steps(study, SGD)
    rates = {o.global_batch: o.effective_lr for o in study.analysis.main.optima if o.curve == SGD}
    if 1 not in rates or not steps:
        return None
    plateau = [b for b in sorted(steps) if steps[b] <= plateau_within * min(steps.values())]
    rises = rates[plateau[0]] / rates[1]
    return {
        "rises by": rises,
        "below the linear rule by": plateau[0] / rises,
        "spread on the plateau": max(rates[b] for b in plateau) / min(rates[b] for b in plateau),
        "plateau from": plateau[0],
    }


def measure_goals(study: AnalyzedStudy) -> Measurement:
    """Measure the spread of B_crit over the goals, and whether S rises with their difficulty."""
    goals = range(len(study.analysis.goals))  # The hardest comes first.
    value: dict[str, Any] = {"_rises": []}
    for curve in (SGD, HEAVY):
        critical = [_get_critical_batch(study, curve, goal) for goal in goals]
        spread = math.nan if math.isnan(sum(critical)) else max(critical) / min(critical)
        value[f"{curve} B_crit spread"] = spread
        for harder, easier in pairwise(mean_steps(study, curve, goal) for goal in goals):
            value["_rises"] += [harder[b] >= easier[b] for b in harder if b in easier]
    return value


def measure_edges(study: AnalyzedStudy) -> Measurement:
    left = [f"{curve} at {batch}" for curve, batch in at_boundary(study) if curve != NESTEROV]
    moved = sum(curve != NESTEROV for curve, _ in study.recentered)
    text = f"{moved} points recentred; at a boundary now: {', '.join(left) or 'none'}"
    return {"value": text, "_at_boundary": len(left)}


def list_fits(name: str, study: AnalyzedStudy) -> dict[str, TradeoffFit | None]:
    return {
        f"{name} {curve} {goal.goal.value:g}": fit
        for goal in study.analysis.goals
        for curve, fit in goal.fits.items()
    }


def measure_form(fits: Fits) -> Measurement:
    """Count the fits that show the three regimes, and say why the first three others do not."""
    failures: list[str] = []
    for name, fit in fits.items():
        if fit is None:
            failures.append(f"{name}: too few batches reached the goal")
        elif not fit.is_usable:
            failures.append(f"{name}: {fit.refusal}")
        elif fit.lack_of_fit is not None and fit.lack_of_fit.is_evident:
            failures.append(f"{name}: form refuted, p = {fit.lack_of_fit.p_value:.1g}")
    parts = [f"{len(fits) - len(failures)} of {len(fits)} curves", *failures[:3]]
    if len(failures) > 3:
        parts.append(f"and {len(failures) - 3} more")
    return {"value": "; ".join(parts), "_failures": len(failures)}


def measure_spread(fits: Fits, needed: int, among: Sequence[str] = ()) -> Measurement:
    """Compare the extremes of B_crit ``among`` some workloads, by default all.

    At least ``needed`` of them must have a usable fit.
    """
    usable = keep_usable({name: fits[name] for name in among or fits})
    if len(usable) < needed:
        return f"{len(usable)} usable fits, but {needed} are needed"
    first, *_, last = sorted(usable, key=lambda name: usable[name].b_crit.value)
    low, high = usable[first].b_crit, usable[last].b_crit
    return {
        f"{first} B_crit": low.value,
        f"{last} B_crit": high.value,
        "ratio": high.value / low.value,
        "_gap": high.profile.low - low.profile.high,
    }


def measure_winning_rates(positions: Mapping[str, Sequence[float]]) -> Measurement:
    """Find the points whose best learning rate is at a boundary, or unknown.

    ``positions`` has, for each point, the winning rate of each search as a fraction of its range.
    This replaces the study's own check, which needs trials that train on after the first one wins.
    """
    low, high = INNER
    outside = [
        point for point, own in positions.items() if not own or not low <= np.median(own) <= high
    ]
    text = f"{len(positions)} points; at a boundary: {', '.join(outside) or 'none'}"
    return {"value": text, "_at_boundary": len(outside)}


def measure_momentum(study: AnalyzedStudy) -> Measurement:
    value: dict[str, Any] = {}
    for curve in (HEAVY, NESTEROV):
        ratios = value[f"_{curve}"] = list(measure_small_batches(study, curve).values())
        value[f"{curve} largest S ratio at B <= 4"] = max(ratios)
        value[f"{curve} smallest"] = min(ratios)
        critical = _get_critical_batch(study, curve) / _get_critical_batch(study, SGD)
        value[f"{curve} B_crit ratio"] = critical
    return value


def measure_exponents(study: AnalyzedStudy) -> Measurement:
    """Measure the exponent of the best rate over B. The square-root rule has 1/2."""
    value: dict[str, Any] = {"_excludes_half": False}
    for curve in (SGD, HEAVY, NESTEROV):
        rows = study.analysis.main.exponents.get(curve, ())
        found = next((row for row in rows if row.parameter == "effective_lr"), None)
        if found is None or found.interval is None:
            return None
        low, high = found.interval
        value |= {f"{curve} exponent": found.value, f"{curve} from": low, f"{curve} to": high}
        value["_excludes_half"] |= not low <= 0.5 <= high
    return value


def measure_ratios(fits: Fits, **pairs: list[str]) -> Measurement:
    """Divide the B_crit of each labeled pair of studies, if all their fits are usable."""
    critical = {name: fit.b_crit.value for name, fit in keep_usable(fits).items()}
    if not all(name in critical for pair in pairs.values() for name in pair):
        return {}
    return {label: critical[first] / critical[second] for label, (first, second) in pairs.items()}


BUDGETS: Mapping[Unit, Sequence[int]] = {"steps": (100, 300, 1_000), "samples": (4_000, 8_000)}
SHARE_BUDGETS: Mapping[Unit, int] = {"steps": 300, "samples": 8_000}
TEST_METRIC = "test/cross_entropy_error"


class RepeatSummary(NamedTuple):
    """Means by batch size and the pooled standard deviation (NaN without repeats)."""

    means: Mapping[int, float]
    sd: float


BudgetTable = Mapping[tuple[Unit, int], RepeatSummary]


def summarize_repeats(values: Mapping[int, Sequence[float]]) -> RepeatSummary:
    """Summarize repeats, skipping batch sizes with a missing value."""
    whole = {b: row for b, row in sorted(values.items()) if row and all(map(math.isfinite, row))}
    pooled = pooled_spread(whole.values())
    means = {batch: float(np.mean(row)) for batch, row in whole.items()}
    return RepeatSummary(means, math.nan if pooled is None else pooled.sd)


def list_best_errors(full: AnalyzedStudy) -> Iterator[tuple[SearchKey, Unit, int, float | None]]:
    """Yield each search's best validation cross entropy within each budget."""
    for data in full.tables:
        members = budgets.complete_trials(data, full.analysis.settings)
        column = full.tables.metric(data.key, METRIC)
        for unit, sizes in BUDGETS.items():
            for row in budgets.best_errors(column, data.key, METRIC, members, sizes, unit):
                yield data.key, unit, row.budget, row.value


def budget_table(full: AnalyzedStudy) -> BudgetTable:
    """Summarize the best errors by budget and batch size."""
    found: dict[tuple[Unit, int], dict[int, list[float]]] = {}
    for key, unit, budget, error in list_best_errors(full):
        by_batch = found.setdefault((unit, budget), defaultdict(list))
        # Skip the trials that ended before using up the sample budget.
        if unit == "steps" or budget <= key.global_batch * full.spec.budget.steps:
            by_batch[key.global_batch].append(math.nan if error is None else error)
    return {place: summarize_repeats(values) for place, values in found.items()}


def measure_budgets(data: tuple[BudgetTable, float]) -> Measurement:
    """Measure P9. Sample budgets count only from the end of perfect scaling, which may be NaN."""
    table, perfect_to = data
    value: dict[str, float] = {}
    for (unit, budget), spread in table.items():
        means = [mean for b, mean in spread.means.items() if unit == "steps" or b >= perfect_to]
        sign = 1 if unit == "steps" else -1
        move = max(
            (sign * (later - earlier) for earlier, later in pairwise(means)), default=math.nan
        )
        value[f"largest step the wrong way at {budget} {unit}, sd"] = move / spread.sd
    return value


def fit_training(full: AnalyzedStudy, value: float) -> TradeoffFit | None:
    """Fit the trade-off curve for a goal of the training cross entropy."""
    goal = Goal(metric="train/cross_entropy_error", value=value)
    summaries = [summarise(data, goal, full.analysis.settings) for data in full.tables]
    return fit_curve(summaries, train_samples=full.analysis.settings.train_samples)


def summarize_test_errors(full: AnalyzedStudy) -> RepeatSummary:
    """Summarize each search's test cross entropy at its best validation point."""
    values: dict[int, list[float]] = defaultdict(list)
    for data in full.tables:
        members = set(budgets.complete_trials(data, full.analysis.settings))
        points = [
            (e.metrics[METRIC].value, e.metrics[TEST_METRIC].value)
            for trial, curve in zip(data.trials, data.curves, strict=True)
            if trial.id in members
            for e in curve.evaluations
            if TEST_METRIC in e.metrics and math.isfinite(e.metrics[METRIC].value)
        ]
        values[data.key.global_batch].append(min(points)[1] if points else math.nan)
    return summarize_repeats(values)


def measure_test(spread: RepeatSummary, smallest: int) -> Measurement:
    """Compare the worst test error with that of the first batch from ``smallest`` on."""
    means = {batch: mean for batch, mean in spread.means.items() if batch >= smallest}
    if len(means) < 2:
        return None
    first = means[min(means)]
    worst = max(means, key=means.__getitem__)
    excess = (means[worst] - first) / spread.sd
    return {"smallest batch": first, "worst": means[worst], "at B": worst, "excess, sd": excess}


def good_shares(full: AnalyzedStudy, value: float) -> dict[Unit, dict[int, float]]:
    """Compute the fraction of draws that reach a goal, by budget unit and batch size."""
    shares: dict[Unit, dict[int, list[float]]] = {unit: defaultdict(list) for unit in SHARE_BUDGETS}
    for data in full.tables:
        summary = summarise(data, Goal(metric=METRIC, value=value), full.analysis.settings)
        for unit, budget in SHARE_BUDGETS.items():
            rows = budgets.scatter(summary, budget=budget, unit=unit)
            shares[unit][data.key.global_batch].append(budgets.fraction_reached(rows))
    return {unit: {b: float(np.mean(own[b])) for b in sorted(own)} for unit, own in shares.items()}


def measure_shares(shares: Mapping[Unit, Mapping[int, float]], smallest: int) -> Measurement:
    """Correlate the shares with the batch size: under a sample budget, from ``smallest`` on."""
    samples = {b: share for b, share in shares["samples"].items() if b >= smallest}
    return {
        f"within {SHARE_BUDGETS['steps']} steps": rank_correlation(shares["steps"]),
        f"within {SHARE_BUDGETS['samples']} samples": rank_correlation(samples),
    }


def rank_correlation(values: Mapping[int, float]) -> float:
    """Return Spearman's correlation of the values with their keys, or NaN if it is undefined."""
    from scipy.stats import rankdata

    keys = np.argsort(np.argsort(list(values)))
    ranks = rankdata(list(values.values()))
    if len(ranks) < 3 or np.ptp(ranks) == 0:
        return math.nan
    return float(np.corrcoef(keys, ranks)[0, 1])
