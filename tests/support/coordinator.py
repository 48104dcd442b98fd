"""The supervisor's quorums without a supervisor, for workers that a test starts itself."""

from __future__ import annotations

import socket
import threading
from time import monotonic

from shoal.distributed.control.http import HttpServer, json_routes
from shoal.distributed.control.security import SUPERVISOR
from shoal.launcher.membership.quorums import QuorumService

TOKEN = "a secret for tests"


class Coordinator(HttpServer):
    """Forms quorums on a loopback port until it is closed.

    No launcher reports on these workers, so one that is silent for ``silence_seconds`` counts as dead.

    Args:
        port: 0 picks a free port.
        join_seconds: How long a majority waits for the other workers.
    """

    identity = SUPERVISOR

    def __init__(self, port: int = 0, join_seconds: float = 3.0, silence_seconds: float = 1.0):
        self._silence_seconds = silence_seconds
        self._quorums = QuorumService(self._find_live_workers, threading.Condition())
        self._quorums.join_seconds = join_seconds
        self._has_gathered_at = monotonic() + (silence_seconds / 2 if port else 0.0)
        listening = socket.create_server(("127.0.0.1", port), backlog=socket.SOMAXCONN)
        super().__init__(listening, TOKEN, json_routes(self._quorums))
        self.address = f"http://127.0.0.1:{self.port}"
        self.start()

    def service_actions(self) -> None:
        self._quorums.update()

    def _find_live_workers(self) -> set[str] | None:
        if monotonic() < self._has_gathered_at:  # the workers of a predecessor on this port
            return None
        since = monotonic() - self._silence_seconds
        return {name for name, at in self._quorums.heard_at.items() if at > since}
