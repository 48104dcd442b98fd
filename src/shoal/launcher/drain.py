"""When a launcher stops waiting for workers that were asked to leave."""

from __future__ import annotations

import math
from contextlib import suppress
from pathlib import Path


class DrainDeadline:
    """A time limit that starts again with the workers' progress. Times are monotonic."""

    def __init__(self) -> None:
        self._due_at = math.inf
        self._seconds = math.inf
        self._is_expired = False

    @property
    def has_begun(self) -> bool:
        return self._due_at < math.inf

    def begin(self, now: float, seconds: float) -> None:
        """Allow ``seconds``, unless an earlier limit is stricter."""
        self._due_at = min(self._due_at, now + seconds)
        self._seconds = min(self._seconds, seconds)

    def expire(self) -> None:
        """End the wait, whatever the progress."""
        self._is_expired = True

    def is_overdue(self, now: float, progressed_at: float) -> bool:
        return self._is_expired or (now >= self._due_at and now - progressed_at >= self._seconds)


def count_pending_bytes(run_dir: Path) -> int:
    """Return the size of the checkpoints that are being written."""
    total = 0
    with suppress(OSError):  # One was published just now.
        for path in run_dir.glob("checkpoints/**/.step-*/**/*"):
            total += path.lstat().st_size
    return total
