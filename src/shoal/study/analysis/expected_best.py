"""Estimate how S depends on the number of trials.

For sorted crossings c_(1) <= ... <= c_(N) and n <= N/2, the expected log of the best of n trials is
the U-statistic sum_i ln c_(i) C(N - i, n - 1) / C(N, n). Its standard error is a jackknife over
whole searches.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

import numpy as np

from shoal.errors import UsageError
from shoal.study.analysis.grouping import group_pairs
from shoal.study.analysis.search_summary import AnalysisSettings, SearchSummary, cells, summarise
from shoal.study.analysis.tables import SearchData
from shoal.study.trials.records import Goal, SearchKey

TRIALS = (10, 20, 50, 100)
STILL_FALLING = 1.10


@dataclass(frozen=True, kw_only=True)
class ExpectedBest:
    """The expected S of a search with ``trials`` trials.

    Attributes:
        steps: Geometric mean over subsets and searches.
        error: Standard error of ln ``steps``; None for a single search.
        is_bound: Censored trials contributed, so ``steps`` is a lower bound.
    """

    curve: str
    global_batch: int
    trials: int
    steps: float
    error: float | None
    is_bound: bool


def best_of_n(crossings: Sequence[float], count: int) -> float:
    """Return the expected minimum of ``count`` of the N values, drawn without replacement.

    Raises:
        UsageError: ``count`` is outside [1, N/2]. Above N/2 the minimum dominates the estimate.

    Example:
        >>> best_of_n([1.0, 2.0, 3.0, 4.0], 1)
        2.5
        >>> round(best_of_n([1.0, 2.0, 3.0, 4.0], 2), 9)
        1.666666667
    """
    total = len(crossings)
    if not 1 <= count <= total / 2:
        raise UsageError(
            f"The number of draws must be from 1 to N/2 = {total // 2} for {total} trials, got "
            f"{count}."
        )
    weights = best_weights(total, count)
    return float(np.dot(np.sort(np.asarray(crossings, dtype=np.float64)), weights))


def best_weights(total: int, count: int) -> np.ndarray:
    """Return, for each rank, the probability that it is the minimum of ``count`` draws."""
    whole = math.comb(total, count)
    return np.array([math.comb(total - i, count - 1) / whole for i in range(1, total + 1)])


def expected_best(
    summaries: Iterable[SearchSummary], trials: Sequence[int] = TRIALS
) -> list[ExpectedBest]:
    """Estimate the best of n for each n <= N/2 in ``trials``. Short searches are excluded."""
    found: list[ExpectedBest] = []
    for (curve, batch), searches in cells(summaries).items():
        usable = [s for s in searches if not s.is_short]
        for count in trials:
            each = [_search_statistic(search, count) for search in usable]
            known = [value for value in each if value is not None]
            if not known:
                continue
            logs = [value for value, _ in known]
            error = float(np.std(logs, ddof=1)) / math.sqrt(len(logs)) if len(logs) > 1 else None
            found.append(
                ExpectedBest(
                    curve=curve,
                    global_batch=batch,
                    trials=count,
                    steps=math.exp(float(np.mean(logs))),
                    error=error,
                    is_bound=any(is_bound for _, is_bound in known),
                )
            )
    return found


def _search_statistic(search: SearchSummary, count: int) -> tuple[float, bool] | None:
    """Return one search's statistic and whether censored trials contributed to it."""
    feasible = [t for t in search.trials if t.is_feasible]
    if len(feasible) < 2 * count:
        return None
    crossed = sorted(t.crossing for t in feasible if t.has_crossed and t.crossing is not None)
    missed = len(feasible) - len(crossed)
    # A censored trial needs at least one more step.
    logs = [math.log(max(c, 1)) for c in crossed] + [math.log(search.end + 1)] * missed
    has_weight = best_weights(len(logs), count)[len(crossed) :].sum() > 0
    return best_of_n(logs, count), bool(has_weight)


@dataclass(frozen=True, kw_only=True)
class BudgetStep:
    """S of a search from its first ``trials`` feasible trials, or None if unknown."""

    key: SearchKey
    trials: int
    steps: int | None

    @property
    def cell(self) -> tuple[str, int]:
        return self.key.curve, self.key.global_batch


def budget_sensitivity(
    data: SearchData, goal: Goal, settings: AnalysisSettings, trials: Sequence[int] = TRIALS
) -> list[BudgetStep]:
    """Recompute S exactly for N, N/2 and each smaller count in ``trials``."""
    most = settings.budget.feasible
    counts = sorted({n for n in trials if n < most} | {max(most // 2, 1), most})
    rows: list[BudgetStep] = []
    for count in counts:
        budget = replace(settings.budget, feasible=count)
        fewer = summarise(data, goal, replace(settings, budget=budget, counts_all_trials=False))
        rows.append(BudgetStep(key=data.key, trials=count, steps=fewer.steps))
    return rows


def still_falls(rows: Iterable[BudgetStep]) -> bool:
    """Return whether the geometric mean of S fell by over 10 % between N/2 and N trials."""
    falls: list[float] = []
    for pairs in group_pairs((row.key, (row.trials, row.steps)) for row in rows).values():
        steps = dict(pairs)
        most = max(steps)
        half = max((n for n in steps if n <= most / 2), default=most)
        before, after = steps[half], steps[most]
        if before and after:
            falls.append(math.log(before / after))
        elif after:
            return True
    return bool(falls) and float(np.mean(falls)) > math.log(STILL_FALLING)
