"""What groups tell each other at a sync, and what a representative then tells its group."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

from shoal.data.coverage import EMPTY, Coverage
from shoal.errors import DivergedError, ShoalError, UsageError
from shoal.fleet.rounds.messages import Message

InterGroupOp = Literal["entry", "round", "epoch", "end"]
ERRORS = {"diverged": DivergedError, "usage": UsageError, "other": ShoalError}
"""The kinds in ``OperationResult.error``, the most specific first."""


@dataclass(frozen=True, kw_only=True)
class GroupReport(Message):
    """A group's progress, identical on all its members, and its representative's view of the fleet.

    Attributes:
        operation: The :data:`InterGroupOp` that it came for.
        entered: It has synced with the other groups before.
        ended: It has left its loop over the epochs.
        waits: It has finished its part, and stays in the epoch until ``trainable`` is covered.
        trainable: The positions that it could take over: those of its epoch, and of earlier epochs if it
            can read them again.
        trained: The positions that it has trained itself since a sync with all groups.
        members: The workers of its last step.
        data_fingerprint: That of its data set, at the first sync after a step.
        syncs, history: The number of inter-group syncs in its state, and a hash that identifies them.
        alive: The groups that have workers, according to the supervisor.
        awaited: The groups that it will wait for if they are missing.
        attempts: The representative's quorums so far.
    """

    group: int = 0
    operation: str = "round"
    entered: bool = True
    ended: bool = False
    waits: bool = False
    trainable: Coverage = EMPTY
    trained: Coverage = EMPTY
    members: tuple[str, ...] = ()
    data_fingerprint: str = ""
    stopped: bool = False
    step: int = 0
    epoch: int = 0
    syncs: int = 0
    history: str = ""
    alive: tuple[int, ...] = ()
    awaited: tuple[int, ...] = ()
    attempts: int = 0

    @property
    def is_new(self) -> bool:
        """Whether the group is new and must copy another group's state."""
        return not self.entered and self.step == 0

    def is_waiting(self, surviving: Coverage) -> bool:
        """Return whether the group stays in its epoch, given the coverage of all groups."""
        return self.waits and bool(self.trainable - surviving)


@dataclass(frozen=True, kw_only=True)
class OperationResult:
    """The result of an inter-group operation. Its fields form a state tree.

    Attributes:
        error: The kind and message of an error, which every member raises.
        tree: Another group's snapshot, which replaces this group's state.
        rounds, weights, auxiliary: Otherwise the driver's new state, and what it has changed.
        reports: The encoded reports of the groups at the sync. Empty after a background round.
        surviving: The encoded coverage of those groups.
        is_split: Whether two groups, or two parts of one, have trained the same samples apart.
        unfrozen: Parameters that another group exchanges and this one does not. Nothing else has
            happened, and the operation remains due.
        is_last: Whether all groups have ended. ``served`` then holds the output models.
    """

    error: Sequence[str] = ()
    tree: dict[str, Any] | None = None
    rounds: Mapping[str, Any] = field(default_factory=dict[str, Any])
    weights: Any = None
    auxiliary: Mapping[str, Any] | None = None
    reports: Sequence[Mapping[str, Any]] = ()
    surviving: str = ""
    is_split: bool = False
    unfrozen: Sequence[int] = ()
    is_last: bool = False
    served: Mapping[str, Any] = field(default_factory=dict[str, Any])
    key: str = ""
    syncs: int = 0
    history: str = ""
    events: Sequence[dict[str, Any]] = ()
    payload_by_link: Mapping[str, int] = field(default_factory=dict[str, int])
