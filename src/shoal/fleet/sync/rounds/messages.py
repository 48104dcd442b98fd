"""The messages that workers exchange under a sync rule.

A sync point all-gathers one JSON object per worker, in which each part of the worker writes its own
fields. Every member receives every object, so fields that have their default value are left out.

All members derive the same decisions from the reports, through :class:`Quorum`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, fields
from functools import cached_property
from typing import Any, Self

from shoal.data.coverage import EMPTY, Coverage
from shoal.distributed.base import Membership, SyncPoint
from shoal.errors import DivergedError, UsageError
from shoal.fleet.batches.data_check import compare_workers
from shoal.fleet.step.checksum import DATA_MISMATCH

_CALLS = {"train": "trains", "output": "evaluates", "end": "has ended its epochs"}


@dataclass(frozen=True, kw_only=True)
class Message:
    """A record whose fields all have defaults, and are JSON values, tuples of them or coverages."""

    def encode(self) -> dict[str, object]:
        """Return the fields that differ from their defaults, as JSON values."""
        return {
            field.name: value.encode() if isinstance(value, Coverage) else value
            for field in fields(self)
            if (value := getattr(self, field.name)) != field.default
        }

    @classmethod
    def decode(cls, values: Mapping[str, Any]) -> Self:
        """Read this class's fields from a JSON object, which may hold those of other messages too."""
        found: dict[str, Any] = {}
        for field in fields(cls):
            if (value := values.get(field.name)) is None:
                continue
            if isinstance(field.default, Coverage):
                value = Coverage.decode(value)
            found[field.name] = tuple(value) if isinstance(value, list) else value
        return cls(**found)

    @classmethod
    def read_all(cls, sync_point: SyncPoint) -> dict[str, Self]:
        """Return each member's message, in rank order."""
        return {name: cls.decode(sync_point.notes[name]) for name in sync_point.membership.names}


@dataclass(frozen=True, kw_only=True)
class ReplicaReport(Message):
    """What a round needs to know about one replica, which is a worker's or a group's.

    Attributes:
        coverage: The positions that its weights account for.
        prepared: Under a rule that overlaps, those of them that its message for this round accounts for.
        early: The key of the transfer by which it has already sent that message.
        score: Its score, or None if the rule uses none.
        noise: How far the noise of its training loss may move that score, or None if it cannot tell.
        since: Its steps since the last round.
        choice: The settings that it has chosen for ``--sync``, as ``RuleChoice`` encodes them.
        has_ended: Whether its training is over, unless a failure frees more samples.
        ends_run: Whether the training of all replicas ends at this sync point.
        lr: The learning rate of its last step.
        address: ``HOST:PORT`` of its weight server.
        server_version: The pushes in its copy of the parameter server, or -1 without one.
        server_coverage: The positions that this copy accounts for.
        buffers: The names of its optimizer's buffers, if the rule exchanges momentum.
        size: Its trainable numbers at ``shoal.init``.
        unfrozen: A hexadecimal bit mask of the parameters that it has unfrozen since.
    """

    coverage: Coverage = EMPTY
    prepared: Coverage = EMPTY
    early: str = ""
    score: float | None = None
    noise: float | None = None
    since: int = 0
    choice: str = ""
    has_ended: bool = False
    ends_run: bool = False
    lr: float | None = None
    address: str = ""
    server_version: int = -1
    server_coverage: Coverage = EMPTY
    buffers: tuple[str, ...] = ()
    size: int = 0
    unfrozen: str = "0"

    @property
    def held(self) -> Coverage:
        """The positions that would be lost with this worker, unless another has them too."""
        return self.coverage | self.server_coverage


@dataclass(frozen=True, kw_only=True)
class WorkerReport(Message):
    """Where a worker is in its loop, and what it asks of a sync point.

    Attributes:
        kind: The :data:`~shoal.fleet.session.Collective` that it came for.
        lineage: Identifies the sync points that it has committed. A joiner's differs from the fleet's.
        step: Its optimizer steps.
        in_step: Whether it came from inside the user's loop body.
        is_leaving: Whether it has left the loop. The launcher's requests are in ``SyncPoint.leaving``.
        is_early: Whether a stop or a leave has cut its period short.
        stop: The :class:`~shoal.fleet.state.progress.StopPoint` that it asks for.
        evaluates: The output model that it wants.
        reduces: Whether it brings gradients, which are those of the positions ``reducing``.
        checkpoint_due: Whether it wants to write a checkpoint.
        diverged: Whether none of its losses since the last sync point was finite.
        is_stale: Whether it has missed a run of the loop body.
        has_loop_state: Whether that matters, because the body changes registered objects.
        accumulation: In a plain loop, the batches of an update. Otherwise 0.
        data_label, data_checksum: What it last read. Equal labels must have equal checksums.
        data_fingerprint: That of its data set, until the first sync point after a step.
        drawn, returned: Under ``lost="discard"``, positions that some worker may have drawn, and those
            of them that this worker has not. ``drawn`` also has those whose updates were not finite.
    """

    kind: str = "open"
    lineage: str | None = None
    step: int = 0
    in_step: bool = False
    is_leaving: bool = False
    is_early: bool = False
    stop: int = 0
    evaluates: str = ""
    reduces: bool = False
    reducing: Coverage = EMPTY
    checkpoint_due: bool = False
    diverged: bool = False
    is_stale: bool = False
    has_loop_state: bool = False
    accumulation: int = 0
    data_label: str = ""
    data_checksum: int = 0
    data_fingerprint: str = ""
    drawn: Coverage = EMPTY
    returned: Coverage = EMPTY


