"""Size a fleet by what its growing batch needs.

Workers report how many of them the open step can use. Every launcher *holds back* those of its ``--workers``
that are not wanted yet. The supervisor's own start first, and then those of the other machines.

Results do not depend on any of this, because the present workers accumulate the whole batch. So no worker
starts ahead of a doubling: it would be idle, and need a copy of the state after every step.
"""

from __future__ import annotations

import threading
from collections.abc import Mapping
from typing import Any

from shoal.launcher.membership.records import WorkerRecord, get_number
from shoal.launcher.membership.registry import WorkerRegistry
from shoal.launcher.membership.size import NO_LIMIT
from shoal.launcher.membership.table import REMOTE_SILENCE_SECONDS


class WorkerDemand:
    """The wanted size of a fleet. Its lock is taken before the registry's.

    Attributes:
        wanted: None unless the run's batch grows.
        is_pinned: ``shoal resize`` has set the size, which then no longer follows the batch.
    """

    def __init__(self, registry: WorkerRegistry) -> None:
        self.wanted: int | None = None
        self.is_pinned = False
        self._registry = registry
        self._lock = threading.RLock()
        self._held_local = 0
        self._held_remote: dict[str, tuple[int, float]] = {}  # by agent, with the time of its poll
        self._recorded: tuple[int | None, bool] = (None, False)

    def describe(self) -> dict[str, Any]:
        """Return the arguments of a successor's :meth:`begin`."""
        return {"wanted": self.wanted, "is_pinned": self.is_pinned}

    def begin(self, wanted: int | None, is_pinned: bool = False) -> None:
        """Hold back the local workers that are not wanted, before any is started."""
        registry = self._registry
        with self._lock:
            self.wanted = wanted
            self.is_pinned = is_pinned
            if wanted is not None:
                keep = max(wanted, len(registry.active())) - registry.table.remote_workers
                self._held_local = max(0, registry.size.target_local - keep)
                registry.size.grow(-self._held_local)

    def update(self) -> Mapping[str, object] | None:
        """Follow the most advanced worker's report. Return an event's fields if the size has changed."""
        registry = self._registry
        if (
            registry.state.is_ending
            or registry.state.is_handing_over
            or registry.assignment.by_machine
        ):
            return None
        rows = [m.row for m in registry.active() if "wanted_workers" in m.row or "lr" in m.row]
        row = max(rows, key=lambda row: get_number(row, "samples", 0), default={})
        with self._lock:
            if row and not self.is_pinned:
                self._set_wanted(self._fit(get_number(row, "wanted_workers", None)))
            if count := min(self._held_local, self._count_missing(registry.size.target_local)):
                self._held_local -= count
                registry.size.grow(count)
            if self._recorded == (self.wanted, self.is_pinned):
                return None
            self._recorded = self.wanted, self.is_pinned
            reason = "resize" if self.is_pinned else "batch" if row else "start"
            step = row.get("step") if self.is_pinned else row.get("wanted_since", row.get("step"))
            return {"wanted": self.wanted, "reason": reason, "step": step}

    def _fit(self, per_group: float | None) -> int | None:
        """Round a report to whole replicas in the range of ``--workers``."""
        if per_group is None:
            return None
        registry = self._registry
        size = registry.replica_size
        workers = int(per_group) * (registry.groups or 1)
        most = registry.size.maximum - registry.size.maximum % size
        return max(registry.size.minimum, min(workers + -workers % size, most))

    def _set_wanted(self, wanted: int | None) -> None:
        registry = self._registry
        is_lower = wanted is not None and wanted < (self.wanted or NO_LIMIT)
        self.wanted = wanted
        if wanted is not None and is_lower:
            self._held_local += registry.size.hold_back(wanted)

    def _count_missing(self, local: int) -> int:
        if self.wanted is None:
            return NO_LIMIT
        return max(0, self.wanted - local - self._registry.table.remote_workers)

    @property
    def room(self) -> int:
        """How many more workers other machines may start."""
        registry = self._registry
        if self.wanted is not None and (registry.state.is_ending or registry.state.is_handing_over):
            return 0
        with self._lock:
            local = min(registry.size.target_local + self._held_local, registry.size.local_capacity)
            return self._count_missing(local)

    def note_held(self, agent: str, workers: int) -> None:
        """Record how many workers another machine holds back."""
        with self._lock:
            self._held_remote.pop(agent, None)
            if workers:
                self._held_remote[agent] = workers, self._registry.clock()

    def list_waiting(self) -> dict[str, int]:
        """Return the workers that each live agent holds back."""
        registry = self._registry
        patience = REMOTE_SILENCE_SECONDS * registry.timing.timeout_scale
        since = registry.clock() - patience - registry.timing.slow_poll_seconds
        with self._lock:
            return {agent: count for agent, (count, at) in self._held_remote.items() if at > since}

    def admit(self, workers: int, host: str) -> list[WorkerRecord]:
        """Register as many of another machine's workers as are wanted."""
        with self._lock:
            count = min(workers, self.room)
            return self._registry.admit(count, host) if count else []

    def resize(self, workers: int) -> tuple[int, int]:
        """Set the size for the user, as ``WorkerRegistry.resize`` does. Held workers start first."""
        registry = self._registry
        with self._lock:
            if self.wanted is None:
                return registry.size.resize(workers)
            registry.size.check_size(workers)
            before = registry.size.target_local + registry.table.remote_workers
            held = self._held_local + sum(self.list_waiting().values())
            if workers > before + held:
                registry.size.resize(max(workers - held, registry.size.minimum))
            self._held_local += registry.size.hold_back(workers)
            self.wanted = workers
            self.is_pinned = True
            return before, workers
