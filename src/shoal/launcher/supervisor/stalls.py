"""Detect a hang in a script that cannot say what it is doing.

One stuck rank stalls all of them, and one that evaluates alone keeps the others waiting. So an attempt is
judged as a whole, by whether any rank still steps or prints.
"""

from __future__ import annotations

from collections.abc import Container, Iterable

from shoal.launcher.membership.mode import Attempt
from shoal.launcher.membership.records import WorkerRecord
from shoal.launcher.membership.watchdog import GRACE_FACTOR, SLOWDOWN_FACTOR


class StallDetector:
    """Times are monotonic.

    Args:
        hang_seconds: How long a worker may be suspended. An attempt may be idle for ten times as long.
        silence_seconds: How long another machine may be silent.
    """

    def __init__(self, hang_seconds: float, silence_seconds: float) -> None:
        self._hang_seconds = hang_seconds
        self._silence_seconds = silence_seconds
        self._missing_since: dict[str, float] = {}
        self._counted_from = 0.0
        self._checked_at = 0.0
        self._idle_seconds = 0.0
        self._longest_pause_seconds = 0.0

    def restart(self, now: float) -> None:
        """Forget the time before ``now``."""
        self._missing_since.clear()
        self._counted_from = now
        self._idle_seconds = 0.0

    def find_unresponsive(
        self, members: Iterable[WorkerRecord], live: Container[str], now: float
    ) -> list[WorkerRecord]:
        """Return the workers that have been suspended, or whose machine has been silent, for too long."""
        if now - self._checked_at > self._hang_seconds / 2:
            self.restart(now)  # The supervisor itself was suspended.
        self._checked_at = now
        missing = [member for member in members if member.name not in live]
        self._missing_since = {m.name: self._missing_since.get(m.name, now) for m in missing}
        return [m for m in missing if now - self._missing_since[m.name] > self._find_limit(m)]

    def _find_limit(self, member: WorkerRecord) -> float:
        return self._silence_seconds if member.is_running else self._hang_seconds

    def measure_stall(self, attempt: Attempt, now: float) -> float:
        """Return for how long an attempt has been idle if that is too long, and otherwise 0.

        Set-up has no limit, and the limit grows with the pauses that the script has come back from.
        """
        if not attempt.steps:
            return 0.0
        seconds = now - max(attempt.active_at, self._counted_from)
        if seconds < self._idle_seconds:
            self._longest_pause_seconds = max(self._longest_pause_seconds, self._idle_seconds)
        self._idle_seconds = seconds
        limit = max(
            GRACE_FACTOR * self._hang_seconds, SLOWDOWN_FACTOR * self._longest_pause_seconds
        )
        if seconds <= limit:
            return 0.0
        # If the script was only slow, it must not be interrupted at the same place again.
        self._longest_pause_seconds = seconds
        return seconds
