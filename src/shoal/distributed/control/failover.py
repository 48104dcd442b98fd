"""A worker's side of a takeover: follow the next supervisor, and write nothing once replaced.

A node agent names its workers' supervisor and lease in a local file, and rewrites it when the next
supervisor has adopted them. Workers that a supervisor has started never outlive it, and have no such
file. See :mod:`shoal.launcher.storage.lease` for the lease.
"""

from __future__ import annotations

import json
import math
import os
import signal
import threading
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from types import FrameType
from typing import Any

from shoal._support.patches import Patch
from shoal._support.worker_env import worker_env
from shoal.distributed.control.client import ControlClient
from shoal.errors import ResumableStop

LOCK_FILE = ".supervisor.lock"
# Sent by the node agent. Schedulers and scripts already use SIGUSR1 and SIGUSR2.
SUPERVISOR_LOST_SIGNAL = getattr(signal, "SIGRTMAX", signal.SIGXCPU)
_CHECK_SECONDS = 0.5
RETRY_SECONDS = 0.05

SIGNALS = Patch(
    "The handlers of `SIGTERM`, and under `shoal run` of `SIGUSR1`, `SIGRTMAX` and an unhandled `SIGUSR2`",
    active="from `shoal.init` under `shoal run` or torchrun",
    purpose="A preempted worker leaves after its step, and one that loses the supervisor writes a checkpoint.",
)

_is_supervisor_lost = False


def handle_signal(signum: int, handler: Callable[[int, FrameType | None], None]) -> None:
    """Install one of a worker's signal handlers. Main thread only."""
    previous = signal.signal(signum, handler)
    SIGNALS.track(lambda: signal.signal(signum, previous or signal.SIG_DFL))


def is_revoked(lease: Path) -> bool:
    """Return whether a lease was taken over or released. An unavailable directory revokes nothing."""
    try:
        # Unlike stat, opening the directory makes NFS revalidate its cache.
        names = os.listdir(lease.parent)
    except OSError:
        return False
    return LOCK_FILE in names and lease.name not in names


def find_lease() -> str:
    """Return the path of the lease under which this worker writes, or "" if its files are its own."""
    if file := worker_env.supervisor_file:
        return json.loads(file.read_bytes())["lease"]
    return worker_env.lease


def check_lease() -> None:
    """Return only if the run's supervisor counts on this worker. Call it just before publishing a file."""
    while (lease := find_lease()) and is_revoked(Path(lease)):
        if worker_env.supervisor_file is None:
            signal.raise_signal(signal.SIGKILL)  # the script's cleanup code must not write either
        time.sleep(RETRY_SECONDS)  # The agent will name the next lease, or kill this worker.


def call_supervisor(
    client: ControlClient, route: str, body: Mapping[str, object], wait_seconds: float
) -> dict[str, Any]:
    """Make a call that may be repeated, as :func:`repeat_through_outage` does."""
    return repeat_through_outage(
        lambda: client.call(route, body, wait_seconds=wait_seconds, while_waiting=check_supervisor)
    )


def repeat_through_outage[T](request: Callable[[], T]) -> T:
    """Repeat a request to the supervisor through an outage or a takeover.

    An agent's worker tries until the agent gives up, and a supervisor's own for the run's patience.
    """
    deadline = math.inf
    while True:
        try:
            return request()
        except OSError:
            if worker_env.supervisor_file is None:
                patience_seconds = worker_env.patience_seconds or 0.0
                deadline = min(deadline, time.monotonic() + patience_seconds)
            if time.monotonic() >= deadline:
                raise
        check_supervisor()
        time.sleep(RETRY_SECONDS)


def check_supervisor() -> None:
    """Raise ``ResumableStop`` if the node agent has given up waiting for a supervisor."""
    if _is_supervisor_lost:
        raise ResumableStop("This worker lost the supervisor. The run can be resumed.")


def watch_supervisor(is_starting: Callable[[], bool]) -> None:
    """Listen for the node agent's report and keep checking the lease. Main thread only.

    A worker that ``is_starting`` ends at the report, since it has nothing to checkpoint.
    """

    def record_loss(signum: int, _frame: object) -> None:
        global _is_supervisor_lost
        if is_starting():
            signal.signal(signum, signal.SIG_DFL)
            signal.raise_signal(signum)
        _is_supervisor_lost = True

    def watch_lease() -> None:
        while True:
            time.sleep(_CHECK_SECONDS)
            check_lease()

    handle_signal(SUPERVISOR_LOST_SIGNAL, record_loss)
    if worker_env.lease:
        threading.Thread(target=watch_lease, name="shoal-lease", daemon=True).start()
