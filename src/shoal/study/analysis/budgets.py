"""What a search achieves within a smaller budget of steps, samples or trials.

The best error is the minimum over all trials and all evaluations with step <= t (step budget) or B
step <= m (sample budget). It requires a ``full`` study, because other studies stop their trials
soon after the goal.

For sorted crossings c_(1) <= ... <= c_(N) and n <= N/2, the expected log of the best of n trials is
the U-statistic sum_i ln c_(i) C(N - i, n - 1) / C(N, n). Its standard error is a jackknife over
whole searches.

Source: Shallue et al. 2019, the figures of best error under step and epoch budgets and the scatter
plots of learning rate and momentum.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Literal

import numpy as np

from shoal.errors import UsageError
from shoal.study.analysis.grouping import group_pairs
from shoal.study.analysis.optima import effective_lr, learning_rate, momentum_of
from shoal.study.analysis.search_summary import AnalysisSettings, SearchSummary, cells, summarise
from shoal.study.analysis.tables import MetricColumn, SearchData
from shoal.study.trials.records import Goal, Outcome, SearchKey

Unit = Literal["steps", "samples"]
TRIALS = (10, 20, 50, 100)
STILL_FALLING = 1.10


@dataclass(frozen=True, kw_only=True)
class BestError:
    """A search's best metric within a budget; None if no evaluation after step 0 fits in it."""

    key: SearchKey
    metric: str
    unit: Unit
    budget: int
    value: float | None


@dataclass(frozen=True, kw_only=True)
class BudgetAudit:
    """S of one search under both definitions of a feasible trial.

    Attributes:
        steps: S over the first N trials that had not diverged by S.
        steps_of_lasting: S over the first N trials that never diverged.
        lasting: Number of the latter, which is below N if trials diverged after S.
    """

    key: SearchKey
    steps: int | None
    steps_of_lasting: int | None
    lasting: int


def audit(search: SearchSummary) -> BudgetAudit:
    """Recompute S of a fully trained search without the trials that diverged after S."""
    lasting = [t for t in search.trials if t.diverged is None][: search.feasible]
    return BudgetAudit(
        key=search.key,
        steps=search.steps,
        steps_of_lasting=min((t.crossing for t in lasting if t.crossing is not None), default=None),
        lasting=len(lasting),
    )


def select_stable_trials(data: SearchData, settings: AnalysisSettings) -> list[int]:
    """Return the ids of the first N trials that never diverged. There may be fewer than N."""
    return [
        trial.id
        for trial, curve, outcome in zip(data.trials, data.curves, data.outcomes, strict=True)
        if curve.diverged_at is None and outcome not in (Outcome.DIVERGED, Outcome.CRASHED)
    ][: settings.budget.feasible]


def complete_trials(data: SearchData, settings: AnalysisSettings) -> list[int]:
    """Return the ids of the first N trials that never diverged, or raise ``UsageError``."""
    complete = select_stable_trials(data, settings)
    if len(complete) < settings.budget.feasible:
        raise UsageError(
            f"{data.key} has only {len(complete)} trials that did not diverge, but a budget "
            f"compares the best of {settings.budget.feasible}. Finish the search or lower the "
            "number of trials."
        )
    return complete


def best_errors(
    column: MetricColumn,
    key: SearchKey,
    metric: str,
    members: Iterable[int],
    budgets: Sequence[int],
    unit: Unit,
    *,
    larger_is_better: bool = False,
) -> list[BestError]:
    """Return the best metric over the trial ids in ``members`` for each budget."""
    counted = np.isin(column.trial, np.fromiter(members, dtype=np.int64)) & column.exact
    counted &= np.isfinite(column.value) & (column.step > 0)
    spent = column.step[counted] * (key.global_batch if unit == "samples" else 1)
    values = column.value[counted]
    order = np.argsort(spent, kind="stable")
    accumulate = np.maximum.accumulate if larger_is_better else np.minimum.accumulate
    spent, best = spent[order], accumulate(values[order])
    found: list[BestError] = []
    for budget in budgets:
        place = int(np.searchsorted(spent, budget, side="right")) - 1
        value = float(best[place]) if place >= 0 else None
        found.append(BestError(key=key, metric=metric, unit=unit, budget=budget, value=value))
    return found


def choose_budgets(summaries: Sequence[SearchSummary], count: int = 4) -> dict[Unit, list[int]]:
    """Choose up to ``count`` geometrically spaced budgets per unit.

    They start at the lowest cost of reaching the goal. The lists are empty if no search reached it.
    """
    reached = [s for s in summaries if s.steps]
    if not reached:
        return {"steps": [], "samples": []}
    found: dict[Unit, list[int]] = {}
    for unit in ("steps", "samples"):
        sizes = np.array([s.key.global_batch if unit == "samples" else 1 for s in reached])
        low = min(sizes * np.array([s.steps for s in reached]))
        # Stop where the shortest search ends, so every batch size has data.
        high = max(min(sizes * [s.end for s in reached]), low + 1)
        found[unit] = sorted({round(value) for value in np.geomspace(low, high, count)})
    return found


@dataclass(frozen=True, kw_only=True)
class ScatterPoint:
    """A trial's hyperparameters and outcome under a budget. ``steps`` is its first crossing."""

    key: SearchKey
    trial: int
    lr: float
    momentum: float
    effective_lr: float
    outcome: Outcome
    steps: int | None
    is_best: bool

    @property
    def one_minus_momentum(self) -> float:
        return 1 - self.momentum


def scatter(
    search: SearchSummary, *, budget: int | None = None, unit: Unit = "steps"
) -> list[ScatterPoint]:
    """Classify every trial under a budget, which is capped at the search's horizon."""
    limit: float = search.end
    if budget is not None:
        limit = min(limit, budget / search.key.global_batch if unit == "samples" else budget)
    rows: list[ScatterPoint] = []
    for row in search.trials:
        reached = row.has_crossed and row.crossing is not None and row.crossing <= limit
        diverged = row.diverged is not None and row.diverged <= limit
        outcome = Outcome.DIVERGED if diverged else Outcome.NOT_REACHED
        parameters = row.trial.parameters
        rows.append(
            ScatterPoint(
                key=search.key,
                trial=row.trial.id,
                lr=learning_rate(parameters),
                momentum=momentum_of(parameters),
                effective_lr=effective_lr(parameters),
                outcome=Outcome.REACHED if reached else outcome,
                steps=row.crossing if reached else None,
                is_best=reached and row.trial.id == search.result.winner,
            )
        )
    return rows


def fraction_reached(points: Sequence[ScatterPoint]) -> float:
    """Return the fraction of trials that reached the goal."""
    if not points:
        return math.nan
    return sum(p.outcome is Outcome.REACHED for p in points) / len(points)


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
