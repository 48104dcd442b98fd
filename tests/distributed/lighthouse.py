"""A lighthouse in a process of its own, so that a test can kill and restart it."""

from __future__ import annotations

import threading

from shoal.testing import processes
from shoal.testing.processes import Child, WorkerProcesses, reserve_port


def serve(port: int, join_timeout_ms: int) -> None:
    from torchft.coordination import LighthouseServer

    server = LighthouseServer(
        bind=f"127.0.0.1:{port}",
        min_replicas=1,
        join_timeout_ms=join_timeout_ms,
        quorum_tick_ms=20,
        heartbeat_timeout_ms=300,
    )
    processes.tell(server.address())
    threading.Event().wait()


class Lighthouse:
    """Starts, kills and restarts a lighthouse on one port."""

    def __init__(self, herd: WorkerProcesses, join_timeout_ms: int = 3000):
        self.port = reserve_port()
        self.address = f"http://127.0.0.1:{self.port}"
        self._herd = herd
        self._join_timeout_ms = join_timeout_ms
        self._starts = 0
        self.child = self.start()

    def start(self) -> Child:
        self._starts += 1
        self.child = self._herd.start(
            serve, self.port, self._join_timeout_ms, name=f"lighthouse{self._starts}"
        )
        self.child.message(60)
        return self.child

    def kill(self) -> None:
        self.child.kill()
