"""What workers and their agents tell the supervisor, and what they are told.

The methods ``on_NAME`` are routes of the control server, so their parameters are the fields of a request.
"""

from __future__ import annotations

from typing import Any

from shoal.errors import UsageError
from shoal.launcher.membership.barriers import StartBarriers
from shoal.launcher.membership.coordination_store import CoordinationStore
from shoal.launcher.membership.inbox import RowInbox
from shoal.launcher.membership.quorums import QuorumService
from shoal.launcher.membership.records import get_number
from shoal.launcher.membership.size import FleetSize
from shoal.launcher.membership.table import WorkerTable


class WorkerRoutes:
    """Writes reports into the table, and answers from it. It runs in the control server's threads.

    Args:
        patience_seconds: How long workers wait while there are fewer than the minimum.
    """

    def __init__(
        self,
        table: WorkerTable,
        *,
        size: FleetSize,
        barriers: StartBarriers,
        quorums: QuorumService,
        store: CoordinationStore,
        events: RowInbox,
        metrics: RowInbox,
        replica_size: int,
        patience_seconds: float,
    ) -> None:
        self._table = table
        self._size = size
        self._barriers = barriers
        self._quorums = quorums
        self._store = store
        self._events = events
        self._metrics = metrics
        self._replica_size = replica_size
        self._patience_seconds = patience_seconds

    def record_connect(self, name: str, pid: int, host: str) -> bool:
        """Record a worker's first request. Return False if the worker is unknown."""
        with self._table.changed:
            member = self._table.get(name)
            if member is None or not member.alive:
                return False
            member.connected_at = self._table.clock()
            member.pid = pid if member.pid is None else member.pid
            member.host = member.host and (host or member.host)
            self._table.notify()
            return True

    def on_heartbeat(self, running: dict[str, bool]) -> dict[str, float]:
        """Record whether each worker of another machine is running, and say when to report again."""
        with self._table.changed:
            for name, is_running in running.items():
                if (member := self._table.get(name)) is not None:
                    member.is_running = bool(is_running)
                    member.heartbeat_at = self._table.clock()
            if not all(running.values()):
                self._quorums.update()
        return {"seconds": self._table.timing.timeouts.heartbeat_seconds}

    def on_announce(self, name: str, knocks: int) -> None:
        """Record a worker's cumulative number of join requests."""
        with self._table.changed:
            member = self._table.get(name)
            if member and knocks > member.join_requests:
                member.join_requests = knocks
                self._table.notify()

    def on_progress(self, name: str, row: dict[str, object], age_seconds: float) -> None:
        with self._table.changed:
            member = self._table.get(name)
            if member is None:
                return
            now = self._table.clock()
            committed_before = member.commits > 0
            is_step_known = "step" in member.row or not committed_before
            if is_step_known and row.get("step") != member.row.get("step"):
                member.advanced_at = now - age_seconds
            if row.get("progress") != member.row.get("progress"):
                member.progressed_at = now
            if row.get("output_bytes") != member.row.get("output_bytes"):
                member.printed_at = now
            if (
                self._table.state.finished
                and committed_before
                and get_number(row, "commits", 0) <= 0
            ):
                row = {**row, "commits": member.commits}  # Keep what finish() has noted.
            member.reported_at = now
            member.row = row
            if (
                self._table.state.final_step is not None
                and get_number(row, "step", 0) > self._table.state.final_step
            ):
                self._table.state.final_step = None  # The script trains on in another loop.
            member.phase_started_at = now - age_seconds - get_number(row, "phase_seconds", 0.0)
            if member.commits > 0:
                self._table.state.ever_committed = True
                if not committed_before:
                    member.first_step = get_number(row, "step", 0)
                    member.first_commits = member.commits
                    self._table.notify()
            if self._table.timing.report_triggers != (None, None):
                self._table.wake()

    def on_bye(self, name: str) -> None:
        """Record that a worker closed its client and will send no more heartbeats."""
        with self._table.changed:
            member = self._table.get(name)
            if member is not None:
                member.closed = True
                self._store.record_disconnect(name)
                self._table.notify()

    def on_event(self, name: str, first: int, rows: list[dict[str, object]]) -> None:
        if self._table.get(name) is not None:
            self._receive(self._events, name, first, rows)

    def on_metrics(self, name: str, first: int, rows: list[dict[str, object]]) -> dict[str, int]:
        """Queue a remote worker's metrics, and return the next row's number. Local ones write their own."""
        member = self._table.get(name)
        if member is None or not member.host:
            raise UsageError("Only remote workers can forward metrics.")
        return {"next": self._receive(self._metrics, name, first, rows)}

    def _receive(self, inbox: RowInbox, name: str, first: int, rows: list[dict[str, Any]]) -> int:
        with self._table.changed:
            if self._table.state.is_closed:
                raise UsageError("This supervisor has closed its journals.")
            self._table.wake()
            return inbox.receive(name, first, rows)

    def remote_orders(self, names: list[str], host: str = "") -> tuple[list[str], list[str]]:
        """Return which of these remote workers their agent must kill, and which terminate."""
        with self._table.changed:
            # A name that the previous supervisor issued at its very end may have been issued again.
            members = [m for m in self._table.alive() if m.name in names and host in ("", m.host)]
            for member in members:
                if member.is_unclaimed and member.reported_at is not None:
                    member.reported_at = self._table.clock()  # Its silence counts only from now.
                member.agent_polled_at = self._table.clock()
            # A worker that was presumed dead has lost its samples and cannot continue.
            kill = sorted({*names} - {m.name for m in members if m.killed is None})
            return kill, [
                m.name for m in members if m.cancelled_before_connect and m.killed is None
            ]

    def set_report_triggers(self, step: float | None, samples: float | None) -> None:
        """Set the step and sample count at which workers must report immediately."""
        with self._table.changed:
            if (step, samples) != self._table.timing.report_triggers:
                self._table.timing.report_triggers = (step, samples)
                self._table.notify()

    def state_for(self, name: str) -> dict[str, object]:
        """Return the state that a worker's ``SupervisorClient`` caches."""
        with self._table.changed:
            member = self._table.get(name)
            all_others = [m for m in self._table.members() if m.name != name]
            group = None if member is None else member.group
            others = [m for m in all_others if m.group == group]
            # A joiner on a machine without the checkpoints must not start the run by itself.
            is_restarting = bool(member and member.host) and self._table.state.ever_committed
            is_awaited = self._table.state.finished or self._barriers.holds_start
            is_awaited = is_awaited or (is_restarting and not self._barriers.try_open(group or 0))
            return {
                "version": self._table.version,
                "joins": self._table.count_forgotten_joins(group)
                + sum(m.join_requests for m in others),
                "trained": is_awaited or any(self._table.is_trained(m) for m in others),
                "trained_workers": sum(m.is_training for m in others),
                "leave": member is None or member.leave_requested_at is not None,
                "stopping": self._table.state.stopping,
                "turned_back": self._table.is_unneeded(name),  # for worker_main.py
                "mark_step": self._table.timing.report_triggers[0],
                "mark_samples": self._table.timing.report_triggers[1],
                "shard": member.shard if member else 0,
                "replica_size": self._replica_size,
                "group": group or 0,
                "group_sizes": self._table.sizes(),
                "trained_groups": sorted(
                    {m.group or 0 for m in self._table.active() if m.commits > 0 and not m.closed}
                ),
                "fleet_trained": is_awaited or any(self._table.is_trained(m) for m in all_others),
                # Groups have no minimum. The supervisor enforces the fleet's.
                "min_workers": self._size.count_required() if self._table.groups is None else 1,
                "awaits_rank_zero": self._table.state.awaits_rank_zero
                and self._table.groups is None,
                "first_step": self._table.state.first_step,
                "planned_workers": self._table.state.planned_workers,
                "chosen_sync": self._table.state.chosen_sync,
                "patience_seconds": self._patience_seconds,
                "replacement_seconds": self._barriers.replacement_seconds,
                "timeouts": self._table.timing.options,
                "timeout_scale": self._table.timing.timeout_scale,
                "report_seconds": self._table.timing.report_seconds,
            }

    def wait_state(self, name: str, seen: int, seconds: float) -> dict[str, object]:
        """Wait up to ``seconds`` for a version other than ``seen``, then return the state."""
        with self._table.changed:
            self._table.changed.wait_for(lambda: self._table.version != seen, seconds)
            return self.state_for(name)
