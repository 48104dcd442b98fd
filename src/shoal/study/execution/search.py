"""Schedule the trials of one search, as a pure state machine.

Trials train in lockstep up to *rung ends* r_1 < r_2 < ... on the grid. Each is at most ``kappa``
times the previous one, but at least one grid point later. New draws replace diverged trials and
catch up from step 0. Once S of the hardest goal is known, the trials in P(S) continue to the
horizon h = min(T, kappa S). If the goal is never reached, they train to the budget T. If the draws
run out, the search is short and ends at that step.

This early stop is exact, because P(h) and all crossings up to h depend only on steps up to h. The
result is independent of the order of evaluations and of restarts. An easier goal is reached no
later and has a smaller P, so one search covers all goals.

Two caps save work while S is unknown: no trial trains past a crossing known to be in P, or past the
step at which P ceases to exist.

Source: Shallue et al. 2019 train every trial to its budget, which is ``Budget.full``.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Any, NamedTuple

from shoal.errors import UsageError
from shoal.study.analysis.steps_to_result import (
    FEW_STEPS,
    NEVER,
    FeasiblePrefix,
    GoalStatus,
    StepsToResult,
    TrialEvents,
    check_grid,
    extract_events,
    next_grid_point,
    previous_grid_point,
    steps_to_result,
)
from shoal.study.trials.records import (
    Budget,
    Curve,
    Evaluation,
    Goal,
    Outcome,
    easiest_first,
    hardest,
)


class SearchState(StrEnum):
    """The state of a search."""

    RUNNING = "running"
    DONE = "done"
    """All trials reached the horizon or diverged."""
    SHORT = "short"
    """The draw limit was reached before N feasible trials were found."""


@dataclass(frozen=True, kw_only=True)
class SearchResult:
    """The result of a search, independent of the order in which its trials trained.

    Attributes:
        end: The horizon h, or the step at which the draws ran out; initially -1.
        members: Number of trials that count: the size of P at S, or at ``end`` if the goal was
            missed or the study is ``full``.
        goals: One result per goal, easiest first.
        outcomes: One per member; empty while running.
        trial_steps: Total optimizer steps of the members up to ``end``.
    """

    state: SearchState
    end: int
    members: int
    goals: tuple[StepsToResult, ...]
    outcomes: tuple[Outcome, ...]
    trial_steps: int


class SearchScheduler:
    """Decide which trials to train next from the evaluations so far.

    Trials may interleave freely, but each reports in grid order without gaps.

    Attributes:
        curves: All recorded evaluations by trial id.

    Raises:
        UsageError: There is no goal, or the grid does not increase from 0.
    """

    def __init__(self, goals: Sequence[Goal], budget: Budget, grid: Sequence[int]) -> None:
        check_grid(grid)
        self.goals = tuple(easiest_first(goals))
        self.budget = budget
        self.grid: tuple[int, ...] = tuple(p for p in grid if p <= budget.steps)
        self._hardest = hardest(self.goals)
        self._rungs = rung_ends(self.grid, budget.kappa)
        self.curves: dict[int, Curve] = {}
        self._marks: list[TrialEvents] = []
        self._plan: _Plan | None = None

    @property
    def trial_steps(self) -> int:
        """Total optimizer steps recorded, including trials that do not count."""
        return sum(max(curve.step, 0) for curve in self.curves.values())

    @property
    def finished(self) -> bool:
        """Whether no trial needs further training."""
        return not self._current().targets

    def targets(self) -> dict[int, int]:
        """Return the step that each unfinished trial must reach.

        Another trial's crossing can lower a target. Steps beyond it are ignored.
        """
        return dict(self._current().targets)

    def wanted(self) -> dict[int, int]:
        """Return the next grid point of each unfinished trial."""
        return {
            trial: int(next_grid_point(self.grid, self.curves.get(trial, Curve()).step))
            for trial in self._current().targets
        }

    def add(self, trial: int, evaluation: Evaluation) -> None:
        """Record a trial's next evaluation, even one that was not requested.

        Raises:
            UsageError: The id exceeds the draw limit, the trial has diverged, or the step is not
                its next grid point.
        """
        if not 0 <= trial < self.budget.draws:
            raise UsageError(
                f"Trial id {trial} is out of range: this search draws at most {self.budget.draws} "
                "trials."
            )
        curve = self.curves.setdefault(trial, Curve())
        expected = next_grid_point(self.grid, curve.step)
        if curve.evaluations and curve.evaluations[-1].diverged:
            raise UsageError(
                f"Cannot record step {evaluation.step} of trial {trial}, which diverged at step "
                f"{curve.step}."
            )
        if evaluation.step != expected:
            raise UsageError(
                f"Cannot record step {evaluation.step} of trial {trial}: its next grid point is "
                f"{expected:g}."
            )
        curve.evaluations.append(evaluation)
        self._mark(trial, evaluation)
        self._plan = None

    def forget(self, trial: int) -> None:
        """Discard a trial's evaluations so that it restarts from step 0."""
        self.curves.pop(trial, None)
        if trial < len(self._marks):
            self._marks[trial] = TrialEvents(NEVER, NEVER, -1)
        self._plan = None

    def result(self) -> SearchResult:
        """Return the result, which is provisional while the search runs."""
        plan = self._current()
        is_over = plan.state is not SearchState.RUNNING
        started = range(max(self.curves, default=-1) + 1)
        curves = [self.curves.get(n, Curve()) for n in started[: plan.members if is_over else None]]
        return SearchResult(
            state=plan.state,
            end=plan.end,
            members=plan.members,
            goals=tuple(self._goal(curves, goal, plan) for goal in self.goals),
            outcomes=tuple(map(self.outcome, range(len(curves)))) if is_over else (),
            trial_steps=sum(max(min(c.step, plan.end), 0) for c in curves[: plan.members]),
        )

    def outcome(self, trial: int) -> Outcome:
        """Return a trial's outcome for the hardest goal, up to the horizon."""
        curve = self.curves.get(trial, Curve())
        crossing, diverged, _ = extract_events(curve, self._hardest, self._current().end)
        if crossing < diverged:
            return Outcome.REACHED
        return Outcome.DIVERGED if diverged < NEVER else Outcome.NOT_REACHED

    def summary(self) -> dict[str, Any]:
        """Return the result as JSON values for the journal."""
        result = self.result()
        return {
            "state": str(result.state),
            # The horizon is still unknown, so readers must not truncate the curves.
            "end": None if result.state is SearchState.RUNNING else result.end,
            "draws": result.members,
            "trials_asked": self.budget.feasible,
            "goals": [_row(goal) for goal in result.goals],
        }

    def _goal(self, curves: Sequence[Curve], goal: Goal, plan: _Plan) -> StepsToResult:
        feasible, draws = self.budget.feasible, self.budget.draws
        if plan.state is SearchState.RUNNING:
            return steps_to_result(curves, goal, feasible=feasible, grid=self.grid, draws=draws)
        grid = [point for point in self.grid if point <= plan.end]
        result = steps_to_result(curves, goal, feasible=feasible, grid=grid)
        if plan.state is SearchState.SHORT and result.reach is not GoalStatus.REACHED:
            # P may still exist for an easier goal, but training stopped.
            return replace(result, reach=GoalStatus.SHORT)
        return result

    def _mark(self, trial: int, evaluation: Evaluation) -> None:
        while len(self._marks) <= trial:
            self._marks.append(TrialEvents(NEVER, NEVER, -1))
        old = self._marks[trial]
        measured = evaluation.metrics.get(self._hardest.metric)
        met = measured is not None and self._hardest.is_met_by(measured)
        self._marks[trial] = TrialEvents(
            evaluation.step if met and old.crossing == NEVER else old.crossing,
            evaluation.step if evaluation.diverged else old.diverged,
            evaluation.step,
        )

    def _current(self) -> _Plan:
        if self._plan is None:
            prefix = FeasiblePrefix.of(self._marks, self.budget.feasible, self.budget.draws)
            self._plan = _plan(prefix, self.budget, self.grid, self._rungs)
        return self._plan


