"""Show an experiment's progress and estimated remaining time."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TextIO

from shoal._support.console import LiveDisplay
from shoal._support.format import format_duration


class ProgressMeter:
    """Counts work toward ``total``, in any unit. Only terminals show a live status line."""

    def __init__(
        self, total: float, *, stream: TextIO, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.total = total
        self.done = 0.0
        self._skipped = 0.0
        self._display = LiveDisplay(stream, line_seconds=None, clock=clock)
        self._clock = clock
        self._start = clock()

    @property
    def seconds(self) -> float:
        return self._clock() - self._start

    @property
    def seconds_left(self) -> float | None:
        """The estimated remaining time, or None before any work was timed."""
        timed = self.done - self._skipped
        return self.seconds / timed * max(self.total - self.done, 0.0) if timed > 0 else None

    def skip(self, work: float) -> None:
        """Count cached work, which must not affect the time estimate."""
        self.done += work
        self._skipped += work

    def advance(self, work: float, label: str) -> None:
        self.done += work
        self._display.update(self._format(label))

    def log(self, label: str) -> None:
        """Print a permanent status line."""
        self._display.update(self._format(label), force=True)
        self.close()

    def finish(self, label: str) -> None:
        self.done = self.total
        self.log(label)

    def close(self) -> None:
        self._display.close()

    def _format(self, label: str) -> str:
        left = self.seconds_left
        estimate = f", about {format_duration(left)} left" if left else ""
        fraction = min(self.done / self.total, 1.0)
        return f"{fraction:4.0%}  {label}  ({format_duration(self.seconds)}{estimate})"
