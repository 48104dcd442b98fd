"""Apply a :class:`~shoal.Growing` batch policy to a run.

Invariant: a step's global batch is a function of the committed progress and of the run's length. Nothing
is stored, so joiners, retried steps and resumed runs find the same batch, with any number of workers.
"""

from __future__ import annotations

import copy
import math
from bisect import bisect_right
from collections.abc import Iterator
from dataclasses import dataclass
from fractions import Fraction
from typing import NamedTuple, Protocol

from shoal.errors import UsageError
from shoal.fleet.state.progress import TrainingProgress
from shoal.fleet.step.batch_policy import Growing
from shoal.fleet.step.executor import StepExecutor
from shoal.fleet.step.plan import Batching, StepPlan
from shoal.scaling.schedules import Schedule


class _Limits(Protocol):
    max_epochs: int | None
    max_steps: int | None
    max_samples: int | None


class _Steps(Protocol):
    plan: StepPlan | None


class _Session(Protocol):
    """What the growth reads of a ``WorkerSession``."""

    progress: TrainingProgress
    executor: StepExecutor

    @property
    def length(self) -> _Limits: ...

    @property
    def steps(self) -> _Steps: ...


class _Source(Protocol):
    """What the growth reads of a batch source."""

    batching: Batching

    @property
    def epoch_samples(self) -> int | None: ...


class RunPosition(NamedTuple):
    """The fields of ``TrainingProgress`` that decide the batch."""

    step: int
    cursor: int
    epoch: int
    offset: int

    def advance(self, steps: int, samples: int) -> RunPosition:
        return RunPosition(
            self.step + steps, self.cursor + samples, self.epoch, self.offset + samples
        )


class Stage(NamedTuple):
    """Consecutive steps of one epoch that have the same global batch. The last one may be short."""

    global_batch: int
    steps: int
    samples: int


