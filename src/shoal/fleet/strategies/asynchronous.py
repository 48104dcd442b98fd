"""Run a sync rule without waiting for other workers (``trigger="background"``).

Workers wait for each other only at membership changes, epoch boundaries, evaluations and stops. In
between, each one leases samples from the launcher and runs its own rounds: it moves toward a
downloaded leader, or pushes to and pulls from a parameter server.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Protocol, cast

from shoal.data.allocator import LostPolicy
from shoal.distributed.base import Membership
from shoal.errors import DivergedError, ResumableStop, ShoalError
from shoal.fleet.rounds.driver import SyncDriver
from shoal.fleet.rounds.events import resolve_names
from shoal.fleet.rounds.exchange import FleetExchange
from shoal.fleet.rounds.leases import WorkerLease
from shoal.fleet.rounds.parameter_server_client import ServerLost
from shoal.fleet.rounds.remote_leases import RemoteLeaseClient
from shoal.fleet.rounds.sync_point import read_int
from shoal.fleet.rounds.trigger import RoundTrigger
from shoal.fleet.session import Collective, Lifecycle, WorkerSession
from shoal.fleet.strategies.local_steps import DEFAULT_PERIOD_STEPS, STATE_KEY, LocalStepStrategy
from shoal.sync.base import Event

if TYPE_CHECKING:
    from shoal.distributed.elastic.world import ElasticWorld

_FAILOVER_ATTEMPTS = 5


class AsyncRounds(Protocol):
    """The rounds that one worker runs by itself.

    Attributes:
        names: worker names by the rule's worker number.
    """

    names: dict[int, str]

    @property
    def is_interrupted(self) -> bool:
        """Whether an interrupted round must finish before the next step."""
        ...

    def forget(self) -> None:
        """Reset after this worker has loaded a peer's state."""
        ...

    def metadata(self) -> dict[str, object]:
        """Return metadata for the next sync point."""
        ...

    def meet(self, exchange: FleetExchange) -> tuple[Event, ...]:
        """Communicate in a sync point. May raise ExchangeFailed."""
        ...

    def run_round(self, names: Sequence[str]) -> tuple[Event, ...]:
        """Run a round among the members ``names``. May raise ServerLost."""
        ...

    def apply_arrived(self) -> tuple[Event, ...]:
        """Apply the weights that were downloaded since the last step."""
        ...

    def flush(self, names: Sequence[str]) -> tuple[Event, ...]:
        """Push the updates since the last round. May raise ServerLost."""
        ...

    def hand_over(self) -> bool:
        """Give a peer the state that only this worker holds, and return whether that worked."""
        ...

    def count_durable(self, drawn: int) -> int:
        """Count the drawn samples whose updates would survive this worker's failure."""
        ...

    def close(self) -> None: ...


