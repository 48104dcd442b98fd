"""Tell the supervisor which workers run. Their parent knows that even while a worker holds the GIL."""

from __future__ import annotations

import os
from collections.abc import Mapping

from shoal.distributed.control.client import BackgroundCaller, ControlClient
from shoal.launcher.forking.client import ChildProcess


def is_running(pid: int | None) -> bool:
    """Return whether a child has neither exited nor been stopped. It is not reaped."""
    if pid is None:  # It waits for the fork server.
        return True
    if not hasattr(os, "waitid"):  # macOS before Python 3.13: the watchdog finds stopped workers
        return True
    try:
        return os.waitid(os.P_PID, pid, os.WEXITED | os.WSTOPPED | os.WNOHANG | os.WNOWAIT) is None
    except ChildProcessError:
        return False


class Heartbeat(BackgroundCaller):
    """Reports the state of ``processes``, which the caller may change, from a thread until closed."""

    def __init__(self, address: str, token: str, processes: Mapping[str, ChildProcess]) -> None:
        self._processes = processes
        super().__init__(ControlClient(address, token), self._report)

    def _report(self, client: ControlClient) -> float:
        running = {name: is_running(p.pid) for name, p in dict(self._processes).items()}
        return client.call("heartbeat", {"running": running})["seconds"]
