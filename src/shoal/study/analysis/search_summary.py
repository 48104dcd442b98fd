"""Derive S and trial feasibility from a search's stored evaluations, up to its horizon."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from shoal.errors import UsageError
from shoal.study.analysis.grouping import group_pairs
from shoal.study.analysis.steps_to_result import (
    NEVER,
    GoalStatus,
    StepsToResult,
    extract_events,
    steps_to_result,
)
from shoal.study.analysis.tables import SearchData
from shoal.study.trials.records import CONFIRM, Budget, Curve, Goal, SearchKey, Trial


@dataclass(frozen=True, kw_only=True)
class AnalysisSettings:
    """The parts of a study spec that the analysis needs.

    Attributes:
        goals: Goals on one metric. The first is the report's headline.
        grid: Evaluation steps from 0. None for imported trials without a common grid; S is then the
            first crossing among the first N complete trials.
        train_samples: n for sampling without replacement, else None.
        counts_all_trials: An imported search uses all its complete trials, which may exceed N.
    """

    goals: tuple[Goal, ...]
    budget: Budget
    grid: tuple[int, ...] | None
    train_samples: int | None = None
    counts_all_trials: bool = False

    def __post_init__(self) -> None:
        if not self.goals:
            raise UsageError("The analysis needs at least one goal.")
        if self.train_samples is not None and self.train_samples < 1:
            raise UsageError(f"train_samples must be at least 1, got {self.train_samples}.")

    @property
    def has_whole_curves(self) -> bool:
        """Whether trials went on training after the goal, as imported ones did."""
        return self.grid is None or self.budget.full


@dataclass(frozen=True, kw_only=True)
class TrialSummary:
    """A trial truncated at its search's horizon.

    Attributes:
        crossing: C_i, the first step strictly better than the goal, if any.
        diverged: D_i, the step of divergence, if any.
        last: Last evaluated step.
        is_feasible: It is among the N trials that had not diverged by S, or by the horizon if S is
            unknown.
    """

    trial: Trial
    crossing: int | None
    diverged: int | None
    last: int
    is_feasible: bool

    @property
    def has_crossed(self) -> bool:
        """Whether the trial reached the goal before any divergence."""
        return self.crossing is not None and (
            self.diverged is None or self.crossing < self.diverged
        )


@dataclass(frozen=True, kw_only=True)
class SearchSummary:
    """One search for one goal. ``feasible`` is the required N and ``end`` the horizon h."""

    key: SearchKey
    result: StepsToResult
    feasible: int
    end: int
    trials: tuple[TrialSummary, ...]

    @property
    def goal(self) -> Goal:
        """The goal of this summary."""
        return self.result.goal

    @property
    def steps(self) -> int | None:
        """S, if it was reached."""
        return self.result.steps

    @property
    def previous(self) -> int:
        """The grid point before S, or 0."""
        return self.result.previous or 0

    @property
    def is_censored(self) -> bool:
        """Whether S is only known to lie beyond :attr:`censored_at`."""
        return (
            self.result.reach in (GoalStatus.NOT_REACHED, GoalStatus.UNFINISHED)
            and self.result.end > 0
        )

    @property
    def censored_at(self) -> int:
        """The last step by which no feasible trial is known to have reached the goal."""
        return self.result.end

    @property
    def is_short(self) -> bool:
        """Whether fewer than N trials were feasible, which leaves S undefined."""
        return self.result.reach is GoalStatus.SHORT

    @property
    def winner(self) -> TrialSummary | None:
        """The trial that determined S."""
        if self.result.winner is None:
            return None
        return next(t for t in self.trials if t.trial.id == self.result.winner)

    @property
    def has_learning_rates(self) -> bool:
        """Whether every trial has a learning rate. Imported trials may not."""
        settings = (trial.trial.parameters for trial in self.trials)
        return all("lr" in given or "learning_rate" in given for given in settings)

    def best(self, count: int) -> list[TrialSummary]:
        """Return up to ``count`` feasible trials by crossing, then id; empty if S is unknown."""
        if self.steps is None:
            return []
        crossed = [t for t in self.trials if t.is_feasible and t.has_crossed]
        return sorted(crossed, key=lambda t: (t.crossing, t.trial.id))[:count]


def summarise(data: SearchData, goal: Goal, settings: AnalysisSettings) -> SearchSummary:
    """Summarize a search. Unless it is ``full``, ``goal`` must not exceed its hardest goal.

    Raises:
        UsageError: The search is empty or is a confirmation.
    """
    if data.key.repeat == CONFIRM:
        raise UsageError(f"{data.key} is a confirmation. Pass a search with repeat >= 0.")
    if not data.trials:
        raise UsageError(f"{data.key} has no trials yet.")
    if settings.grid is None:
        return _summarise_imported(data, goal, settings)
    end = None if data.state == "short" else data.end
    return summary_of_curves(data.key, data.trials, data.curves, goal, settings, end=end)


def summary_of_curves(
    key: SearchKey,
    trials: Sequence[Trial],
    curves: Sequence[Curve],
    goal: Goal,
    settings: AnalysisSettings,
    *,
    end: int | None,
) -> SearchSummary:
    """Summarize trials on a common grid.

    ``trials`` and ``curves`` are in id order. ``end`` is None for an unfinished or short search.
    """
    assert settings.grid is not None
    budget = settings.budget
    last = budget.steps if end is None else min(end, budget.steps)
    grid = settings.grid[: bisect_right(settings.grid, last)]
    placed = [Curve() for _ in range(trials[-1].id + 1)]
    for trial, curve in zip(trials, curves, strict=True):
        placed[trial.id] = curve
    # Count future draws too: a finished search may have been extended since.
    draws = max(budget.draws, len(placed), budget.feasible)
    result = steps_to_result(placed, goal, feasible=budget.feasible, grid=grid, draws=draws)
    # Unfinished curves are only comparable up to the last step they have in common.
    censored = result.reach in (GoalStatus.NOT_REACHED, GoalStatus.UNFINISHED)
    stop = max(result.end, 0) if censored else grid[-1]
    at = result.steps if result.steps is not None else stop
    rows: list[TrialSummary] = []
    for trial, curve in zip(trials, curves, strict=True):
        mark = extract_events(curve, goal, stop)
        rows.append(
            TrialSummary(
                trial=trial,
                crossing=None if mark.crossing == NEVER else int(mark.crossing),
                diverged=None if mark.diverged == NEVER else int(mark.diverged),
                last=max(min(mark.last, stop), 0),
                is_feasible=trial.id < result.draws and mark.infeasible_from > at,
            )
        )
    return SearchSummary(
        key=key, result=result, feasible=budget.feasible, end=stop, trials=tuple(rows)
    )


def _summarise_imported(data: SearchData, goal: Goal, settings: AnalysisSettings) -> SearchSummary:
    """Apply the definition of S in the loader released with Shallue et al. 2019.

    Source: That loader uses the first N complete trials, compares strictly, does not interpolate,
    and breaks ties by lowest id.
    """
    feasible = settings.budget.feasible
    chosen = {
        data.trials[place].id: [
            e.step for e in data.curves[place].evaluations if goal.metric in e.metrics
        ]
        for place in data.complete[: None if settings.counts_all_trials else feasible]
    }
    rows = tuple(
        TrialSummary(
            trial=trial,
            crossing=curve.crossing(goal),
            diverged=curve.diverged_at,
            last=max(curve.step, 0),
            is_feasible=trial.id in chosen,
        )
        for trial, curve in zip(data.trials, data.curves, strict=True)
    )
    end = min((max(measured, default=0) for measured in chosen.values()), default=0)
    reach = GoalStatus.SHORT if len(chosen) < feasible else GoalStatus.NOT_REACHED
    draws = max(chosen, default=-1) + 1
    result = StepsToResult(goal=goal, reach=reach, end=end, draws=draws, feasible=len(chosen))
    crossed = [(t.crossing, t.trial.id) for t in rows if t.is_feasible and t.crossing is not None]
    if crossed and reach is not GoalStatus.SHORT:
        steps, winner = min(crossed)
        previous = max((step for step in chosen[winner] if step < steps), default=None)
        found = {"steps": steps, "previous": previous, "winner": winner, "crossing": steps}
        result = replace(result, reach=GoalStatus.REACHED, end=max(end, steps), **found)
    return SearchSummary(key=data.key, result=result, feasible=feasible, end=end, trials=rows)


def cells(summaries: Iterable[SearchSummary]) -> dict[tuple[str, int], list[SearchSummary]]:
    """Group summaries by (curve, global batch), in sorted order."""
    ordered = sorted(summaries, key=lambda s: s.key)
    return group_pairs(((s.key.curve, s.key.global_batch), s) for s in ordered)
