"""The one training loop: epochs, steps, and the ways in which they end."""

from __future__ import annotations

import logging
import math
import os
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from typing import Any

from shoal.data.randomness import sample_seed
from shoal.errors import ShoalError, UsageError
from shoal.fleet.progress import StopPoint
from shoal.fleet.session import Lifecycle
from shoal.fleet.source import BatchSource
from shoal.fleet.strategies.base import SyncStrategy
from shoal.fleet.training_step import (
    EPOCH_END_STREAM,
    StepState,
    TrainingStep,
    seed_numpy_and_random,
)
from shoal.fleet.weights import write_final_weights

_log = logging.getLogger(__name__)


class TrainingLoop:
    """Drive one worker through epochs and steps. The strategy does all communication.

    Attributes:
        step: the step that the user's loop holds.
        write_error: why the disk did not take the final model, unless the launcher was told.
    """

    def __init__(self, strategy: SyncStrategy) -> None:
        self.strategy, self.session = strategy, strategy.session
        self.step: TrainingStep | None = None
        self._rates = self.session.executor.rates
        self._in_epoch = False
        self._evaluations_per_epoch = 0
        # Set by a `break`, until the script shows that no exception caused it.
        self._results_pending = False
        self._state_at_leave: dict[str, Any] | None = None
        self._state_at_join: tuple[str, dict[str, Any]] | None = None
        self._has_warned = False
        self.write_error = ""

    def epochs(self, total: float) -> Generator[int]:
        """Yield the epochs below ``total`` that are not complete, then finish the run."""
        session, progress, replica = self.session, self.session.progress, self.session.replica
        if session.lifecycle is Lifecycle.FINISHED:  # a second loop continues the run
            session.lifecycle, progress.stopped = Lifecycle.ACTIVE, StopPoint.NONE
            replica.overlay.remove()
        if not self._is_member(total):
            return
        if not self._join_loop(total):
            return
        session.pending_error = ""
        self._forget_epoch()
        epoch = progress.completed_epochs
        while self._is_member(total) and progress.completed_epochs < total and not progress.stopped:
            epoch = session.epochs.enter()
            if session.last_step is None and (progress.offset or replica.expected_kind == "train"):
                self._state_at_join = progress.lineage, replica.user_state()
            try:
                yield epoch
            except GeneratorExit:
                self._break_epochs(total)
                raise
            if session.pending_error:
                session.raise_pending_error()
            self.break_epoch()
            self.strategy.complete_leave()
            if not session.has_left:
                session.epochs.complete()
                self._stop_between_epochs(total)
        if session.has_left and epoch + 1 < total:
            self._warn_about_break()
        self._finish()
        session.epochs.end()

    def _join_loop(self, total: float) -> bool:
        """Join the fleet. Return False if the peers are already in a later loop of the script."""
        session, progress = self.session, self.session.progress
        limits = [session.max_epochs, session.max_steps, session.max_samples]
        if not session.replica.expected_kind:
            progress.limits = limits
        self.strategy.begin("open")
        is_done = session.wants_stop or progress.completed_epochs >= total
        if is_done and progress.limits not in ([], limits):
            return False
        progress.limits = limits
        return True

    def begin_step(self, source: BatchSource) -> TrainingStep | None:
        """End the last step and open the next one in which this worker has samples."""
        session, strategy = self.session, self.strategy
        if session.pending_error:
            self._forget_epoch()
            if not session.is_alone or session.epochs.current is not None:
                session.raise_pending_error()
            session.pending_error = ""  # alone, the same samples are drawn again
        if self.step is not None:
            if self.step.state is not StepState.ENDED:
                raise UsageError("The last step is still open. Call its commit() or abort() first.")
            self.step, session.in_step = None, False
            self._rates.place = "between_steps"
            strategy.end_step(checkpoint=True)
        if not self._in_epoch and not self._start_epoch(source):
            return None
        while (plan := strategy.next_step()) is not None:
            session.epochs.follow_cursor()
            self._update_rates(plan.global_batch)
            session.report("compute", plan)
            if plan.micro_batches:
                self.step, session.in_step = TrainingStep(strategy, plan), True
                self._rates.place = "in_step"
                return self.step
            strategy.run_idle_step()
            strategy.end_step(checkpoint=True)
        self._end_epoch()
        return None

    def _start_epoch(self, source: BatchSource) -> bool:
        session = self.session
        if not self._is_member(math.inf):
            self._warn_about_break()
            return False
        held, self._state_at_join = self._state_at_join, None
        if held is not None and held[0] == session.progress.lineage:
            # The loaded state already included what the top of the epoch's body does.
            session.replica.load_user_state(held[1])
        self.strategy.set_source(source)
        if not session.epochs.start_batches() or session.progress.stopped:
            # The epoch was trained before a resume. All workers know that without communicating.
            session.bind_source()
            self._end_epoch()
            return False
        if session.last_step is not None:
            self._evaluations_per_epoch = session.evaluations
        self._rates.place = "between_steps"
        self.strategy.start_epoch()
        self._in_epoch = True
        return True

    def _end_epoch(self) -> None:
        session, progress = self.session, self.session.progress
        self._in_epoch = False
        session.epochs.follow_cursor()
        self._update_rates()
        if session.checkpoints is not None:
            self._rates.search()
        self._rates.end_batches(session.epochs.current)
        # Draws between epochs must not depend on the last micro-batch that this worker had.
        seed_numpy_and_random(sample_seed(progress.seed, progress.epoch, 0, EPOCH_END_STREAM))
        session.recorder.phase("user")
        has_own_loop = session.epochs.current is None
        if progress.stopped and has_own_loop and session.lifecycle is Lifecycle.ACTIVE:
            self._finish()

    def _update_rates(self, global_batch: int = 0) -> None:
        progress = self.session.progress
        self._rates.rewind(progress.completed_epochs)
        if (clock := self._rates.clock) is not None:
            clock.counts_steps = self.session.max_steps is not None
            clock.seek(self.session.executor.progress.cursor, progress.epoch, global_batch)

    def _forget_epoch(self) -> None:
        self.step, self._in_epoch, self.session.in_step = None, False, False

    # Stopping and leaving

    def _stop_between_epochs(self, total: float) -> None:
        session, progress = self.session, self.session.progress
        if (
            session.wants_stop
            and session.source
            and not progress.stopped
            and progress.epoch < total
        ):
            self.strategy.stop(StopPoint.BETWEEN_EPOCHS)

    def _is_member(self, total: float) -> bool:
        """Carry out a leave that was postponed, and return whether this worker still trains."""
        session = self.session
        self.strategy.complete_leave()
        if session.lifecycle is Lifecycle.LEAVE_AT_NEXT_EPOCH and session.progress.epoch < total:
            self._leave()
        return not session.has_left

    def _leave(self, *, mid_step: bool = False) -> None:
        self.strategy.leave(mid_step=mid_step)
        self._hold_results()

    def _hold_results(self) -> None:
        """Keep the final state for :meth:`close`: the script may change the model before then."""
        session = self.session
        self._results_pending = True
        if session.lifecycle is not Lifecycle.LEAVE_AT_NEXT_CALL and self.strategy.is_writer:
            self._state_at_leave = session.checkpoints and session.replica.snapshot()
        session.report("user")

    @contextmanager
    def _logging_errors(self) -> Iterator[None]:
        """Log errors, since Python ignores those that a generator raises while it is discarded."""
        try:
            yield
        except ShoalError as error:
            self.session.lifecycle = Lifecycle.LEFT
            self.strategy.disconnect()
            _log.warning("%s", error)

    def break_epoch(self) -> None:
        """Handle a ``break`` or an exception that left the loop over the steps."""
        session, strategy, step = self.session, self.strategy, self.step
        if step is not None and step.state is StepState.FAILED:
            # Some gradient buckets may be in flight, and the peers must not wait for the rest.
            session.lifecycle = Lifecycle.LEFT
            if not session.is_alone:
                strategy.disconnect()
        self._forget_epoch()
        if step is None or session.in_collective or session.has_left or session.pending_error:
            return
        with self._logging_errors():
            if step.state is StepState.REDUCED and not strategy.can_abort:
                step.commit()
            if session.stop_requested:
                step.abort()
            if step.state is not StepState.ENDED:
                self._leave(mid_step=True)
                return
            strategy.end_step(checkpoint=False)
            if session.stop_requested or session.progress.stopped:
                if not (strategy.is_epoch_over or session.progress.stopped):
                    strategy.stop(StopPoint.IN_EPOCH)
                self._end_epoch()
            elif strategy.is_epoch_over:
                session.lifecycle = Lifecycle.LEAVE_AT_NEXT_EPOCH
            else:
                self._leave()

    def _break_epochs(self, total: float) -> None:
        """Handle a ``break`` or an exception that left the loop over the epochs."""
        session = self.session
        self.break_epoch()
        # Check this first: at interpreter exit, the module's globals may be gone.
        if session.in_collective:
            return
        if session.lifecycle not in (Lifecycle.ACTIVE, Lifecycle.LEAVE_AT_NEXT_EPOCH):
            return
        with self._logging_errors():
            if session.stop_requested or session.progress.stopped:
                self._stop_between_epochs(total)
                self._finish()
            elif session.evaluations < self._evaluations_per_epoch and not session.is_alone:
                self.strategy.leave_before_evaluation()
                self._hold_results()
            elif session.progress.epoch < total:
                self._leave()
                if session.world.survivors:
                    self._warn_about_break()
            else:
                session.lifecycle = Lifecycle.FINISHED
                self.strategy.finalize()
                self._hold_results()

    def _warn_about_break(self) -> None:
        if not self._has_warned:
            self._has_warned = True
            _log.warning(
                "This worker left the training loop at step %d, so shoal skips its remaining epochs. "
                "Instead of `break`, call fleet.stop() to end the run on all workers.",
                self.session.progress.step,
            )

    def _finish(self) -> None:
        session = self.session
        session.epochs.current, session.stop_requested = None, False
        if not session.has_left:
            session.lifecycle = Lifecycle.FINISHED
            self.strategy.finalize()
        self._write_results()

    def _write_results(self) -> None:
        """Write the finish event, the final checkpoint and the final model."""
        session, strategy, progress = self.session, self.strategy, self.session.progress
        state, self._state_at_leave, self._results_pending = self._state_at_leave, None, False
        is_primary, recorder = strategy.is_primary, session.recorder
        if strategy.is_writer:
            if strategy.is_run_over:
                recorder.event(
                    {"kind": "finish", "step": progress.step, "samples": progress.cursor}
                )
            session.write_checkpoint(wait=True, state=state)
        is_launched = "SHOAL_CONTROL" in os.environ
        outcome: dict[str, object] = {"kind": "loop_end"}
        if is_primary and strategy.is_run_over and recorder.run_dir is not None:
            path = recorder.run_dir / "model.safetensors"
            try:
                write_final_weights(strategy.model_for_save(None), path)
                outcome["model_error"] = self.write_error = ""
            except Exception as error:  # the script may still save the model somewhere else
                text = outcome["model_error"] = f"Could not write the final model {path}: {error}"
                _log.warning("%s", text)
                if isinstance(error, OSError) and not is_launched:
                    self.write_error = text
        if is_launched:
            session.world.event(outcome)
        session.report("user")

    def close(self, *, failed: bool) -> None:
        """Keep the results of a run that ended by ``break``, unless the script ``failed``."""
        session = self.session
        if not (failed or session.in_collective or session.pending_error):
            with self._logging_errors():
                self.break_epoch()
                if session.epochs.current is not None and not self._results_pending:
                    self._break_epochs(session.max_epochs or math.inf)
                elif session.lifecycle is Lifecycle.LEAVE_AT_NEXT_EPOCH:
                    self._leave()
                elif session.lifecycle is Lifecycle.ACTIVE and session.stop_requested:
                    self._stop_between_epochs(math.inf)
                    self._finish()
                if self._results_pending:
                    self._write_results()
        session.in_collective = True  # generators that are discarded later must not communicate
        self.step = self._state_at_leave = None
