"""Shared state for workers between sync points: step counts, status rows and sample leases.

Each update replaces the worker's previous one, so an empty store rebuilds itself from the next
updates. Leases are the exception and are restored from a checkpoint.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

from shoal.control.coordination_client import check_row
from shoal.data.leases import LeaseTable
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


class CoordinationStore:
    """The thread-safe store. It never calls other objects back. Hold ``lock`` to use ``leases``."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self.lock = threading.Condition()
        self.leases = LeaseTable()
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
            round_ = self._rounds.get(key)
            if name in self._exited:
                return self._round_status(name, key)
            if round_ is None:
                round_ = self._rounds[key] = _RoundCounter(target=target)
            round_.target = target
            round_.members = tuple(members) or round_.members
            round_.steps[name] = max(round_.steps.get(name, 0), steps)
            if self._in_round.get(name) != key:
                self._in_round[name] = key
                self._drop_unused_rounds()
                self.lock.notify_all()  # end its wait for the previous round
            self._notify_waiters(round_)
            return self._round_status(name, key)

    def wait_round(self, name: str, key: str, seen: int, seconds: float) -> dict[str, object]:
        """Wait until a round is due or half of the steps remaining at total ``seen`` are done.

        Halving keeps the number of replies per round logarithmic.

        Returns:
            ``known`` (whether the worker is in the round) and, if true, ``total``, ``mine``,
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

    def post(self, name: str, row: Mapping[str, object]) -> None:
        """Replace a worker's status row."""
        check_row(row)
        with self.lock:
            if name not in self._exited:
                self._rows[name] = (dict(row), self._clock())

    def rows(self) -> dict[str, dict[str, object]]:
        """Return ``row`` and ``age_seconds`` for each live worker."""
        with self.lock:
            now = self._clock()
            return {
                name: {"row": row, "age_seconds": now - posted}
                for name, (row, posted) in self._rows.items()
            }

    @contextmanager
    def leases_of(self, name: str) -> Iterator[LeaseTable]:
        """Lock the leases for a worker. Exited workers are rejected, as their leases would leak."""
        with self.lock:
            if name in self._exited:
                raise UsageError(f"Worker {name!r} has exited and cannot lease samples.")
            yield self.leases

    def record_disconnect(self, name: str) -> None:
        """Drop a worker's row and release its leases."""
        with self.lock:
            self._rows.pop(name, None)
            self.leases.release(name)

    def record_exit(self, name: str) -> None:
        """Drop a worker's row and release its leases. Its steps still count toward the round."""
        with self.lock:
            self._exited.add(name)
            self._rows.pop(name, None)
            self._in_round.pop(name, None)
            self.leases.release(name)
            self._drop_unused_rounds()
            self.lock.notify_all()

    def reset_leases(self) -> None:
        """Clear the leases after the fleet was lost, so they can be restored from a checkpoint."""
        with self.lock:
            self.leases.clear()

    def _drop_unused_rounds(self) -> None:
        current = set(self._in_round.values())
        for key in [key for key in self._rounds if key not in current]:
            del self._rounds[key]

    def _notify_waiters(self, round_: _RoundCounter) -> None:
        missing = round_.target - round_.total
        if 2 * missing <= round_.notified_at_remaining or round_.is_due(self._exited):
            round_.notified_at_remaining = missing
            self.lock.notify_all()

    def _round_status(self, name: str, key: str) -> dict[str, object]:
        round_ = self._rounds.get(key)
        if round_ is None or self._in_round.get(name) != key:
            return {"known": False}
        return {
            "known": True,
            "total": round_.total,
            "mine": round_.steps.get(name, 0),
            "target": round_.target,
            "is_due": round_.is_due(self._exited),
            "workers": len({*round_.members, *round_.steps}),
            "ended": [member for member in round_.members if member in self._exited],
        }