@dataclass(frozen=True, kw_only=True)
class ServerReport(Message):
    """A worker's view of the asynchronous parameter server.

    Attributes:
        is_primary: Whether it hosts the server.
        term: The sync points at which it has agreed on a primary.
        known_version: The newest version that it has heard of.
        replaced_by: The number of the worker whose copy replaces a lost server, until the pushes that
            the copy lacks have been resent.
        lost_version: The newest version that any worker had heard of at that loss.
    """

    is_primary: bool = False
    term: int = 0
    known_version: int = 0
    replaced_by: int | None = None
    lost_version: int = 0


@dataclass(frozen=True, kw_only=True)
class LeaderStatus(Message):
    """What a worker posts to the supervisor in each background round of a leader rule.

    Attributes:
        score: Its score, or None before its first round.
        key: The snapshot that has this score, if it has published one at ``address``.
        steps: Its optimizer steps.
        noise: See :class:`ReplicaReport`.
    """

    score: float | None = None
    key: str = ""
    address: str = ""
    steps: int = 0
    noise: float | None = None


@dataclass(frozen=True)
class Quorum:
    """One attempt at a sync point.

    Attributes:
        lineage: The fleet's lineage, after any healing.
    """

    sync_point: SyncPoint
    lineage: str

    @property
    def membership(self) -> Membership:
        return self.sync_point.membership

    @property
    def me(self) -> str:
        """This worker's name."""
        return self.membership.names[self.membership.ranks[0]]

    @cached_property
    def reports(self) -> dict[str, WorkerReport]:
        """Every member's report. A joiner wrote its own before it loaded the fleet's state."""
        return WorkerReport.read_all(self.sync_point)

    @cached_property
    def known(self) -> dict[str, WorkerReport]:
        """The reports of the members that arrived with the fleet's state."""
        return {name: one for name, one in self.reports.items() if one.lineage == self.lineage}

    @cached_property
    def joiners(self) -> frozenset[str]:
        """The members that have just loaded a state. At a start or a resume, that is all of them."""
        return frozenset(self.reports.keys() - self.known.keys())

    @cached_property
    def staying(self) -> list[str]:
        """The members that train on after this sync point, in rank order."""
        return [name for name in self.membership.names if name not in self.sync_point.leaving]

    @property
    def is_checkpoint_due(self) -> bool:
        """Whether rank 0 wants to write a checkpoint."""
        return self.reports[self.membership.names[0]].checkpoint_due

    @property
    def reduces(self) -> bool:
        """Whether a member has come from the middle of a step, with gradients."""
        return any(one.reduces for one in self.known.values())

    @property
    def is_step_cancelled(self) -> bool:
        """Whether a worker with a lease came to stop or to leave instead of bringing gradients."""
        return any(one.stop or one.is_leaving for one in self.known.values())

    @property
    def is_in_lockstep(self) -> bool:
        """Whether every member came from inside the same step."""
        changed = self.joiners or self.sync_point.leaving
        same_step = len({one.step for one in self.known.values()}) == 1
        return not changed and same_step and all(one.in_step for one in self.known.values())

    def check(self, *, step: int) -> None:
        """Raise UsageError if workers with the same state made different calls or read different data."""
        calls = {one.kind: name for name, one in self.known.items() if one.kind != "open"}
        if len(calls) > 1:
            description = " and ".join(f"{name} {_CALLS[kind]}" for kind, name in calls.items())
            raise UsageError(
                f"Workers made different calls: {description}. Call fleet.evaluate and fleet.predict on all "
                "of them, not inside `if fleet.is_primary`."
            )
        compare_workers({name: one.data_fingerprint for name, one in self.reports.items()})
        read = {(one.data_label, one.data_checksum) for one in self.known.values()}
        if len(read) > len({label for label, _ in read}):
            raise UsageError(DATA_MISMATCH.format(step=step))

    def check_losses(self, *, step: int) -> None:
        """Raise DivergedError if no worker has had a finite loss since the last sync point."""
        if self.known and all(one.diverged for one in self.known.values()):
            raise DivergedError(
                f"The loss is not finite at step {step} on all {len(self.known)} workers, in all steps "
                "since the last sync point. The last good checkpoint is kept. Resume from it with a "
                "longer warmup, or a smaller lr and keep_lr=False."
            )
