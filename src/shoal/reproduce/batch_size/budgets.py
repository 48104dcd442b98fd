"""P9, C5 and C7: claims that need every trial trained for the full step budget."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from shoal.reproduce.batch_size.studies import METRIC, AnalyzedStudy
from shoal.reproduce.claims import Measurement
from shoal.study.analysis import budgets
from shoal.study.analysis.budgets import Unit
from shoal.study.analysis.fit import TradeoffFit, fit_curve
from shoal.study.analysis.intervals import pooled_spread
from shoal.study.analysis.search_summary import summarise
from shoal.study.trials.records import Goal, SearchKey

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
