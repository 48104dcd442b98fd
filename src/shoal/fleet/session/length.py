"""When a run ends, and the learning-rate schedule that follows from that."""

from __future__ import annotations

import math
from fractions import Fraction

from shoal.data.order import MAX_SAMPLES
from shoal.errors import UsageError
from shoal.fleet.batches.growth import BatchGrowth, SquareRootSchedule
from shoal.fleet.batches.source import BatchSource
from shoal.fleet.recovery.worker_state import WorkerState
from shoal.fleet.session.epochs import EpochTracker
from shoal.fleet.step.plan import StepPlan
from shoal.scaling.schedules import Schedule, constant


class RunLength:
    """The limits of the script's current loop.

    Attributes:
        stop_requested: asks the loop to stop all workers after the current step.
        schedule: the script's, which may not know its length yet.
        has_schedule: False if that is the default, a constant.
    """

    def __init__(self, worker_state: WorkerState, epochs: EpochTracker, schedule: Schedule) -> None:
        self._worker_state = worker_state
        self._progress = worker_state.progress
        self._executor = worker_state.executor
        self._epochs = epochs
        self.schedule = schedule
        self.has_schedule = schedule != constant()
        self.max_epochs: int | None = None
        self.max_steps: int | None = None
        self.first_step = 0
        self.first_epoch = 0
        self.max_samples: int | None = None
        self.growth: BatchGrowth | None = None
        self.stop_requested = False
        self._total_samples: int | None = None
        self._end_samples: int | None = None  # A planned end that schedules ignore.

    def start_at(self, *, step: int | None = None, epoch: int | None = None) -> None:
        """Note where a checkpoint of the script's own begins the run."""
        self.first_step = self.first_step if step is None else step
        self.first_epoch = self.first_epoch if epoch is None else epoch

    def request_stop(self) -> None:
        """Ask the loop to stop all workers after the current step."""
        self.stop_requested = True

    def set_growth(self, growth: BatchGrowth, *, scales_rates: bool) -> None:
        """Let the global batch follow the run's progress. Call it before the loop."""
        self.growth = growth
        if scales_rates:
            self.schedule = SquareRootSchedule(self.schedule, growth)

    def set_limits(
        self, *, epochs: int | None = None, steps: int | None = None, samples: int | None = None
    ) -> None:
        """Set the length of the training loop that begins now."""
        self._worker_state.begin_training()
        self.max_epochs = epochs
        self.max_steps = steps
        self.max_samples = samples

    def end_at_step(self, step: int, global_batch: int) -> None:
        """Report ``step`` as the run's end, and stop if it is reached. The schedule keeps its length."""
        progress = self._executor.progress
        left = max(0, step - progress.step)
        self._end_samples = progress.cursor + left * global_batch
        if not left:
            self.request_stop()

    def fix_schedule_length(self, total_samples: int) -> None:
        """Give the schedule this length, whatever the loop's limits are."""
        self.schedule = self.schedule.resolve(total_samples)

    @property
    def wants_stop(self) -> bool:
        """Whether the user asked to stop, or the run has reached its step or sample limit."""
        progress = self._executor.progress
        return (
            self.stop_requested
            or (self.max_steps is not None and progress.step >= self.max_steps)
            or (self.max_samples is not None and progress.cursor >= self.max_samples)
        )

    def bind_source(self) -> None:
        """Check the data against the run's state and resolve the schedule's length."""
        source = self._epochs.source
        assert source is not None
        batching = source.batching
        source.bind(resumed=self._worker_state.is_resumed)
        sizes = {"local_batch": batching.local_batch, "micro_batch": batching.micro_batch}
        self._worker_state.check_batching({**sizes, "epochs": self.max_epochs})
        if self.growth is not None:
            self.growth.choose_limit(source)
            self.growth.check(source, is_prebatched=source.reader.settings.is_prebatched)
        has_limit = source.limit_steps or self.max_steps or self.max_samples
        if not (has_limit or source.reader.settings.replayable):
            raise UsageError(
                "With replayable=False the workers' streams have no common end. Pass limit_steps=, or "
                "use fleet.steps(stream, max_steps=...)."
            )
        if batching.samples == MAX_SAMPLES and getattr(self._executor.rule, "warmup_epochs", 0):
            raise UsageError(
                f"The {self._executor.rule.name} scaling rule counts its warm-up in epochs, whose length "
                "a stream or batch sampler does not fix. Use another scaling rule."
            )
        if (
            not self._executor.update.has_schedule
            and self.max_steps is None
            and not source.ends_early
        ):
            length = source.length
            by_epochs = None
            if self.max_epochs and length:
                by_epochs = max(1, self.max_epochs * length - self._progress.skipped)
            self._set_total_samples(self.max_samples or by_epochs)

    def update_total(self, workers: int) -> None:
        """Estimate the run's length again, for data whose epochs end early."""
        source = self._epochs.source
        assert source is not None
        if source.ends_early and self.max_steps is None:
            by_epochs = self.max_epochs and source.estimate_total(self.max_epochs, workers)
            self._set_total_samples(self.max_samples or by_epochs)

    def end_epoch(self) -> None:
        """Skip what is left of the epoch's data."""
        self._progress.end_epoch()
        if self._progress.skipped and self._progress.epoch == self.max_epochs:
            self._total_samples = self._progress.cursor

    def _set_total_samples(self, total: int | None) -> None:
        if not self._executor.update.has_schedule or total != self._total_samples:
            self._total_samples = total
            schedule = self.schedule if total is None else self.schedule.resolve(total)
            schedule(0.0)  # raises UsageError if it needs a length and the loop has none
            self._executor.update.use_schedule(schedule)

    def follow_step(self, plan: StepPlan) -> None:
        """Convert a limit on the steps to samples, before the step that ``plan`` describes."""
        if self.max_steps is not None:
            # Schedules count samples, so the total follows the global batch.
            remaining = max(1, self.max_steps - self._progress.step)
            total = plan.start + remaining * plan.global_batch
            if self.growth is not None:
                count = self.growth.policy.count_samples
                left = count(self.max_steps) - count(self.max_steps, until=self._progress.step)
                total = plan.start + max(left, plan.global_batch)
            self._set_total_samples(min(total, self.max_samples or total))

    def estimate_samples(self) -> int | None:
        """Return the samples at the run's end, for the launcher's status."""
        if self.max_steps is not None and self._progress.step >= self.max_steps:
            self._total_samples = self._progress.cursor
        total = self._total_samples
        if self._end_samples is not None:
            total = min(total or self._end_samples, self._end_samples)
        return total


