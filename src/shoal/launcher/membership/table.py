"""The records of a run's workers, and the lock that all parts of the registry share."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable
from typing import Final

from shoal.launcher.membership.records import WorkerRecord, group_sizes
from shoal.launcher.membership.run_state import RunState
from shoal.launcher.membership.timing import FleetTiming

# A remote worker that is silent for this long is presumed dead.
REMOTE_SILENCE_SECONDS = 5.0
KEPT_EXITS = 128


class WorkerTable:
    """The workers' records and the run's state, which the supervisor's threads share.

    Hold :attr:`changed` to insert, change or forget any of them, and then call :meth:`notify`.

    Args:
        groups: None in a run without groups.
        wake: Called when the supervisor's loop has work to do.

    Attributes:
        changed: The lock. Long polls wait on it.
        all_arrived: Has the same lock, and wakes only once every active worker is at the start barrier.
        version: Counts the changes, so that a long poll can tell whether it has seen the last one.
        next_index: The number in the next worker's name.
    """

    def __init__(
        self,
        *,
        groups: int | None,
        timing: FleetTiming,
        wake: Callable[[], None],
        clock: Callable[[], float],
    ) -> None:
        self.groups: Final = groups
        self.timing: Final = timing
        self.wake: Final = wake
        self.clock: Final = clock
        self.state: Final = RunState()
        lock = threading.RLock()
        self.changed: Final = threading.Condition(lock)
        # Waking each deferred joiner at each change would take time cubic in their number.
        self.all_arrived: Final = threading.Condition(lock)
        self.version = 0
        self.next_index = 0
        self._members: dict[str, WorkerRecord] = {}
        self._forgotten_joins: Counter[int | None] = Counter()  # by group

    def __getitem__(self, name: str) -> WorkerRecord:
        return self._members[name]

    def members(self) -> list[WorkerRecord]:
        """Return all workers, including those that have exited lately, oldest first."""
        with self.changed:
            return list(self._members.values())

    def alive(self) -> list[WorkerRecord]:
        return [m for m in self.members() if m.alive]

    def active(self) -> list[WorkerRecord]:
        return [m for m in self.members() if m.active]

    def get(self, name: str) -> WorkerRecord | None:
        with self.changed:
            return self._members.get(name)

    def sizes(self) -> list[int]:
        """Return the number of active workers per group. A run without groups counts as one group."""
        return group_sizes(self.members(), self.groups or 1)

    @property
    def remote_workers(self) -> int:
        """The number of active workers on other machines."""
        return sum(bool(member.host) for member in self.active())

    def is_trained(self, member: WorkerRecord) -> bool:
        """Return whether a worker can be expected to supply trained state."""
        if not member.is_training:
            return False
        silent = self.clock() - (member.reported_at or 0.0)
        # A disconnected worker may still be saving its model, so late workers must keep waiting.
        return (
            not member.host
            or member.closed
            or silent < REMOTE_SILENCE_SECONDS * self.timing.timeout_scale
        )

    def is_unneeded(self, name: str) -> bool:
        """Return whether a worker became unnecessary before it trained."""
        member = self.get(name)
        if member is None or member.leave_requested_at is None or self.state.stopping:
            return False
        return member.commits <= 0

    @property
    def needs_checkpoints(self) -> bool:
        """Whether new workers have to wait until this machine has fetched the newest checkpoints."""
        return self.state.awaits_checkpoints and not any(map(self.is_trained, self.members()))

    def notify(self) -> None:
        """Wake the supervisor and all long polls."""
        with self.changed:
            self.version += 1
            self.changed.notify_all()
            if self.timing.timeout_scale > 1 and all(m.at_barrier for m in self.active()):
                self.all_arrived.notify_all()
            self.wake()

    def reserve_names(self, taken: int) -> None:
        """Number new workers from ``taken``, so a resumed run does not reuse names."""
        with self.changed:
            self.next_index = max(self.next_index, taken)

    def continue_after(self, version: int, next_index: int) -> None:
        """Go on from the table of the previous supervisor."""
        self.version = version + (1 << 20)  # No worker has seen this one.
        self.next_index = next_index

    def insert(self, member: WorkerRecord) -> None:
        self._members[member.name] = member
        self.next_index = max(self.next_index, member.index + 1)

    def forget_exits(self) -> list[str]:
        """Drop the oldest records of workers that failed or were dismissed, and that training has passed.

        Returns:
            Their names.
        """
        commits = max(m.commits for m in self._members.values())
        passed = [m for m in self._members.values() if not m.alive and m.commits < commits]
        passed.sort(key=lambda member: member.exited_at or 0.0)
        forgotten = []
        for member in passed[:-KEPT_EXITS]:
            if member.code != 0 or member.leave_requested_at is not None:
                del self._members[member.name]
                self._forgotten_joins[member.group] += member.join_requests
                forgotten.append(member.name)
        return forgotten

    def count_forgotten_joins(self, group: int | None) -> int:
        """Return the join requests of dropped records. Workers take a change in the total for a new request."""
        return self._forgotten_joins[group]

    def forget_training(self) -> None:
        """Make all workers new again, for the script's next fleet."""
        for member in self._members.values():
            member.row = {}
            member.reported_at = None
            member.at_barrier = False
            member.join_requests = 0
        self._forgotten_joins.clear()
