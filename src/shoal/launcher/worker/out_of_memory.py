"""Recognize a worker that has ended for lack of memory."""

from __future__ import annotations

import contextlib
import re
import signal
from pathlib import Path

from shoal._support.limits import cgroup_directories

OUT_OF_MEMORY = re.compile(
    r"MemoryError|out of memory|can't allocate memory|std::bad_alloc|_STATUS_ALLOC_FAILED",
    re.IGNORECASE,
)
_KILLED_LOADER = "is killed by signal: Killed"


class MemoryFailures:
    """Judges the exits on one machine. The kernel counts its kills for each cgroup, which workers inherit."""

    def __init__(self, root: Path = Path("/")) -> None:
        self._root = root
        self._explained_kills = self._count_kills()

    def explains(self, code: int, error: str) -> bool:
        """Return whether memory was the cause of an exit. Call it once for each.

        Args:
            error: The line of its exception.
        """
        kills = self._count_kills()
        was_killed = code == -signal.SIGKILL or _KILLED_LOADER in error
        if was_killed and kills > self._explained_kills:
            self._explained_kills += 1
            return True
        return code > 0 and bool(OUT_OF_MEMORY.search(error))

    def _count_kills(self) -> int:
        for directory in cgroup_directories(self._root, "memory"):
            for name in ("memory.events", "memory.oom_control"):  # cgroup v2 and v1
                with contextlib.suppress(OSError):
                    text = (directory / name).read_text()
                    if found := re.search(r"^oom_kill (\d+)$", text, re.MULTILINE):
                        return int(found[1])
        return 0
