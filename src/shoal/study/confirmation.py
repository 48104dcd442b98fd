"""Rerun winning settings with fresh seeds to correct for the winner's curse.

S is a minimum over trials, so it includes the winner's luck. S_conf, the median over fresh seeds,
predicts a later run better; it measured 1.27 to 1.49 times S. Reports show both, and time
predictions use S_conf.

Source: Shallue et al. 2019 report only S.
"""

from __future__ import annotations

import math
import statistics
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from shoal.errors import UsageError
from shoal.study.trials.records import (
    Curve,
    Evaluation,
    Goal,
    Outcome,
    Trial,
    easiest_first,
    hardest,
)

DEFAULT_CONFIRM_SEEDS = 10
MAX_STEPS_FACTOR = 10.0
"""A seed stops at this multiple of S."""


@dataclass(frozen=True, kw_only=True)
class WinningTrial:
    """The trial that won ``goals``, and its steps to the hardest of them."""

    trial: Trial
    steps: int
    goals: Sequence[Goal]


class ConfirmationScheduler:
    """Schedule fresh seeds for each winner until they reach its hardest goal.

    Winner k has the trial ids from k * seeds to (k + 1) * seeds - 1.

    Raises:
        UsageError: ``seeds`` is below 1 or the grid is empty.
    """

    def __init__(self, winners: Sequence[WinningTrial], *, seeds: int, grid: Sequence[int]) -> None:
        if seeds < 1:
            raise UsageError(f"A confirmation needs at least 1 seed, got {seeds}.")
        if not grid:
            raise UsageError("The grid is empty. It must contain at least step 0.")
        self._winners = list(winners)
        self._hardest = [hardest(winner.goals) for winner in winners for _ in range(seeds)]
        self._seeds = seeds
        self._grid = list(grid)
        self._curves = [Curve() for _ in self._hardest]

    @property
    def finished(self) -> bool:
        """Whether every seed has reached its goal, diverged or run out of steps."""
        return not self.wanted()

    def wanted(self) -> Mapping[int, int]:
        """Return the next grid point of each unfinished seed."""
        return {
            number: self._grid[bisect_right(self._grid, curve.step)]
            for number, curve in enumerate(self._curves)
            if self._is_open(curve, self._hardest[number])
        }

    def add(self, trial: int, evaluation: Evaluation) -> None:
        """Record a seed's next evaluation."""
        self._curves[trial].evaluations.append(evaluation)

    def forget(self, trial: int) -> None:
        """Restart a seed from step 0."""
        self._curves[trial] = Curve()

    def outcome(self, trial: int) -> Outcome:
        """Return the outcome of a seed."""
        curve = self._curves[trial]
        if curve.crossing(self._hardest[trial]) is not None:
            return Outcome.REACHED
        return Outcome.DIVERGED if curve.diverged_at is not None else Outcome.NOT_REACHED

    def summary(self) -> dict[str, Any]:
        """Return each goal's winning address, per-seed steps and S_conf, easiest goal first."""
        places = {goal: place for place, w in enumerate(self._winners) for goal in w.goals}
        goals: list[dict[str, Any]] = []
        for goal in easiest_first(list(places)):
            first = places[goal] * self._seeds
            steps = [curve.crossing(goal) for curve in self._curves[first : first + self._seeds]]
            goals.append(
                {
                    "metric": goal.metric,
                    "value": goal.value,
                    "setting": self._winners[places[goal]].trial.address,
                    "steps_of_seeds": steps,
                    "steps_confirmed": median_with_misses(steps),
                }
            )
        return {"state": "done", "seeds": self._seeds, "end": self._grid[-1], "goals": goals}

    def _is_open(self, curve: Curve, goal: Goal) -> bool:
        if not curve.evaluations:
            return True
        last = curve.evaluations[-1]
        if last.diverged or last.step >= self._grid[-1]:
            return False
        measured = last.metrics.get(goal.metric)
        return measured is None or not goal.is_met_by(measured)


def median_with_misses(steps: Sequence[int | None]) -> float | None:
    """Return the median with None counted as infinite, or None if the median is infinite.

    Example:
        >>> median_with_misses([30, 10, None])
        30.0
        >>> median_with_misses([30, 10, None, None]) is None
        True
    """
    median = statistics.median(math.inf if step is None else float(step) for step in steps)
    return median if math.isfinite(median) else None
