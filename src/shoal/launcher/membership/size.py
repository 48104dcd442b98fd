"""The number of workers that a run should have, and the requests to leave that bring it there."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from shoal._support.limits import require_open_files
from shoal.errors import UsageError
from shoal.launcher.membership import grouping
from shoal.launcher.membership.assignment import Assignment
from shoal.launcher.membership.records import WorkerRecord
from shoal.launcher.membership.table import WorkerTable

NO_LIMIT = 1_000_000


class FleetSize:
    """The supervisor starts local workers until it has :attr:`expected_local`. Agents start their own.

    Attributes:
        target_local: The workers that the supervisor's own machine should have.
        local_capacity: A scheduler may have room for fewer than that.
        minimum, maximum: The limits of ``--workers``, over all machines.
        was_enlarged: Whether the user has asked for more workers, with a resize.
    """

    def __init__(
        self,
        table: WorkerTable,
        assignment: Assignment,
        *,
        start: int,
        minimum: int,
        maximum: int,
        local_capacity: int,
    ) -> None:
        self._table = table
        self._assignment = assignment
        self.target_local = start
        self.local_capacity = local_capacity
        self.minimum = minimum
        self.maximum: Final = maximum
        self.was_enlarged = False

    @property
    def expected_local(self) -> int:
        return min(self.target_local, self.local_capacity)

    def count_expected(self, group: int) -> int:
        """Return the size that a group has once the missing local workers have started."""
        expected = self.expected_local + self._table.remote_workers
        if self._table.groups is None:
            return expected
        missing = max(0, expected - len(self._table.active()))
        if self._assignment.by_machine:
            return self._table.sizes()[group] + (
                missing if self._assignment.choose_group("") == group else 0
            )
        return grouping.spread(self._table.sizes(), missing)[group]

    def check_size(self, workers: int) -> None:
        """Raise UsageError unless the fleet can be resized to ``workers``."""
        self.refuse_if_ending()
        if not self.minimum <= workers <= self.maximum:
            most = "any number" if self.maximum == NO_LIMIT else str(self.maximum)
            raise UsageError(
                f"Cannot resize to {workers} workers: this run allows {self.minimum} to {most}. "
                "Choose a size in that range, or restart with another --workers MIN:MAX."
            )

    def refuse_if_ending(self) -> None:
        if self._table.state.is_handing_over:
            raise UsageError("Cannot change the number of workers while the supervisor changes.")
        if self._table.state.is_ending or self._table.state.is_closed:
            raise UsageError("Cannot change the number of workers because the run is ending.")

    def resize(self, workers: int) -> tuple[int, int]:
        """Set the fleet size and return the old and new sizes.

        Raises:
            UsageError: The size is out of range or the run is ending.
        """
        with self._table.changed:
            self.check_size(workers)
            remote = self._table.remote_workers
            before = self.target_local + remote
            if workers >= before:
                require_open_files(workers)
                if workers > before:
                    self.was_enlarged = True
                self.target_local += workers - before
            else:
                # Cancel pending starts before asking running workers to leave.
                self.target_local -= min(
                    before - workers, max(0, before - len(self._table.active()))
                )
                for _ in range(remote + self.target_local - workers):
                    self.request_leave(self._assignment.choose_leaver().name)
            self._table.notify()
            return before, workers

    def request_leave(self, name: str) -> bool:
        """Ask a worker to leave gracefully, without a replacement."""
        with self._table.changed:
            member = self._table.get(name)
            if member is None or not member.active:
                return False
            member.leave_requested_at = self._table.clock()
            if not member.host:
                self.target_local = max(0, self.target_local - 1)
            self._table.notify()
            return True

    def hold_back(self, most: int) -> int:
        """Shrink the fleet to ``most`` workers for now, and return by how many local ones."""
        with self._table.changed:
            local = self.target_local
            active = self._table.active()
            if local + self._table.remote_workers > most and not self._table.state.is_ending:
                self.resize(most)
            for member in active:
                member.is_held_back = not member.active
            return local - self.target_local

    def release(self, most: int) -> list[str]:
        """Shrink the fleet to ``most`` workers, or to its minimum, and return those asked to leave."""
        with self._table.changed:
            active, keep = self._table.active(), max(most, self.minimum)
            if len(active) > keep and not self._table.state.is_ending:
                self.resize(keep)
            return [m.name for m in active if not m.active]

    def rebalance(self) -> tuple[WorkerRecord, int, int] | None:
        """Ask a worker to leave if its group exceeds the smallest by two or more.

        Does nothing while workers are starting or leaving, since new ones fill the smallest group.

        Returns:
            The worker, its group and the group of its replacement, or None.
        """
        with self._table.changed:
            alive = self._table.alive()
            local = sum(not m.host for m in alive)
            is_stable = all(m.active for m in alive) and local >= self.expected_local
            if self._table.groups is None or self._table.state.is_ending or not is_stable:
                return None
            sizes = self._table.sizes()
            large, small = grouping.largest(sizes), grouping.smallest(sizes)
            if sizes[large] - sizes[small] < 2:
                return None
            member = self._assignment.choose_leaver()
            # The target is unchanged, so a replacement will start.
            member.leave_requested_at = self._table.clock()
            member.rebalancing = True
            self._table.notify()
            return member, large, small

    def grow(self, workers: int) -> None:
        """Add ``workers``, which may be negative, to the local target."""
        with self._table.changed:
            self.target_local = max(0, self.target_local + workers)
            self._table.notify()

    def set_local_target(self, workers: int) -> None:
        """Change the target without asking a running worker to leave."""
        self.target_local = workers

    def limit_local_target(self, most: int) -> None:
        self.target_local = min(self.target_local, most)

    def reserve(self, request: Callable[[int], int]) -> None:
        """Ask a scheduler for room. ``request`` gets the local target, and returns how many can run now."""
        self.local_capacity = request(self.target_local)

    def restore_minimum(self, workers: int) -> None:
        """Take the minimum that a resumed run has stored, before any worker starts."""
        self.minimum = workers

    def raise_minimum(self, workers: int) -> None:
        """Let no fewer workers train from now on."""
        with self._table.changed:
            self.minimum = max(self.minimum, workers)
            self._table.notify()

    def count_required(self) -> int:
        """Return the minimum without the ranks whose scripts went past this fleet and get no replacement."""
        ranks = (m for m in self._table.members() if m.start_rank is not None and m.commits > 0)
        done = sum(
            m.fleet > self._table.state.fleet or (m.code == 0 and m.leave_requested_at is None)
            for m in ranks
        )
        return max(1, self.minimum - done)
