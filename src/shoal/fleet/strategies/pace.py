"""What a worker does between two sync points: where its leases come from, and when it goes to the next one.

:class:`~shoal.fleet.strategies.periodic.PeriodicStrategy` runs the sync points, and asks its *pace* for the
rest. Under :class:`SynchronousPace`, the rounds are at the sync points. Under
:class:`~shoal.fleet.strategies.asynchronous.BackgroundPace`, each worker runs its own between them.
"""

from __future__ import annotations

import enum
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import ClassVar

from shoal.data.coverage import EMPTY, Coverage
from shoal.fleet.batches.source import BatchSource
from shoal.fleet.session import Collective, WorkerSession
from shoal.fleet.step.local import LocalStepExecutor
from shoal.fleet.strategies.free_samples import FreeSamples
from shoal.fleet.sync.rounds.accumulation import UpdateCounter
from shoal.fleet.sync.rounds.attempt import SyncAttempt
from shoal.fleet.sync.rounds.driver import DEFAULT_PERIOD_STEPS, SyncDriver
from shoal.fleet.sync.rounds.events import RoundLog
from shoal.fleet.sync.rounds.exchange import FleetExchange
from shoal.fleet.sync.rounds.leases import LeaseSplit, WorkerLease
from shoal.fleet.sync.rounds.messages import Message, Quorum
from shoal.fleet.sync.rounds.trigger import DISTANT_SECONDS, RoundTrigger


class Due(enum.Enum):
    """What has to follow a step."""

    NOTHING = enum.auto()
    SYNC_POINT = enum.auto()
    """The lease is used up."""
    ROUND = enum.auto()
    """A sync point with the rule's round."""


@dataclass(frozen=True, kw_only=True)
class WorkerParts:
    """The objects that a strategy and its pace both work with."""

    session: WorkerSession
    executor: LocalStepExecutor
    rounds: SyncDriver
    samples: FreeSamples
    updates: UpdateCounter
    log: RoundLog


class Pace(ABC):
    """The methods stand in the order of their calls, from one sync point to the next.

    Attributes:
        lease: This worker's samples, or None if it needs a sync point to get some.
        global_batch: That of the workers which continued after the last sync point.
        is_checkpoint_due: Whether this worker writes one once the loop body has ended.
        synchronize: Calls the peers, and runs a sync point now. The strategy sets it.
    """

    is_synchronous: ClassVar[bool]
    """Whether the workers come to sync points by themselves, and can reduce gradients there."""

    def __init__(self, parts: WorkerParts, trigger: RoundTrigger) -> None:
        self._session = parts.session
        self._progress = parts.session.progress
        self._executor = parts.executor
        self._rounds = parts.rounds
        self._samples = parts.samples
        self._updates = parts.updates
        self._log = parts.log
        self.trigger = trigger
        self.lease: WorkerLease | None = None
        self.global_batch = 1
        self.is_checkpoint_due = False
        self.synchronize: Callable[[], object] = lambda: None

    @property
    def has_equal_step_counts(self) -> bool:
        return self.trigger.name == "fixed"

    def set_source(self, source: BatchSource) -> None:  # noqa: B027
        """Prepare the next epoch's data, without communicating."""

    def forget(self) -> None:
        """Drop the period, after this worker has loaded a state."""
        self.lease = None

    # At a sync point

    def prepare_report(self, kind: Collective, *, is_scheduled: bool) -> None:  # noqa: B027
        """Finish what the report has to include. Unless it ``is_scheduled``, the peers do not expect it."""

    @abstractmethod
    def list_drawn(self) -> tuple[Coverage, Coverage]:
        """Return :attr:`WorkerReport.drawn` and :attr:`WorkerReport.returned`."""

    @property
    def has_trained_last_samples(self) -> bool:
        """Whether this worker's lease is over, and the run has no samples besides this period's."""
        return False

    def report(self) -> Message:
        """Return what this worker reports besides its place and its replica."""
        return Message()

    def on_quorum(self, exchange: FleetExchange) -> Coverage:
        """Communicate once all have arrived. Return the coverage of weights that are no worker's replica."""
        return EMPTY

    def end_exchange(self, exchange: FleetExchange) -> None:  # noqa: B027
        """Make the last communication of a sync point that trains on."""

    def end_period(self) -> None:  # noqa: B027
        """The ledger has ended all leases."""

    def count_steps_left(self, workers: int) -> int:
        """Count the steps per worker that ``limit_steps`` still allows in this epoch."""
        return self._samples.source.steps_left

    @abstractmethod
    def begin_period(self, attempt: SyncAttempt, workers: int, *, has_steps: bool) -> None:
        """Set ``lease`` for the time until the next sync point. It is empty unless ``has_steps``."""

    def after_sync_point(self, quorum: Quorum) -> None:  # noqa: B027
        """Do what the peers must not wait for."""

    # Between sync points

    def ends_period_early(self, lease: WorkerLease) -> bool:
        """Before a step, return whether a stop or a leave must not wait for the lease's end."""
        return False

    @abstractmethod
    def after_step(self, lease: WorkerLease, drawn: Coverage, *, has_update: bool) -> Due:
        """Finish a step of ``lease`` for the rule, unless its round is due at a sync point."""

    @abstractmethod
    def call_peers(self) -> None:
        """Ask the peers to come to a sync point before their period ends, if they can."""

    def close(self) -> None:  # noqa: B027
        """Release threads, if there are any."""

    def checkpoint_after_divergence(self) -> None:
        """Keep the last leader's model, or this worker's own if it is finite."""
        if self._session.member.is_writer and self._progress.step:
            self._rounds.reset_period()  # so that a resume does not repeat the failed round
            self._session.saver.write_checkpoint(wait=True)

    def _restart_clock(self, quorum: Quorum, leased: Coverage) -> None:
        samples = leased.size if self._samples.source.ends_early else 0
        self._executor.clock.restart(quorum.membership.token, self.global_batch, samples)


