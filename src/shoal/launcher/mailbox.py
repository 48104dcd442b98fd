"""What workers sent and nobody has taken yet: events, and metrics of other machines."""

from __future__ import annotations

import threading
from collections.abc import Iterable

Rows = list[tuple[str, dict[str, object]]]


class Mailbox:
    """Rows with their workers' names, in order, each once. Every method may be called from any thread."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._rows: Rows = []
        self._seen: dict[str, int] = {}

    def put(self, name: str, row: dict[str, object]) -> None:
        """A row of the supervisor's own about a worker."""
        with self._lock:
            self._rows.append((name, row))

    def take_in(self, name: str, first: int, rows: Iterable[dict[str, object]]) -> None:
        """A worker's rows from its ``first``-th on; those that came before are dropped."""
        with self._lock:
            for index, row in enumerate(rows, start=first):
                if index == self._seen.get(name, 0):
                    self._rows.append((name, row))
                    self._seen[name] = index + 1

    def empty(self) -> Rows:
        """The rows that came since the last call."""
        with self._lock:
            rows, self._rows = self._rows, []
            return rows
