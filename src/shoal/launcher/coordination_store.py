"""Where workers that do not meet read of each other: step counts of a round, newest rows, leases.

Nothing here decides anything about processes. A worker's word replaces its earlier word, so what is lost with
this process comes back with each worker's next one; what has to survive more than that, the account of the
samples, is restored from a checkpoint's mark.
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
    """The steps of one round: each worker's own number of them."""

    target: int
    members: tuple[str, ...] = ()
    steps: dict[str, int] = field(default_factory=dict)
    told: float = float("inf")  # what was missing when waiting workers were last woken

    @property
    def total(self) -> int:
        """Steps of all workers."""
        return sum(self.steps.values())

    def is_due(self, ended: set[str]) -> bool:
        """The total has been reached, or every member that lives has made an even share of it."""
        if self.total >= self.target:
            return True
        living = [name for name in self.members if name not in ended]
        share = len(self.members)
        return bool(living) and all(self.steps.get(m, 0) * share >= self.target for m in living)


class CoordinationStore:
    """What workers post and read. Every method may be called from any thread, and none calls back.

    Args:
        clock: monotonic seconds.

    Attributes:
        lock: to be held while ``leases`` is used.
        leases: who trains which positions.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self.lock = threading.Condition()
        self.leases = LeaseTable()
        self._clock = clock
        self._rounds: dict[str, _RoundCounter] = {}
        self._in_round: dict[str, str] = {}  # worker -> the round it posted last
        self._rows: dict[str, tuple[dict[str, object], float]] = {}
        self._ended: set[str] = set()

    # ---- rounds that are due at a number of steps of all workers -------------------------------

    def count(
        self, name: str, key: str, steps: int, *, target: int, members: Sequence[str] = ()
    ) -> dict[str, object]:
        """A worker has made so many steps in a round.

        Args:
            name: the worker.
            key: of the round; the same text on all workers. A worker is in one round at a time: its
                first word on the next one takes it out of the one before, and a round that no living
                worker is in is forgotten.
            steps: of this worker since the round began, cumulative: an older number changes nothing.
            target: steps of all workers at which the round is due.
            members: who was there when it began. When one of them ends, the round is also due once each
                of the others has made its even share, ``target / len(members)``.

        Returns:
            As :meth:`wait_round`.

        Raises:
            UsageError: the target is below 1, or the number of steps below 0.
        """
        if target < 1 or steps < 0:
            raise UsageError(
                f"steps, target = {steps}, {target}; a target is at least 1 step, a count at least 0"
            )
        with self.lock:
            round_ = self._rounds.get(key)
            if name in self._ended:
                return self._told(name, key)
            if round_ is None:
                round_ = self._rounds[key] = _RoundCounter(target=target)
            round_.target = target
            round_.members = tuple(members) or round_.members
            round_.steps[name] = max(round_.steps.get(name, 0), steps)
            if self._in_round.get(name) != key:
                self._in_round[name] = key
                self._forget_rounds()
                self.lock.notify_all()  # its own wait for the earlier one ends
            self._wake(round_)
            return self._told(name, key)

    def wait_round(self, name: str, key: str, seen: int, seconds: float) -> dict[str, object]:
        """How a round stands, once it is due or half of what was missing at ``seen`` is there.

        So a worker hears of a round some ten times, and at once when it is due.

        Args:
            name: the worker that asks; a round it is not in is answered at once.
            key: of the round.
            seen: total number of steps the worker knows of.
            seconds: the longest wait.

        Returns:
            ``known``: whether the worker has posted to this round; if so ``total``, ``mine`` (this
            worker's part of it), ``target``, ``is_due``, ``workers`` (how many it is made of) and
            ``ended`` (members that have ended).
        """

        def is_news() -> bool:
            round_ = self._rounds.get(key)
            if round_ is None or self._in_round.get(name) != key or round_.is_due(self._ended):
                return True
            return 2 * (round_.target - round_.total) <= round_.target - seen

        with self.lock:
            self.lock.wait_for(is_news, seconds)
            return self._told(name, key)

    # ---- rows -----------------------------------------------------------------------------------

    def post(self, name: str, row: Mapping[str, object]) -> None:
        """A worker's newest row; the one before is forgotten.

        Raises:
            UsageError: it is larger than 4 KiB, or holds anything but numbers and texts.
        """
        check_row(row)
        with self.lock:
            if name not in self._ended:
                self._rows[name] = (dict(row), self._clock())

    def rows(self) -> dict[str, dict[str, object]]:
        """The newest row of each worker that is alive: ``row`` and ``age_seconds``."""
        with self.lock:
            now = self._clock()
            return {
                name: {"row": row, "age_seconds": now - posted}
                for name, (row, posted) in self._rows.items()
            }

    # ---- leases ---------------------------------------------------------------------------------

    @contextmanager
    def leases_of(self, name: str) -> Iterator[LeaseTable]:
        """The leases, locked, for a worker's own.

        Raises:
            UsageError: it has ended; what it asked for late would be given back by nobody.
        """
        with self.lock:
            if name in self._ended:
                raise UsageError(f"worker = {name!r}; it has ended, and leases nothing any more")
            yield self.leases

    # ---- ends -----------------------------------------------------------------------------------

    def retire(self, name: str) -> None:
        """A worker has closed its link: its row says nothing any more, and others train what it had leased."""
        with self.lock:
            self._rows.pop(name, None)
            self.leases.end(name)

    def ended(self, name: str) -> None:
        """A worker's process has ended; its steps stay in the round they were made in."""
        with self.lock:
            self._ended.add(name)
            self._rows.pop(name, None)
            self._in_round.pop(name, None)
            self.leases.end(name)
            self._forget_rounds()
            self.lock.notify_all()

    def begin_anew(self) -> None:
        """The fleet was lost: who comes next brings a checkpoint's mark of the leases."""
        with self.lock:
            self.leases.clear()

    # ---- inside ---------------------------------------------------------------------------------

    def _forget_rounds(self) -> None:
        current = set(self._in_round.values())
        for key in [key for key in self._rounds if key not in current]:
            del self._rounds[key]

    def _wake(self, round_: _RoundCounter) -> None:
        """Wake who waits, when a good part of what was missing is there."""
        missing = round_.target - round_.total
        if 2 * missing <= round_.told or round_.is_due(self._ended):
            round_.told = missing
            self.lock.notify_all()

    def _told(self, name: str, key: str) -> dict[str, object]:
        round_ = self._rounds.get(key)
        if round_ is None or self._in_round.get(name) != key:
            return {"known": False}
        return {
            "known": True,
            "total": round_.total,
            "mine": round_.steps.get(name, 0),
            "target": round_.target,
            "is_due": round_.is_due(self._ended),
            "workers": len({*round_.members, *round_.steps}),
            "ended": [member for member in round_.members if member in self._ended],
        }
