"""Sync with other groups on behalf of one group.

The representative waits for slower groups in a thread, so that its own group can keep handling membership
changes. The result is staged and then broadcast within the group.

An inter-group sync is a sync point whose members are the representatives. Each sends a ``GroupReport`` and a
``ReplicaReport``, from which all derive one :class:`~shoal.fleet.sync.groups.messages.InterGroupPlan`.

Invariant: the thread changes nothing of its group's state, which moves only when the members commit the
``OperationResult``. If a representative dies

- before the exchange, the others go on without its group;
- during the exchange, they discard what they have staged and repeat the sync;
- after it, its group never gets the result, while the others may have merged its weights. That group's
  count of syncs is then behind, and under an averaging rule it takes the others' state, and coverage, at
  the next sync. Under a leader rule it keeps its own.

A background round has no sync point. It posts the group's score and coverage to the supervisor, and applies
a finished download (:mod:`shoal.fleet.sync.rounds.async_leader`).
"""

from __future__ import annotations

import contextlib
import threading
import time
import traceback
from collections.abc import Sequence
from dataclasses import replace
from math import inf
from typing import Any

from torch import Tensor

from shoal._support.worker_thread import WorkerThread
from shoal.data.coverage import Coverage
from shoal.distributed.base import Position, Tree
from shoal.distributed.control.coordination_client import CoordinationClient
from shoal.distributed.elastic.timeouts import ElasticTimeouts
from shoal.distributed.elastic.world import ElasticWorld
from shoal.distributed.socket_meter import SocketMeter
from shoal.distributed.transfer.client import BackgroundFetcher
from shoal.errors import ExchangeFailed, ResumableStop, ShoalError
from shoal.fleet.state.progress import extend_lineage
from shoal.fleet.state.weights import unwrap_compiled
from shoal.fleet.sync.groups.broadcast import serialize_result
from shoal.fleet.sync.groups.driver import GroupSyncDriver, StagedAuxiliaryView
from shoal.fleet.sync.groups.link import GroupLink, InterGroupLink, group_number
from shoal.fleet.sync.groups.messages import (
    ERRORS,
    GroupReport,
    InterGroupPlan,
    OperationResult,
    position_of,
)
from shoal.fleet.sync.groups.worker_state import GROUP_STATE, GroupWorkerState
from shoal.fleet.sync.rounds.async_leader import AsyncLeaderFollower
from shoal.fleet.sync.rounds.collectives import MessageGather
from shoal.fleet.sync.rounds.events import list_own_rows
from shoal.fleet.sync.rounds.exchange import FleetExchange
from shoal.fleet.sync.rounds.flat import SnapshotAuxiliaryView, SnapshotWeights, StagedWeights
from shoal.fleet.sync.rounds.leader import broadcast_leader, load_leader
from shoal.fleet.sync.rounds.output_model import build_output_model, list_outputs
from shoal.fleet.sync.rounds.transport import BroadcastTransport, HttpTransport
from shoal.sync.base import Event

START_SECONDS = 60.0
"""How long groups wait for each other before the first step."""

# Wait for a slow group as long as it lives. The supervisor kills workers that hang.
_TIMEOUT_SECONDS = 3600.0
# How long a sync waits for a group that has workers and is not connected, if either has ended.
_REGROUP_SECONDS = 25.0
_RETRY_SECONDS = 0.1


class GroupStateHolder:
    """Presents a whole group as one replica to the inter-group world."""

    def __init__(self, worker_state: GroupWorkerState, *, independent: bool) -> None:
        self._worker_state = worker_state
        self.independent = independent
        self.report = GroupReport()
        self.tree: dict[str, Any] | None = None

    def position(self) -> Position:
        """Return the position of the group's latest report."""
        return position_of(self.report, independent=self.independent)

    def bootstrap(self, *, lineage: str = "", seed: int | None = None) -> None:
        """Do nothing, because the group has already initialized itself."""

    def snapshot(self) -> dict[str, Tree]:
        """Return the state for a joining group."""
        return self._worker_state.snapshot()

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
        sent: BroadcastTransport,
    ) -> None:
        self.link = InterGroupLink(link, number)
        timing = ElasticTimeouts(patience_seconds=_TIMEOUT_SECONDS)
        timing = timing.with_options(link.state.timeouts)
        self.world = ElasticWorld(self.link, timing=timing, device=device)
        # The group's own communicator uses this GPU, and two active ones can deadlock.
        self.world.reduce_on_host()
        self.world.reduce_over_sockets()
        self.world.attach(holder)
        self.transport = HttpTransport(
            link.advertise, link.token, idle_seconds=self.world.timing.transfer_idle_seconds
        )
        self.meter = ConnectionMeter(self.world, self.transport, sent)
        self.groups: list[int] = []  # at its last sync
        self.follower: AsyncLeaderFollower | None = None
        self.early: MessageGather | None = None

    def close(self) -> None:
        """Disconnect permanently."""
        self.link.closing = True
        if self.follower is not None:
            self.follower.forget()
            self.follower.close()
        self.world.close()
        self.transport.close()


