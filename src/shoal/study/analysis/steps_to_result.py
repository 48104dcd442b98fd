"""Define and compute S, the steps to a result.

Trials i are numbered in draw order. C_i(g) is the first grid step at which trial i is strictly
better than goal g, and D_i is the grid step at which it diverges. Either may be infinite. For N
required feasible trials,

    P_g(h) = the shortest prefix of ids holding N trials without (D_i <= h and D_i <= C_i(g))
    S_g    = min { h on the grid : some i in P_g(h) has C_i(g) <= h and C_i(g) < D_i }

There is no interpolation or smoothing, a trial need not stay below the goal, and the lowest id wins
a tie. P depends only on steps up to h, so S is known without training further.

The code uses a closed form. Trial i enters P at

    e_i = 0 for i < N, else the (i - N + 1)-th smallest D_j over infeasible j < i

and S = min_i max(C_i, e_i). With a limit of ``draws`` trials, P ceases to exist at the (draws - N +
1)-th smallest D of an infeasible trial. A search that gets there is *short*.

Source: Shallue et al. 2019, section 4.2 and the released loader.

Deviates: The paper's feasible trials never diverge within the whole budget. Here they must not have
diverged by S, which permits early stopping. A ``full`` study shows the difference.
"""

from __future__ import annotations

import itertools
import math
from bisect import bisect_left, bisect_right, insort
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from shoal.errors import UsageError
from shoal.study.trials.records import Curve, Goal, Measured

NEVER = math.inf
FEW_STEPS = 20
"""Below this, one step changes S by more than 5 %."""


class GoalStatus(StrEnum):
    """Whether a search reached a goal."""

    REACHED = "reached"
    """S is known and final."""
    NOT_REACHED = "not reached"
    """No feasible trial reached the goal by the horizon, so S is censored."""
    SHORT = "short"
    """Too many trials diverged to find N feasible ones. S is neither known nor bounded."""
    UNFINISHED = "unfinished"
    """The search is still running. S exceeds the last step that all trials have reached."""


class TrialEvents(NamedTuple):
    """A trial's crossing, divergence and last step. ``NEVER`` means it did not happen."""

    crossing: float
    diverged: float
    last: int

    @property
    def is_winner(self) -> bool:
        """Whether the trial reached the goal before any divergence."""
        return self.crossing < self.diverged

    @property
    def is_open(self) -> bool:
        """Whether further training of this trial can change S."""
        return self.crossing == NEVER and self.diverged == NEVER

    @property
    def infeasible_from(self) -> float:
        """The step from which the trial does not count among the N."""
        return self.diverged if self.diverged <= self.crossing else NEVER


@dataclass(frozen=True, kw_only=True)
class StepsToResult:
    """The result of one search for one goal. Optional fields are None unless it was reached.

    Attributes:
        steps: S. The true crossing lies in (previous, steps].
        winner: Lowest id in P(S) that had crossed by S.
        crossing: The winner's crossing. It precedes S if the winner entered P late.
        end: The horizon. For a short or unfinished search, the last step known for all of P, or -1.
        draws: Size of P at S, or at ``end`` if the goal was not reached.
        feasible: Feasible trials among them; N unless the search is short.
        every_second: S on every second grid point, if within the curves.
        confirmed: S if two consecutive points must meet the goal, if within the curves.
        at_crossing: The winner's metrics at its crossing.
    """

    goal: Goal
    reach: GoalStatus
    steps: int | None = None
    previous: int | None = None
    winner: int | None = None
    crossing: int | None = None
    end: int
    draws: int
    feasible: int
    every_second: int | None = None
    confirmed: int | None = None
    at_crossing: Mapping[str, Measured] = field(default_factory=dict)

    @property
    def is_too_coarse(self) -> bool:
        """Whether S is too small to resolve on any grid."""
        return self.steps is not None and self.steps < FEW_STEPS

    @property
    def test_metric(self) -> Measured | None:
        """The goal's metric on the test split at the winner's crossing, if measured."""
        return self.at_crossing.get("test/" + self.goal.metric.split("/", 1)[1])

    @property
    def words(self) -> str:
        """A short description of the result."""
        if self.reach is GoalStatus.REACHED:
            return f"{self.steps} steps"
        if self.reach is GoalStatus.NOT_REACHED:
            return f"not reached, censored at {self.end}"
        if self.reach is GoalStatus.SHORT:
            return f"short: {self.feasible} feasible trials in {self.draws} draws"
        return f"unfinished, not reached by {self.end}"


