"""The steps of an ordinary plain loop, which has one averaged backward pass for each batch.

As under DDP, ``backward()`` returns with the mean gradient added to ``p.grad``. The step is committed in
``optimizer.step()``, or without an update if the script accumulates or its scaler skips. Accumulated gradients
are therefore equal on all workers, and are carried as the weights are.

A backward pass under ``no_sync()`` is *local*: it only adds to this worker's ``p.grad``, and the next averaged
pass sends the sum. A step that had only local passes is deferred (:mod:`shoal.fleet.step.plain`), so a whole
accumulation is committed or undone at once. Whatever needs a commit sooner, such as the end of an epoch, an
evaluation or a stop, averages the local gradients first.

If the exchange fails, :mod:`.retry` repeats it inside ``backward()`` where it can. Otherwise :mod:`.undo` takes
back the rest of the loop body.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from shoal.errors import UsageError
from shoal.fleet.default_group.peers import FleetPeers
from shoal.fleet.held_batch import HeldBatchCheck
from shoal.fleet.overrides.scheduler_length import StretchedClock
from shoal.fleet.plain_loop.accumulation import Accumulation
from shoal.fleet.plain_loop.retry import can_retry_in_place, retry_in_place
from shoal.fleet.plain_loop.scaler import ScriptScaler
from shoal.fleet.plain_loop.state import PlainState, Stage, refuse
from shoal.fleet.plain_loop.undo import BatchUndo
from shoal.fleet.training_step import StepState, TrainingStep

_log = logging.getLogger(__name__)

# A script that changes its weights without an optimizer never shows an update to wait for.
_MAX_STEPS_BEFORE_RESIZE = 256


class SinglePassSteps:
    """Runs the batches of :attr:`LoopStyle.PLAIN <shoal.fleet.step.loop_style.LoopStyle>`, in the order below.

    Attributes:
        retains_graph: the ``retain_graph`` of the latest averaged pass.
    """

    def __init__(
        self,
        state: PlainState,
        undo: BatchUndo,
        accumulation: Accumulation,
        scaler: ScriptScaler,
        peers: FleetPeers,
        held_batch: HeldBatchCheck,
    ) -> None:
        self._state = state
        self._loop = state.loop
        self._session = state.session
        self._executor = state.executor
        self._undo = undo
        self._accumulation = accumulation
        self._scaler = scaler
        self._peers = peers
        self._held_batch = held_batch
        self.retains_graph = False
        self._may_retry_in_place = False
        self._is_updating = False

    def begin_batch(self, step: TrainingStep) -> None:
        """If another micro-batch of the step follows, as under a held batch, this one will be undone."""
        self._may_retry_in_place = False
        # The run's first batch may still call fleet.backward, so `_end_backward` takes its copy.
        if self._executor.style.is_plain and not step.sync_gradients:
            gradients = self._state.read_gradients()
            self._executor.reducer.set_aside()
            self._prepare_undo(gradients)

    def _prepare_undo(self, gradients: list[Tensor | None]) -> None:
        self._undo.prepare(gradients, may_peers_retry=self._may_retry_in_place)

    # loss.backward()

    def backward_locally(self, loss: Tensor, retains_graph: bool) -> None:
        if not self._state.has_local_gradients:
            self._begin_local_passes()
        self._state.add_loss(loss)
        self._executor.plain.backward_locally(loss, retains_graph=retains_graph)
        self._loop.generators.start_update()

    def _begin_local_passes(self) -> None:
        """Keep what a failure has to restore. The code after a local pass runs before that is known."""
        reducer = self._executor.reducer
        gradients = reducer.clone_gradients()
        if not reducer.set_aside():
            self._state.counts.pending_samples = 0
        self._state.set_gradients(gradients)
        self._state.has_local_gradients = True
        self._session.rollback.copy_script_parts()
        self._executor.rates.hold(self._session.progress.completed_epochs, searches=False)

    def _average_local_gradients(self, step: TrainingStep, *, ends_early: bool = False) -> None:
        """Make up for an averaged backward pass that the script has not run.

        Args:
            ends_early: whether the reason is this worker's own, so that its peers may go on accumulating.
        """
        self._state.stage = Stage.AVERAGED_PASS
        if ends_early:
            self._executor.plain.end_early()
        loss = torch.zeros((), device=self._session.device, requires_grad=True).clone()
        self.backward(step, loss, retains_graph=False, may_retry=not ends_early)

    def backward(
        self, step: TrainingStep, loss: Tensor, retains_graph: bool, *, may_retry: bool = True
    ) -> None:
        executor = self._executor
        if executor.rule.needs_noise and self._scaler.scaler is not None:
            refuse(f"with a GradScaler and the {executor.rule.name} rule", "or use another rule")
        if self._scaler.scaler is not None:
            executor.stop_measuring_noise()
        self._held_batch.check_shared_parts()
        if self._state.has_local_gradients:  # Report the mean over the steps.
            loss.detach().copy_(self._state.add_loss(loss) / (len(executor.plain.deferred) + 1))
            self._state.unreported_loss = None
        elif not executor.reducer.set_aside():  # The script has cleared what it had accumulated.
            self._state.counts.pending_samples = 0
        self.retains_graph = retains_graph
        may_retry = may_retry and can_retry_in_place(self._loop, step)
        executor.reducer.own_gradients = {} if may_retry else None
        self._undo.publish_before_commit()
        try:
            step.backward(loss)
            self._end_backward(step, loss)
        finally:
            executor.reducer.own_gradients = None
            self._state.has_local_gradients = False

    def _end_backward(self, step: TrainingStep, loss: Tensor) -> None:
        """Leave the script the mean gradient, or else arrange to undo the rest of its loop body."""
        executor = self._executor
        has_own_gradients = executor.reducer.own_gradients is not None
        # Ask again, since the backward pass itself may have called a collective.
        self._may_retry_in_place = has_own_gradients and can_retry_in_place(self._loop, step)
        while self._may_retry_in_place and not executor.wait():
            gradients = executor.reducer.clone_gradients()
            retried = retry_in_place(self._loop, step, loss)
            if retried is None:
                self._prepare_undo(gradients)
                return
            step = retried
        is_last_pass = step.state is StepState.REDUCED  # Otherwise another micro-batch follows.
        # With its own replica, a loss that is not finite only makes the commit skip the update.
        if is_last_pass and (executor.wait() or self._state.has_own_replica):
            # The sum of local passes has begun with the earlier steps' gradients.
            if not self._state.has_local_gradients:
                executor.reducer.add_kept()
            return
        if is_last_pass:  # The exchange has failed, so the copy must not hold the forward pass.
            executor.undo_forward()
        self._prepare_undo(executor.reducer.clone_gradients())

    # optimizer.step()

    def update(self, update: Callable[[], Any]) -> Any:
        """Replace ``optimizer.step()``."""
        if self._is_updating:  # The running update has called `step` of one of the optimizers.
            return update()
        if self._undo.is_due:  # The batch will be undone, so it gets no update.
            return self.end_step()
        step = self._state.open_step
        is_local = self._state.has_local_gradients
        if step is not None and not (self._state.stage is Stage.AVERAGED_PASS or is_local):
            raise UsageError(
                "optimizer.step() was called before this batch's loss.backward(). Call it afterwards."
            )
        results: list[Any] = []
        evaluation = self._session.worker_state.evaluation
        # The collectives of DTensors do not count: their state is carried with each shard.
        calls = evaluation.calls - self._peers.replica_exchanges
        self._is_updating = True
        try:
            run = self._update_outside_step if step is None else self.end_step
            run(lambda: results.append(update()))
        finally:
            self._is_updating = False
        if is_local and results:  # `results` is empty if the step will be retried.
            self._accumulation.ignore_no_sync()
        if evaluation.calls - self._peers.replica_exchanges != calls:
            # They ran outside the step, so split state was not shared.
            refuse(
                "with collectives in optimizer.step(), unless it is a batch's first and every worker "
                "has that batch",
                "or step that optimizer first and pass drop_last=True",
            )
        return results[0] if results else None

    def _update_outside_step(self, update: Callable[[], object]) -> None:
        """Step a second optimizer, or apply an epoch's last gradients. All workers have the same."""
        counts = self._state.counts
        is_scaled = counts.pending_samples and self._state.scales_whole_updates
        if is_scaled or self._executor.rates.clock:  # The clock has set the next step's rates.
            refuse(
                "with a scaling rule or scheduler=, and an optimizer.step() after its batch has ended",
                "or step the scheduler yourself and update before the next batch, evaluation or gather",
            )
        factor, multiplier = counts.factors
        with self._session.worker_state.overlay.suspended():  # It updates the replica.
            self._executor.managed_optimizer.step(
                factor, multiplier, momentum_factor=1.0, run=update
            )
        counts.pending_samples = 0

    def end_step(self, update: Callable[[], object] | None = None) -> None:
        """End a step that has had its last backward pass, in the middle of the loop body."""
        step = self._state.open_step
        if step is not None and self._state.has_local_gradients:
            self._average_local_gradients(step)
        step, stage = self._state.open_step, self._state.stage
        # The step has ended, or has another micro-batch, or this batch has had no pass yet.
        if step is None or step.state is not StepState.REDUCED or stage is not Stage.AVERAGED_PASS:
            return
        gradients = self._state.read_gradients()
        # A commit fails after a failed exchange, or if a peer is lost later, as in a vote.
        if not self._commit(step, update):
            self._prepare_undo([None if g is None else g.clone() for g in gradients])

    def _commit(self, step: TrainingStep, update: Callable[[], object] | None = None) -> bool:
        """Commit the step, with the script's ``update`` if it has one. Return False if it is retried."""
        executor, counts = self._executor, self._state.counts
        if update is not None:
            clock = executor.rates.clock
            # A stretched clock follows the run's length. Others would count each batch as an update.
            counts_batches = clock is not None and not isinstance(clock, StretchedClock)
            if counts.pending_samples and (executor.rule.needs_noise or counts_batches):
                refuse(
                    "with the script's own accumulation, and a rule that measures noise or scheduler= "
                    "without scheduler_steps=",
                    "and accumulate with local_batch=",
                )
            executor.plain.plan_update(update, counts.pending_samples)
        # A script may count its tokens over an accumulation, or multiply by the world size at its end.
        source = self._session.epochs.source
        is_in_split_update = update is None and source is not None and source.batching.is_split
        delays_resize = is_in_split_update and counts.pending_steps < _MAX_STEPS_BEFORE_RESIZE
        if delays_resize:
            executor.plain.ignore_world_flags()
        if update is None and not self._state.has_tried_update:
            executor.plain.await_update()
        self._undo.publish_before_commit()
        if not step.commit():
            return False
        self._accumulation.count_step(step, has_update=update is not None)
        if delays_resize and self._session.world.left and self._session.world.survivors:
            _log.warning(
                "This worker could not wait for the script's next update, and leaves in the middle of an "
                "accumulation. That update is inexact if it uses a count per rank or the world size."
            )
        return True

    # The end of the loop body

    def end_batch(self, *, is_last: bool) -> None:
        """Skip a batch without a backward pass, and end a step that the script did not update in."""
        state = self._state
        if (step := state.open_step) is None:  # optimizer.step() has ended it.
            return
        if state.has_local_gradients:
            ends_early = is_last or self._session.length.stop_requested
            may_defer = state.stage is Stage.LOCAL_PASS and not (ends_early or state.counts_updates)
            if may_defer and self._loop.defer_step():
                return
            self._average_local_gradients(step, ends_early=ends_early)
            if (step := state.open_step) is None:
                return
        elif state.stage is not Stage.AVERAGED_PASS:
            self._skip_batch(step)
        if self._undo.is_due:
            self._held_batch.check_rank_parts()
            self._undo.restore()
        is_retried = step.state is StepState.REDUCED and not self._commit(step)
        if is_retried and not self._undo.is_due:  # The whole body has run without a copy.
            self._undo.warn_about_repeat("after loss.backward()")
        self._accumulation.warn_if_shifted()

    def _skip_batch(self, step: TrainingStep) -> None:
        self._state.counts.has_skipped = True
        self._state.pass_batch(step, None)
        is_reduced = step.state is StepState.REDUCED and self._executor.wait()
        if is_reduced and self._executor.attempt.summed_weight:
            raise UsageError(
                "loss.backward() was not called for a batch that other workers or micro-batches "
                "trained. Skip a batch on all workers or on none, as under DDP."
            )
