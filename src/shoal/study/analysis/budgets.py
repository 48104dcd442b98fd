"""The best error and the outcome of each trial under a fixed step or sample budget.

The best error is the minimum over all trials and all evaluations with step <= t (step budget) or B
step <= m (sample budget). It requires a ``full`` study, because other studies stop their trials
soon after the goal.

Source: Shallue et al. 2019, the figures of best error under step and epoch budgets and the scatter
plots of learning rate and momentum.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Literal

import numpy as np

from shoal.errors import UsageError
from shoal.study.analysis.optima import effective_lr, learning_rate, momentum_of
from shoal.study.analysis.search_summary import AnalysisSettings, SearchSummary
from shoal.study.analysis.tables import MetricColumn, SearchData
from shoal.study.trials.records import Outcome, SearchKey

Unit = Literal["steps", "samples"]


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
        low = min(sizes * [s.steps for s in reached])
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
