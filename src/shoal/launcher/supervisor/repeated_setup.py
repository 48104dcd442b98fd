"""Restart all workers of an elastic run if a replacement cannot get through its set-up alone.

A replacement gets the recorded results of the collectives before training. One may no longer hold, such as
the name of a temporary directory. The survivors then write a checkpoint, and all workers set up together.
"""

from __future__ import annotations

from shoal.launcher.membership.mode import Attempt, ModeService
from shoal.launcher.membership.records import WorkerRecord
from shoal.launcher.membership.registry import WorkerRegistry
from shoal.launcher.outputs.writer import RunOutputs


class SetupRepeater:
    """Main thread only."""

    def __init__(self, registry: WorkerRegistry, modes: ModeService, outputs: RunOutputs) -> None:
        self._registry = registry
        self._modes = modes
        self._outputs = outputs
        self._leaving: list[WorkerRecord] = []

    @property
    def is_waiting(self) -> bool:
        """Whether some of the old workers still run. No new one may start before they have exited."""
        return bool(self._leaving)

    def begin(self, failed: WorkerRecord) -> bool:
        """Ask all workers to leave if that may help a worker that keeps failing. Return whether."""
        registry = self._registry
        is_in_setup = failed.connected_at is None and failed.start_rank is not None
        has_survivors = any(member.is_training for member in registry.alive())
        if not (is_in_setup and has_survivors and self._modes.has_recorded_results):
            return False
        self._outputs.note(
            f"{failed.name} cannot repeat the script's set-up with the recorded results of its "
            "collectives. The workers write a checkpoint, and all start again from it."
        )
        self._modes.begin(self._modes.mode, Attempt(is_open=False))
        self._leaving = registry.alive()
        for member in self._leaving:
            if member.active:
                member.leave_requested_at = registry.clock()
                member.is_restarting = True
        registry.notify()
        return True

    def update(self) -> None:
        if self._leaving and not any(member.alive for member in self._leaving):
            self._leaving = []
            self._modes.begin(self._modes.mode, Attempt())
