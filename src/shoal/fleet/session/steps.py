"""The step that the script holds, and the record of the last committed one."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final

from torch import Tensor

from shoal.data.epoch_readers import NoDataReader
from shoal.data.spans import Span
from shoal.fleet.callbacks import Callbacks
from shoal.fleet.recorder import RunRecorder, describe
from shoal.fleet.recovery.worker_state import WorkerState
from shoal.fleet.session.epochs import EpochTracker
from shoal.fleet.session.length import RunLength
from shoal.fleet.session.member import Member
from shoal.fleet.state.script_place import ScriptPlace
from shoal.fleet.step.attempt import CommittedStep
from shoal.fleet.step.local import LocalStepExecutor
from shoal.fleet.step.plan import StepPlan

_INSIDE_STEP = (ScriptPlace.IN_STEP, ScriptPlace.AFTER_DEFERRED_STEP)


class StepTracker:
    """Opens steps, hands them to the script, and reports them.

    Attributes:
        plan: the step that was opened last.
        upcoming: predicts the positions that this worker reads after a micro-batch of that step.
        last: the last step that this worker has committed.
        place: the script's.
        is_alone_in_failed_step: the rest of this loop body will be undone, and peers may not be running it.
        evaluations: evaluations since the last step.
        sampler_workers: those among which the script has split a sampler since the last step began, or 0.
        on_ranks_used: called before the script runs a step, or code between epochs, with the current ranks.
        on_backward: called with a loss before its backward pass.
        on_body_end: called when the script has finished a step's loop body.
    """

    def __init__(
        self,
        worker_state: WorkerState,
        member: Member,
        epochs: EpochTracker,
        length: RunLength,
        recorder: RunRecorder,
        settings: dict[str, Any],
    ) -> None:
        self._worker_state = worker_state
        self._progress = worker_state.progress
        self._executor = worker_state.executor
        self._member = member
        self._epochs = epochs
        self._length = length
        self._recorder = recorder
        self._settings = settings
        self.plan: StepPlan | None = None
        self.upcoming: Callable[[int], Iterable[Span]] = lambda _: ()
        self.last: CommittedStep | None = None
        self.place = ScriptPlace.OUTSIDE_BATCHES
        self.is_alone_in_failed_step = False
        self.evaluations = 0
        self.sampler_workers = 0
        self.on_commit: Final[Callbacks[[CommittedStep]]] = Callbacks()
        self.on_ranks_used: Final[Callbacks[[]]] = Callbacks()
        self.on_backward: Final[Callbacks[[Tensor]]] = Callbacks()
        self.on_body_end: Final[Callbacks[[]]] = Callbacks()

    @property
    def in_step(self) -> bool:
        """Whether the user's loop holds a step, or has deferred one."""
        return self.place in _INSIDE_STEP

    def start_batches(self) -> None:
        self.place = ScriptPlace.BETWEEN_STEPS

    def end_batches(self) -> None:
        self.place = ScriptPlace.OUTSIDE_BATCHES

    def open(self, plan: StepPlan, upcoming: Callable[[int], Iterable[Span]]) -> None:
        self.plan = plan
        self.upcoming = upcoming
        self.sampler_workers = 0
        self._length.follow_step(plan)
        self._recall_first_batch()
        if (source := self._epochs.source) is not None and not self.are_local:
            draws_own_batches = isinstance(source.reader, NoDataReader)
            self._executor.scaling.plan_step(
                plan.membership,
                source.batching.global_batch,
                is_batch_known=not draws_own_batches or source.batching.local_batch > 1,
            )
        self._executor.begin(plan)

    def _recall_first_batch(self) -> None:
        """An assumed first step has only its number of workers."""
        scaling = self._executor.scaling
        first = scaling.first_step
        if first and first.global_batch is None and self._epochs.source and not self.are_local:
            scaling.commit_step(
                self._epochs.source.batching.global_batch(first.workers), first.workers
            )

    def continue_with(self, plan: StepPlan, upcoming: Callable[[int], Iterable[Span]]) -> None:
        """Open a step whose exchange also commits the open one."""
        self.plan = plan
        self.upcoming = upcoming
        self._executor.continue_with(plan)
        self.place = ScriptPlace.AFTER_DEFERRED_STEP

    @property
    def is_idle(self) -> bool:
        """Whether this worker has no samples in the open step."""
        return self.plan is not None and not self.plan.micro_batches

    @property
    def can_abort(self) -> bool:
        """Whether the open step's gradients have not been sent to any peer."""
        executor = self._executor
        if isinstance(executor, LocalStepExecutor):
            return executor.reduce is None or not executor.is_launched
        return self._member.is_alone or not executor.is_launched

    @property
    def is_between_sync_points(self) -> bool:
        """Whether the script is at a place that its peers may not reach, since step counts can differ."""
        return self.are_local and self.in_step

    @property
    def are_local(self) -> bool:
        """Whether this worker trains a replica of its own between sync points."""
        return isinstance(self._executor, LocalStepExecutor)

    def enter(self) -> None:
        """Hand the open step to the user's loop."""
        self.place = ScriptPlace.IN_STEP
        self.on_ranks_used.call()

    def continue_failed(self, *, is_alone: bool) -> None:
        """Let the script run the rest of a failed step's body. If ``is_alone``, its calls stay local."""
        self.is_alone_in_failed_step = is_alone

    def exit(self) -> None:
        """Take the step back from the user's loop."""
        self.on_body_end.call()
        if self.in_step:
            self.place = ScriptPlace.BETWEEN_STEPS
        self.is_alone_in_failed_step = False

    def reenter(self) -> None:
        """Return to the user's loop without a step boundary: with a failed step, or after a deferred one."""
        self.place = ScriptPlace.IN_STEP

    def record_sampler(self, workers: int) -> None:
        """Note that the script has split a sampler among that many workers."""
        if not self.are_local:
            self.sampler_workers = workers

    def record_evaluation(self) -> None:
        """Count a collective call of the script, unless it is part of a step."""
        if not self.in_step:
            self.evaluations += 1

    def record(self, step: CommittedStep, *, samples: int | None = None) -> None:
        """Write a committed step's metrics, and the run's configuration when it is new."""
        is_first = self.last is None
        self.last = step
        self._worker_state.evaluation.finished = []
        self.evaluations = 0
        changed = self._recorder.record_step(step, self._progress, samples=samples)
        if is_first or changed:
            self.describe()
        self.on_commit.call(step)

    def describe(self) -> None:
        """On rank 0, record the run's configuration as of the last step."""
        step, source = self.last, self._epochs.source
        assert step is not None and source is not None
        if step.plan.membership.ranks[0] == 0:
            config = describe(self._executor, source.batching, step, self._progress, self._settings)
            self._recorder.event({"kind": "describe", "config": config})

    def report(self, phase: str, plan: StepPlan | None = None) -> None:
        """Send this worker's progress and phase to the launcher."""
        total = self._length.estimate_samples()
        wanted = None
        growth = self._length.growth
        if growth is not None and self._epochs.source is not None and self.plan is not None:
            wanted = growth.count_wanted_workers(self._epochs.source)
        self._recorder.update_status(
            self._progress,
            total_samples=total,
            plan=plan,
            last=self.last,
            wanted_workers=wanted,
        )
        self._recorder.phase(phase)
