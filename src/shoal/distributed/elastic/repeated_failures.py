"""Tell a lasting error from a lost peer.

Both fail an exchange. A lost peer is missing from the next membership, and a slow one fits a later attempt,
whose timeout is longer. If the same members fail again and again well before that timeout, no retry helps.
"""

from __future__ import annotations

from collections.abc import Callable

from shoal.errors import ResumableStop

MAX_FAILURES = 5


class RepeatedFailures:
    """Counts the consecutive failed exchanges among the same members.

    Args:
        announce: Shows a sentence on the run's console, which has only one worker's last error.
    """

    def __init__(self, name: str, announce: Callable[[str], None]) -> None:
        self._name = name
        self._announce = announce
        self._members: tuple[str, ...] = ()
        self._count = 0
        self._cause = ""

    def record(self, error: BaseException, *, is_own: bool) -> None:
        """Count a failure that was no timeout. It ``is_own`` unless a peer had disconnected before it."""
        self._count += 1
        self._cause = str(error)
        if is_own and self._count == MAX_FAILURES:
            self._announce(f"The exchanges of worker {self._name} keep failing: {error}")

    def reset(self) -> None:
        self._count = 0

    def check(self, members: tuple[str, ...]) -> None:
        """Take the members of the next exchange, and raise ``ResumableStop`` if it would fail too."""
        if members != self._members:
            self._members = members
            self.reset()
        if self._count >= MAX_FAILURES:
            raise ResumableStop(
                f"{self._count} exchanges in a row have failed, although all {len(members)} workers "
                f"are alive. Correct the cause, and resume. The last error of {self._name} was: {self._cause}"
            )