def _row(result: StepsToResult) -> dict[str, Any]:
    test = result.test_metric
    return {
        "metric": result.goal.metric,
        "value": result.goal.value,
        "reach": str(result.reach),
        "steps": result.steps,
        "previous": result.previous,
        "winner": result.winner,
        "every_second": result.every_second,
        "confirmed_by_next": result.confirmed,
        "test": None if test is None or not math.isfinite(test.value) else test.value,
    }


class _Plan(NamedTuple):
    state: SearchState
    end: int
    members: int
    targets: Mapping[int, int]


def rung_ends(grid: Sequence[int], kappa: float) -> list[int]:
    """Return the grid points at which trials wait for each other.

    The first is at most ``max(20, kappa)``, since stopping earlier saves nothing. The last is the
    end of the grid.
    """
    ends = [_at_most(grid, max(FEW_STEPS, kappa))]
    while ends[-1] < grid[-1]:
        ends.append(max(_at_most(grid, kappa * ends[-1]), int(next_grid_point(grid, ends[-1]))))
    return ends


def _at_most(grid: Sequence[int], step: float) -> int:
    return grid[bisect_right(grid, step) - 1]


def _plan(
    prefix: FeasiblePrefix, budget: Budget, grid: Sequence[int], rungs: Sequence[int]
) -> _Plan:
    """Compute the state and training targets from the known trial events."""
    if budget.full:
        return _plan_full(prefix, grid, rungs)
    unknown = prefix.first_unknown(grid)
    cap = min(prefix.result, prefix.short_from, grid[-1])
    if unknown <= cap:
        rung = next(end for end in rungs if end >= unknown)
        goal = int(min(rung, cap))
        marks = enumerate(prefix.marks[: prefix.members(goal)])
        targets = {trial: goal for trial, mark in marks if mark.is_open and mark.last < goal}
        return _running(prefix, grid, unknown, targets)
    if prefix.result < prefix.short_from:
        steps = int(prefix.result)
        end = max(steps, _at_most(grid, budget.kappa * steps))
        return _ending(prefix, SearchState.DONE, end, prefix.members(steps))
    if prefix.short_from < NEVER:
        return _ending(prefix, SearchState.SHORT, int(prefix.short_from), budget.draws)
    return _ending(prefix, SearchState.DONE, grid[-1], prefix.members(grid[-1]))