class BatchGrowth:
    """Finds the global batch at a position of the run. Of several limits, the nearest one counts.

    Args:
        steps: replaces the loop's step limit, for a trial that runs on to its next evaluation.

    Attributes:
        local_batch: replaces the source's, if a prepared loader was given a smaller batch size.
    """

    def __init__(self, policy: Growing, session: _Session, steps: int | None = None) -> None:
        self.policy = policy
        self.local_batch: int | None = None
        self._session = session
        self._steps = steps
        self._ends_by_data = False

    @property
    def max_steps(self) -> int | None:
        """The step limit, unless the loop's epochs or samples end the run before it."""
        if self._ends_by_data:
            return None
        return self._steps or self._session.length.max_steps

    @property
    def position(self) -> RunPosition:
        progress = self._session.progress
        return RunPosition(progress.step, progress.cursor, progress.epoch, progress.offset)

    @property
    def _local_position(self) -> RunPosition:
        """The position with an estimate of the samples since a sync rule's last round."""
        position = self.position
        return position.advance(0, self._session.executor.progress.cursor - position.cursor)

    @property
    def step_batch(self) -> int:
        """The global batch of the step that was opened last. A sync rule keeps it for a whole period."""
        plan = self._session.steps.plan
        return self.policy.samples if plan is None else plan.global_batch

    def choose_limit(self, source: _Source) -> None:
        """Decide whether the steps or the data end the run. The position plays no part in that."""
        session = self._session
        step_limit = self._steps or session.length.max_steps
        if not step_limit:
            self._ends_by_data = False
            return
        counts = []
        if session.length.max_samples:
            counts.append(self.policy.count_steps(session.length.max_samples))
        if session.length.max_epochs and source.epoch_samples:
            epochs = Fraction(session.length.max_epochs)
            unlimited = copy.copy(self)
            unlimited._ends_by_data = True
            counts.append(unlimited._count_steps(source, RunPosition(0, 0, 0, 0), epochs))
        self._ends_by_data = any(count <= step_limit for count in counts)

    def check(self, source: _Source, *, is_prebatched: bool) -> None:
        """Raise UsageError unless the batch can grow over this loop and its data."""
        if not self.max_steps and self._measure_data(source, self.position) is None:
            raise UsageError(
                "A growing batch needs the length of the run. Use fleet.epochs(N) with data that has a "
                "length or with limit_steps=, or give the loop max_steps=N."
            )
        first, size = self.policy.batches[0], source.batching.micro_batch
        if is_prebatched and first % size:
            raise UsageError(
                f"The global batch starts at {first}, but this DataLoader makes its own batches of "
                f"{size}. Use fewer doublings or another final batch, to start at a multiple of {size}."
            )

    def find_batch(self, source: _Source, position: RunPosition | None = None) -> int:
        """Return the global batch of the step at ``position``, by default of the next one."""
        position = position or self.position
        batches = []
        if self.max_steps:
            batches.append(self.policy.batch_at_step(position.step, self.max_steps))
        if (share := self._measure_data(source, position)) is not None:
            batches.append(self.policy.batch_at(float(share)))
        return max(batches, default=self.policy.samples)

    def _measure_data(self, source: _Source, position: RunPosition) -> Fraction | None:
        """Return the share of the loop's epochs or samples that is done, if it has such a limit."""
        session = self._session
        shares = []
        if session.length.max_samples:
            shares.append(Fraction(position.cursor, session.length.max_samples))
        total = session.length.max_epochs
        if total and (length := source.epoch_samples):
            epochs = position.epoch + Fraction(min(position.offset, length), length)
            shares.append(epochs / total)
        return max(shares, default=None)

    def measure_progress(self, source: _Source) -> Fraction:
        """Return the share of the run's samples that is done."""
        position = self._local_position
        share = self._measure_data(source, position) or Fraction(0)
        if self.max_steps:
            share = max(share, self.policy.share_at_step(position.step, self.max_steps))
        return min(share, Fraction(1))

    def count_scheduler_steps(self, planned_steps: int | None = None) -> int:
        """Return how far the last step advances a scheduler, by default one planned for the step limit."""
        assert self.max_steps is not None
        planned, step = planned_steps or self.max_steps, self.position.step
        before, after = (self.policy.share_at_step(n, self.max_steps) for n in (step - 1, step))
        return math.floor(planned * after) - math.floor(planned * before)

    def count_wanted_workers(self, source: _Source) -> int:
        """Count the workers that give each at most one local batch of the open step."""
        return -(-self.step_batch // (self.local_batch or source.batching.local_batch))

    def _count_steps(self, source: _Source, start: RunPosition, epochs: Fraction) -> int:
        length = source.epoch_samples
        assert length
        while start.epoch < epochs:
            samples = math.ceil(length * min(1, epochs - start.epoch)) - start.offset
            steps = sum(stage.steps for stage in self.split(source, start, samples))
            count = 1 if start.offset else self._count_equal_epochs(source, start, epochs)
            start = RunPosition(
                start.step + count * steps, start.cursor + count * samples, start.epoch + count, 0
            )
        return start.step

    def _count_equal_epochs(self, source: _Source, start: RunPosition, epochs: Fraction) -> int:
        """Count the whole epochs from ``start`` that precede the next doubling, or else return 1."""
        stage = self.policy.batches.index(self.find_batch(source, start))
        end = (*self.policy.doubles_at, 1)[stage] * epochs
        return max(1, math.floor(end) - start.epoch)

    def split_epoch(self, source: _Source, samples: int) -> Iterator[Stage]:
        """Divide the first ``samples`` of the current epoch by their global batch."""
        now = self.position
        steps = now.step - self._session.progress.epoch_start_step if now.offset else 0
        return self.split(source, now.advance(-steps, -now.offset), samples)

    def split(self, source: _Source, start: RunPosition, samples: int) -> Iterator[Stage]:
        """Divide the ``samples`` of one epoch that follow ``start`` by their global batch."""
        while samples > 0:
            stage = self._find_stage(source, start, samples)
            yield stage
            start = start.advance(stage.steps, stage.samples)
            samples -= stage.samples

    def _find_stage(self, source: _Source, start: RunPosition, samples: int) -> Stage:
        batch = self.find_batch(source, start)

        def find_later_batch(steps: int) -> int:
            return self.find_batch(source, start.advance(steps, steps * batch))

        steps = -(-samples // batch)
        if find_later_batch(steps - 1) != batch:
            steps = bisect_right(range(steps), batch, key=find_later_batch)
        return Stage(batch, steps, min(samples, steps * batch))


@dataclass(frozen=True)
class SquareRootSchedule:
    """A schedule times the square root of the open step's share of the final batch.

    The ``SquareRoot`` rule would not end at the script's rate: a rule sees one worker's batch under a sync
    rule, and several steps' batches if the script accumulates.
    """

    schedule: Schedule
    growth: BatchGrowth

    def resolve(self, total_samples: int) -> SquareRootSchedule:
        return SquareRootSchedule(self.schedule.resolve(total_samples), self.growth)

    def __call__(self, samples: float) -> float:
        ratio = self.growth.step_batch / self.growth.policy.samples
        return math.sqrt(ratio) * self.schedule(samples)
