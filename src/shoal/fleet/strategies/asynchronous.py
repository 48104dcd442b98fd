"""Run a sync rule without waiting for other workers (``trigger="background"``).

Workers wait for each other only at membership changes, epoch boundaries, evaluations and stops. In
between, each one leases samples from the launcher and runs its own rounds: it moves toward a
downloaded leader, or pushes to and pulls from a parameter server.

Samples are accounted for as under synchronous rounds. Between sync points, coverage travels in pushes and
pulls, or under a leader rule in the supervisor's status replies. A checkpoint written at any time thus
says which samples its weights account for.

Sync points, their invariant and their failures are those of :mod:`shoal.fleet.strategies.periodic`. They
run no round, and also carry a ``ServerReport`` under a rule with a parameter server. If a peer dies
between two of them, the others train on. The next sync point frees the samples that it had leased and
that no surviving weights account for. Only the death of the parameter server's host forces one at once.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING

from shoal.data.coverage import EMPTY, Coverage
from shoal.errors import DivergedError, ResumableStop, ShoalError
from shoal.fleet.batches.source import BatchSource
from shoal.fleet.session import Collective, Lifecycle
from shoal.fleet.strategies.pace import Due, Pace, WorkerParts
from shoal.fleet.sync.rounds.async_leader import AsyncRounds
from shoal.fleet.sync.rounds.attempt import SyncAttempt
from shoal.fleet.sync.rounds.driver import DEFAULT_PERIOD_STEPS
from shoal.fleet.sync.rounds.events import list_own_rows
from shoal.fleet.sync.rounds.exchange import FleetExchange
from shoal.fleet.sync.rounds.leases import (
    FreeList,
    RemoteLeases,
    WorkerLease,
    step_sizes,
    wait_for_reply,
)
from shoal.fleet.sync.rounds.messages import Message, Quorum
from shoal.fleet.sync.rounds.parameter_server_client import ServerLost
from shoal.fleet.sync.rounds.trigger import BackgroundTrigger
from shoal.sync.base import Event

if TYPE_CHECKING:
    from shoal.distributed.elastic.world import ElasticWorld

_FAILOVER_ATTEMPTS = 5
# Every worker holds a stream's samples in memory from one sync point to the next.
_STREAM_PERIODS = 8


@dataclass
class _Period:
    """The time since the last sync point.

    Attributes:
        members: The workers that continued after it.
        leases: This worker's, unless it has no steps or they have ended.
        drawn_samples: Those that this worker has drawn.
        pending: Under ``lost="discard"``, the positions that it has drawn since its last round.
    """

    members: Sequence[str] = ()
    leases: RemoteLeases | None = None
    drawn_samples: int = 0
    pending: Coverage = EMPTY


class BackgroundPace(Pace):
    """Let each worker run its own rounds, with leases that the launcher keeps."""

    is_synchronous = False

    def __init__(self, parts: WorkerParts, world: ElasticWorld, own: AsyncRounds) -> None:
        super().__init__(parts, BackgroundTrigger())
        self._world = world
        self._store = world.coordination
        self._own = own
        self._period = _Period()
        self._failovers = 0
        parts.session.member.on_disconnect.append(self._hand_over)

    @property
    def _round_steps(self) -> int:
        return self._rounds.rule.period or DEFAULT_PERIOD_STEPS

    def set_source(self, source: BatchSource) -> None:
        source.fix_length()

    def forget(self) -> None:
        super().forget()
        self.end_period()
        self._own.forget()

    # Sync points

    def prepare_report(self, kind: Collective, *, is_scheduled: bool) -> None:
        if not is_scheduled:
            self.call_peers()  # otherwise they come at the end of the epoch
        if kind != "output":
            with suppress(ServerLost):  # the sync point then moves the server
                self._communicate(partial(self._own.flush, self._period.members))
        self._merge_reported()

    def list_drawn(self) -> tuple[Coverage, Coverage]:
        if self._period.leases is None or not self._samples.discards_lost:
            return EMPTY, EMPTY
        return wait_for_reply(self._store.pending(), self._world.timing.patience_seconds), EMPTY

    def report(self) -> Message:
        return self._own.report()

    def on_quorum(self, exchange: FleetExchange) -> Coverage:
        self._record(self._own.on_quorum(exchange))
        return self._own.shared_coverage(exchange)

    def end_exchange(self, exchange: FleetExchange) -> None:
        exchange.confirm()

    def end_period(self) -> None:
        self._period.leases = None

    def after_sync_point(self, quorum: Quorum) -> None:
        self._session.member.note_departures(quorum.sync_point.leaving)
        self._take_lease()
        if self._own.is_interrupted:
            self._run_own_round()
        self._schedule_checkpoint()

    # Samples

    def count_steps_left(self, workers: int) -> int:
        # Workers make different numbers of steps, so the limit applies to their mean.
        source = self._samples.source
        if source.limit_steps is None:
            return source.steps_left
        done = self._progress.offset
        per_step = self.global_batch
        if source.reader.settings.samples_batches:
            done = len(source.reader.boundaries or [0]) - 1 - len(self._free_batches())
            per_step = source.batching.count_micro_batches(workers)
        return max(0, source.limit_steps - done // per_step)

    def _free_batches(self) -> list[tuple[int, int]]:
        return list(self._samples.source.sampled_batches(self._samples.ledger.free.spans))

    def _list_free(self, workers: int) -> FreeList:
        source = self._samples.source
        ledger = self._samples.ledger
        if not source.ends_early:
            return FreeList(ledger.late | ledger.free, epoch_size=ledger.samples)
        steps = self.count_steps_left(workers)
        if source.reader.settings.samples_batches:
            count = steps * source.batching.count_micro_batches(workers)
            batches = list(islice(self._free_batches(), count))
            return FreeList(Coverage.of(batches), batches)
        if source.reader.settings.is_stream:
            steps = min(steps, _STREAM_PERIODS * self._round_steps * self._updates.steps_per_update)
        return FreeList(ledger.free.slice(0, source.count_next(steps * self.global_batch, workers)))

    def begin_period(self, attempt: SyncAttempt, workers: int, *, has_steps: bool) -> None:
        batching = self._samples.source.batching
        quorum = attempt.quorum
        self._period = _Period(quorum.staying)
        self._store.begin_period(self._progress.lineage)
        self.lease = WorkerLease.empty()
        has_steps &= quorum.me in quorum.staying and not self._progress.stopped
        free = self._list_free(workers) if has_steps else FreeList()
        self._restart_clock(quorum, free.positions)
        if not has_steps:
            return
        unit = batching.micro_batch if free.batches else 1
        sizes = step_sizes(-(-self.global_batch // unit), batching.micro_batch // unit, workers)
        size = max(1, sizes[quorum.staying.index(quorum.me)])
        self._executor.begin_period(size * unit)
        self._period.leases = RemoteLeases(
            self._store,
            free,
            size=size,
            micro_batch=batching.micro_batch,
            workers=workers,
            period=self._round_steps * self._updates.steps_per_update,
            timeout_seconds=self._world.timing.patience_seconds,
        )

    def _take_lease(self) -> None:
        if self._period.leases is None:
            return
        try:
            self.lease = self._period.leases.take()
        except ResumableStop:
            self._session.checkpoint_before_stop()
            raise

    def _merge_reported(self) -> None:
        """Count the samples that the peers have reported in their rounds, under a leader rule."""
        if self._period.leases is not None:
            self._rounds.coverage |= self._store.trained

    def _schedule_checkpoint(self) -> None:
        # A leader from an earlier epoch would lose samples that may not be readable again.
        session = self._session
        leader = self._rounds.leader.snapshot
        ledger = self._samples.accounts.ledger
        is_current = leader is None or ledger is None or leader.coverage.prefix >= ledger.closed
        self.is_checkpoint_due = (
            is_current and session.saver.is_checkpoint_due and session.member.is_writer
        )

    # Rounds

    def after_step(self, lease: WorkerLease, drawn: Coverage, *, has_update: bool) -> Due:
        self._period.drawn_samples += drawn.size
        if self._samples.discards_lost:
            self._period.pending |= drawn
        self._store.record_drawn(self._period.drawn_samples, self._period.pending)
        is_due = has_update and self._after_update()
        leases = self._period.leases
        # Checked after every update, so that the first worker to arrive waits for one at most.
        if has_update and self._world.is_sync_point_requested:
            self.synchronize()
        elif leases is not None and self.lease is lease:  # unless a failover has replaced it
            leases.prefetch(lease)
            if lease.is_over:
                self._take_lease()
        if is_due:
            self._schedule_checkpoint()
        return Due.NOTHING

    def _after_update(self) -> bool:
        """Apply what has arrived, and run this worker's round if its period is over. Return whether."""
        rounds = self._rounds
        self._communicate(self._own.apply_arrived)
        has_rounds = rounds.rule.period is not None
        is_due = rounds.is_due if has_rounds else rounds.steps % self._round_steps == 0
        if is_due and not rounds.averages:
            ledger = self._samples.accounts.ledger
            accounted = ledger.accounted - ledger.late if ledger else EMPTY
            self._store.record_trained(rounds.coverage - accounted)
        if is_due and has_rounds:
            self._run_own_round()
        else:
            rounds.rest()
        if is_due:
            self._period.pending = EMPTY
            self._merge_reported()
            # Schedules follow the fleet's sample count. A lone worker's estimate is already exact.
            if len(self._period.members) > 1:
                self._executor.clock.correct(self._progress.cursor + self._store.drawn)
        return is_due

    def call_peers(self) -> None:
        self._world.request_sync_point()

    def _run_own_round(self) -> None:
        rounds = self._rounds
        if rounds.rule.center_at == "server":
            self._session.recorder.phase("exchange")  # waiting for the server is not a hang
        try:
            self._communicate(partial(self._own.run_round, self._period.members))
            rounds.totals.count += 1
            self._failovers = 0
        except DivergedError:
            self.checkpoint_after_divergence()
            raise
        except ServerLost as error:
            self._failovers += 1
            if self._failovers > _FAILOVER_ATTEMPTS:
                raise ShoalError(
                    f"Cannot reach the parameter server of {rounds.rule.name} after "
                    f"{_FAILOVER_ATTEMPTS} attempts ({error}), although its worker is alive. Workers must "
                    "be able to reach each other on all ports."
                ) from error
            self.synchronize()  # moves the server, then finishes this round

    def _communicate(self, run: Callable[[], tuple[Event, ...]]) -> None:
        """Run a part of this worker's round, and record its cost and its events."""
        totals = self._rounds.totals
        with totals.timing(), totals.counting_bytes(self._rounds.traffic):
            events = run()
        self._record(events)

    def _record(self, events: tuple[Event, ...]) -> None:
        for row in list_own_rows(events, self._own.names):
            self._session.recorder.event(row)

    def _hand_over(self) -> None:
        if self._session.member.lifecycle is not Lifecycle.FINISHED:
            self._own.hand_over()

    def close(self) -> None:
        self._own.close()