@dataclass(frozen=True)
class _Period:
    """The time since the last sync point.

    Attributes:
        leased: The positions of all workers' leases.
        is_last: Whether they are the rest of the last epoch.
    """

    leased: Coverage = EMPTY
    is_last: bool = False
    began_at: float = field(default_factory=time.monotonic)


class SynchronousPace(Pace):
    """All workers split the next period's samples at a sync point, and meet again for its round.

    A stop or a leave does not wait for a distant round. Its worker calls the peers through the supervisor,
    and all run the round early, so that the checkpoint or the survivors have every worker's updates.
    """

    is_synchronous = True

    def __init__(self, parts: WorkerParts, trigger: RoundTrigger) -> None:
        super().__init__(parts, trigger)
        self._period = _Period()

    def list_drawn(self) -> tuple[Coverage, Coverage]:
        if self.lease is None or not self._samples.discards_lost:
            return EMPTY, EMPTY
        return self._period.leased, self.lease.undrawn

    @property
    def has_trained_last_samples(self) -> bool:
        return self._period.is_last and self.lease is not None and self.lease.is_over

    def begin_period(self, attempt: SyncAttempt, workers: int, *, has_steps: bool) -> None:
        quorum = attempt.quorum
        rounds = self._rounds
        split = LeaseSplit()
        if has_steps and quorum.staying:
            updates = self.trigger.lease_steps(rounds, DEFAULT_PERIOD_STEPS)
            steps = updates * self._updates.steps_per_update
            split = self._samples.split(quorum.staying, steps=steps)
        has_lease = split.spans and quorum.me in quorum.staying
        rank = quorum.staying.index(quorum.me) if has_lease else None
        self.lease = WorkerLease.empty(split.steps) if rank is None else split.lease(rank)
        leased = split.positions
        is_last = bool(leased) and self._samples.ends_run(split, workers)
        self._period = _Period(leased, is_last)
        self._restart_clock(quorum, leased)
        local_batch = 1 if rank is None else split.sizes[rank]
        if split.spans and split.micro_batch is None:  # the sizes count sampled batches
            local_batch *= self._samples.source.batching.micro_batch
        self._executor.begin_period(self.global_batch if rounds.reduces else max(1, local_batch))

        reports = attempt.exchange.reports
        has_run = attempt.has_run_round or bool(attempt.merged)
        since = {name: 0 if has_run else reports[name].since for name in quorum.staying}
        self.trigger.begin(rounds, self._progress.lineage, since)
        is_writer = self._session.member.is_writer
        self._log.log_members(quorum.membership.workers, self._progress.step, is_primary=is_writer)
        self.is_checkpoint_due = quorum.is_checkpoint_due and is_writer

    def ends_period_early(self, lease: WorkerLease) -> bool:
        if not lease.done or time.monotonic() - self._period.began_at < DISTANT_SECONDS:
            return False
        world = self._session.world
        must_end_period = world.wants_to_leave if self._can_continue else world.is_run_stopping
        if must_end_period:
            self.call_peers()
        return must_end_period or self.trigger.is_called(lease.done)

    def after_step(self, lease: WorkerLease, drawn: Coverage, *, has_update: bool) -> Due:
        self.trigger.stepped(self._rounds, is_over=lease.is_over)
        if has_update and self.trigger.is_reached(self._rounds):
            return Due.ROUND
        if has_update:
            self._rounds.rest()
        return Due.SYNC_POINT if lease.is_over else Due.NOTHING

    def call_peers(self) -> None:
        if self.lease is not None and self._can_continue:
            self.trigger.call_peers(self.lease.done)

    @property
    def _can_continue(self) -> bool:
        """Without an early round, workers cannot continue together after different numbers of steps."""
        return self._rounds.can_run_early or self._rounds.rule.period is None
