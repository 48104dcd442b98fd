"""Tell slow work from a hang.

Any thread of a worker calls :func:`note_progress` when it has copied, hashed, read, written or sent another
block. The count travels with the worker's reports, and a time limit starts again whenever it changes.
"""

from __future__ import annotations

import math

_count = 0


def note_progress() -> None:
    """Record that this process has completed another piece of a long operation. Thread-safe and cheap.

    Call it once per tensor or block, after the work. Never call it while polling or waiting, which would
    hide a hang.
    """
    global _count
    _count += 1  # Concurrent calls may count as one, which still changes the count.


def count_progress() -> int:
    """Return a number that changes whenever this process makes progress."""
    return _count


class ProgressClock:
    """Remembers when a measure of progress has last changed."""

    def __init__(self, value: object) -> None:
        self._value = value
        self._changed_at = -math.inf

    def update(self, value: object, now: float) -> float:
        """Take the measure's value at ``now``, and return the time of its last change."""
        if value != self._value:
            self._value = value
            self._changed_at = now
        return self._changed_at