def extract_events(curve: Curve, goal: Goal, end: float = NEVER) -> TrialEvents:
    """Extract C_i, D_i and the last step from a curve, ignoring events after ``end``."""
    crossing, diverged = curve.crossing(goal), curve.diverged_at
    return TrialEvents(
        NEVER if crossing is None or crossing > end else crossing,
        NEVER if diverged is None or diverged > end else diverged,
        curve.step,
    )


@dataclass(frozen=True, kw_only=True)
class FeasiblePrefix:
    """The closed form of P from the module docstring.

    Attributes:
        marks: One entry per allowed draw. Unstarted trials have ``last == -1``.
        entry: e_i for each draw.
        short_from: The step at which P ceases to exist.
        result: The smallest known max(C_i, e_i).
    """

    marks: Sequence[TrialEvents]
    feasible: int
    entry: Sequence[float]
    short_from: float
    result: float

    @classmethod
    def of(cls, known: Sequence[TrialEvents], feasible: int, draws: int) -> FeasiblePrefix:
        """Compute P from the known trials, with a limit of ``draws``."""
        not_started = [TrialEvents(NEVER, NEVER, -1)] * (draws - len(known))
        trials = [*known[:draws], *not_started]
        infeasible: list[float] = []
        entry: list[float] = []
        result = NEVER
        for place, trial in enumerate(trials):
            needed = place - feasible + 1
            if needed <= 0:
                entry.append(0)
            else:
                entry.append(infeasible[needed - 1] if needed <= len(infeasible) else NEVER)
            if trial.is_winner:
                result = min(result, max(trial.crossing, entry[-1]))
            if trial.infeasible_from < NEVER:
                insort(infeasible, trial.infeasible_from)
        spare = draws - feasible
        return cls(
            marks=trials,
            feasible=feasible,
            entry=entry,
            short_from=infeasible[spare] if spare < len(infeasible) else NEVER,
            result=result,
        )

    def first_unknown(self, grid: Sequence[int]) -> float:
        """Return the first grid step at which P or its crossings depend on further training."""
        return min(
            (
                max(entry, next_grid_point(grid, trial.last))
                for entry, trial in zip(self.entry, self.marks, strict=True)
                if entry < NEVER and trial.is_open
            ),
            default=NEVER,
        )

    def members(self, step: float) -> int:
        """Return the size of P at ``step``, or the draw limit if P does not exist."""
        # Entry steps are non-decreasing in the trial id.
        return bisect_right(self.entry, step)

    def feasible_at(self, step: float) -> int:
        """Count the feasible members of P at ``step``."""
        inside = self.marks[: self.members(step)]
        return sum(trial.infeasible_from > step for trial in inside)

    def winner(self, step: float) -> int:
        """Return the lowest id in P that had crossed by ``step``."""
        return next(
            place
            for place, (entry, trial) in enumerate(zip(self.entry, self.marks, strict=True))
            if entry <= step and trial.is_winner and trial.crossing <= step
        )


def next_grid_point(grid: Sequence[int], step: int) -> float:
    """Return the first grid point after ``step``, or ``NEVER``."""
    place = bisect_right(grid, step)
    return grid[place] if place < len(grid) else NEVER


def previous_grid_point(grid: Sequence[int], step: float) -> int:
    """Return the last grid point before ``step``, or -1."""
    place = bisect_left(grid, step)
    return grid[place - 1] if place else -1


