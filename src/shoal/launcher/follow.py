"""Shows what the fleet's first worker prints, so that a user's own lines appear where they ran it."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

TRACEBACK = "Traceback (most recent call last):"
OWN_LINE = "shoal: "
# The longest that a worker may take from its last line to its end, its connections to close and a busy machine
# among it; a mere warning is shown so much later.
HELD_SECONDS = 15.0


class LogFollower:
    """Passes on complete new lines of one log at a time.

    A traceback and what follows it is left out: one is shown at the end of a failed run, not several. So is
    the line with which a worker ends that run; a line of shoal's own is held back until it is known not to be
    that one.

    Args:
        line: shows a line.
    """

    def __init__(self, line: Callable[[str], None]) -> None:
        self._line = line
        self._log: Path | None = None
        self._offset = 0
        self._muted = False
        self._held, self._held_since = "", 0.0

    def follow(self, log: Path) -> None:
        """Pass on what is new in ``log``; of another log than before only what comes from now on."""
        if log != self._log:
            self._release()
            first = self._log is None
            self._log, self._muted = log, False
            self._offset = 0 if first else _size(log)
        for text in self._new_lines(log):
            self._release()
            self._muted = self._muted or text.startswith(TRACEBACK)
            if text.startswith(OWN_LINE) and not self._muted:
                self._held, self._held_since = text, time.monotonic()
            elif not self._muted:
                self._line(text)
        if time.monotonic() - self._held_since > HELD_SECONDS:
            self._release()

    def finish(self, log: Path, *, last_is_shown: bool = False) -> None:
        """Pass on the rest of a log that grows no more, if it is the one that was followed.

        Args:
            log: of a worker that has ended.
            last_is_shown: whether its last line is shown elsewhere, as the reason of its end.
        """
        if log == self._log:
            self.follow(log)
            if last_is_shown:
                self._held = ""
            self._release()

    def _release(self) -> None:
        held, self._held = self._held, ""
        if held:
            self._line(held)

    def _new_lines(self, log: Path) -> list[str]:
        if _size(log) <= self._offset:
            return []
        try:
            with log.open("rb") as file:
                file.seek(self._offset)
                new = file.read()
        except OSError:
            return []  # removed, or on a disk that fails
        whole = new[: new.rfind(b"\n") + 1]
        self._offset += len(whole)
        return whole.decode(errors="replace").splitlines()


def _size(log: Path) -> int:
    try:
        return log.stat().st_size
    except OSError:
        return 0
