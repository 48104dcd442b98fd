"""Decide when workers stop for a synchronous round.

A trigger only says when to go to a sync point. Whether the round runs is decided there, from the
reported step counts, so a late or lost message from the supervisor cannot make workers disagree.
If a peer dies, its steps stop counting, and the others come at the end of their leases at the latest.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from shoal.distributed.control.coordination_client import CoordinationClient
from shoal.fleet.sync.rounds.driver import SyncDriver
from shoal.sync.base import Signals

DISTANT_SECONDS = 1.0
"""A stop or a leave cuts a period short once it has lasted this long. Shorter ones end in their round."""

# Periods per lease under total-count, where fast workers exceed the mean.
_AHEAD = 2


class FixedTrigger:
    """Each worker stops after one period of its own steps."""

    name = "fixed"

    def __init__(self, connect: Callable[[], CoordinationClient | None] = lambda: None) -> None:
        self._connect = connect
        self._key = ""
        self._is_listening = False

    def lease_steps(self, rounds: SyncDriver, otherwise: int) -> int:
        """Return the steps to lease: up to the next exchange, or ``otherwise`` if the rule has none."""
        period = rounds.rule.period
        if rounds.reduces:
            return 1
        if period is None:
            return otherwise
        state = rounds.state
        steps = 0
        while steps < period and not rounds.rule.is_due(state):
            state = rounds.rule.observe(state, Signals())
            steps += 1
        return max(1, steps)

    def begin(self, rounds: SyncDriver, key: str, since: Mapping[str, int]) -> None:
        """Start the period ``key``, given each staying worker's steps since the last round.

        A short period sends nothing to the supervisor.
        """
        self._key = key
        self._is_listening = False

    def call_peers(self, done: int) -> None:
        """Ask the peers to come to a sync point. This worker has made ``done`` steps of its lease.

        The peers count nothing, so any count reaches the target of 1.
        """
        if (counter := self._listen()) is not None:
            counter.count(done + 1)

    def is_called(self, done: int) -> bool:
        """Return whether a peer has asked this worker to come, and ``done`` steps are enough.

        It comes no earlier than the caller's step, in case its own script stops there too.
        """
        if (counter := self._listen()) is None:
            return False
        return counter.is_due and done + 1 >= counter.most

    def _listen(self) -> CoordinationClient | None:
        counter = self._connect()
        if counter is not None and not self._is_listening:
            counter.begin_round(self._key, 1)
            self._is_listening = True
        return counter

    def stepped(self, rounds: SyncDriver, *, is_over: bool) -> None:
        """Note a step, which the rule counts itself. ``is_over`` marks the last step of the lease."""

    def is_reached(self, rounds: SyncDriver) -> bool:
        """Return whether this worker should enter a sync point now."""
        return rounds.is_due

    def is_due(self, rounds: SyncDriver, since: Sequence[int], before: int) -> bool:
        """Return whether this sync point runs a round.

        ``since`` holds each worker's steps since the last round, and ``before`` the number of workers in
        it. The largest count decides, since a worker that left its loop early is behind.
        """
        period = rounds.rule.period
        return rounds.is_due or (period is not None and max(since, default=0) >= period)


class BackgroundTrigger(FixedTrigger):
    """Each worker runs its rounds alone, so no sync point has one."""

    name = "background"

    def is_due(self, rounds: SyncDriver, since: Sequence[int], before: int) -> bool:
        """Return False."""
        return False


class TotalCountTrigger:
    """A round is due when p workers have together made p periods of steps.

    No worker waits longer than a slower worker's current batch. A single worker needs no counter.

    Source: Teng et al. 2019, Algorithm 1.
    """

    name = "total-count"

    def __init__(self, counter: CoordinationClient | None) -> None:
        self._counter = counter
        self._from = 0
        self._target = 0  # until the first period of a rule with rounds

    def lease_steps(self, rounds: SyncDriver, otherwise: int) -> int:
        """Lease more than a period, so that fast workers do not run out."""
        period = rounds.rule.period
        return otherwise if period is None else _AHEAD * period

    def begin(self, rounds: SyncDriver, key: str, since: Mapping[str, int]) -> None:
        """Set the next target, less the steps made since the last round."""
        period = rounds.rule.period
        self._from = rounds.since
        if period is None or not since:
            return
        self._target = max(1, period * len(since) - sum(since.values()))
        if self._counter is not None:
            self._counter.begin_round(key, self._target, list(since))

    def call_peers(self, done: int) -> None:
        """Report the target as reached."""
        if self._counter is not None and self._target:
            self._counter.count(self._target)

    def is_called(self, done: int) -> bool:
        """Return False, because :meth:`is_reached` already covers a call."""
        return False

    def stepped(self, rounds: SyncDriver, *, is_over: bool) -> None:
        """Report the count. A worker that is out of samples forces a sync point to get more."""
        if self._counter is not None and self._target:
            self._counter.count(self._target if is_over else rounds.since - self._from)

    def is_reached(self, rounds: SyncDriver) -> bool:
        """Check the shared step count."""
        if rounds.rule.period is None:
            return False
        return rounds.is_due if self._counter is None else self._counter.is_due

    def is_due(self, rounds: SyncDriver, since: Sequence[int], before: int) -> bool:
        """Check the exact counts reported at the sync point."""
        period = rounds.rule.period
        wanted = 0 if period is None else period * min(before or len(since), len(since))
        return 0 < wanted <= sum(since)


RoundTrigger = FixedTrigger | TotalCountTrigger
"""Decides when workers stop for a round. :class:`FixedTrigger` documents the methods."""
