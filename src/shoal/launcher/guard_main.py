"""Ends what a dead supervisor left: process groups, and so the workers' own children too, and their weights in
shared memory.

Run by path with a pipe as standard input. The supervisor writes ``+PGID`` and ``-PGID`` lines; the
end of the pipe means that it is gone, in whatever way.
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
_DYING_SECONDS = 30.0


def main() -> None:
    """Follow the pipe to its end, then kill the groups that are left."""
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
        _remove_weights(groups)


def _remove_weights(groups: set[int]) -> None:
    """Free the shared memory of the groups' first processes, once they have ended."""
    # Loaded by path, and only now: the package is not known here.
    leftovers = runpy.run_path(str(_LEFTOVERS))
    given_up = time.monotonic() + _DYING_SECONDS
    while any(map(leftovers["born"], groups)) and time.monotonic() < given_up:
        time.sleep(0.05)
    leftovers["sweep"]()


if __name__ == "__main__":
    main()
