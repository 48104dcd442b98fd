"""Kill the process groups of a dead launcher and free their shared memory.

Run by path. The launcher writes ``+PGID`` and ``-PGID`` lines to standard input, and end of file
means that it has exited.
"""

from __future__ import annotations

import contextlib
import os
import runpy
import signal
import sys
import time
from pathlib import Path

_LEFTOVERS = Path(__file__).parents[1] / "transfer" / "leftovers.py"
_EXIT_TIMEOUT_SECONDS = 30.0


def main() -> None:
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    groups: set[int] = set()
    for line in sys.stdin:
        group = int(line[1:])
        (groups.add if line[0] == "+" else groups.discard)(group)
    for group in groups:
        with contextlib.suppress(OSError):
            os.killpg(group, signal.SIGKILL)
    if groups:
        _free_shared_memory(groups)


def _free_shared_memory(groups: set[int]) -> None:
    # This interpreter runs without site-packages and cannot import shoal.
    leftovers = runpy.run_path(str(_LEFTOVERS))
    deadline = time.monotonic() + _EXIT_TIMEOUT_SECONDS
    while any(map(leftovers["start_ticks"], groups)) and time.monotonic() < deadline:
        time.sleep(0.05)
    leftovers["sweep"]()


if __name__ == "__main__":
    main()