class AsyncStrategy(LocalStepStrategy):
    """Let each worker run its own rounds, with leases that the launcher keeps."""

    def __init__(
        self,
        session: WorkerSession,
        *,
        rounds: SyncDriver,
        trigger: RoundTrigger,
        lost: LostPolicy,
        own: AsyncRounds,
    ) -> None:
        super().__init__(session, rounds=rounds, trigger=trigger, lost=lost)
        self._elastic = world = cast("ElasticWorld", session.world)
        self._own, self._trigger_name = own, "background"
        self._leases = RemoteLeaseClient(
            world.coordination,
            world.name,
            self.accounts,
            self.executor,
            self.progress,
            session.recorder,
            period=rounds.rule.period or DEFAULT_PERIOD_STEPS,
            lost=lost,
            timeout_seconds=world.timing.patience_seconds,
        )
        self._departed: frozenset[str] = frozenset()
        self._failovers = 0
        session.replica.register(STATE_KEY, self)

    @property
    def is_writer(self) -> bool:
        # The membership still lists the workers that left at the last sync point.
        staying = [name for name in self.membership.names if name not in self._departed]
        if self.session.has_left or not staying:
            return super().is_writer
        return staying[0] == self._elastic.name

    def state_dict(self) -> dict[str, Any]:
        return {**super().state_dict(), "mark": self._leases.checkpoint()}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        lease = self.accounts.lease  # the launcher still counts it as this worker's
        super().load_state_dict(state_dict)
        self.accounts.lease = None if lease is None or lease.is_over else lease
        self._leases.restore(state_dict["mark"])
        self._own.forget()

    def _rendezvous(self, kind: Collective) -> Membership:
        if self._request or self.session.lifecycle is Lifecycle.LEAVING:
            self._elastic.request_sync_point()  # otherwise the peers come at the end of the epoch
        if kind != "output":
            with suppress(ServerLost):  # the sync point then moves the server
                self._record(self._own.flush(self._leases.members))
            is_writer = self.session.membership is not None and self.is_writer
            self._leases.commit_and_refresh(self._own.count_durable, is_writer=is_writer)
        return super()._rendezvous(kind)

    def _metadata(self) -> dict[str, object]:
        samples = {"accounted": self._leases.accounted, "unshared": self._leases.unshared}
        return {**super()._metadata(), **self._own.metadata(), **samples}

    def _on_quorum(self, exchange: FleetExchange) -> None:
        super()._on_quorum(exchange)
        self._record(self._own.meet(exchange))

    def _exchange(self, exchange: FleetExchange) -> bool:
        self._runner.check(step=self.progress.step)
        self._exchange_outputs(exchange)
        exchange.confirm()
        return True

    def _commit_sync_point(self) -> None:
        sync_point, progress, batching = (
            self.sync_points.present,
            self.progress,
            self.source.batching,
        )
        membership, notes = sync_point.membership, sync_point.notes.values()
        samples = max(read_int(note, "accounted") for note in notes)
        samples += sum(read_int(note, "unshared") for note in notes)
        progress.cursor = max(progress.cursor, self._leases.checkpointed_samples, samples)
        self._commit_samples()
        progress.step = max(progress.step, *(read_int(note, "step") for note in notes))
        progress.commit(token=membership.token)
        self._apply_requests()
        staying = [name for name in membership.names if name not in sync_point.leaving]
        global_batch = batching.policy.global_batch(batching.local_batch, max(1, len(staying)))
        self._leases.begin_period(staying, token=membership.token, global_batch=global_batch)
        self._departed = sync_point.leaving
        self._runner.begin_period()
        self._end_sync_point()
        if self._elastic.name in staying and not progress.stopped:
            self._take_lease()
        if self._own.is_interrupted:
            self._run_round()
        self._prepare_checkpoint()

    def _take_lease(self) -> None:
        try:
            self._leases.take(self.source.batching)
        except ResumableStop:
            self.session.checkpoint_before_stop()
            raise

    def _commit_samples(self, *, together: bool = False) -> None:
        self._leases.commit_shared()

    def _prepare_checkpoint(self) -> None:
        session = self.session
        # Every worker keeps the lease state current, since any may have to checkpoint alone.
        if (
            session.checkpoints is not None
            and session.last_step
            and self._leases.refresh_checkpoint()
        ):
            self._checkpoint_due = session.is_checkpoint_due and self.is_writer

    def _after_update(self, lease: WorkerLease, samples: int) -> None:
        rounds = self.rounds
        self._leases.record_drawn(samples)
        self._record(self._own.apply_arrived())
        is_due = rounds.is_due
        if is_due:
            self._run_round()
        else:
            rounds.rest()
            is_due = rounds.rule.period is None and rounds.steps % DEFAULT_PERIOD_STEPS == 0
        if is_due:
            self._leases.commit_durable(self._own.count_durable)
        self._leases.prefetch(self.source.batching)
        # Checked after every step, so that the first worker to arrive waits one step at most.
        if self._elastic.is_sync_point_requested:
            self._call_sync_point()
        elif lease.is_over:
            self._take_lease()
        if is_due:
            self._prepare_checkpoint()

    def _call_sync_point(self) -> None:
        self._catch_up()
        self._elastic.request_sync_point()
        self._synchronize()

    def _run_round(self) -> None:
        if self.rounds.rule.center_at == "server":
            self.session.recorder.phase("exchange")  # waiting for the server is not a hang
        try:
            self._record(self._own.run_round(self._leases.members))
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

    def _record(self, events: tuple[Event, ...]) -> None:
        for event in events:
            values = {
                key: resolve_names(key, item, self._own.names) for key, item in event.values.items()
            }
            row = {"kind": event.kind, "step": event.step, **values, "own": True}
            self.session.recorder.event(row)

    def leave(self, *, mid_step: bool = False) -> None:
        if mid_step:
            self.abort_step()
        self._leave_at_sync_point()
        self._leases.commit()
        if self.world.survivors:
            self.disconnect()  # returns the rest of the lease
        else:
            self._leases.fetch_checkpoint()

    def finalize(self) -> None:
        super().finalize()
        self._leases.fetch_checkpoint()

    def disconnect(self) -> None:
        if self.session.lifecycle is not Lifecycle.FINISHED:
            self._own.hand_over()
        super().disconnect()

    def close(self) -> None:
        self.disconnect()
        self._own.close()
        self.rounds.transport.close()
