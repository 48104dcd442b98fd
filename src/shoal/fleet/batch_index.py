"""The number of the script's batch in its epoch, and the epoch's length, for ``enumerate`` and ``len``."""

from __future__ import annotations

from shoal.fleet.batches.source import BatchSource
from shoal.fleet.plain_loop.batch_counter import BatchCounter
from shoal.fleet.plain_loop.index_shift import choose_shift
from shoal.fleet.plain_loop.loop import PlainLoop
from shoal.fleet.strategies.base import SyncStrategy
from shoal.fleet.training_step import TrainingStep


class BatchIndex:
    """Follows the batches that ``fleet.batches`` yields, through joins, resumes and retries.

    Attributes:
        value: The number of the latest batch, or -1 before an epoch's first.
    """

    def __init__(self, strategy: SyncStrategy, plain: PlainLoop) -> None:
        self._strategy = strategy
        self._session = strategy.session
        self._progress = strategy.session.progress
        self._plain = plain
        self.counter = BatchCounter()
        self.value = -1
        self._shift = 0  # this worker's count of the epoch's batches, minus that value
        self._earlier_batches = 0
        self._earlier_steps = 0
        self._was_read = False

    def begin_batches(self, *, spans_epochs: bool) -> None:
        self.value = -1
        self._shift = 0
        if not spans_epochs:
            self.counter.begin_batches(spans_epochs=False)

    def begin_step(self, source: BatchSource, step: TrainingStep, *, spans_epochs: bool) -> None:
        self._earlier_batches = self._count_earlier_batches(source, step.plan.membership.workers)
        self._earlier_steps = self._count_earlier_steps()
        if not spans_epochs:
            self._move(source, self._find_count(0))

    def begin_batch(self, step: TrainingStep, index: int) -> None:
        """Move on to a step's micro-batch ``index``."""
        plain = self._plain
        self.value = self._find_count(index) - self._shift
        if not self._count_batch(step, index):
            # Only a counter of the script's own can be wrong.
            plain.accumulation.is_count_lost = not (self._was_read or plain.state.has_own_replica)

    def _find_count(self, index: int) -> int:
        return self._earlier_steps if self._plain.counts_steps else self._earlier_batches + index

    def read(self) -> int:
        self._was_read = True
        return self.value

    def _count_earlier_steps(self) -> int:
        """Count this epoch's steps. A worker at its own pace counts on from where it has entered."""
        if self.value >= 0 and not self._strategy.has_equal_step_counts:
            return self.value + self._shift + 1
        return self._progress.step - self._progress.epoch_start_step

    def _move(self, source: BatchSource, count: int) -> None:
        """Where a plain loop begins an update of its own replica, move its index to the fleet's position."""
        accumulation = self._strategy.next_update_batches if self._plain.is_active else 0
        if not accumulation or source.ends_early or not source.is_predictable:
            return
        if source.length and (length := self.count_epoch_batches(source)):
            progress = self._progress
            trained = progress.offset + self._session.executor.progress.cursor - progress.cursor
            self._shift = choose_shift(
                count, share=trained / source.length, length=length, accumulation=accumulation
            )

    def _count_batch(self, step: TrainingStep, index: int) -> bool:
        """Tell the counter what is known about the number of a step's micro-batch ``index``.

        Returns:
            False if a script that counts its batches would be wrong from here, as after a retry or a join.
        """
        plain = self._plain
        progress = self._progress
        if self._session.steps.are_local and not plain.is_active:
            # No step is retried, and only sync points count the batches.
            in_epoch = None if progress.offset else 0
            return self.counter.count_locally(progress.step, in_epoch=in_epoch)
        is_in_epoch = self._session.epochs.current is not None
        self.counter.note_training(
            trains_each_batch=is_in_epoch
            and plain.counts_steps
            and not plain.state.counts.has_skipped
        )
        in_run = None
        if plain.is_active:
            in_run = (
                progress.step
                + plain.state.counts.extra_batches
                + (index if plain.state.is_manual else 0)
            )
        elif plain.state.batches_per_step == max(step.plan.all_shares) == 1:
            in_run = progress.step
        return self.counter.count(
            progress.step,
            index,
            in_epoch=self.value,
            in_run=in_run,
            is_plain=plain.is_active,
        )

    def count_epoch_batches(self, source: BatchSource) -> int | None:
        settings = source.reader.settings
        if (
            self._plain.state.has_own_replica
            and self._plain.is_active
            and settings.is_split_by_rank
        ):
            return source.count_batches(settings.sampler_ranks)  # the loader's own length
        workers = self._count_expected_workers(source)
        if self._plain.counts_steps and source.batching.policy.name == "constant":
            # The loop sees one batch per step, also if it was resumed on fewer workers.
            return source.predict_batches(workers, counts_steps=True)
        return source.count_batches(workers)

    def _count_expected_workers(self, source: BatchSource) -> int:
        """Workers read ``len()`` at different times, and may compute a schedule from it."""
        settings = source.reader.settings
        if self._session.has_default_group and settings.is_split_by_rank:
            return settings.sampler_ranks
        # After a failure in an evaluation, too few workers continue until the next step.
        return max(self._strategy.membership.workers, self._session.world.min_workers or 1)

    def _count_earlier_batches(self, source: BatchSource, workers: int) -> int:
        if self._session.steps.are_local:  # Only sync points count its steps.
            return self.value + self._shift + 1
        return source.count_earlier_batches(workers)
