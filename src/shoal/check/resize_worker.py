"""What a worker does in the resize scenario: leave, skip ahead, stop, and record the run's warnings."""

from __future__ import annotations

import logging
import math

from shoal._support.patches import Patch
from shoal.check.fast_forward import TRAINED_STEPS, FastForward, count_steps_left
from shoal.check.resize import MISSING_WORKERS, RESERVED_STEPS, WARNING_SOURCES
from shoal.check.trace import TraceWriter
from shoal.fleet.overrides.run_overrides import StopAtStep
from shoal.fleet.session import WorkerSession
from shoal.fleet.session.epochs import EpochTracker
from shoal.fleet.step.attempt import CommittedStep
from shoal.fleet.step.plan import StepPlan
from shoal.fleet.strategies.all_reduce import AllReduceStrategy

_SKIPS = Patch(
    "The start of shoal's steps and epochs",
    active="In the resize scenario of `shoal check`",
    purpose="Skips to the end of an epoch and of the run.",
)


class ResizeWorker:
    """Carries out one launch's instructions. With a sharded model, a replica counts as one worker."""

    def __init__(self, trace: TraceWriter, session: WorkerSession, replica_size: int) -> None:
        self._trace = trace
        self._instructions = trace.instructions
        self._session = session
        self._replica_size = replica_size
        # The size at which the first launch goes on, and the step that reached it.
        self._workers = replica_size * (2 if self._instructions.leave_step is None else 1)
        self._resized_at: int | None = None
        self._fast_forward: FastForward | None = None
        self._is_leaving = False

    def install(self) -> None:
        for source in WARNING_SOURCES:
            logging.getLogger(source).addFilter(self._record_warning)
        if self._instructions.skips_ahead:
            self._trace.has_skipped_to_end = self._has_trained_last_step
        if self._instructions.stop_step is None:
            return
        self._session.steps.on_commit.append(self._commit)
        if self._instructions.skips_ahead:
            self._install_skips()

    def _install_skips(self) -> None:
        next_step = AllReduceStrategy.next_step
        enter = EpochTracker.enter

        def skip_and_step(strategy: AllReduceStrategy) -> StepPlan | None:
            if strategy.session is self._session and self._fast_forward and not self._is_leaving:
                self._record_skip(self._fast_forward.skip_steps())
            return next_step(strategy)

        def skip_and_enter(epochs: EpochTracker) -> int:
            if epochs is self._session.epochs and self._fast_forward and not self._is_leaving:
                self._record_skip(self._fast_forward.skip_epochs())
            return enter(epochs)

        _SKIPS.set(AllReduceStrategy, "next_step", skip_and_step)
        _SKIPS.set(EpochTracker, "enter", skip_and_enter)

    def _record_skip(self, steps: int) -> None:
        if steps:
            self._trace.write("skip", steps=steps, step=self._session.progress.step)

    def _commit(self, step: CommittedStep) -> None:
        session, membership = self._session, step.plan.membership
        number = session.progress.step
        if self._is_leaving:
            return
        if membership.ranks[0] >= self._workers:
            if number >= (self._instructions.leave_step or 0):
                self._is_leaving = True
                session.world.request_leave()
            return
        if membership.workers != self._workers:
            return
        if self._resized_at is None:
            self._resized_at = number
            self._fast_forward = FastForward(session, self._workers)
        if number >= self._resized_at + TRAINED_STEPS and self._should_stop(step):
            self._is_leaving = True
            StopAtStep(session, number)(step)

    def _should_stop(self, step: CommittedStep) -> bool:
        progress = self._session.progress
        if step.plan.ends_epoch or not progress.offset:
            return False  # The epoch's end is trained at this size, and its position has yet to move on.
        in_run = count_steps_left(self._session, self._workers).in_run
        if self._instructions.skips_ahead and in_run < math.inf:
            return in_run <= RESERVED_STEPS
        is_due = progress.step >= (self._instructions.stop_step or 0)
        awaits_epoch_end = self._instructions.skips_ahead and not progress.epoch
        return in_run <= RESERVED_STEPS or (is_due and not awaits_epoch_end)

    def _has_trained_last_step(self) -> bool:
        session = self._session
        return session.length.wants_stop or session.progress.epoch >= (
            session.length.max_epochs or math.inf
        )

    def _record_warning(self, record: logging.LogRecord) -> bool:
        function = WARNING_SOURCES[record.name]
        # While a worker leaves or joins, a collective may lack it in any script.
        is_transient = record.name == MISSING_WORKERS and self._resized_at is None
        if function in (None, record.funcName) and not is_transient:
            self._trace.write(
                "resize_warning",
                source=record.name,
                function=record.funcName,
                text=record.getMessage(),
                step=self._session.progress.step,
            )
        return True
