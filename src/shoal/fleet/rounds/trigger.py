"""Decide when a synchronous round is due, and run it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

from shoal.distributed.base import Meeting
from shoal.errors import UsageError
from shoal.fleet.rounds.driver import Rounds
from shoal.fleet.rounds.sync_point import whole
from shoal.sync.asynchronous import check_supports_async
from shoal.sync.base import SyncRule

# Periods per lease under total-count, where fast workers exceed the mean.
_AHEAD = 2


class Board(Protocol):
    """Counts all workers' steps through the coordination store, without blocking."""

    def begin_round(self, key: str, target: int, members: Sequence[str] = ()) -> None:
        """Start counting toward ``target`` steps of all ``members``."""
        ...

    def count(self, steps: int) -> None:
        """Report this worker's steps since ``begin_round``."""
        ...

    @property
    def is_due(self) -> bool:
        """Whether the target is known to have been reached."""
        ...


class Trigger(Protocol):
    """Decides when workers stop for a round."""

    name: str

    def lease_steps(self, rounds: Rounds, otherwise: int) -> int:
        """Return the steps to lease, or ``otherwise`` if the rule has no rounds."""
        ...

    def begin(self, rounds: Rounds, key: str, meeting: Meeting) -> None:
        """Start a period after the sync point that ``key`` identifies."""
        ...

    def stepped(self, rounds: Rounds, *, is_over: bool) -> None:
        """Count a step. ``is_over`` marks the last step of the lease."""
        ...

    def is_reached(self, rounds: Rounds) -> bool:
        """Return whether this worker should enter a sync point now."""
        ...

    def is_due(self, rounds: Rounds, since: Sequence[int], before: int) -> bool:
        """Return whether this sync point runs a round.

        ``since`` holds each worker's steps since the last round, and ``before`` the number of workers in
        it.
        """
        ...


class Fixed:
    """Each worker stops after one period of its own steps."""

    name = "fixed"

    def lease_steps(self, rounds: Rounds, otherwise: int) -> int:
        """Lease up to the next round."""
        return rounds.steps_to_round or otherwise

    def begin(self, rounds: Rounds, key: str, meeting: Meeting) -> None:
        """Do nothing, because the rule counts steps."""

    def stepped(self, rounds: Rounds, *, is_over: bool) -> None:
        """Do nothing, because the rule counts steps."""

    def is_reached(self, rounds: Rounds) -> bool:
        """Check this worker's step count."""
        return rounds.is_due

    def is_due(self, rounds: Rounds, since: Sequence[int], before: int) -> bool:
        """Check the largest step count, since a worker that left its loop early is behind."""
        period = rounds.rule.period
        return rounds.is_due or (period is not None and max(since, default=0) >= period)


class TotalCount:
    """A round is due when p workers have together made p periods of steps.

    No worker waits longer than a slower worker's current batch. A single worker needs no counter.

    Source: Teng et al. 2019, Algorithm 1.
    """

    name = "total-count"

    def __init__(self, board: Board | None) -> None:
        self._board = board
        self._from = 0
        self._target = 1
        self._was_due = False

    def lease_steps(self, rounds: Rounds, otherwise: int) -> int:
        """Lease more than a period, so that fast workers do not run out."""
        period = rounds.rule.period
        return otherwise if period is None else _AHEAD * period

    def begin(self, rounds: Rounds, key: str, meeting: Meeting) -> None:
        """Set the next target, less the steps already made if no round took place."""
        period = rounds.rule.period
        names = [n for n in meeting.membership.names if n not in meeting.leaving]
        self._from = rounds.since
        if period is None or not names:
            return
        done = 0 if self._was_due else sum(whole(meeting.notes[name], "since") for name in names)
        self._target = max(1, period * len(names) - done)
        if self._board is not None:
            self._board.begin_round(key, self._target, names)

    def stepped(self, rounds: Rounds, *, is_over: bool) -> None:
        """Report the count. A worker that is out of samples forces a sync point to get more."""
        if self._board is not None:
            self._board.count(self._target if is_over else rounds.since - self._from)

    def is_reached(self, rounds: Rounds) -> bool:
        """Check the shared step count."""
        if rounds.rule.period is None:
            return False
        if self._board is None:
            return rounds.is_due
        return self._board.is_due

    def is_due(self, rounds: Rounds, since: Sequence[int], before: int) -> bool:
        """Check the exact counts reported at the sync point."""
        period = rounds.rule.period
        wanted = 0 if period is None else period * min(before or len(since), len(since))
        self._was_due = 0 < wanted <= sum(since)
        return self._was_due


def check_trigger(name: str, rule: SyncRule[Any]) -> None:
    """Raise UsageError if the trigger is unknown or the rule does not support it."""
    if name not in ("fixed", "total-count", "background"):
        raise UsageError(f"trigger must be 'fixed', 'total-count' or 'background', got {name!r}.")
    if name == "background":
        check_supports_async(rule)
    if name == "total-count" and rule.needs_lockstep:
        raise UsageError(
            f"{type(rule).__name__} needs all workers to make the same number of steps, which "
            f"trigger={name!r} does not ensure. Use trigger='fixed'."
        )
