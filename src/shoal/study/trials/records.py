"""Goals, searches, trials, evaluations and outcomes.

A *study* has one workload and one *curve* per optimizer. A *search* tunes one curve at one global
batch size, and may be repeated. A *trial* is one training run.

Source: Shallue et al. 2019, sections 4.1 and 4.2. The paper calls a search a "study" and a curve a
"workload".
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Literal, NamedTuple

from shoal.errors import UsageError

MAX_TRIALS = 100_000
"""The most trials that one search may ask for."""


class Outcome(StrEnum):
    """How a trial ended."""

    REACHED = "reached"
    """An evaluation was strictly better than the hardest goal."""
    NOT_REACHED = "not_reached"
    """The trial trained to the horizon without reaching the goal."""
    DIVERGED = "diverged"
    """The loss became non-finite or exceeded ten times its initial value."""
    PREEMPTED = "preempted"
    """The trial stopped gracefully and can resume."""
    CRASHED = "crashed"
    """The trial raised an error."""


Bound = Literal["=", ">="]

CONFIRM = -1
"""The repeat number of a confirmation, which reruns a winner with fresh seeds."""


class Measured(NamedTuple):
    """A metric value. ``bound`` is ">=" if the evaluation stopped early with a lower bound."""

    value: float
    bound: Bound = "="


@dataclass(frozen=True, kw_only=True)
class Goal:
    """A metric value that a trial must strictly beat.

    Args:
        metric: ``split/name``, such as ``"val/classification_error"``.

    Raises:
        UsageError: ``value`` is not finite or ``metric`` has no split.
    """

    metric: str
    value: float
    larger_is_better: bool = False

    def __post_init__(self) -> None:
        if not math.isfinite(self.value):
            raise UsageError(f"A goal must be a finite number, got {self.value}.")
        if self.metric.split("/")[0] not in ("train", "val", "test"):
            raise UsageError(
                f"The goal metric {self.metric!r} must start with train/, val/ or test/, as in "
                "val/classification_error."
            )

    def is_met_by(self, measured: Measured) -> bool:
        """Return whether ``measured`` is strictly better. Bounds and NaN never are."""
        if measured.bound != "=" or math.isnan(measured.value):
            return False
        if self.larger_is_better:
            return measured.value > self.value
        return measured.value < self.value

    def is_harder_than(self, other: Goal) -> bool:
        """Return whether this goal is stricter than another on the same metric."""
        if self.larger_is_better:
            return self.value > other.value
        return self.value < other.value

    def describe(self) -> str:
        """Describe the goal in words."""
        if self == TABLE_GOAL:
            return "as given in the table"
        return f"{self.metric} {'above' if self.larger_is_better else 'below'} {self.value:g}"


TABLE_GOAL = Goal(metric="val/steps_to_goal", value=1.0)
"""Stands for the unstated goal of an imported table of steps."""


@dataclass(frozen=True, kw_only=True, order=True)
class SearchKey:
    """Identifies a search within a study. ``repeat`` counts from 0, or is ``CONFIRM``."""

    curve: str
    global_batch: int
    repeat: int

    def __str__(self) -> str:
        end = "confirm" if self.repeat == CONFIRM else f"r{self.repeat}"
        return f"{self.curve}-b{self.global_batch}-{end}"


@dataclass(frozen=True, kw_only=True)
class Trial:
    """One training run of a search.

    Attributes:
        id: Position in the draw order, from 0. The lowest id wins a tie.
        unit: Point in the unit cube, in the order of the space's parameters.
        parameters: Hyperparameter values by name.
        seed: Seeds the initial weights and data order; in [0, 2**63).
        address: Hash of everything that determines the learning curve. It is stable across
            processes and versions.
    """

    search: SearchKey
    id: int
    unit: tuple[float, ...]
    parameters: Mapping[str, float]
    seed: int
    address: str


@dataclass(frozen=True, kw_only=True)
class Evaluation:
    """A trial's metrics, keyed by ``split/name``, after ``step`` optimizer steps."""

    step: int
    metrics: Mapping[str, Measured]
    diverged: bool = False


@dataclass(kw_only=True)
class Curve:
    """The evaluations of one attempt at a trial, in step order."""

    evaluations: list[Evaluation] = field(default_factory=list[Evaluation])

    @property
    def step(self) -> int:
        """The last evaluated step; -1 before the first."""
        return self.evaluations[-1].step if self.evaluations else -1

    @property
    def diverged_at(self) -> int | None:
        """D_i: the first grid step at which the divergence rule fired."""
        return next((e.step for e in self.evaluations if e.diverged), None)

    def crossing(self, goal: Goal) -> int | None:
        """Return C_i(g), the first step that strictly beats ``goal``. It may be 0."""
        for evaluation in self.evaluations:
            measured = evaluation.metrics.get(goal.metric)
            if measured is not None and goal.is_met_by(measured):
                return evaluation.step
        return None


@dataclass(frozen=True, kw_only=True)
class Budget:
    """The budget of every search in a study. Only equal budgets are comparable.

    Args:
        feasible: N, the required number of non-diverged trials, at least 1.
        draws: Maximum trials drawn, at least N. A search that needs more is *short*.
        steps: T, the maximum steps per trial, rounded down to the grid.
        kappa: Trials continue to ``kappa`` times the steps to the hardest goal. 1 suffices for S;
            boundary checks and intervals need 3.
        full: Train every trial to ``steps``.

    Raises:
        UsageError: A value is out of range.
    """

    feasible: int
    draws: int
    steps: int
    kappa: float = 3.0
    full: bool = False

    def __post_init__(self) -> None:
        if self.feasible < 1:
            raise UsageError(f"trials must be at least 1, got {self.feasible}.")
        if self.feasible > MAX_TRIALS:
            raise UsageError(f"trials must be at most {MAX_TRIALS:,}, got {self.feasible:,}.")
        if self.draws < self.feasible:
            raise UsageError(
                f"draw_limit must be at least the number of trials ({self.feasible}), got "
                f"{self.draws}."
            )
        if self.steps < 1:
            raise UsageError(f"max_steps must be at least 1, got {self.steps}.")
        if not (math.isfinite(self.kappa) and self.kappa >= 1):
            raise UsageError(f"kappa must be finite and at least 1, got {self.kappa}.")


def hardest(goals: Sequence[Goal]) -> Goal:
    """Return the goal that implies all the others.

    Raises:
        UsageError: There are no goals, or they differ in metric or direction.
    """
    if not goals:
        raise UsageError("A study needs at least one goal.")
    if len({(g.metric, g.larger_is_better) for g in goals}) > 1:
        raise UsageError("The goals use several metrics or directions. Run one study per metric.")
    return (max if goals[0].larger_is_better else min)(goals, key=lambda goal: goal.value)


def easiest_first(goals: Sequence[Goal]) -> list[Goal]:
    """Sort goals on one metric from easiest to hardest."""
    rises = any(goal.larger_is_better for goal in goals)
    return sorted(goals, key=lambda goal: goal.value if rises else -goal.value)
