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
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, cast

from shoal.data.coverage import EMPTY, Coverage
from shoal.data.spans import LostPolicy
from shoal.errors import DivergedError, ResumableStop, ShoalError
from shoal.fleet.batches.source import BatchSource
from shoal.fleet.session import Collective, Lifecycle, WorkerSession
from shoal.fleet.strategies.base import LeavePoint
from shoal.fleet.strategies.periodic import DEFAULT_PERIOD_STEPS, PeriodicStrategy
from shoal.fleet.sync.rounds.async_leader import AsyncRounds
from shoal.fleet.sync.rounds.driver import SyncDriver
from shoal.fleet.sync.rounds.events import event_row
from shoal.fleet.sync.rounds.exchange import FleetExchange
from shoal.fleet.sync.rounds.leases import (
    FreeList,
    RemoteLeases,
    WorkerLease,
    step_sizes,
    wait_for_reply,
)
from shoal.fleet.sync.rounds.messages import WorkerReport
from shoal.fleet.sync.rounds.parameter_server_client import ServerLost
from shoal.fleet.sync.rounds.trigger import BackgroundTrigger
from shoal.sync.base import Event

if TYPE_CHECKING:
    from shoal.distributed.elastic.world import ElasticWorld

_FAILOVER_ATTEMPTS = 5
# Every worker holds a stream's samples in memory from one sync point to the next.
_STREAM_PERIODS = 8


