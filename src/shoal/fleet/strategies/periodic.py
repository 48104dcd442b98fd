"""Synchronize all workers every few local steps.

A worker goes to a sync point when a round is due or its lease is used up. There the workers run the
rule's round if it is due, commit their samples and receive new leases. Under a rule that reduces
gradients, every step has a sync point between backward and the update.
"""

from __future__ import annotations

import logging
import math
import threading
import time

import torch

from shoal.data.allocator import LostPolicy
from shoal.errors import DivergedError, ExchangeFailed, ShoalError
from shoal.fleet.rounds.driver import SyncDriver
from shoal.fleet.rounds.events import log_degenerate
from shoal.fleet.rounds.exchange import FleetExchange
from shoal.fleet.rounds.leases import WorkerLease
from shoal.fleet.rounds.sync_point import read_int
from shoal.fleet.rounds.trigger import RoundTrigger
from shoal.fleet.session import Lifecycle, WorkerSession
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
        super().__init__(session, rounds=rounds, trigger=trigger, lost=lost)
        rounds.can_add_parameters = True
        self._reported_workers = 0
        self._leave_lock = threading.Lock()
        session.replica.register(STATE_KEY, self)

    def _synchronize(self, **request: object) -> bool | None:
        done = super()._synchronize(**request)
        if done is False:  # the peers are reducing gradients: contribute none
            empty = WorkerLease([], size=1, micro_batch=1, steps=1)
            self.accounts.lease = self.accounts.lease or empty
            self._open_step(empty)
            self.run_idle_step()
        return done

    def _exchange(self, exchange: FleetExchange) -> bool:
        if any(self._gathered("reduces")):
            return self._is_step_cancelled
        if self._runner.run(exchange, step=self.progress.step):
            self.accounts.record_round()
        self._exchange_outputs(exchange)
        return True

    def _commit_sync_point(self, *, together: bool = False) -> None:
        """``together``: the sync point contained a step, which used every lease."""
        sync_point, progress, accounts = self.sync_points.present, self.progress, self.accounts
        membership = sync_point.membership
        accounts.begin(self.source.batching.samples)
        self._commit_samples(together=together)
        steps = [read_int(sync_point.notes[name], "step") for name in self.sync_points.known]
        progress.step = max([progress.step, *steps])
        progress.commit(token=membership.token)
        self._apply_requests()

        with self._reading():
            local_batch = self._take_lease()
        leased = accounts.leased_samples if self.source.ends_early else 0
        self.executor.clock.restart(membership.token, accounts.global_batch, leased)
        self.executor.effective_batch = (
            accounts.global_batch if self.rounds.reduces else max(1, local_batch)
        )
        self._runner.begin_period()
        self._trigger.begin(self.rounds, progress.lineage, sync_point)

        if membership.workers != self._reported_workers and self.is_writer:
            log_degenerate(self.session.recorder, self.rounds, membership.workers, progress.step)
        self._reported_workers = membership.workers
        self._end_sync_point()
        is_due = bool(sync_point.notes[membership.names[0]].get("checkpoint_due"))
        self._checkpoint_due = is_due and self.is_writer

    def _take_lease(self) -> int:
        """End the epoch if its data is used up, lease the next steps and return the local batch."""
        source, progress, accounts = self.source, self.progress, self.accounts
        workers = accounts.staying_workers
        if source.ends_early and self.session.lifecycle is Lifecycle.LEAVING:
            return accounts.assign(source, steps=0)  # the data may be why this worker leaves
        if source.ends_early and progress.offset:
            is_done = not source.steps_left or source.is_exhausted(workers)
            source.reader.release(accounts.first_free_offset)
            if is_done:
                accounts.skip_rest(is_primary=self.is_writer)
        is_over = progress.epoch != self.sync_points.epoch
        if is_over:
            self.session.end_epoch()
        steps = self._trigger.lease_steps(self.rounds, DEFAULT_PERIOD_STEPS)
        if source.ends_early and (is_over or progress.stopped):
            steps = 0  # the next epoch's data is not read before the script asks for it
        elif source.ends_early:
            steps = min(steps, source.steps_left)
            if source.is_exhausted(1):
                raise source.empty_error()
            self.session.update_total(workers)
        return accounts.assign(source, steps=steps)

    def _after_update(self, lease: WorkerLease, samples: int) -> None:
        self._trigger.stepped(self.rounds, is_over=lease.is_over)
        is_due = self._trigger.is_reached(self.rounds)
        if not is_due:
            self.rounds.rest()
        if self.executor.reduce is None:
            if is_due or lease.is_over:
                self._synchronize()
            return
        # The sync point of the gradient reduction is still open.
        try:
            if is_due:
                self._runner.run(self.sync_points.exchange, step=self.progress.step)
        except ExchangeFailed:
            self.world.settle(None)
            self._synchronize()
        else:
            self._commit_sync_point(together=True)

    # Rules that reduce gradients

    def _open_step(self, lease: WorkerLease) -> StepPlan:
        self.executor.reduce = self._reduce_gradients if self.rounds.reduces else None
        return super()._open_step(lease)

    @property
    def _is_step_cancelled(self) -> bool:
        """Whether a worker with a lease came to stop or to leave instead of bringing gradients."""
        return any(self._gathered("stop")) or any(self._gathered("leaving"))

    def _reduce_gradients(self, loss: float, samples: float) -> bool:
        """Replace the gradients by the rule's reduction, or return False to abort the step."""
        flat, lineage = self.rounds.flat, self.progress.lineage

        def reduce(exchange: FleetExchange) -> torch.Tensor | None:
            if self._is_step_cancelled or not any(self._gathered("reduces")):
                return None
            if self.progress.lineage != lineage:
                return None  # healed: drop this step and take part in the peers' as a joiner does
            gradients = flat.gradients()  # the sync point may have added unfrozen parameters
            if math.isnan(loss):
                gradients.fill_(loss)
            return self.rounds.reduce(exchange, gradients, samples)

        self._request = {"reduces": True}
        reduced = self.sync_points.run("train", reduce)
        self._request = {}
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
        if self._is_step_cancelled and any(self._gathered("reduces")):
            self._commit_sync_point()
        else:
            self._synchronize()
        return False

    # Leaving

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