class PendingOperation:
    """A running inter-group operation for the state ``lineage``. ``blob`` holds its result."""

    def __init__(self, operation: str, lineage: str) -> None:
        self.operation = operation
        self.lineage = lineage
        self.blob: Tensor | None = None
        self._done = threading.Event()

    def wait(self, seconds: float) -> bool:
        """Wait up to ``seconds`` and return whether the result is ready."""
        self._done.wait(seconds)
        return self.blob is not None

    def finish(self, result: OperationResult) -> None:
        """Serialize and publish the result."""
        self.blob = serialize_result(result)
        self._done.set()


class GroupRepresentative:
    """Runs inter-group operations while this worker is rank 0 of its group.

    Args:
        sent: Totals the bytes of all inter-group connections.
        store: The supervisor's store if rounds run in the background, otherwise None.
    """

    def __init__(
        self,
        link: GroupLink,
        rounds: GroupSyncDriver,
        worker_state: GroupWorkerState,
        device: str,
        sent: BroadcastTransport,
        store: CoordinationClient | None = None,
    ) -> None:
        self.link = link
        self.rounds = rounds
        self.worker_state = worker_state
        self.device = device
        self.sent = sent
        self.store = store

        # A group that misses a round has a stale center, so it must take the others' state.
        independent = rounds.rule.capabilities.recovers_nonfinite and rounds.rule.center_at is None
        self._holder = GroupStateHolder(worker_state, independent=independent)
        self._connection: InterGroupConnection | None = None
        self._connections = 0
        self._attempts = 0
        self._surviving = Coverage()
        self._ended: dict[int, bool] = {}  # by group, as of its last report
        self._entered: set[int] = set()  # the groups that did so at the last sync
        self.present: PendingOperation | None = None

    def find_running(self, operation: str, lineage: str) -> PendingOperation | None:
        """Return the running operation, after cancelling one that belongs to an older state."""
        found = self.present
        if found is not None and (found.operation, found.lineage) != (operation, lineage):
            self.close()
        return self.present

    @property
    def has_download(self) -> bool:
        """Whether a background round's download has finished, and awaits a round of the group."""
        follower = self._connection and self._connection.follower
        return follower is not None and follower.has_arrived

    def start(self, report: GroupReport, lineage: str) -> PendingOperation:
        """Start the report's operation in a thread, connecting first if needed."""
        attempt = PendingOperation(report.operation, lineage)
        self.present = attempt
        if self._connection is None:
            self._connections += 1
            self._connection = InterGroupConnection(
                self.link, self._connections, self.device, self._holder, self.sent
            )
        self._holder.report = report
        WorkerThread(
            target=self._run,
            args=(attempt, self._connection, report),
            name="shoal-groups",
            daemon=True,
        ).start()
        return attempt

    def done(self) -> None:
        """Clear the operation once all members have its result."""
        self.present = None

    def close(self) -> None:
        """Disconnect from the other groups. Safe to call twice."""
        connection = self._connection
        self._connection = None
        self.present = None
        if connection is not None:
            connection.close()

    def _run(
        self, attempt: PendingOperation, connection: InterGroupConnection, report: GroupReport
    ) -> None:
        try:
            if report.operation == "round" and self._can_skip_sync(connection):
                result = self._run_background_round(connection)
            else:
                result = self._sync_until_done(connection, report)
        except Exception as error:
            if connection.link.closing:
                return
            # Pass the error on as the result, so that every member raises it.
            kind = next((name for name in ERRORS if isinstance(error, ERRORS[name])), "other")
            text = str(error) if isinstance(error, ShoalError) else traceback.format_exc()
            result = OperationResult(error=(kind, text))
        if not connection.link.closing:
            attempt.finish(result)

    @property
    def _alive(self) -> tuple[int, ...]:
        return tuple(group for group, size in enumerate(self.link.state.group_sizes) if size)

    def _stage(self, connection: InterGroupConnection) -> GroupSyncDriver:
        return self.rounds.stage(
            flat=StagedWeights(self.rounds.flat),
            auxiliary=StagedAuxiliaryView(self.rounds.auxiliary),
            world=connection.world,
            transport=connection.transport,
        )

    def _can_skip_sync(self, connection: InterGroupConnection) -> bool:
        """Whether rounds run in the background, and no other group needs this one at a sync."""
        if self.store is None or self.rounds.rule.period is None or not connection.groups:
            return False
        if not self.rounds.is_due:  # a download has arrived in the middle of a period
            return True
        return set(self._alive) == set(connection.groups) and not connection.world.is_awaited()

    def _run_background_round(self, connection: InterGroupConnection) -> OperationResult:
        """Apply a download that has arrived, and post the score if the period is over."""
        own = self._stage(connection)
        store = self.store
        transport = connection.transport
        assert store is not None
        if (follower := connection.follower) is None:
            idle_seconds = connection.world.timing.transfer_idle_seconds
            fetcher = BackgroundFetcher(self.link.token, idle_seconds=idle_seconds)
            follower = AsyncLeaderFollower(
                own, store, transport.server, fetcher, self.link.name, transport.count
            )
            connection.follower = follower
        own.traffic.nodes |= follower.rounds.traffic.nodes  # of the round that began a download
        follower.rounds = own
        before = dict(own.traffic.payload_bytes)
        lock = self.worker_state.lock if own.verifies else contextlib.nullcontext()
        with lock, own.totals.counting_bytes(own.traffic):
            events = follower.apply_arrived()
            if own.is_due:
                store.record_trained(own.coverage - self._surviving)
                events += follower.run_round()
                own.totals.count += 1
        own.coverage |= store.trained
        connection.meter.look()
        rows = list_own_rows(events, follower.names)
        return replace(self._outcome(own, None, before), events=rows)

    def _list_awaited(self, report: GroupReport, waited_seconds: float) -> tuple[int, ...]:
        """Return the groups to wait for. The quorum itself waits only for connected ones."""
        if report.operation == "entry":
            return self._alive if waited_seconds < START_SECONDS else ()
        if report.operation == "round":
            return ()
        if waited_seconds < _REGROUP_SECONDS:
            # The supervisor may not have heard yet that a group got the state at the last sync.
            return tuple(
                sorted({*self.link.state.trained_groups, *self._entered.intersection(self._alive)})
            )
        if report.operation == "end" or waited_seconds >= _TIMEOUT_SECONDS:
            return ()
        # Such a group may be training its samples, however slowly. If it is dead, hung or cut off, the
        # supervisor takes it off the list. One that has left its loop stays listed until it exits.
        return tuple(
            group for group in self.link.state.trained_groups if not self._ended.get(group)
        )

    def _sync_until_done(
        self, connection: InterGroupConnection, report: GroupReport
    ) -> OperationResult:
        missing_since = inf
        while True:
            self._attempts += 1
            awaited = self._list_awaited(report, time.monotonic() - missing_since)
            report = replace(report, alive=self._alive, awaited=awaited, attempts=self._attempts)
            try:
                result = self._try_sync(connection, report)
            except ExchangeFailed:
                connection.world.finish_step(None)
                continue
            except ResumableStop:
                if connection.link.closing:
                    raise
                continue
            connection.meter.look()
            if result is not None:
                return result
            missing_since = min(missing_since, time.monotonic())
            time.sleep(_RETRY_SECONDS)

    def _try_sync(
        self, connection: InterGroupConnection, report: GroupReport
    ) -> OperationResult | None:
        """Attend one sync point. None means retry."""
        own = self._stage(connection)
        self._holder.tree = None
        if self.store is not None and connection.groups:
            own.coverage |= self.store.trained  # of the snapshots that this group may download
        own.early = connection.early
        worker_state = own.report(
            has_ended=report.is_trained or report.ended, ends_run=report.stopped
        )
        if report.is_new and self.rounds.rule.capabilities.replaces_nonfinite:
            worker_state = replace(worker_state, score=inf)
        sync_point = connection.world.start_sync_point(worker_state.encode() | report.encode())
        plan = InterGroupPlan(sync_point, independent=self._holder.independent)
        plan.check_data()
        is_ready = not (plan.waits_for_more or plan.unfrozen)
        result = self._execute(plan, connection, report, own) if is_ready else None
        connection.world.finish_sync_point()
        if not set(own.flat.indices).issuperset(plan.unfrozen):
            return OperationResult(unfrozen=plan.unfrozen)
        if result is not None:
            connection.groups = [one.group for one in plan.reports.values()]
            self._surviving = Coverage.decode(result.surviving)
            self._ended |= {one.group: one.ended for one in plan.reports.values()}
            self._entered = {one.group for one in plan.reports.values() if not one.entered}
            if self.store is not None:
                self.store.begin_period(plan.key)
        return result

    def _execute(
        self,
        plan: InterGroupPlan,
        connection: InterGroupConnection,
        report: GroupReport,
        own: GroupSyncDriver,
    ) -> OperationResult:
        rule = self.rounds.rule
        tree = self._holder.tree
        membership = plan.sync_point.membership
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
        with self.worker_state.lock if own.verifies else contextlib.nullcontext():
            if plan.has_round:
                own.early = connection.early
                events = own.round(exchange)
                connection.early = own.early
            elif (
                joiners
                and not plan.is_last
                and len(exchange.known) > 1
                and rule.capabilities.replaces_nonfinite
            ):
                # The group that the joiners have copied may be a bad one.
                leader = broadcast_leader(own, exchange, step=report.step)
                exchange.confirm()
                if tree is not None:
                    load_leader(own, leader)
            elif plan.is_last and report.step:
                served = self._served(own, exchange, report.step)
        return replace(
            self._outcome(own, tree, before),
            reports=[one.encode() for one in plan.reports.values()],
            surviving=exchange.coverage.encode(),
            is_split=plan.is_split,
            is_last=plan.is_last,
            served=served,
            key=plan.key,
            # A duplicate stays behind, so the next sync replaces its weights instead of merging them.
            syncs=plan.position.commits + (not plan.is_duplicate),
            history=extend_lineage(plan.position.lineage, plan.key),
            events=[_event_row(event, membership.names) for event in events],
        )

    def _served(self, own: GroupSyncDriver, exchange: FleetExchange, step: int) -> dict[str, Any]:
        found: dict[str, Any] = {}
        for which in list_outputs(own.rule):
            model = build_output_model(which, own, exchange, self.worker_state.executor, step).model  # type: ignore[arg-type]
            found[which] = dict(unwrap_compiled(model).state_dict())
        exchange.confirm()
        return found

    def _as_joiner(
        self, tree: dict[str, Any], connection: InterGroupConnection, *, unknown: bool
    ) -> GroupSyncDriver:
        executor = self.worker_state.executor
        flat = self.rounds.flat
        found = self.rounds.stage(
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
    def _outcome(
        own: GroupSyncDriver, tree: dict[str, Any] | None, before: dict[Any, int]
    ) -> OperationResult:
        """Collect what the staged driver has changed. ``before`` holds its earlier payload."""
        flat = own.flat
        auxiliary = own.auxiliary
        payload = {str(link): size for link, size in own.traffic.count_since(before).items()}
        if tree is not None:
            assert isinstance(flat, SnapshotWeights)
            flat.store()
            tree["extra"][GROUP_STATE]["rounds"] = own.state_dict()
            return OperationResult(tree=tree, payload_by_link=payload)
        assert isinstance(flat, StagedWeights) and isinstance(auxiliary, StagedAuxiliaryView)
        after = auxiliary.after
        return OperationResult(
            rounds=own.state_dict(),
            weights=flat.flat if flat.is_written else None,
            auxiliary=after and {name: dict(part) for name, part in vars(after).items()},
            payload_by_link=payload,
        )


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


class ConnectionMeter:
    """Reports one inter-group connection's bytes to the worker's totals."""

    def __init__(
        self, world: ElasticWorld, transport: BroadcastTransport, total: BroadcastTransport
    ) -> None:
        self._sockets = SocketMeter(world, None)
        self._transport = transport
        self._total = total
        self._reported = (0, 0, 0, 0)

    def look(self) -> None:
        """Add the bytes transferred since the last call."""
        transport = self._transport
        socket = transport.socket_sent_bytes + self._sockets.look().total
        now = (transport.sent_bytes, transport.received_bytes, transport.shared_bytes, socket)
        sent, received, shared, more = (a - b for a, b in zip(now, self._reported, strict=True))
        self._reported = now
        self._total.add(sent=sent, received=received, shared=shared, socket=more)
