"""Hold new workers back until enough of them have finished the script's set-up."""

from __future__ import annotations

import math

from shoal.distributed.elastic.timeouts import fleet_scale
from shoal.launcher.membership import grouping
from shoal.launcher.membership.assignment import Assignment
from shoal.launcher.membership.records import WorkerRecord
from shoal.launcher.membership.size import FleetSize
from shoal.launcher.membership.table import WorkerTable

# A large fleet's joiners wait this long, times the timeout scale, for those still starting.
JOIN_BATCH_SECONDS = 5.0
# A quorum then waits this long, times the scale, for their requests.
JOIN_REQUEST_SECONDS = 1.0
# A replacement repeats the script's set-up. If that is longer than this, it adds to the workers' patience.
LONG_SETUP_SECONDS = 60.0


class StartBarrier:
    """Holds workers until enough have arrived or the first has waited too long, then stays open."""

    def __init__(self, workers: int, patience_seconds: float) -> None:
        self._timeout_seconds = patience_seconds
        self._workers = workers
        self._is_open = False
        self._first_arrival_at = math.inf

    def reset(self, workers: int) -> None:
        """Close the barrier until ``workers`` have arrived."""
        self._workers = max(1, workers)
        self._is_open = False
        self._first_arrival_at = math.inf

    def try_open(self, waiting: int, wanted: int, least: int, now: float) -> bool:
        """Return whether the barrier is open.

        Args:
            wanted: Lowers the count if the fleet has shrunk.
            least: The count that suffices after the timeout.
        """
        if waiting and not self._is_open:
            self._first_arrival_at = min(self._first_arrival_at, now)
            is_late = now - self._first_arrival_at >= self._timeout_seconds
            self._is_open = waiting >= min(self._workers, wanted) or (is_late and waiting >= least)
        return self._is_open


class StartBarriers:
    """One barrier for each group. Without it, the fastest worker would begin to train alone.

    Args:
        gather_seconds: How long the first worker waits for the others.
        machines_seconds: How long the start waits until every group has a worker. By default that is
            ``gather_seconds`` if machines form the groups, and otherwise 0.

    Attributes:
        replacement_seconds: How much longer than their patience workers wait for a replacement.
    """

    def __init__(
        self,
        table: WorkerTable,
        assignment: Assignment,
        size: FleetSize,
        *,
        gather_seconds: float,
        machines_seconds: float | None,
    ) -> None:
        self._table = table
        self._replica_size = assignment.replica_size
        self._size = size
        self.replacement_seconds = 0.0
        self._passed_barrier_at = -math.inf
        groups = table.groups or 1
        if assignment.by_machine:
            # Machines arrive in any order, so the local one may end up in any group.
            counts = [size.target_local] * groups
        else:
            counts = grouping.spread([0] * groups, size.target_local)
        self._barriers = [
            StartBarrier(count, gather_seconds * fleet_scale(count)) for count in counts
        ]
        if machines_seconds is None:
            machines_seconds = gather_seconds if assignment.by_machine else 0.0
        self._machines_deadline = table.clock() + machines_seconds

    def close(self, group: int, workers: int) -> None:
        """Close a group's barrier again, until that many workers have arrived."""
        self._barriers[group].reset(workers)

    def wait_ready(self, name: str, seconds: float) -> bool:
        """Wait up to ``seconds`` at the start barrier and return whether the worker may pass."""
        with self._table.changed:
            member = self._table.get(name)
            if member is not None and not member.at_barrier:
                member.at_barrier = True
                setup_seconds = self._table.clock() - member.started_at
                # For a script's later fleets, that time would include the training of the earlier ones.
                is_first_fleet = self._table.state.fleet == 0
                if setup_seconds > LONG_SETUP_SECONDS and is_first_fleet:
                    self.replacement_seconds = max(self.replacement_seconds, 2 * setup_seconds)
                self._table.notify()
            end = self._table.clock() + seconds
            group = 0 if member is None else member.group or 0

            def try_pass() -> bool:
                return self.try_open(group) and not (member and self._defers_join(member))

            while not (try_pass() or self._table.state.stopping or self._table.is_unneeded(name)):
                if (left := end - self._table.clock()) <= 0:
                    break
                is_deferred = member is not None and self._defers_join(member)
                condition = self._table.all_arrived if is_deferred else self._table.changed
                condition.wait(min(0.5 * self._table.timing.timeout_scale, left))
            may_pass = try_pass() and not self._table.is_unneeded(name)
            if may_pass:
                self._passed_barrier_at = self._table.clock()
            return may_pass

    def try_open(self, group: int) -> bool:
        """Open a group's barrier if it is due, and return whether it is open."""
        table = self._table
        now = table.clock()
        is_start = not table.state.ever_committed and now < self._machines_deadline
        lacks_a_group = is_start and 0 in table.sizes()
        if lacks_a_group or self.holds_start:
            return False
        active = [m for m in table.active() if (m.group or 0) == group]
        waiting = [m for m in active if m.at_barrier]
        wanted = self._size.count_expected(group)
        expects_local = wanted > sum(m.host != "" for m in active)
        if expects_local and all(m.host for m in waiting):
            waiting = []  # other machines may lack the checkpoints, and would start from step 0
        least = 1
        if table.groups is None:
            # Too few to train would use up their patience while the others are still in the set-up.
            least = min(max(self._size.minimum, self._replica_size), len(active))
        return self._barriers[group].try_open(len(waiting), wanted, least, now)

    @property
    def holds_start(self) -> bool:
        """Whether no worker may begin, because it could start from an outdated checkpoint."""
        return self._table.state.is_handing_over or self._table.needs_checkpoints

    def _defers_join(self, member: WorkerRecord) -> bool:
        """Admit a large fleet's joiners together, because each admission reconnects all workers."""
        table = self._table
        scale = table.timing.timeout_scale
        is_large_and_training = scale > 1 and table.state.ever_committed
        if not is_large_and_training or member.connected_at is None:
            return False
        if table.clock() - member.connected_at > JOIN_BATCH_SECONDS * scale:
            return False
        return member.commits <= 0 and not all(other.at_barrier for other in table.active())

    def expects_joiners(self) -> bool:
        """Return whether joiners are passing the barrier together, and some have yet to ask for a quorum."""
        scale = self._table.timing.timeout_scale
        if scale == 1:
            return False
        if self._table.clock() - self._passed_barrier_at > JOIN_REQUEST_SECONDS * scale:
            return False
        joiners = (m for m in self._table.active() if m.at_barrier and m.commits <= 0)
        return any(not joiner.join_requests for joiner in joiners)
