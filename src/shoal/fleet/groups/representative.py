"""Sync with other groups on behalf of one group.

The representative waits for slower groups in a thread, so that its own group can keep handling membership
changes. The result is staged and then broadcast within the group.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import inf
from typing import Any, Literal

import torch
from torch import Tensor

from shoal.distributed.base import Position, SyncPoint, Tree
from shoal.distributed.elastic.timeouts import ElasticTimeouts
from shoal.distributed.elastic.world import ElasticWorld
from shoal.distributed.election import elect
from shoal.distributed.single import SingleWorld
from shoal.errors import DivergedError, ExchangeFailed, ResumableStop, ShoalError, UsageError
from shoal.fleet.groups.driver import GroupSyncDriver, StagedAuxiliaryView, StagedWeights
from shoal.fleet.groups.link import GroupLink, InterGroupLink, group_number
from shoal.fleet.groups.replica import GROUP_STATE, GroupReplica
from shoal.fleet.progress import extend_lineage
from shoal.fleet.rounds.exchange import FleetExchange
from shoal.fleet.rounds.flat import SnapshotAuxiliaryView, SnapshotWeights
from shoal.fleet.rounds.output_model import build_output_model, list_outputs
from shoal.fleet.rounds.transport import BroadcastTransport, ChainTransport, HttpTransport
from shoal.fleet.socket_meter import SocketMeter
from shoal.fleet.weights import unwrap_compiled
from shoal.sync.base import Event
from shoal.transfer.serialization import encode

InterGroupOp = Literal["entry", "round", "end"]

START_SECONDS = 60.0
"""How long groups wait for each other before the first step."""

# Wait for a slow group as long as it lives. The supervisor kills workers that hang.
_TIMEOUT_SECONDS = 3600.0
# How long a group that reconnects for the final sync waits for the other live groups.
_REGROUP_SECONDS = 25.0
_RETRY_SECONDS = 0.1


@dataclass(frozen=True, kw_only=True)
class GroupProgress:
    """A group's progress, identical on all its members.

    Attributes:
        entered: It has synced with the other groups before.
        ended: It has finished its epochs.
        step: Its optimizer steps.
        cursor: Samples trained from its segment.
        held: Number of inter-group syncs in its state.
        history: A hash that identifies those syncs.
    """

    entered: bool
    ended: bool
    stopped: bool
    step: int
    cursor: int
    held: int
    history: str

    @property
    def is_new(self) -> bool:
        """Whether the group is new and must copy another group's state."""
        return not self.entered and self.step == 0


class GroupStateHolder:
    """Presents a whole group as one replica to the inter-group world."""

    def __init__(self, replica: GroupReplica, *, independent: bool) -> None:
        self._replica, self._independent = replica, independent
        self.group_progress: GroupProgress | None = None
        self.tree: dict[str, Any] | None = None

    def position(self) -> Position:
        """Return a position that is behind if the group is new or missed an update of shared state."""
        at = self.group_progress
        assert at is not None
        if at.is_new:
            return Position(-1, "")
        return Position(0, "groups") if self._independent else Position(at.held, at.history)

    def bootstrap(self) -> None:
        """Do nothing, because the group has already initialized itself."""

    def snapshot(self) -> dict[str, Tree]:
        """Return the state for a joining group."""
        return self._replica.snapshot()

    def restore(self, tree: dict[str, Tree]) -> None:
        """Stage another group's state."""
        self.tree = tree


class InterGroupConnection:
    """A representative's membership in the inter-group world, with its transport."""

    def __init__(
        self,
        link: GroupLink,
        number: int,
        device: str,
        holder: GroupStateHolder,
        sent: InterGroupTraffic,
    ) -> None:
        self.link = InterGroupLink(link, number)
        timing = ElasticTimeouts(patience_seconds=_TIMEOUT_SECONDS)
        timing = timing.with_options(getattr(link, "timeouts", {}))
        self.world = ElasticWorld(self.link, timing=timing, device=device)
        self.world.attach(holder)
        self.transport = HttpTransport(
            link.advertise, link.token, idle_seconds=self.world.timing.transfer_idle_seconds
        )
        self.meter = ConnectionMeter(self.world, self.transport, sent)

    def close(self) -> None:
        """Disconnect permanently."""
        self.link.closing = True
        self.world.close()
        self.transport.close()


