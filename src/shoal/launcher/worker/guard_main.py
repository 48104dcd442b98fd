"""Kill the process groups of a dead launcher, and suspend those of one that may have been replaced.

Run by path. The launcher writes lines to standard input, and end of file means that it has exited:

- ``+PGID`` and ``-PGID`` add and remove a group.
- ``=TIME`` lets the groups run until that monotonic time.
- ``:PATH`` names a directory to remove at the end.
"""

from __future__ import annotations

import contextlib
import math
import os
import runpy
import select
import shutil
import signal
import time
from pathlib import Path

_LEFTOVERS = Path(__file__).parents[2] / "distributed" / "transfer" / "leftovers.py"
_EXIT_TIMEOUT_SECONDS = 30.0


def main() -> None:
    # A scheduler may send any signal to all processes of a job.
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    groups: set[int] = set()
    directory = b""
    deadline = math.inf
    is_suspended = False
    unread = b""
    while True:
        seconds = None if is_suspended else min(max(0.0, deadline - time.monotonic()), 60.0)
        if select.select([0], [], [], seconds)[0]:
            if not (received := os.read(0, 1 << 16)):
                break
            *lines, unread = (unread + received).split(b"\n")
            for sign, value in ((line[:1], line[1:]) for line in lines):
                if sign == b"=":
                    deadline = float(value)
                elif sign == b":":
                    directory = value
                else:
                    (groups.add if sign == b"+" else groups.discard)(int(value))
        if is_suspended != (time.monotonic() >= deadline):
            is_suspended = not is_suspended
            _send(groups, signal.SIGSTOP if is_suspended else signal.SIGCONT)
    _send(groups, signal.SIGKILL)
    shutil.rmtree(directory, ignore_errors=True)
    if groups:
        _free_shared_memory(groups)


def _send(groups: set[int], signum: int) -> None:
    for group in groups:
        with contextlib.suppress(OSError):
            os.killpg(group, signum)


def _free_shared_memory(groups: set[int]) -> None:
    # This interpreter runs without site-packages and cannot import shoal.
    leftovers = runpy.run_path(str(_LEFTOVERS))
    deadline = time.monotonic() + _EXIT_TIMEOUT_SECONDS
    while any(map(leftovers["start_ticks"], groups)) and time.monotonic() < deadline:
        time.sleep(0.05)
    leftovers["sweep"]()


if __name__ == "__main__":
    main()