def check_grid(grid: Sequence[int]) -> None:
    """Raise ``UsageError`` unless the grid starts at 0 and strictly increases."""
    rises = all(low < high for low, high in itertools.pairwise(grid))
    if not grid or grid[0] != 0 or not rises:
        raise UsageError(
            f"Expected a grid that starts at step 0 and increases, got {list(grid[:5])}..."
        )


def steps_to_result(
    curves: Sequence[Curve],
    goal: Goal,
    *,
    feasible: int,
    grid: Sequence[int],
    draws: int | None = None,
) -> StepsToResult:
    """Compute S of one search for one goal.

    Args:
        curves: One per trial id; empty for an unstarted trial. A curve that stops early without
            crossing or diverging leaves later steps undecided.
        feasible: N, at least 1.
        grid: Evaluation steps from 0 to the horizon. Later evaluations are ignored.
        draws: The draw limit. Defaults to the number of curves.

    Raises:
        UsageError: The grid is invalid or the counts are inconsistent.
    """
    check_grid(grid)
    limit = len(curves) if draws is None else draws
    if feasible < 1 or limit < feasible or limit < len(curves):
        raise UsageError(
            f"Expected feasible >= 1 and draws >= max(feasible, curves), got feasible={feasible}, "
            f"draws={limit} and {len(curves)} curves."
        )
    end = grid[-1]
    prefix = FeasiblePrefix.of(
        [extract_events(curve, goal, end) for curve in curves], feasible, limit
    )
    unknown = prefix.first_unknown(grid)
    if prefix.result < min(unknown, prefix.short_from):
        return _reached(curves, goal, prefix, grid)
    if prefix.short_from < unknown:
        reach, stop = GoalStatus.SHORT, prefix.short_from
        known = previous_grid_point(grid, stop)
    elif unknown < NEVER:
        reach, known = GoalStatus.UNFINISHED, previous_grid_point(grid, unknown)
        stop = known
    else:
        reach, known, stop = GoalStatus.NOT_REACHED, end, end
    return StepsToResult(
        goal=goal,
        reach=reach,
        end=known,
        draws=prefix.members(stop),
        feasible=prefix.feasible_at(stop),
    )


def _reached(
    curves: Sequence[Curve], goal: Goal, prefix: FeasiblePrefix, grid: Sequence[int]
) -> StepsToResult:
    steps = int(prefix.result)
    winner, count = prefix.winner(steps), prefix.members(steps)
    crossing = int(prefix.marks[winner].crossing)
    metrics = next(e.metrics for e in curves[winner].evaluations if e.step == crossing)
    place = bisect_left(grid, steps)
    entry = prefix.entry[:count]
    met = [_goal_met_by_step(curve, goal) for curve in curves[:count]]
    return StepsToResult(
        goal=goal,
        reach=GoalStatus.REACHED,
        steps=steps,
        previous=grid[place - 1] if place else None,
        winner=winner,
        crossing=crossing,
        end=grid[-1],
        draws=count,
        feasible=prefix.feasible_at(steps),
        every_second=_first(met, entry, grid[::2], consecutive=1),
        confirmed=_first(met, entry, grid, consecutive=2),
        at_crossing=metrics,
    )


def _goal_met_by_step(curve: Curve, goal: Goal) -> dict[int, bool]:
    met: dict[int, bool] = {}
    for evaluation in curve.evaluations:
        if evaluation.diverged:
            break
        measured = evaluation.metrics.get(goal.metric)
        met[evaluation.step] = measured is not None and goal.is_met_by(measured)
    return met


def _first(
    met: Sequence[Mapping[int, bool]],
    entry: Sequence[float],
    grid: Sequence[int],
    *,
    consecutive: int,
) -> int | None:
    """Find the first grid point where a trial in P meets the goal ``consecutive`` times in a row."""
    best = NEVER
    for place, step in enumerate(grid[: len(grid) - consecutive + 1]):
        if step >= best:
            break
        points = grid[place : place + consecutive]
        for values, start in zip(met, entry, strict=True):
            if all(values.get(point, False) for point in points):
                best = min(best, max(step, next_grid_point(grid, math.ceil(start) - 1)))
    return None if best == NEVER else int(best)
