"""What groups report at a sync, the plan that all derive from that, and the result for each group."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import combinations
from typing import Any, Literal

from shoal.data.coverage import EMPTY, Coverage
from shoal.distributed.base import Position, SyncPoint
from shoal.distributed.election import elect
from shoal.errors import DivergedError, ShoalError, UsageError
from shoal.fleet.batches.data_check import compare_workers
from shoal.fleet.sync.rounds.messages import Message, ReplicaReport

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
        is_trained: It has made its last step, unless it takes over another group's samples.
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
    is_trained: bool = False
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


def position_of(report: GroupReport, *, independent: bool) -> Position:
    """Return a position that is behind if the group is new or missed an update of shared state."""
    if report.is_new:
        return Position(-1, "")
    return Position(0, "groups") if independent else Position(report.syncs, report.history)


def _trained_apart(one: GroupReport, other: GroupReport) -> bool:
    # A stalled representative can arrive together with its successor. Their last steps share a member.
    if one.group == other.group:
        return set(one.members).isdisjoint(other.members)
    return bool(one.trained) and one.trained - other.trained != one.trained


class InterGroupPlan:
    """The decisions of one attempt at a sync.

    Attributes:
        joiners: The representatives whose groups take another group's state.
        position: That of the state which the joiners load.
        is_split: Whether two groups, or two parts of one, have trained the same samples apart.
        is_duplicate: Whether this is the lesser part of a group that a partition has split.
        has_round: Whether the sync rule acts.
        is_last: Whether all groups have ended.
    """

    def __init__(self, sync_point: SyncPoint, *, independent: bool = False) -> None:
        reports = GroupReport.read_all(sync_point)
        self.sync_point = sync_point
        self.reports = reports
        self._replicas = ReplicaReport.read_all(sync_point)
        positions = {n: position_of(one, independent=independent) for n, one in reports.items()}
        verdict = elect(positions)
        self.joiners = frozenset(verdict.sources)
        first = positions[verdict.owner]
        self.position = Position(max(0, first.commits), first.lineage)
        ranked = sorted(reports, key=lambda name: (name not in self.joiners, reports[name].step))
        chosen = {reports[name].group: name for name in ranked}
        membership = sync_point.membership
        self.is_duplicate = membership.names[membership.ranks[0]] not in chosen.values()
        # A joiner's weights are dropped, and with them anything that it has trained twice.
        known = {name: one for name, one in reports.items() if name not in self.joiners}
        self.is_split = any(_trained_apart(*pair) for pair in combinations(known.values(), 2))
        # A group that only ends its epoch is in the middle of a period. The round waits for the rest.
        surviving = Coverage.union(self._replicas[name].held for name in known)
        is_early = any(
            one.operation == "epoch" and not one.is_waiting(surviving) for one in known.values()
        )
        self.has_round = not is_early and any(one.operation == "round" for one in known.values())
        self.is_last = all(one.operation == "end" for one in reports.values())

    @property
    def waits_for_more(self) -> bool:
        """Whether to retry because an awaited group is missing at the start or at an end."""
        reports = self.reports.values()
        present = {one.group for one in reports}
        waiting = [one for one in reports if not present.issuperset(one.awaited)]
        if not any(one.entered for one in reports):
            return bool(waiting) and all(one.awaited for one in reports)
        return any(self.is_last or one.operation == "epoch" for one in waiting)

    @property
    def unfrozen(self) -> list[int]:
        """The parameters that any group has unfrozen, if the groups differ in that."""
        masks = {int(one.unfrozen, 16) for one in self._replicas.values()}
        if len(masks) == 1 or len({one.size for one in self._replicas.values()}) > 1:
            return []  # the exchange reports models that differed from the start
        return [i for i in range(max(masks).bit_length()) if any(m >> i & 1 for m in masks)]

    @property
    def key(self) -> str:
        """A unique name for this sync."""
        count = sum(one.attempts for one in self.reports.values())
        return f"{self.sync_point.membership.token}.{count}"

    def check_data(self) -> None:
        """Raise UsageError if the groups have different data sets."""
        reports = self.reports.values()
        compare_workers({f"group {one.group}": one.data_fingerprint for one in reports})
