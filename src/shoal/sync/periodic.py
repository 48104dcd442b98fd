"""What the built-in rules with rounds have in common."""

from __future__ import annotations

from typing import ClassVar

from torch import Tensor

from shoal.scaling.checks import CheckedFields
from shoal.sync.base import CenterPlace, Counters, Outcome, Pull, SyncRule

MOMENTUM_POLICIES = ("keep", "reset", "interpolate")
MEAN_STATISTICS_POLICIES = ("own", "mean", "recompute")
"""The statistics policies of a rule that has no leader."""
SCORES = ("auto", "own", "probe", "held_out")


class PeriodicRule[StateT: Counters](CheckedFields, SyncRule[StateT]):
    """A rule with a round every ``sync_every`` steps. Its fields declare their ranges."""

    sync_every: int
    center_place: ClassVar[CenterPlace | None] = None
    """The value of :attr:`center_at`, unless that depends on the settings."""

    @property
    def period(self) -> int:
        """``sync_every``."""
        return self.sync_every

    @property
    def center_at(self) -> CenterPlace | None:
        """Whether every worker holds the center, or the parameter server does."""
        return self.center_place


def restart_from[StateT: Counters](weights: Tensor, x: Tensor, state: StateT) -> Outcome[StateT]:
    """End a round in which all rows of ``x`` take ``[1, d]`` weights that derive from their mean."""
    pull = Pull(toward="mean", fraction=1.0, rows=tuple(range(len(x))))
    return Outcome(x=weights.repeat(len(x), 1), state=state, pulls=(pull,), is_round=True)