class PendingOperation:
    """A running inter-group operation for the state ``lineage``. ``blob`` holds its result."""

    def __init__(self, operation: InterGroupOp, lineage: str) -> None:
        self.operation: InterGroupOp = operation
        self.lineage = lineage
        self.blob: Tensor | None = None
        self._done = threading.Event()

    def wait(self, seconds: float) -> bool:
        """Wait up to ``seconds`` and return whether the result is ready."""
        self._done.wait(seconds)
        return self.blob is not None

    def finish(self, result: dict[str, Any]) -> None:
        """Serialize and publish the result."""
        self.blob = serialize_result(result)
        self._done.set()


def serialize_result(tree: Mapping[str, Any]) -> Tensor:
    """Serialize a state tree into a byte tensor."""
    return torch.frombuffer(bytearray(b"".join(encode(tree).chunks())), dtype=torch.uint8)


class GroupRepresentative:
    """Runs inter-group operations while this worker is rank 0 of its group."""

    def __init__(
        self,
        link: GroupLink,
        rounds: GroupSyncDriver,
        replica: GroupReplica,
        device: str,
        sent: InterGroupTraffic,
    ) -> None:
        self.link, self._sent = link, sent
        self._rounds, self._replica, self._device = rounds, replica, device
        # A group that misses a round has a stale center, so it must take the others' state.
        independent = rounds.rule.capabilities.recovers_nonfinite and rounds.rule.center_at is None
        self._holder = GroupStateHolder(replica, independent=independent)
        self._connection: InterGroupConnection | None = None
        self._connections = 0
        self._regroup_until = -inf
        self._sync_count = 0
        self.present: PendingOperation | None = None

    def find_running(self, operation: InterGroupOp, lineage: str) -> PendingOperation | None:
        """Return the running operation, after cancelling one that belongs to an older state."""
        found = self.present
        if found is not None and (found.operation, found.lineage) != (operation, lineage):
            self.close()
        return self.present

    def start(
        self, operation: InterGroupOp, lineage: str, group_progress: GroupProgress
    ) -> PendingOperation:
        """Start an operation in a thread, connecting first if needed."""
        attempt = self.present = PendingOperation(operation, lineage)
        if self._connection is None:
            self._connections += 1
            self._regroup_until = (
                time.monotonic() + _REGROUP_SECONDS if operation == "end" else -inf
            )
            self._connection = InterGroupConnection(
                self.link, self._connections, self._device, self._holder, self._sent
            )
        self._holder.group_progress = group_progress
        threading.Thread(
            target=self._run,
            args=(attempt, self._connection, group_progress),
            name="shoal-groups",
            daemon=True,
        ).start()
        return attempt

    def done(self) -> None:
        """Clear the operation once all members have its result."""
        self.present = None

    def close(self) -> None:
        """Disconnect from the other groups. Safe to call twice."""
        connection, self._connection, self.present = self._connection, None, None
        if connection is not None:
            connection.close()

    def _run(
        self,
        attempt: PendingOperation,
        connection: InterGroupConnection,
        group_progress: GroupProgress,
    ) -> None:
        try:
            result = self._sync_until_done(attempt.operation, connection, group_progress)
        except Exception as error:
            if connection.link.closing:
                return
            # Pass the error on as the result, so that every member raises it.
            kind = "diverged" if isinstance(error, DivergedError) else "usage"
            if not isinstance(error, DivergedError | UsageError):
                kind = "other"
            text = str(error) if isinstance(error, ShoalError) else f"{error!r}"
            result = {"error": text, "kind": kind}
        if not connection.link.closing:
            attempt.finish(result)

    def _sync_until_done(
        self,
        operation: InterGroupOp,
        connection: InterGroupConnection,
        group_progress: GroupProgress,
    ) -> dict[str, Any]:
        started = time.monotonic()
        while True:
            may_wait = time.monotonic() - started < START_SECONDS
            try:
                result = self._try_sync(operation, connection, group_progress, may_wait=may_wait)
            except ExchangeFailed:
                connection.world.settle(None)
                continue
            except ResumableStop:
                if connection.link.closing:
                    raise
                continue
            connection.meter.look()
            if result is not None:
                return result
            time.sleep(_RETRY_SECONDS)

    def _try_sync(
        self,
        operation: InterGroupOp,
        connection: InterGroupConnection,
        group_progress: GroupProgress,
        *,
        may_wait: bool,
    ) -> dict[str, Any] | None:
        """Attend one sync point. None means retry."""
        own = self._rounds.stage(
            flat=StagedWeights(self._rounds.flat),
            auxiliary=StagedAuxiliaryView(self._rounds.auxiliary),
            world=connection.world,
            transport=connection.transport,
        )
        self._holder.tree = None
        self._sync_count += 1
        note = {
            **own.metadata(),
            "group": self.link.group,
            "operation": operation,
            "starting": not group_progress.entered,
            "at": encode_position(self._holder.position()),
            "cursor": group_progress.cursor,
            "ended": group_progress.ended,
            "stopped": group_progress.stopped,
            "expected": max(1, sum(size > 0 for size in self.link.group_sizes)),
            "patient": may_wait,
            "regrouping": time.monotonic() < self._regroup_until,
            "meetings": self._sync_count,
        }
        if group_progress.is_new and self._rounds.rule.capabilities.replaces_nonfinite:
            note["score"] = inf
        sync_point = connection.world.meet(note)
        plan = InterGroupPlan(sync_point)
        if plan.waits_for_more:
            connection.world.adjourn()
            return None
        tree = self._holder.tree
        result = self._execute(plan, connection, group_progress, own, tree)
        connection.world.adjourn()
        if operation == "end" and not (plan.has_round or plan.is_last):
            return None
        return result

    def _execute(
        self,
        plan: InterGroupPlan,
        connection: InterGroupConnection,
        group_progress: GroupProgress,
        own: GroupSyncDriver,
        tree: dict[str, Any] | None,
    ) -> dict[str, Any]:
        rule = self._rounds.rule
        # With a center, a newcomer may be a stale group whose reported score must be ignored.
        replaces = rule.capabilities.replaces_nonfinite and plan.has_round and not rule.center_at
        if tree is not None:
            own = self._as_joiner(tree, connection, unknown=replaces)
        joiners = plan.joiners
        exchange = own.exchange(plan.sync_point, frozenset() if replaces else joiners, plan.key)
        own.admit(exchange, joiners, is_new=tree is not None)
        events: tuple[Event, ...] = ()
        served: dict[str, Any] = {}
        before = dict(own.traffic.payload_bytes)
        # Verification temporarily loads other weights into the model.
        with self._replica.lock if own.verifies else contextlib.nullcontext():
            if plan.has_round:
                events = own.round(exchange)
            elif plan.is_last and group_progress.step:
                served = self._served(own, exchange, group_progress.step)
        return {
            **self._outcome(own, tree),
            "is_blank": group_progress.is_new,
            "served": served,
            "is_last": plan.is_last,
            "stopped": any(note["stopped"] for note in plan.sync_point.notes.values()),
            "sync_key": plan.key,
            "groups": plan.groups,
            "cursors": plan.merged_cursors,
            # A duplicate stays behind, so the next sync replaces its weights instead of merging them.
            "held": plan.held + (not plan.is_duplicate),
            "history": extend_lineage(
                plan.history, plan.sync_point.membership.token, plan.held + 1
            ),
            "events": [_event_row(event, plan.sync_point.membership.names) for event in events],
            "payload_by_link": {
                link: size - before[link] for link, size in own.traffic.payload_bytes.items()
            },
        }

    def _served(self, own: GroupSyncDriver, exchange: FleetExchange, step: int) -> dict[str, Any]:
        found: dict[str, Any] = {}
        for which in list_outputs(own.rule):
            model = build_output_model(which, own, exchange, self._replica.executor, step).model  # type: ignore[arg-type]
            found[which] = dict(unwrap_compiled(model).state_dict())
        exchange.confirm()
        return found

    def _as_joiner(
        self, tree: dict[str, Any], connection: InterGroupConnection, *, unknown: bool
    ) -> GroupSyncDriver:
        executor, flat = self._replica.executor, self._rounds.flat
        found = self._rounds.stage(
            flat=SnapshotWeights(tree, executor.model, flat, unknown=unknown),
            auxiliary=SnapshotAuxiliaryView(
                tree, executor.model, flat, executor.optimizer, executor.buffers
            ),
            world=connection.world,
            transport=connection.transport,
        )
        found.load_other_group(tree["extra"][GROUP_STATE]["rounds"])
        return found

    @staticmethod
    def _outcome(own: GroupSyncDriver, tree: dict[str, Any] | None) -> dict[str, Any]:
        flat, auxiliary = own.flat, own.auxiliary
        if tree is not None:
            assert isinstance(flat, SnapshotWeights)
            flat.store()
            tree["extra"][GROUP_STATE]["rounds"] = own.state_dict()
            return {"tree": tree}
        assert isinstance(flat, StagedWeights) and isinstance(auxiliary, StagedAuxiliaryView)
        after = auxiliary.after
        aux_state = after and {
            "momentum": dict(after.momentum),
            "statistics": dict(after.statistics),
            "slow_momentum": dict(after.slow_momentum),
        }
        return {
            "x": flat.flat if flat.is_written else None,
            "rounds": own.state_dict(),
            "beside": aux_state,
        }


