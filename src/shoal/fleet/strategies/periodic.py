"""Synchronize all workers every few local steps.

A worker goes to a sync point when a round is due or its lease is used up. There the workers run the
rule's round if it is due, commit their samples and receive new leases. Under a rule that reduces
gradients, every step has a sync point between backward and the update.

A stop or a leave does not wait for a distant round. Its worker calls the peers through the supervisor,
and all run the round early, so that the checkpoint or the survivors have every worker's updates.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from functools import partial
from typing import Any

import torch

from shoal.data.allocator import LostPolicy
from shoal.data.coverage import EMPTY, Coverage
from shoal.errors import DivergedError, ExchangeFailed, ShoalError, UsageError
from shoal.fleet.progress import StopPoint
from shoal.fleet.rounds.driver import SyncDriver
from shoal.fleet.rounds.events import log_degenerate, log_round
from shoal.fleet.rounds.exchange import FleetExchange
from shoal.fleet.rounds.leases import LeaseSplit, ShardAssignment, WorkerLease, split_free
from shoal.fleet.rounds.messages import WorkerReport
from shoal.fleet.rounds.trigger import DISTANT_SECONDS, RoundTrigger
from shoal.fleet.session import Lifecycle, WorkerSession
from shoal.fleet.source import BatchSource
from shoal.fleet.step.plan import StepPlan
from shoal.fleet.strategies.local_steps import DEFAULT_PERIOD_STEPS, STATE_KEY, LocalStepStrategy

_log = logging.getLogger(__name__)

LEAVE_TIMEOUT_SECONDS = 10.0
"""How long peers wait at a sync point for a worker that broke out of a step."""


class PeriodicStrategy(LocalStepStrategy):
    """Run a sync rule's rounds with all workers present."""

    def __init__(
        self, session: WorkerSession, *, rounds: SyncDriver, trigger: RoundTrigger, lost: LostPolicy
    ) -> None:
        super().__init__(session, rounds=rounds, trigger_name=trigger.name, lost=lost)
        self._trigger = trigger
        self._shards = ShardAssignment() if rounds.shards == "fixed" else None
        self._leased = EMPTY  # to all workers, in this period
        self._merged = EMPTY  # by a round or a step, in this attempt at a sync point
        self._period_began_at = time.monotonic()
        self._round_workers = 0  # in the last round
        self._reported_workers = 0
        self._leave_lock = threading.Lock()
        session.replica.register(STATE_KEY, self)

    def set_source(self, source: BatchSource) -> None:
        super().set_source(source)
        if self._shards is not None:
            source.check_fixed_shards()

    def state_dict(self) -> dict[str, Any]:
        parts = self._shards and self._shards.state_dict()
        return {**super().state_dict(), "round_workers": self._round_workers, "parts": parts}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        parts = state_dict.get("parts")
        if (parts is None) != (self._shards is None):
            there = "shared" if parts is None else "fixed"
            raise UsageError(
                f"The run was started with shards={there!r}, not {self.rounds.shards!r}. Switching would "
                f"repeat some samples and skip others. Pass shards={there!r}."
            )
        super().load_state_dict(state_dict)
        self._shards = parts and ShardAssignment.from_state(parts)
        self._round_workers = int(state_dict.get("round_workers", 0))

    # Rounds

    def _after_update(self, lease: WorkerLease, drawn: Coverage) -> None:
        self._trigger.stepped(self.rounds, is_over=lease.is_over)
        is_due = self._trigger.is_reached(self.rounds)
        if not is_due:
            self.rounds.rest()
        if self.executor.reduce is None:
            if is_due or lease.is_over:
                self._synchronize()
            return
        # The sync point of the gradient reduction is still open, and the update had all gradients.
        self._merged = Coverage.union(
            [self.exchange.coverage, *(r.reducing for r in self._reports)]
        )
        self.rounds.coverage |= self._merged
        try:
            if is_due:
                self._run_round(self.exchange)
        except ExchangeFailed:
            self.world.finish_step(None)
            self._synchronize()
        else:
            self._commit_sync_point()

    def _synchronize(self, request: WorkerReport | None = None) -> bool | None:
        done = super()._synchronize(request)
        if done is False:  # the peers are reducing gradients: contribute none
            empty = WorkerLease.empty(steps=1)
            self.lease = self.lease or empty
            self._open_step(empty)
            self.run_idle_step()
        return done

    def _on_quorum(self, exchange: FleetExchange) -> None:
        super()._on_quorum(exchange)
        self._merged = EMPTY

    def _exchange(self, exchange: FleetExchange) -> bool:
        if any(report.reduces for report in self._reports):
            return self._is_step_cancelled
        self._run_round(exchange)
        self._exchange_outputs(exchange)
        return True

    def _run_round(self, exchange: FleetExchange) -> None:
        """Run and log the round, if it is due. ExchangeFailed leaves all state unchanged."""
        rounds, membership = self.rounds, self.quorum.membership
        self.quorum.check_losses(step=self.progress.step)
        since = [report.since for report in exchange.known.values()]
        # Workers that were cut short have made different numbers of steps. A round aligns them again.
        is_early = any(report.is_early for report in self._reports) and any(since)
        is_early &= exchange.workers > 1 and self._can_run_early
        if not (is_early or self._trigger.is_due(rounds, since, self._round_workers)):
            return
        before = dict(rounds.traffic.payload_bytes)
        events = rounds.round(exchange)
        self._merged |= exchange.coverage
        self._round_workers = exchange.workers
        self._meter.look()
        log_round(
            self.session.recorder,
            events,
            dict(zip(exchange.members, membership.names, strict=True)),
            payload={link: n - before[link] for link, n in rounds.traffic.payload_bytes.items()},
            is_primary=membership.ranks[0] == 0,
        )

    # Samples

    def _list_drawn(self) -> tuple[Coverage, Coverage]:
        return (EMPTY, EMPTY) if self.lease is None else (self._leased, self.lease.undrawn)

    def _commit_samples(self) -> None:
        ledger = self.accounts.reconcile(self.quorum, self.exchange, shared=self._merged)
        if ledger is None:
            return
        if self._shards is not None and self.quorum.staying:
            self._shards.assign(self.quorum.staying)
            self._shards.end_epoch_if_finished(ledger, self._multiple)
        self._publish_accounts()

    @property
    def _multiple(self) -> int:
        return self.source.multiple if self.session.source else 1

    def _begin_period(self, workers: int, *, has_steps: bool) -> None:
        quorum, rounds = self.quorum, self.rounds
        split = self._split_samples() if has_steps and quorum.staying else LeaseSplit()
        has_lease = split.spans and quorum.me in quorum.staying
        rank = quorum.staying.index(quorum.me) if has_lease else None
        self.lease = WorkerLease.empty(split.steps) if rank is None else split.lease(rank)
        self._leased = split.positions
        leased = self._leased.size if self.source.ends_early else 0
        self.executor.clock.restart(quorum.membership.token, self._global_batch, leased)
        local_batch = 1 if rank is None else split.sizes[rank]
        if split.spans and split.micro_batch is None:  # the sizes count sampled batches
            local_batch *= self.source.batching.micro_batch
        self.executor.effective_batch = (
            self._global_batch if rounds.reduces else max(1, local_batch)
        )

        reports, has_run = self.exchange.reports, bool(self._merged)
        since = {name: 0 if has_run else reports[name].since for name in quorum.staying}
        self._trigger.begin(rounds, self.progress.lineage, since)
        self._period_began_at = time.monotonic()
        if quorum.membership.workers != self._reported_workers and self.is_writer:
            recorder = self.session.recorder
            log_degenerate(recorder, rounds, quorum.membership.workers, self.progress.step)
        self._reported_workers = quorum.membership.workers
        self._checkpoint_due = quorum.is_checkpoint_due and self.is_writer

    def _split_samples(self) -> LeaseSplit:
        source, ledger, staying = self.source, self.accounts.ledger, self.quorum.staying
        assert ledger is not None
        steps = min(self._trigger.lease_steps(self.rounds, DEFAULT_PERIOD_STEPS), source.steps_left)
        if self._shards is None:
            return split_free(source, ledger.free, steps=steps, workers=len(staying))
        batching, multiple = source.batching, self._multiple
        return self._shards.split(staying, ledger, batching, steps=steps, multiple=multiple)

    def _open_step(self, lease: WorkerLease) -> StepPlan:
        self.source.use_fixed_shards(self._shards.count if self._shards else 0)
        self.executor.reduce = None
        if self.rounds.reduces:
            self.executor.reduce = partial(self._reduce_gradients, Coverage.of(lease.next_step()))
        return super()._open_step(lease)

    # Rules that reduce gradients

    @property
    def _is_step_cancelled(self) -> bool:
        """Whether a worker with a lease came to stop or to leave instead of bringing gradients."""
        return any(report.stop or report.is_leaving for report in self._reports)

    def _reduce_gradients(self, positions: Coverage, loss: float, samples: float) -> bool:
        """Replace the gradients by the rule's reduction, or return False to abort the step."""
        flat, lineage = self.rounds.flat, self.progress.lineage

        def reduce(exchange: FleetExchange) -> torch.Tensor | None:
            if self._is_step_cancelled or not any(report.reduces for report in self._reports):
                return None
            if self.progress.lineage != lineage:
                return None  # healed: drop this step and take part in the peers' as a joiner does
            gradients = flat.gradients()  # the sync point may have added unfrozen parameters
            if math.isnan(loss):
                gradients.fill_(loss)
            return self.rounds.reduce(exchange, gradients, samples)

        self._request = WorkerReport(reduces=True, reducing=positions)
        reduced = self._run_sync_point("train", reduce)
        self._request = WorkerReport()
        if reduced is None:
            return False
        is_finite = bool(torch.isfinite(reduced).all())
        if self.executor.loss_scale is not None:
            self.executor.overflowed = not is_finite
        elif not is_finite:
            raise DivergedError(
                f"A worker's gradients are not finite at step {self.progress.step}. All workers stopped "
                "before the update. Resume from the last checkpoint with a smaller lr and keep_lr=False."
            )
        flat.write_gradients(reduced)
        self.session.exit_collective()
        return True

    def commit_step(self) -> bool:
        if super().commit_step():
            return True
        if self._is_step_cancelled and any(report.reduces for report in self._reports):
            self._commit_sync_point()
        else:
            self._synchronize()
        return False

    # Stopping and leaving

    @property
    def _can_run_early(self) -> bool:
        """Whether the rule has rounds that do not depend on all workers being at the same step."""
        return self.rounds.rule.period is not None and not self.rounds.rule.needs_lockstep

    def stop(self, point: StopPoint) -> None:
        # All workers reach a limit on steps or samples by themselves.
        if self.session.stop_requested and self.lease is not None and point is StopPoint.IN_EPOCH:
            self._call_peers(self.lease)
        super().stop(point)

    def _call_peers(self, lease: WorkerLease) -> None:
        if self._can_run_early or self.rounds.rule.period is None:
            self._trigger.call_peers(lease.done)

    def _end_period_early(self, lease: WorkerLease) -> bool:
        if not lease.done or time.monotonic() - self._period_began_at < DISTANT_SECONDS:
            return False
        # Without an early round, workers cannot continue together after different numbers of steps.
        can_continue = self._can_run_early or self.rounds.rule.period is None
        # Worlds written for 0.2.0 lack these attributes, and wait for the round.
        if getattr(self.world, "wants_to_leave" if can_continue else "is_run_stopping", False):
            self._call_peers(lease)
        elif not self._trigger.is_called(lease.done):
            return False
        self._synchronize(WorkerReport(is_early=True))
        self.end_step(checkpoint=True)
        return True

    def leave(self, *, mid_step: bool = False) -> None:
        if not mid_step:
            self._leave_at_sync_point()
            return
        # An exception is the likely cause, and the next sync point may be far away. Leave when the
        # script calls the fleet again, so that a failing process exits at once.
        self.abort_step()
        self.session.recorder.phase("user")
        self.session.defer_leave(mid_step=True)
        threading.Thread(target=self._watch_peers, name="shoal-leave", daemon=True).start()

    def complete_leave(self) -> None:
        with self._leave_lock:
            if self.session.lifecycle is not Lifecycle.LEAVE_AT_NEXT_CALL:
                return
            try:
                self._leave_at_sync_point()
            except ShoalError as error:
                self.session.mark_left()
                _log.warning("%s", error)

    def _watch_peers(self) -> None:
        """Disconnect if a deferred leave keeps the peers waiting."""
        waiting_since = None
        while True:
            with self._leave_lock:
                if self.session.lifecycle is not Lifecycle.LEAVE_AT_NEXT_CALL:
                    return
                now = time.monotonic()
                waiting_since = (waiting_since or now) if self.world.is_awaited() else None
                if waiting_since is not None and now - waiting_since >= LEAVE_TIMEOUT_SECONDS:
                    self.session.mark_left()
                    self.disconnect()
                    _log.warning(
                        "This worker broke out of fleet.batches() and has not called the fleet since. "
                        "The other workers waited %g s and continue without it.",
                        LEAVE_TIMEOUT_SECONDS,
                    )
            time.sleep(min(0.5, LEAVE_TIMEOUT_SECONDS))

    def close(self) -> None:
        with self._leave_lock:
            if self.session.lifecycle is Lifecycle.LEAVE_AT_NEXT_CALL:
                self.session.mark_left()
        super().close()
