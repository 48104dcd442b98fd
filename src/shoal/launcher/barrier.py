"""The start barrier: who begins together. Pure, without a clock."""

from __future__ import annotations


class Barrier:
    """Closed until enough workers stand at it, or the patience with the last of them is over.

    Once open it stays open, for whoever comes later joins those that train, until it gathers anew.

    Args:
        workers: how many it gathers.
        patience_seconds: how long it waits for the last of them.
        now: monotonic seconds.
    """

    def __init__(self, workers: int, patience_seconds: float, now: float) -> None:
        self._patience_seconds = patience_seconds
        self._workers = workers
        self._since: float | None = now

    def gather(self, workers: int, now: float) -> None:
        """Close, and gather so many."""
        self._workers, self._since = max(1, workers), now

    def lets_pass(self, waiting: int, wanted: int, now: float) -> bool:
        """Whether it is open.

        Args:
            waiting: workers that stand at it.
            wanted: how many there are to be by now: fewer than at first when some were asked to leave,
                or given up.
            now: monotonic seconds.
        """
        if self._since is not None:
            late = now - self._since > self._patience_seconds
            if waiting >= max(1, min(self._workers, wanted)) or (late and waiting):
                self._since = None
        return self._since is None
