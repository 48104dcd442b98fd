"""Shared state for workers between sync points: step counts, status rows and a sample counter.

Nothing here is stored or needed for a correct count of the samples. Workers derive that from their
weights at the next sync point, which also starts the store afresh.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from shoal.data.coverage import EMPTY, Coverage
from shoal.distributed.control.coordination_client import check_row
from shoal.errors import UsageError


@dataclass(kw_only=True)
class _RoundCounter:
    target: int
    members: tuple[str, ...] = ()
    steps: dict[str, int] = field(default_factory=dict)
    notified_at_remaining: float = float("inf")  # remaining steps when waiters were last notified

    @property
    def total(self) -> int:
        return sum(self.steps.values())

    def is_due(self, ended: set[str]) -> bool:
        """Return whether the target is reached or every live member has done its even share."""
        if self.total >= self.target:
            return True
        living = [name for name in self.members if name not in ended]
        share = len(self.members)
        return bool(living) and all(self.steps.get(m, 0) * share >= self.target for m in living)


@dataclass
class _Period:
    """What background workers share from the sync point ``key`` to the next.

    Attributes:
        reserved: The items of their free list that have been leased.
        replies: Each worker's last request number and its answer, so that it can be retried.
        drawn: Each worker's count of samples, and the positions that it drew since its last round.
        trained: The positions that workers have reported in their rounds.
    """

    key: str = ""
    reserved: int = 0
    replies: dict[str, tuple[int, int]] = field(default_factory=dict)
    drawn: dict[str, tuple[int, Coverage]] = field(default_factory=dict)
    trained: Coverage = EMPTY


class CoordinationStore:
    """The thread-safe store. It never calls other objects back."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self.lock = threading.Condition()
        self._period = _Period()
        self._past_periods: deque[str] = deque(maxlen=256)
        self._clock = clock
        self._rounds: dict[str, _RoundCounter] = {}
        self._in_round: dict[str, str] = {}  # worker name -> key of its current round
        self._rows: dict[str, tuple[dict[str, object], float]] = {}
        self._exited: set[str] = set()

    def count(
        self, name: str, key: str, steps: int, *, target: int, members: Sequence[str] = ()
    ) -> dict[str, object]:
        """Record a worker's steps in a round and return the status, as :meth:`wait_round` does.

        Args:
            key: Identifies the round. Reporting a new key moves the worker out of its previous
                round, and rounds without live workers are dropped.
            steps: Cumulative within the round, so stale updates have no effect.
            target: Total steps of all workers at which the round is due.
            members: The workers at the start of the round. If one exits, the round is also due once
                each of the others has done ``target / len(members)`` steps.
        """
        if target < 1 or steps < 0:
            raise UsageError(f"Expected steps >= 0 and target >= 1, got {steps} and {target}.")
        with self.lock:
            if name in self._exited:
                return self._round_status(name, key)
            round_ = self._rounds.setdefault(key, _RoundCounter(target=target))
            round_.target = target
            round_.members = tuple(members) or round_.members
            round_.steps[name] = max(round_.steps.get(name, 0), steps)
            if self._in_round.get(name) != key:
                self._in_round[name] = key
                self._drop_unused_rounds()
                self.lock.notify_all()  # end its wait for the previous round
            missing = round_.target - round_.total
            if 2 * missing <= round_.notified_at_remaining or round_.is_due(self._exited):
                round_.notified_at_remaining = missing
                self.lock.notify_all()
            return self._round_status(name, key)

    def wait_round(self, name: str, key: str, seen: int, seconds: float) -> dict[str, object]:
        """Wait until a round is due or half of the steps remaining at total ``seen`` are done.

        Halving keeps the number of replies per round logarithmic.

        Returns:
            ``known`` (whether the worker is in the round) and, if true, ``total``, ``mine``, ``most``,
                ``target``, ``is_due``, ``workers`` and ``ended`` (members that exited).
        """

        def has_update() -> bool:
            round_ = self._rounds.get(key)
            if round_ is None or self._in_round.get(name) != key or round_.is_due(self._exited):
                return True
            return 2 * (round_.target - round_.total) <= round_.target - seen

        with self.lock:
            self.lock.wait_for(has_update, seconds)
            return self._round_status(name, key)

    def post(self, name: str, row: Mapping[str, object], key: str = "") -> None:
        """Replace a worker's status row. A row of a past period ``key`` is ignored."""
        check_row(row)
        with self.lock:
            if name not in self._exited and key not in self._past_periods:
                self._rows[name] = (dict(row), self._clock())

    def rows(self) -> dict[str, dict[str, object]]:
        """Return ``row`` and ``age_seconds`` for each live worker."""
        with self.lock:
            now = self._clock()
            return {
                name: {"row": row, "age_seconds": now - posted}
                for name, (row, posted) in self._rows.items()
            }

    def reserve(self, name: str, key: str, count: int, request: int) -> int | None:
        """Advance a period's counter and return its previous value, or None if the period is over."""
        if count < 1:
            raise UsageError(f"Expected a count of at least 1, got {count}.")
        with self.lock:
            if (period := self._enter_period(key)) is None:
                return None
            if name not in period.replies or period.replies[name][0] != request:
                period.replies[name] = (request, period.reserved)
                period.reserved += count
            return period.replies[name][1]

    def record_drawn(self, name: str, key: str, samples: int, pending: Coverage) -> int:
        """Record a worker's draws in a period, and return the samples that all have drawn in it."""
        with self.lock:
            period = self._enter_period(key) or _Period()
            period.drawn[name] = (samples, pending)
            return sum(count for count, _ in period.drawn.values())

    def pending(self, key: str) -> Coverage:
        """Return what the period's workers, dead or alive, have drawn since their last rounds."""
        with self.lock:
            period = self._enter_period(key) or _Period()
            return Coverage.union(pending for _, pending in period.drawn.values())

    def merge_trained(self, key: str, trained: Coverage) -> Coverage:
        """Add to the positions reported in a period, and return them all."""
        with self.lock:
            period = self._enter_period(key) or _Period()
            period.trained |= trained
            return period.trained

    def _enter_period(self, key: str) -> _Period | None:
        """Return the period ``key``, which replaces the current one if it is new."""
        if not key or key in self._past_periods:
            return None
        if key != self._period.key:
            if self._period.key:
                self._past_periods.append(self._period.key)
            self._period = _Period(key)
        return self._period

    def record_disconnect(self, name: str) -> None:
        """Drop a worker's row."""
        with self.lock:
            self._rows.pop(name, None)

    def record_exit(self, name: str) -> None:
        """Drop a worker's row. Its steps still count toward the round."""
        with self.lock:
            self._exited.add(name)
            self._rows.pop(name, None)
            self._in_round.pop(name, None)
            self._drop_unused_rounds()
            self.lock.notify_all()

    def _drop_unused_rounds(self) -> None:
        current = set(self._in_round.values())
        self._rounds = {key: round_ for key, round_ in self._rounds.items() if key in current}

    def _round_status(self, name: str, key: str) -> dict[str, object]:
        round_ = self._rounds.get(key)
        if round_ is None or self._in_round.get(name) != key:
            return {"known": False}
        return {
            "known": True,
            "total": round_.total,
            "mine": round_.steps.get(name, 0),
            "most": max(round_.steps.values()),
            "target": round_.target,
            "is_due": round_.is_due(self._exited),
            "workers": len({*round_.members, *round_.steps}),
            "ended": [member for member in round_.members if member in self._exited],
        }
