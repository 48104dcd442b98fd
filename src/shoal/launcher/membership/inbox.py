"""The workers' rows for the run's journals, until the supervisor's loop writes them."""

from __future__ import annotations

import threading
from collections.abc import Iterable

from shoal._support.thinning import count_merged

Rows = list[tuple[str, dict[str, object]]]


class RowInbox:
    """A thread-safe queue of ``(worker name, row)`` that ignores retransmitted rows."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._rows: Rows = []
        self._next: dict[str, int | None] = {}

    def put(self, name: str, row: dict[str, object]) -> None:
        """Queue a row that the supervisor itself wrote about a worker."""
        with self._lock:
            self._rows.append((name, row))

    def receive(self, name: str, first: int, rows: Iterable[dict[str, object]]) -> int:
        """Queue a worker's rows, numbered from ``first``. Return the number that is expected next."""
        with self._lock:
            expected = self._next.get(name, 0)
            expected = first if expected is None else expected
            for row in rows:
                end = first + count_merged(row)
                if first <= expected < end:
                    self._rows.append((name, row))
                    expected = end
                first = end
            self._next[name] = expected
            return expected

    def expect(self, name: str, index: int | None) -> None:
        """Set the number of a worker's next row. None accepts any, and a negative one none yet."""
        with self._lock:
            self._next[name] = index

    def drain(self) -> Rows:
        with self._lock:
            rows, self._rows = self._rows, []
            return rows