class AsyncStrategy(PeriodicStrategy):
    """Let each worker run its own rounds, with leases that the launcher keeps."""

    def __init__(
        self, session: WorkerSession, *, rounds: SyncDriver, lost: LostPolicy, own: AsyncRounds
    ) -> None:
        super().__init__(session, rounds=rounds, trigger=BackgroundTrigger(), lost=lost)
        self._elastic = cast("ElasticWorld", session.world)
        self._store = self._elastic.coordination
        self._own = own
        self._leases: RemoteLeases | None = None
        self._members: Sequence[str] = ()  # that continued after the last sync point
        # The samples that this worker has drawn since the last sync point, and since its last round.
        self._drawn_samples = 0
        self._pending = EMPTY
        self._failovers = 0
        session.member.on_disconnect.append(self._hand_over)

    @property
    def _period(self) -> int:
        return self.rounds.rule.period or DEFAULT_PERIOD_STEPS

    def _set_source(self, source: BatchSource) -> None:
        super()._set_source(source)
        source.fix_length()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        super().load_state_dict(state_dict)
        self._leases = None
        self._own.forget()

    # Sync points

    def _report(self, kind: Collective) -> dict[str, object]:
        if self._request != WorkerReport() or self.session.member.lifecycle is Lifecycle.LEAVING:
            self._elastic.request_sync_point()  # otherwise the peers come at the end of the epoch
        if kind != "output":
            with suppress(ServerLost):  # the sync point then moves the server
                self._communicate(partial(self._own.flush, self._members))
        self._merge_reported()
        return super()._report(kind) | self._own.report().encode()

    def _list_drawn(self) -> tuple[Coverage, Coverage]:
        if self._leases is None:
            return EMPTY, EMPTY
        return wait_for_reply(self._store.pending(), self._elastic.timing.patience_seconds), EMPTY

    def _on_quorum(self, exchange: FleetExchange) -> None:
        super()._on_quorum(exchange)
        self._record(self._own.on_quorum(exchange))
        self._merged = self._own.shared_coverage(exchange)

    def _exchange(self, exchange: FleetExchange) -> bool:
        super()._exchange(exchange)
        exchange.confirm()
        return True

    def _commit_samples(self, *, rereads: bool) -> None:
        super()._commit_samples(rereads=rereads)
        self._leases = None

    def _commit_sync_point(self) -> None:
        super()._commit_sync_point()
        self.session.member.note_departures(self.quorum.sync_point.leaving)
        self._take_lease()
        if self._own.is_interrupted:
            self._run_own_round()
        self._schedule_checkpoint()

    # Samples

    def _count_steps_left(self, workers: int) -> int:
        # Workers make different numbers of steps, so the limit applies to their mean.
        source = self._source
        if source.limit_steps is None:
            return source.steps_left
        done = self.progress.offset
        per_step = self._global_batch
        if source.reader.settings.samples_batches:
            done = len(source.reader.boundaries or [0]) - 1 - len(self._free_batches())
            per_step = source.batching.count_micro_batches(workers)
        return max(0, source.limit_steps - done // per_step)

    def _free_batches(self) -> list[tuple[int, int]]:
        assert self.accounts.ledger is not None
        return list(self._source.sampled_batches(self.accounts.ledger.free.spans))

    def _list_free(self, workers: int) -> FreeList:
        source = self._source
        ledger = self.accounts.ledger
        assert ledger is not None
        if not source.ends_early:
            return FreeList(ledger.late | ledger.free, epoch_size=ledger.samples)
        steps = self._count_steps_left(workers)
        if source.reader.settings.samples_batches:
            count = steps * source.batching.count_micro_batches(workers)
            batches = list(islice(self._free_batches(), count))
            return FreeList(Coverage.of(batches), batches)
        if source.reader.settings.is_stream:
            steps = min(steps, _STREAM_PERIODS * self._period * self._steps_per_update)
        return FreeList(
            ledger.free.slice(0, source.count_next(steps * self._global_batch, workers))
        )

    def _begin_period(self, workers: int, *, has_steps: bool) -> None:
        batching = self._source.batching
        quorum = self.quorum
        self._members = quorum.staying
        self._drawn_samples = 0
        self._pending = EMPTY
        self._store.begin_period(self.progress.lineage)
        self.lease = WorkerLease.empty()
        has_steps &= quorum.me in quorum.staying and not self.progress.stopped
        free = self._list_free(workers) if has_steps else FreeList()
        leased = free.positions.size if self._source.ends_early else 0
        self.executor.clock.restart(quorum.membership.token, self._global_batch, leased)
        if not has_steps:
            return
        unit = batching.micro_batch if free.batches else 1
        sizes = step_sizes(-(-self._global_batch // unit), batching.micro_batch // unit, workers)
        size = max(1, sizes[quorum.staying.index(quorum.me)])
        self.executor.begin_period(size * unit)
        self._leases = RemoteLeases(
            self._store,
            free,
            size=size,
            micro_batch=batching.micro_batch,
            workers=workers,
            period=self._period * self._steps_per_update,
            timeout_seconds=self._elastic.timing.patience_seconds,
        )

    def _take_lease(self) -> None:
        try:
            self.lease = self._leases.take() if self._leases else self.lease
        except ResumableStop:
            self.session.checkpoint_before_stop()
            raise

    def _merge_reported(self) -> None:
        """Count the samples that the peers have reported in their rounds, under a leader rule."""
        if self._leases is not None:
            self.rounds.coverage |= self._store.trained

    def _schedule_checkpoint(self) -> None:
        # A leader from an earlier epoch would lose samples that may not be readable again.
        leader = self.rounds.leader_snapshot
        ledger = self.accounts.ledger
        is_current = leader is None or ledger is None or leader.coverage.prefix >= ledger.closed
        self._checkpoint_due = (
            is_current and self.session.saver.is_checkpoint_due and self.session.member.is_writer
        )

    # Rounds

    def _plan_reduction(self, lease: WorkerLease) -> None:
        """Reduce no gradients, because that needs all workers."""

    def _end_period_early(self, lease: WorkerLease) -> bool:
        return False  # _after_step looks for a request after every update

    def _after_step(self, lease: WorkerLease, drawn: Coverage, *, has_update: bool) -> None:
        self._drawn_samples += drawn.size
        if self._discards:
            self._pending |= drawn
        self._store.record_drawn(self._drawn_samples, self._pending)
        is_due = has_update and self._after_update()
        # Checked after every update, so that the first worker to arrive waits for one at most.
        if has_update and self._elastic.is_sync_point_requested:
            self._call_sync_point()
        elif self._leases is not None and self.lease is lease:  # unless a failover has replaced it
            self._leases.prefetch(lease)
            if lease.is_over:
                self._take_lease()
        if is_due:
            self._schedule_checkpoint()

    def _after_update(self) -> bool:
        """Apply what has arrived, and run this worker's round if its period is over. Return whether."""
        rounds = self.rounds
        self._communicate(self._own.apply_arrived)
        has_rounds = rounds.rule.period is not None
        is_due = rounds.is_due if has_rounds else rounds.steps % self._period == 0
        if is_due and not rounds.averages:
            ledger = self.accounts.ledger
            accounted = ledger.accounted - ledger.late if ledger else EMPTY
            self._store.record_trained(rounds.coverage - accounted)
        if is_due and has_rounds:
            self._run_own_round()
        else:
            rounds.rest()
        if is_due:
            self._pending = EMPTY
            self._merge_reported()
            # Schedules follow the fleet's sample count. A lone worker's estimate is already exact.
            if len(self._members) > 1:
                self.executor.clock.correct(self.progress.cursor + self._store.drawn)
        return is_due

    def _call_sync_point(self) -> None:
        self._catch_up()
        self._elastic.request_sync_point()
        self._synchronize()

    def _run_own_round(self) -> None:
        if self.rounds.rule.center_at == "server":
            self.session.recorder.phase("exchange")  # waiting for the server is not a hang
        try:
            self._communicate(partial(self._own.run_round, self._members))
            self.rounds.totals.count += 1
            self._failovers = 0
        except DivergedError:
            self._checkpoint_after_divergence()
            raise
        except ServerLost as error:
            self._failovers += 1
            if self._failovers > _FAILOVER_ATTEMPTS:
                raise ShoalError(
                    f"Cannot reach the parameter server of {self.rounds.rule.name} after "
                    f"{_FAILOVER_ATTEMPTS} attempts ({error}), although its worker is alive. Workers must "
                    "be able to reach each other on all ports."
                ) from error
            self._call_sync_point()  # moves the server, then finishes this round

    def _communicate(self, run: Callable[[], tuple[Event, ...]]) -> None:
        """Run a part of this worker's round, and record its cost and its events."""
        totals = self.rounds.totals
        with totals.timing(), totals.counting_bytes(self.rounds.traffic):
            events = run()
        self._record(events)

    def _record(self, events: tuple[Event, ...]) -> None:
        for event in events:
            self.session.recorder.event(event_row(event, self._own.names) | {"own": True})

    def leave(self, point: LeavePoint) -> None:
        if point is LeavePoint.IN_STEP:
            self.abort_step()
        self._leave_at_sync_point()
        if self.world.survivors:
            self.session.member.disconnect()

    def _hand_over(self) -> None:
        if self.session.member.lifecycle is not Lifecycle.FINISHED:
            self._own.hand_over()

    def close(self) -> None:
        self.session.member.disconnect()
        self._own.close()
        self.rounds.transport.close()
