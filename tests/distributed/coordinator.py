"""A coordinator in a process of its own, so that a test can kill and restart it."""

from __future__ import annotations

from tests.support.processes import Child, WorkerProcesses, reserve_port
from tests.support.sync_processes import coordinate


class CoordinatorProcess:
    """Starts, kills and restarts a coordinator on one port."""

    def __init__(self, herd: WorkerProcesses):
        self.port = reserve_port()
        self.address = f"http://127.0.0.1:{self.port}"
        self._herd = herd
        self._starts = 0
        self.child = self.start()

    def start(self) -> Child:
        self._starts += 1
        self.child = self._herd.start(coordinate, [self.port], name=f"coordinator{self._starts}")
        self.child.message(60)
        return self.child

    def kill(self) -> None:
        self.child.kill()