def count_epoch_steps(source: BatchSource | None, global_batch: int) -> int:
    """Count the steps of one epoch at ``global_batch``, or return 0 if they are not known."""
    if source is None:
        return 0
    batches = Fraction(source.length or 0, global_batch)
    steps = math.floor(batches) if source.reader.settings.drop_last else math.ceil(batches)
    return min(filter(None, (steps, source.limit_steps)), default=0)


def count_own_steps(length: RunLength, source: BatchSource | None, global_batch: int) -> int:
    """Like :func:`count_run_steps`, without those before the checkpoint from which the script began."""
    total = count_run_steps(length, source, global_batch)
    epoch_steps = count_epoch_steps(source, global_batch)
    if length.first_step or not (length.max_epochs and epoch_steps):
        return max(1, total - length.first_step) if total else 0
    return max(1, min(total, (length.max_epochs - length.first_epoch) * epoch_steps))


def count_run_steps(length: RunLength, source: BatchSource | None, global_batch: int) -> int:
    """Count the steps of a whole run at ``global_batch``, or return 0 if they are not known."""
    by_epochs = (length.max_epochs or 0) * count_epoch_steps(source, global_batch)
    by_samples = math.ceil((length.max_samples or 0) / global_batch)
    return min(filter(None, (length.max_steps, by_epochs, by_samples)), default=0)
