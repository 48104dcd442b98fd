"""Move a run to the end of an epoch, and to its last epoch, without training the steps in between.

Only the run's position changes, as it does at a resume from a later checkpoint. So the batch index,
``len(loader)``, ``fleet.step_count`` and the epoch are those of the real run. Schedulers that the script
steps move on at the pace that they have shown. The script's own counters stay behind.

Every decision follows from the run's position, so all workers skip alike without communicating.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from dataclasses import dataclass
from fractions import Fraction
from typing import Any

from shoal._support.torch_internals import inner_schedulers_of
from shoal.check.resize import RESERVED_STEPS
from shoal.fleet.session import WorkerSession

# The steps that are trained before a skip, and before the end that it leads to.
TRAINED_STEPS = 4
# In a loop that accumulates, two updates show a scheduler's pace. A skip waits this long for them.
_MAX_STEPS_FOR_PACE = 64


@dataclass(frozen=True, kw_only=True)
class StepsLeft:
    """What the present workers have yet to train.

    Attributes:
        per_epoch: the steps of a whole epoch. Like the others, it is infinite if it is not known.
    """

    in_epoch: float
    in_run: float
    per_epoch: float

    @property
    def skippable_steps(self) -> int:
        """Those that lead to just before the epoch's end, or before the steps reserved for the resume."""
        steps = min(self.in_epoch, self.in_run - RESERVED_STEPS) - TRAINED_STEPS
        return max(0, int(steps)) if steps < math.inf else 0

    @property
    def skippable_epochs(self) -> int:
        """At an epoch's start, the whole epochs before the one in which the run is stopped."""
        if math.inf in (self.in_run, self.per_epoch):
            return 0
        return max(0, int((self.in_run - RESERVED_STEPS - TRAINED_STEPS) // self.per_epoch))


def count_steps_left(session: WorkerSession, workers: int) -> StepsLeft:
    source, progress = session.epochs.source, session.progress
    assert source is not None
    limit = source.limit_steps or math.inf
    whole, rest = (
        source.predict_batches(workers, offset=offset, counts_steps=True, is_limited=False)
        for offset in (0, progress.offset)
    )
    per_epoch = min(limit, whole or math.inf)
    in_epoch = min(
        limit - (progress.step - progress.epoch_start_step), math.inf if rest is None else rest
    )
    later_epochs = (session.length.max_epochs or math.inf) - progress.epoch - 1
    batch = source.batching.global_batch(workers)
    in_run = min(
        in_epoch + later_epochs * per_epoch if later_epochs > 0 else in_epoch,
        (session.length.max_steps or math.inf) - progress.step,
        ((session.length.max_samples or math.inf) - progress.cursor) / batch,
    )
    return StepsLeft(in_epoch=in_epoch, in_run=in_run, per_epoch=per_epoch)


class SchedulerPace:
    """How far a scheduler advances per step, between two of its changes inside one epoch."""

    def __init__(self) -> None:
        self.per_step = Fraction(0)
        self._position: int | None = None
        self._changed_at: int | None = None

    def observe(self, step: int, position: int) -> None:
        if self._position is not None and position != self._position:
            if self._changed_at is not None and step > self._changed_at:
                self.per_step = Fraction(position - self._position, step - self._changed_at)
            self._changed_at = step
        self._position = position

    def interrupt(self) -> None:
        """Compare no later position with an earlier one, as across a skip or the end of an epoch."""
        self._position = None
        self._changed_at = None


class FastForward:
    """Skips steps of a run that has reached its number of ``workers``."""

    def __init__(self, session: WorkerSession, workers: int) -> None:
        self._session = session
        self._workers = workers
        self._paces: dict[Any, SchedulerPace] = {}
        self._has_skipped = False
        self._first_step = session.progress.step
        self._trained_since = session.progress.step
        self._updates_at_start = self._session.executor.plain.update_count

    def skip_steps(self) -> int:
        """Call this before each step. Return the number of steps that it has skipped."""
        session, progress = self._session, self._session.progress
        source = session.epochs.source
        assert source is not None
        if not progress.offset or session.epochs.is_over:
            self._interrupt()
            return 0
        self._observe_schedulers()
        trained = progress.step - self._trained_since
        knows_pace = (
            self._has_skipped
            or self._session.executor.plain.update_count >= self._updates_at_start + 2
        )
        if trained < (TRAINED_STEPS if knows_pace else _MAX_STEPS_FOR_PACE):
            return 0
        steps = count_steps_left(session, self._workers).skippable_steps
        if not steps:
            return 0
        samples = steps * source.batching.global_batch(self._workers)
        if boundaries := source.reader.boundaries:
            batches = steps * source.batching.count_micro_batches(self._workers)
            index = bisect_left(boundaries, progress.offset)
            samples = boundaries[index + batches] - progress.offset
        progress.step += steps
        progress.cursor += samples
        self._follow_skip(steps, samples)
        return steps

    def skip_epochs(self) -> int:
        """Call this before each epoch's body. Return the number of steps that it has skipped."""
        session, progress = self._session, self._session.progress
        source = session.epochs.source
        assert source is not None
        if progress.offset or progress.epoch != progress.completed_epochs:
            return 0
        left = count_steps_left(session, self._workers)
        epochs = left.skippable_epochs
        if not epochs or progress.step < self._first_step + TRAINED_STEPS:
            return 0
        steps = int(left.per_epoch)
        samples = min(source.length or 0, steps * source.batching.global_batch(self._workers))
        progress.step += epochs * steps
        progress.epoch_start_step = progress.step
        progress.cursor += epochs * samples
        progress.skipped += epochs * (source.epoch_size - samples)
        progress.completed_epochs += epochs
        self._follow_skip(steps, epochs * samples, times=epochs)
        return epochs * steps

    def _observe_schedulers(self) -> None:
        rates = self._session.executor.rates
        if rates.clock is not None:
            return
        outer = rates.finder.list_all()
        for scheduler in (
            *outer,
            *(inner for each in outer for inner in inner_schedulers_of(each)),
        ):
            if isinstance(position := getattr(scheduler, "last_epoch", None), int):
                pace = self._paces.setdefault(scheduler, SchedulerPace())
                pace.observe(self._session.progress.step, position)

    def _follow_skip(self, steps: int, samples: int, *, times: int = 1) -> None:
        # Stepping a scheduler through millions of steps would take minutes. Rounding down keeps one that
        # is planned correctly from passing its end.
        for scheduler, pace in self._paces.items():
            scheduler.last_epoch += times * math.floor(steps * pace.per_step)
        if (clock := self._session.executor.rates.clock) is not None:
            clock.skip(samples)
        self._has_skipped = True
        self._interrupt()

    def _interrupt(self) -> None:
        self._trained_since = self._session.progress.step
        for pace in self._paces.values():
            pace.interrupt()