def _event_row(event: Event, connections: Sequence[str]) -> dict[str, Any]:
    """Serialize an event. The rule's "worker" is a group number, so name that group's representative."""
    row = {key: list(v) if isinstance(v, tuple) else v for key, v in event.values.items()}
    for name in connections:
        if event.values.get("worker") == group_number(name):
            row |= {
                "group": group_number(name),
                "worker": name.partition(".")[2].rpartition(".")[0],
            }
    return {"kind": event.kind, "step": event.step, **row}


def encode_position(position: Position) -> list[object]:
    """Encode a position for sync metadata."""
    return [position.commits, position.lineage]


class InterGroupPlan:
    """What an inter-group sync will do. All representatives derive the same plan from the metadata."""

    def __init__(self, sync_point: SyncPoint) -> None:
        self.sync_point = sync_point
        names, notes = sync_point.membership.names, sync_point.notes
        self._notes: list[Any] = [notes[name] for name in names]
        positions = {
            name: Position(int(note["at"][0]), str(note["at"][1]))
            for name, note in zip(names, self._notes, strict=True)
        }
        verdict = elect(positions)
        self.joiners = frozenset(verdict.sources)
        first = positions[verdict.owner]
        self.held, self.history = max(0, first.commits), first.lineage
        self.groups = [group_number(name) for name in names]
        # A partition can split a group, and both parts then train the same samples until they merge.
        cursors = {name: int(note["cursor"]) for name, note in zip(names, self._notes, strict=True)}
        ranked = sorted(names, key=lambda name: (name not in self.joiners, cursors[name]))
        chosen = {group_number(name): name for name in ranked}
        self.cursors = {group: cursors[name] for group, name in sorted(chosen.items())}
        self.is_duplicate = names[sync_point.membership.ranks[0]] not in chosen.values()
        self.has_round = any(
            note["operation"] == "round"
            for name, note in zip(names, self._notes, strict=True)
            if name not in self.joiners
        )
        self.is_last = not self.has_round and all(
            note["operation"] == "end" for note in self._notes
        )

    @property
    def merged_cursors(self) -> dict[int, int]:
        """The position in each group's segment up to which this sync shares the updates."""
        return self.cursors if self.has_round else {}

    @property
    def waits_for_more(self) -> bool:
        """Whether to retry because groups are missing at the start, or after an early stop."""
        starting = all(note["starting"] for note in self._notes)
        may_wait = all(note["patient"] for note in self._notes)
        wanted = max(int(note["expected"]) for note in self._notes)
        # Groups that stop early disconnect first, so the quorum does not wait for them.
        regrouping = self.is_last and any(note.get("regrouping") for note in self._notes)
        return ((starting and may_wait) or regrouping) and len(self._notes) < wanted

    @property
    def key(self) -> str:
        """A unique name for this sync."""
        count = sum(int(note["meetings"]) for note in self._notes)
        return f"{self.sync_point.membership.token}.{count}"