def _ending(prefix: FeasiblePrefix, state: SearchState, end: int, members: int) -> _Plan:
    """Train every member that has not diverged to ``end``, including those that crossed."""
    marks = enumerate(prefix.marks[:members])
    targets = {trial: end for trial, mark in marks if mark.diverged == NEVER and mark.last < end}
    now = SearchState.RUNNING if targets else state
    return _Plan(state=now, end=end, members=members, targets=targets)


def _running(
    prefix: FeasiblePrefix, grid: Sequence[int], unknown: float, targets: dict[int, int]
) -> _Plan:
    """Train ``targets``. The search is known up to the grid point before ``unknown``."""
    assert targets, unknown
    known = previous_grid_point(grid, unknown)
    return _Plan(SearchState.RUNNING, known, prefix.members(max(known, 0)), targets)


def _plan_full(prefix: FeasiblePrefix, grid: Sequence[int], rungs: Sequence[int]) -> _Plan:
    """Train all of P to the full budget, rung by rung."""
    behind = {
        trial: max(entry, next_grid_point(grid, mark.last))
        for trial, (entry, mark) in enumerate(zip(prefix.entry, prefix.marks, strict=True))
        if entry < NEVER and mark.diverged == NEVER and mark.last < grid[-1]
    }
    if not behind:
        end, short = grid[-1], prefix.short_from <= prefix.result and prefix.short_from < NEVER
        state = SearchState.SHORT if short else SearchState.DONE
        return _Plan(state=state, end=end, members=prefix.members(end), targets={})
    unknown = min(behind.values())
    goal = next(end for end in rungs if end >= unknown)
    targets = {
        trial: goal
        for trial in behind
        if prefix.entry[trial] <= goal and prefix.marks[trial].last < goal
    }
    return _running(prefix, grid, unknown, targets)
