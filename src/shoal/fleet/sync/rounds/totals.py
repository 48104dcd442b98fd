"""Count a run's rounds, with their bytes and their time."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from shoal.sync.traffic import TrafficLog


class RoundTotals:
    """The rounds so far. The count and the bytes are a part of the run's state, and the times are not.

    Attributes:
        payload_bytes: Those of all workers, or in background rounds only this worker's.
        seconds: This worker's time in rounds, which includes waiting for its peers.
    """

    def __init__(self) -> None:
        self.count = 0
        self.payload_bytes = 0
        self.seconds = 0.0
        self._began_at: float | None = None

    def begin_training(self) -> None:
        """Start the clock of :attr:`training_seconds`, unless it runs."""
        if self._began_at is None:
            self._began_at = time.monotonic()

    @property
    def training_seconds(self) -> float:
        """The time since this worker began its first step."""
        return 0.0 if self._began_at is None else time.monotonic() - self._began_at

    @contextmanager
    def counting_bytes(self, traffic: TrafficLog) -> Iterator[None]:
        """Add what ``traffic`` records in the block, unless the block fails."""
        before = traffic.total_bytes()
        yield
        self.payload_bytes += traffic.total_bytes() - before

    @contextmanager
    def timing(self, *, only_if_counted: bool = False) -> Iterator[None]:
        """Add the block's time. With ``only_if_counted``, the block must have counted a round."""
        count, began_at = self.count, time.monotonic()
        yield
        if self._began_at is not None and (self.count > count or not only_if_counted):
            self.seconds += time.monotonic() - began_at

    def state_dict(self) -> dict[str, int]:
        return {"count": self.count, "payload_bytes": self.payload_bytes}

    def load_state_dict(self, values: Mapping[str, int]) -> None:
        self.count = values["count"]
        self.payload_bytes = values["payload_bytes"]
