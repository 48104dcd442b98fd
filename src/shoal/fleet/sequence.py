"""Number the fleets that one script creates in turn under ``shoal run``, such as folds or stages.

Every worker runs the script from its start, so the n-th fleet that joins is the same on all of them. The
supervisor knows which one is current. A replacement or a resumed worker passes through the earlier
ones alone: each loads its final checkpoint, trains nothing and writes nothing.
"""

from __future__ import annotations

import errno
import functools
import os
import socket
from functools import partial

from shoal._support.saved_files import SavedFiles, find_saved_files
from shoal._support.setup_end import end_setup
from shoal._support.worker_env import worker_env
from shoal.distributed.control.setup_client import wait_for_fleet
from shoal.distributed.single import SingleWorld
from shoal.errors import ResumableStop, UsageError
from shoal.fleet.checkpoint.earlier_files import follow_role, list_continued_files
from shoal.fleet.checkpoint.log_ends import describe_lost_rows
from shoal.fleet.strategies.base import SyncStrategy


class FinishedWorld(SingleWorld):
    """The world of a fleet that other workers have trained and closed."""

    @property
    def survivors(self) -> int:
        """At least one, so that this worker is not the primary."""
        return 1


def reserve_worker_name() -> None:
    """Raise ``UsageError`` if another live process on this machine acts as this worker. Linux only."""
    # Each worker has its own session, so a process that outlives an earlier run does not count.
    parts = (os.getsid(0), worker_env.name, worker_env.control_address)
    _bind_name("/".join(map(str, parts)), os.getpid())


@functools.cache
def _bind_name(name: str, _pid: int) -> int | None:
    """Hold an abstract socket address until the process ends. The socket never listens."""
    with socket.socket(socket.AF_UNIX) as holder:
        try:
            holder.bind(f"\0shoal/{name}")
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                return None
            raise UsageError(
                "Two processes of one worker called shoal, as with torch.multiprocessing.spawn. `shoal run` "
                "starts the workers itself: call the spawned function directly, and pass --workers. If "
                "the second one is a DataLoader's, it has imported the script again: put the script's "
                'code under `if __name__ == "__main__":`.'
            ) from None
        return holder.detach()


def _continue_files(saved: SavedFiles, strategy: SyncStrategy) -> None:
    session = strategy.session
    if not isinstance(session.world, FinishedWorld):
        with session.recorder.busy():
            has_lost_files = follow_role(saved, is_primary=session.member.is_writer)
            # A resume logs the steps after its checkpoint again.
            if has_lost_files and session.progress.step and not session.worker_state.is_resumed:
                text = describe_lost_rows(list_continued_files(saved), session.progress.step)
                session.recorder.notify({"kind": "note", "text": text}, text)


class FleetSequence:
    """The fleets of this process. One that never joined does not count.

    Attributes:
        number: The latest fleet's, counted from 0.
    """

    def __init__(self) -> None:
        self.number = 0
        self._has_joined = False

    def enter(self) -> bool:
        """Wait until the run has reached the script's next fleet, and return whether it is past it."""
        reserve_worker_name()
        if self._has_joined:
            self.number += 1
        self._has_joined = False
        if self.number and worker_env.has_groups:
            raise UsageError(
                "A run with --groups trains one fleet, but the script called shoal.init again. Start "
                "a run for each model, or omit --groups."
            )
        try:
            return wait_for_fleet(self.number) > self.number
        except ResumableStop:
            if self.number:
                raise
            return False  # The first connection explains what is wrong with the environment.

    def start(self, strategy: SyncStrategy) -> None:
        """Count the new fleet once it joins. If it is finished, load its final state now."""
        session = strategy.session
        session.on_membership_change.append(self._count)
        if (saved := find_saved_files()) is not None:
            session.on_membership_change.append(partial(_continue_files, saved, strategy))
        if not isinstance(session.world, FinishedWorld):
            # A pass through a finished fleet is still a part of this worker's set-up.
            session.worker_state.on_training_begin.append(end_setup)
            return
        if session.checkpoints is None or session.checkpoints.newest_step() < 0:
            raise UsageError(
                f"The run is past fleet {self.number} of the script, and this machine has no checkpoint "
                "of it. To add a machine after a script's first fleet, share the run directory."
            )
        session.begin("open")
        session.member.end_membership()

    def _count(self) -> None:
        self._has_joined = True


sequence = FleetSequence()