class InterGroupTraffic(ChainTransport):
    """A placeholder transport that totals the bytes of all inter-group connections."""

    def __init__(self) -> None:
        super().__init__(SingleWorld())
        self._socket_bytes = self._shared_bytes = 0

    @property
    def shared_bytes(self) -> int:
        """Payload received through shared memory."""
        return self._shared_bytes

    @property
    def socket_sent_bytes(self) -> int:
        """Bytes sent for weights and sync points, as counted by the kernel."""
        return self._socket_bytes

    def add(self, *, sent: int, received: int, shared: int, socket: int) -> None:
        """Add a connection's new bytes."""
        self.sent_bytes += sent
        self.received_bytes += received
        self._shared_bytes += shared
        self._socket_bytes += socket


class ConnectionMeter:
    """Reports one inter-group connection's bytes to the worker's totals."""

    def __init__(
        self, world: ElasticWorld, transport: BroadcastTransport, total: InterGroupTraffic
    ) -> None:
        self._sockets, self._transport, self._total = SocketMeter(world, None), transport, total
        self._reported = (0, 0, 0, 0)

    def look(self) -> None:
        """Add the bytes transferred since the last call."""
        transport = self._transport
        socket = transport.socket_sent_bytes + self._sockets.look().total
        now = (transport.sent_bytes, transport.received_bytes, transport.shared_bytes, socket)
        sent, received, shared, more = (a - b for a, b in zip(now, self._reported, strict=True))
        self._reported = now
        self._total.add(sent=sent, received=received, shared=shared, socket=more)
