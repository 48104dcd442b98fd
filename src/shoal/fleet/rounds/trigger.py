"""Decide when a synchronous round is due, and run it."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, Protocol

from shoal.distributed.base import SyncPoint
from shoal.errors import DivergedError, UsageError
from shoal.fleet.recorder import RunRecorder
from shoal.fleet.rounds.driver import SyncDriver
from shoal.fleet.rounds.events import log_round
from shoal.fleet.rounds.exchange import FleetExchange
from shoal.fleet.rounds.sync_point import SyncPointRunner, read_int
from shoal.fleet.socket_meter import SocketMeter
from shoal.sync.asynchronous import check_supports_async
from shoal.sync.base import SyncRule

# Periods per lease under total-count, where fast workers exceed the mean.
_AHEAD = 2


class SharedStepCounter(Protocol):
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


class RoundTrigger(Protocol):
    """Decides when workers stop for a round."""

    name: str

    def lease_steps(self, rounds: SyncDriver, otherwise: int) -> int:
        """Return the steps to lease, or ``otherwise`` if the rule has no rounds."""
        ...

    def begin(self, rounds: SyncDriver, key: str, sync_point: SyncPoint) -> None:
        """Start a period after the sync point that ``key`` identifies."""
        ...

    def stepped(self, rounds: SyncDriver, *, is_over: bool) -> None:
        """Count a step. ``is_over`` marks the last step of the lease."""
        ...

    def is_reached(self, rounds: SyncDriver) -> bool:
        """Return whether this worker should enter a sync point now."""
        ...

    def is_due(self, rounds: SyncDriver, since: Sequence[int], before: int) -> bool:
        """Return whether this sync point runs a round.

        ``since`` holds each worker's steps since the last round, and ``before`` the number of workers in
        it.
        """
        ...


class FixedTrigger:
    """Each worker stops after one period of its own steps."""

    name = "fixed"

    def lease_steps(self, rounds: SyncDriver, otherwise: int) -> int:
        """Lease up to the next round."""
        return rounds.steps_to_round or otherwise

    def begin(self, rounds: SyncDriver, key: str, sync_point: SyncPoint) -> None:
        """Do nothing, because the rule counts steps."""

    def stepped(self, rounds: SyncDriver, *, is_over: bool) -> None:
        """Do nothing, because the rule counts steps."""

    def is_reached(self, rounds: SyncDriver) -> bool:
        """Check this worker's step count."""
        return rounds.is_due

    def is_due(self, rounds: SyncDriver, since: Sequence[int], before: int) -> bool:
        """Check the largest step count, since a worker that left its loop early is behind."""
        period = rounds.rule.period
        return rounds.is_due or (period is not None and max(since, default=0) >= period)


class TotalCountTrigger:
    """A round is due when p workers have together made p periods of steps.

    No worker waits longer than a slower worker's current batch. A single worker needs no counter.

    Source: Teng et al. 2019, Algorithm 1.
    """

    name = "total-count"

    def __init__(self, counter: SharedStepCounter | None) -> None:
        self._counter = counter
        self._from = 0
        self._target = 1
        self._was_due = False

    def lease_steps(self, rounds: SyncDriver, otherwise: int) -> int:
        """Lease more than a period, so that fast workers do not run out."""
        period = rounds.rule.period
        return otherwise if period is None else _AHEAD * period

    def begin(self, rounds: SyncDriver, key: str, sync_point: SyncPoint) -> None:
        """Set the next target, less the steps already made if no round took place."""
        period = rounds.rule.period
        names = [n for n in sync_point.membership.names if n not in sync_point.leaving]
        self._from = rounds.since
        if period is None or not names:
            return
        done = (
            0 if self._was_due else sum(read_int(sync_point.notes[name], "since") for name in names)
        )
        self._target = max(1, period * len(names) - done)
        if self._counter is not None:
            self._counter.begin_round(key, self._target, names)

    def stepped(self, rounds: SyncDriver, *, is_over: bool) -> None:
        """Report the count. A worker that is out of samples forces a sync point to get more."""
        if self._counter is not None:
            self._counter.count(self._target if is_over else rounds.since - self._from)

    def is_reached(self, rounds: SyncDriver) -> bool:
        """Check the shared step count."""
        if rounds.rule.period is None:
            return False
        if self._counter is None:
            return rounds.is_due
        return self._counter.is_due

    def is_due(self, rounds: SyncDriver, since: Sequence[int], before: int) -> bool:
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


class RoundRunner:
    """Runs and logs a round at each sync point where one is due.

    ``workers`` is the number of participants in the last round, or 0 before the first.
    """

    def __init__(
        self,
        rounds: SyncDriver,
        sync_points: SyncPointRunner,
        trigger: RoundTrigger,
        recorder: RunRecorder,
    ) -> None:
        self._rounds, self._sync_points = rounds, sync_points
        self._trigger, self._recorder = trigger, recorder
        self.meter = SocketMeter(sync_points.world, rounds)
        self.workers = 0
        # Steps with samples since the last sync point, and how many had a finite loss.
        self._tried = self._finite = 0

    @property
    def has_diverged(self) -> bool:
        """Whether every loss since the last sync point was non-finite."""
        return self._tried > 0 == self._finite

    def stepped(self, *, loss: float, samples: int) -> None:
        """Record a step's loss."""
        self._tried += samples > 0
        self._finite += samples > 0 and math.isfinite(loss)

    def begin_period(self) -> None:
        """Reset the loss counts after a sync point."""
        self._tried = self._finite = 0

    def check(self, *, step: int) -> None:
        """Raise DivergedError if no worker has had a finite loss since the last sync point."""
        notes, known = self._sync_points.present.notes, self._sync_points.known
        if known and all(notes[name].get("diverged") for name in known):
            raise DivergedError(
                f"The loss is not finite at step {step} on all {len(known)} workers, in all steps "
                "since the last sync point. The last good checkpoint is kept. Resume from it with a "
                "longer warmup, or a smaller lr and keep_lr=False."
            )

    def run(self, exchange: FleetExchange, *, step: int) -> bool:
        """Check for divergence, run the round if it is due, and return whether it ran.

        ExchangeFailed leaves all state unchanged.
        """
        self.check(step=step)
        notes, known = self._sync_points.present.notes, self._sync_points.known
        since = [read_int(notes[name], "since") for name in known]
        if not self._trigger.is_due(self._rounds, since, self.workers):
            return False
        before = dict(self._rounds.traffic.payload_bytes)
        events = self._rounds.round(exchange)
        self.workers = exchange.workers
        self.meter.look()
        membership = self._sync_points.present.membership
        log_round(
            self._recorder,
            events,
            dict(zip(exchange.members, membership.names, strict=True)),
            payload={
                link: size - before[link]
                for link, size in self._rounds.traffic.payload_bytes.items()
            },
            is_primary=membership.ranks[0] == 0,
        )
        return True
