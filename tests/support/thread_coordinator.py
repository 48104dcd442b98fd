"""The shared state behind :mod:`tests.support.threads`."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor

from shoal._support.trees import map_tensors
from shoal.data.randomness import GlobalRandomState
from shoal.distributed.base import Change, Position, SelectiveHolder, StateHolder
from shoal.distributed.control.quorum import QuorumRule
from shoal.distributed.elastic.membership import changes_between
from shoal.distributed.rank_store import RankStore


@dataclass(frozen=True, kw_only=True)
class ThreadScript:
    """Scripted events. Exchanges are numbered from 0 and include evaluation rounds.

    Args:
        failures: Maps an exchange to the workers that see it fail while the others succeed. One that
            has a vote, such as an epoch's last step, then fails for all.
        leaves: Maps a worker to the exchange in which it announces its leave.
        kills: Maps a worker to the exchange in which it dies.
        joins: Maps a late joiner to the first exchange that it may enter.
    """

    failures: Mapping[int, Collection[int]] = field(default_factory=dict[int, Collection[int]])
    leaves: Mapping[int, int] = field(default_factory=dict[int, int])
    kills: Mapping[int, int] = field(default_factory=dict[int, int])
    joins: Mapping[int, int] = field(default_factory=dict[int, int])


class Mismatch(AssertionError):
    """The workers did not make the same reductions in the same order."""


class Over(BaseException):
    """Raised in a worker that is killed or that joins after all others have finished."""


class Aborted(BaseException):
    """Raised in a worker because another one failed."""


@dataclass
class _Exchange:
    """What the members of one exchange share.

    Attributes:
        donor: The member whose state the others take. It is in ``ready`` once ``snapshot`` is decided.
        sums: The members' terms of each reduction.
        torn: The members for which the exchange has failed.
    """

    donor: int | None = None
    changes: list[Change] = field(default_factory=list)
    snapshot: dict[str, Any] | None = None
    ready: set[int] = field(default_factory=set)
    sums: dict[int, dict[int, Tensor]] = field(default_factory=dict)
    torn: set[int] = field(default_factory=set)


class ThreadCoordinator:
    """Schedules worker threads and implements their rendezvous, healing and reductions.

    The running worker holds ``turn``. Before it waits or ends, it wakes one worker that can go on.
    """

    def __init__(self, workers: int, script: ThreadScript, timeout_seconds: float) -> None:
        self.script = script
        self._lock = threading.RLock()
        self.turn = threading.Condition(self._lock)
        self._sleepers: dict[threading.Condition, Callable[[], bool]] = {}
        self.deadline = time.monotonic() + timeout_seconds
        self.error: BaseException | None = None
        self.exchange = -1
        self.members: tuple[int, ...] = ()
        self.token = ""
        self.gone: dict[int, str] = {}
        self.rank_stores: dict[int, RankStore] = {}
        self._started = 0
        self._workers = workers
        self._rule = QuorumRule()
        for number in set(range(workers)) - script.joins.keys():
            self._rule.attend(f"t{number}")
        self._waiting: dict[int, bool] = {}
        self._positions: dict[int, Position] = {}
        self._current = _Exchange()

    def take_turn(self, number: int) -> None:
        """Wait for all threads to start, so that startup speed cannot affect their order."""
        self._started += 1
        self.wait(lambda: self._started == self._workers, f"worker {number} waits for all to start")

    def wait(self, ready: Callable[[], bool], what: str) -> None:
        """Yield to other workers until ``ready`` returns true. Their threads call it too."""
        state = None
        while not ready():
            self._check()
            state = state or GlobalRandomState()  # The other workers draw from the same generators.
            if not self._sleep(ready):
                self.abort(TimeoutError(f"Timed out: {what}."))
        self._check()
        if state is not None:
            state.restore()

    def _sleep(self, ready: Callable[[], bool]) -> bool:
        """Give up the turn, and return whether it came back before the deadline."""
        self.pass_turn()
        wakeup = threading.Condition(self._lock)
        self._sleepers[wakeup] = ready
        try:
            return wakeup.wait(timeout=max(0.0, self.deadline - time.monotonic()))
        finally:
            del self._sleepers[wakeup]

    def pass_turn(self) -> None:
        """Of the workers that can go on, wake the one that has waited longest."""
        for wakeup, ready in self._sleepers.items():
            if self.error is not None or ready():
                wakeup.notify()
                return

    def abort(self, error: BaseException) -> None:
        """Stop all workers, keeping the first error."""
        if self.error is None and not isinstance(error, Aborted):
            self.error = error

    def _check(self) -> None:
        if self.error is not None:
            raise Aborted

    def arrive(self, number: int, shrink_only: bool, holder: StateHolder) -> list[Change]:
        """Wait for the next exchange's members, and heal this worker if it lags."""
        before = self.exchange
        self._waiting[number] = shrink_only
        self._rule.ask(f"t{number}", 0.0)
        self._positions[number] = holder.position()
        self.wait(
            lambda: self._is_admitted_or_over(number, before),
            f"worker {number} waits for the others to start exchange {before + 1}",
        )
        if number not in self.members:
            raise Over("late")
        self._heal(number, holder)
        return self._current.changes

    def _is_admitted_or_over(self, number: int, before: int) -> bool:
        """Return whether the worker is admitted or has no fleet left to join."""
        self._form()
        if number in self.members:
            return self.exchange > before
        return bool(self.members) and all(n in self.gone for n in self.members)

    def _form(self) -> None:
        """Form the next membership if the supervisor's rule gives a quorum."""
        following = self.exchange + 1
        first = [n for n in range(self._workers) if n not in self.script.joins]
        members = [n for n in self.members or first if n not in self.gone]
        # New workers join only if a current member remains and none is evaluating.
        is_open = members and not any(self._waiting.get(n) for n in members)
        due = [n for n in self._waiting if self.script.joins.get(n, 0) <= following]
        live = {f"t{n}" for n in members + (due if is_open else []) if n not in self.gone}
        chosen = tuple(sorted(int(name[1:]) for name in self._rule.form(live.__contains__, 0.0)))
        if not chosen:
            return
        if chosen != self.members or self._differ(chosen):
            self.token = f"threads-{following}"
        left = {f"t{n}" for n, how in self.gone.items() if how == "leave"}
        changes = changes_between([f"t{n}" for n in self.members], [f"t{n}" for n in chosen], left)
        self.members = chosen
        self.exchange = following
        self._waiting = {n: mode for n, mode in self._waiting.items() if n not in chosen}
        self._current = _Exchange(self._elect(), changes)

    def _differ(self, numbers: Collection[int]) -> bool:
        """Return whether these workers hold different states."""
        return len({(self._positions[n].commits, self._positions[n].lineage) for n in numbers}) > 1

    def _elect(self) -> int:
        """Choose the worker with the most commits or, at startup, the newest checkpoint."""

        def priority(number: int) -> tuple[int, int, int]:
            at = self._positions[number]
            return at.commits, at.offer if at.commits < 0 else 0, -number

        return max(self.members, key=priority)

    def _gave_up(self, number: int) -> bool:
        return number in self.gone or number in self._waiting or number in self._current.torn

    def tear(self, number: int) -> None:
        """Mark the current exchange as failed for a worker."""
        self._current.torn.add(number)

    def torn(self, number: int) -> bool:
        """Return whether the current exchange has failed for a worker."""
        return number in self._current.torn

    def _heal(self, number: int, holder: StateHolder) -> None:
        assert self._current.donor is not None
        if number == self._current.donor:
            if self._positions[number].commits < 0:
                holder.bootstrap()
            self._positions[number] = holder.position()
            if self._differ(self.members):
                self._current.snapshot = self._take_snapshot(number, holder)
            self._current.ready.add(number)
            return
        donor = self._current.donor
        self.wait(
            lambda: donor in self._current.ready or donor in self.gone,
            f"worker {number} waits for the state of worker {donor}",
        )
        if self._current.snapshot is not None and self._differ((number, donor)):
            holder.restore(map_tensors(Tensor.clone, self._current.snapshot))

    def _take_snapshot(self, donor: int, holder: StateHolder) -> dict[str, Any]:
        if not isinstance(holder, SelectiveHolder):
            return holder.snapshot()
        receivers = [n for n in self.members if self._differ((n, donor))]
        return holder.snapshot_for([self._positions[n] for n in receivers])

    def leave(self, number: int, how: str) -> None:
        """Remove a worker."""
        self.gone.setdefault(number, how)

    def contribute(self, number: int, place: int, tensor: Tensor) -> None:
        """Submit a worker's tensor to reduction number ``place``."""
        parts = self._current.sums.setdefault(place, {})
        for other, part in parts.items():
            if (part.shape, part.dtype) != (tensor.shape, tensor.dtype):
                self.abort(
                    Mismatch(
                        f"exchange {self.exchange}, reduction {place}: worker {other} sends "
                        f"{tuple(part.shape)} of {part.dtype}, worker {number} {tuple(tensor.shape)} "
                        f"of {tensor.dtype}"
                    )
                )
                raise Aborted
        parts[number] = tensor.detach().clone()

    def total(self, number: int, place: int) -> Tensor | None:
        """Return the sum in rank order, or None if a member will not contribute."""
        exchange, members = self.exchange, self.members
        parts = self._current.sums[place]
        self.wait(
            lambda: all(n in parts or self._gave_up(n) for n in members),
            f"worker {number} waits in reduction {place} of exchange {exchange}",
        )
        if any(n not in parts for n in members):
            return None
        total = parts[members[0]].clone()
        for n in members[1:]:
            total += parts[n]
        return total
