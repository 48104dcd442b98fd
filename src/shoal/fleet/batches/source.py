"""Cut an epoch's data into steps, and decide where the epoch ends.

Position ``epoch * size + offset`` names one sample of one epoch. An epoch that ends early skips its
remaining positions; see :attr:`TrainingProgress.position`.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Callable, Generator, Iterable, Iterator, Sized
from dataclasses import replace
from functools import partial
from itertools import islice, pairwise
from typing import Any

from shoal.data.draws import Upcoming
from shoal.data.epoch_readers import DatasetReader, EpochReader
from shoal.data.fingerprint import Fingerprint
from shoal.data.loaders import LoaderSettings
from shoal.data.order import MAX_SAMPLES
from shoal.data.spans import GroupSegment, Span
from shoal.distributed.base import Membership
from shoal.errors import UsageError
from shoal.fleet.arguments import check_batch_sizes, check_count
from shoal.fleet.batches.data_check import DataCheck
from shoal.fleet.batches.growth import BatchGrowth
from shoal.fleet.state.progress import TrainingProgress
from shoal.fleet.step.batch_policy import BatchPolicy, count_full_batches
from shoal.fleet.step.plan import Batching, StepPlan
from shoal.sync.conflicts import Feature, check_features


class BatchSource:
    """Training data, addressed by position. :meth:`shoal.Fleet.source` makes one.

    Args:
        can_resize: whether epochs may differ in length, which sample leases do not allow.
        growth: decides the global batch, if the policy is a growing one.
        to_device: whether a step moves its batches to the fleet's device.

    Attributes:
        limit_samples: takes the place of ``limit_steps`` if the batch grows.
    """

    def __init__(
        self,
        reader: EpochReader,
        progress: TrainingProgress,
        policy: BatchPolicy,
        check: DataCheck,
        *,
        can_resize: bool,
        local_batch: int | None,
        micro_batch: int | None,
        limit_steps: int | None,
        growth: BatchGrowth | None = None,
        to_device: bool = True,
    ) -> None:
        self.reader = reader
        self.to_device = to_device
        self._progress = progress
        settings = reader.settings
        local, micro = _resolve_batch_sizes(settings, local_batch, micro_batch)
        self.batching = Batching(
            policy=policy, samples=reader.size, local_batch=local, micro_batch=micro
        )
        self.limit_steps = None if limit_steps is None else check_count("limit_steps", limit_steps)
        # An epoch has a multiple of this many samples.
        self.multiple = (settings.batch_size or local) if settings.drop_last else 1
        if self.batching.is_split:
            _check_split(self.batching, settings)
            self.multiple = self.batching.pass_samples if settings.drop_last else 1
        self._drops_last = settings.drop_last or settings.drops_uneven_samples
        self._batches_per_step = 1
        self._follows_ddp = False
        self._groups = 1
        self._epoch_size: int | None = None  # if `batching` describes one group's part
        self.check = check
        self._can_resize = can_resize
        self._growth = growth
        self.limit_samples: int | None = None
        if growth is not None:
            self.batching = replace(self.batching, find_batch=partial(growth.find_batch, self))
            self.limit_samples = self.limit_steps and self.limit_steps * growth.policy.samples

    @property
    def epoch_samples(self) -> int | None:
        """The samples that a growing batch trains per epoch and group, or None if that is not known."""
        length = self.length
        if length and self.ends_early:
            length //= self._groups
        return min(filter(None, (length, self.limit_samples)), default=None)

    @property
    def length(self) -> int | None:
        """Samples per epoch before ``limit_steps``, or None if that is not known."""
        length = self.reader.length if self.ends_early else self.batching.samples
        return length and length - length % self.multiple

    @property
    def ends_early(self) -> bool:
        """Whether an epoch can end before its last position."""
        is_resized = self._can_resize and self._progress.skipped
        is_unsized = self.reader.size == MAX_SAMPLES
        return bool(self.limit_steps or self._drops_last or is_unsized or is_resized)

    def start_epoch(self) -> None:
        """Take in what the script has changed in the data. Does not communicate."""
        size = self.reader.size
        self.reader.refresh()
        if self.reader.size != size:
            self.batching = replace(self.batching, samples=self.reader.size)
        self.check.start_epoch(self._fingerprint)

    def _fingerprint(self) -> Fingerprint | None:
        return self.reader.fingerprint()

    def bind(self, *, resumed: bool) -> None:
        """Check that this is the data that the run was trained on, and record its identity."""
        progress, size = self._progress, self.batching.samples
        # At a resume, only the fingerprint tells a data set that has grown from another one.
        is_free = self._can_resize and not progress.offset and (progress.fingerprint or not resumed)
        is_free = is_free and progress.step and MAX_SAMPLES not in (size, progress.samples)
        if progress.samples not in (None, size) and not is_free:
            now, then = (
                "an unknown number of" if n == MAX_SAMPLES else f"{n:,}"
                for n in (size, progress.samples)
            )
            raise UsageError(
                f"The data set has {now} samples, but this run started with {then} samples. Pass the "
                "same training set, or use a new run directory. The length may differ between epochs "
                "only under all-reduce."
            )
        self.check.verify(
            self._fingerprint,
            self.reader.match_migrated_fingerprint,
            dataset=self.reader.settings.dataset,
            resumed=resumed,
        )
        progress.resize_epochs(size)

    def count_batches(self, workers: int) -> int | None:
        """Count the first worker's micro-batches in a whole epoch, if the data has a length."""
        if self._growth is not None and not self.reader.settings.samples_batches:
            return self.epoch_samples and self._count_growing_batches(self.epoch_samples, workers)
        return self.predict_batches(workers)

    @property
    def is_predictable(self) -> bool:
        """Whether :meth:`predict_batches` holds for an epoch that has begun."""
        return self._growth is None

    def predict_batches(
        self,
        workers: int,
        *,
        earlier_steps: int = 0,
        offset: int = 0,
        counts_steps: bool = False,
        is_limited: bool = True,
    ) -> int | None:
        """Count the first worker's micro-batches in an epoch that ``workers`` finish from ``offset``.

        Args:
            counts_steps: count each step as one batch.
            is_limited: apply ``limit_steps``.
        """
        settings, batching = self.reader.settings, self.batching
        if settings.samples_batches:
            sampler = self.reader.sampling.epoch_sampler()
            drawn = bisect_left(self.reader.boundaries or [], offset) if offset else 0
            left = len(sampler) - drawn if isinstance(sampler, Sized) else None
        else:
            length = self.reader.length if settings.replayable else None
            left = length and self._count_micro_batches(length - offset, workers)
        per_step = batching.count_micro_batches(workers)
        if is_limited and self.limit_steps and (left is not None or not settings.replayable):
            left = min(left or MAX_SAMPLES, (self.limit_steps - earlier_steps) * per_step)
        if left is None:
            return None
        steps, rest = divmod(left, per_step)
        if counts_steps:
            return earlier_steps + steps + bool(rest)
        return (earlier_steps + steps) * -(-per_step // workers) + -(-rest // workers)

    def _count_micro_batches(self, samples: int, workers: int) -> int:
        """Count all workers' micro-batches in an epoch's last ``samples``."""
        batching, kept = self.batching, self._trim(samples, workers)
        if batching.is_split:
            return -(-kept // batching.pass_samples) * workers
        return -(-kept // batching.micro_batch)

    def count_earlier_batches(self, workers: int) -> int:
        """Count the first worker's micro-batches in the committed steps of this epoch."""
        progress = self._progress
        if self._growth is not None and not self.reader.settings.samples_batches:
            return self._count_growing_batches(progress.offset, workers)
        if self._growth is not None:
            return -(-bisect_left(self.reader.boundaries or [], progress.offset) // workers)
        steps = progress.step - progress.epoch_start_step
        return steps * -(-self.batching.count_micro_batches(workers) // workers)

    def _count_growing_batches(self, samples: int, workers: int) -> int:
        assert self._growth is not None
        per_pass = self.batching.micro_batch * workers
        count = 0
        for stage in self._growth.split_epoch(self, samples):
            steps, rest = divmod(stage.samples, stage.global_batch)
            count += steps * -(-stage.global_batch // per_pass) + -(-rest // per_pass)
        return count

    def fetch(self, start: int, stop: int, upcoming: Upcoming) -> Any:
        """Return the batch at positions ``start`` to ``stop``. ``upcoming`` guides prefetching."""
        return self.reader.fetch(
            *self._to_offsets((start, stop)), lambda: map(self._to_offsets, upcoming())
        )

    def _to_offsets(self, span: Span) -> Span:
        """Convert positions to the reader's offsets, which are negative for an earlier epoch."""
        start, stop = span
        epoch, offset = divmod(start, self.epoch_size)
        offset += (epoch - self._progress.epoch) * self.reader.size
        return offset, offset + stop - start

    @property
    def epoch_size(self) -> int:
        """Positions per epoch, over all groups."""
        return self._epoch_size or self.batching.samples

    @property
    def _epoch_start(self) -> int:
        return self._progress.epoch * self.epoch_size

    # Modes that divide an epoch in advance

    def fix_length(self, parts: int = 1) -> None:
        """Apply ``drop_last`` in advance, to data that has a length."""
        size = self.reader.size
        if size == MAX_SAMPLES:
            return
        if self.reader.settings.drop_last:
            size -= size % (self.multiple * parts)
        if not size:
            raise self.empty_error()
        self.batching = replace(self.batching, samples=size)
        self._drops_last = False

    def select_group(self, group: int, groups: int) -> None:
        """Count the epoch's length and the run's as those of one group's part."""
        self.fix_length(groups)
        self._groups = groups
        self._epoch_size = size = self.batching.samples
        if size < MAX_SAMPLES:
            segment = GroupSegment(group=group, groups=groups, samples=size)
            self.batching = replace(self.batching, samples=segment.size)

    def check_fixed_shards(self) -> None:
        """Raise UsageError unless the data can be split into fixed shards."""
        settings = self.reader.settings
        if settings.is_stream or self.reader.size == MAX_SAMPLES or not settings.shuffle:
            check_features({Feature.FIXED_SHARDS, Feature.OWN_ORDER})

    def use_fixed_shards(self, shards: int) -> None:
        """Order the samples as ``shards`` fixed shards; 0 means one shared order."""
        if isinstance(self.reader, DatasetReader):
            self.reader.divide(shards)

    # The end of an epoch

    @property
    def steps_left(self) -> int:
        """The steps that ``limit_steps`` still allows in this epoch."""
        if self.limit_samples is not None:
            left = max(0, self.limit_samples - self._progress.offset)
            return -(-left // self.batching.global_batch(1))
        done = self._progress.step - self._progress.epoch_start_step
        return max(0, (self.limit_steps or MAX_SAMPLES) - done)

    def require_whole_steps(self, *, follows_ddp: bool) -> None:
        """Make ``drop_last`` drop a last step that accumulates too few batches. Accelerate keeps that step.

        Args:
            follows_ddp: whether each local batch of a constant or capped global batch stands for a rank.
                Those ranks would drop a step that lacks one, and ``len(loader)`` omits it.
        """
        settings = self.reader.settings
        if settings.drop_last and self.batching.is_split:
            self._batches_per_step = self.batching.passes
        elif settings.drop_last:
            self._batches_per_step = max(1, self.batching.local_batch // self.multiple)
            self._follows_ddp = follows_ddp and settings.is_split_by_rank and self._can_resize

    def _last_step_multiple(self, workers: int) -> int:
        if self._growth is not None:  # Its steps need not end where the loader's batches do.
            return math.gcd(self.multiple, self._growth.policy.batches[0])
        if not self._drops_last:
            return self.multiple
        if self.batching.is_split and self.reader.settings.drop_last:
            return self.multiple * self._batches_per_step
        if self.batching.is_split:  # Only the sampler drops samples.
            return self.reader.settings.sampler_ranks
        batches, rest = divmod(self.batching.global_batch(workers), self.batching.local_batch)
        if rest or not self._follows_ddp:
            batches = count_full_batches(self.batching.policy, workers)
        return self.multiple * batches * self._batches_per_step

    def _trim(self, samples: int, workers: int) -> int:
        # After a join, the remaining whole batches may be fewer than the workers.
        whole = samples - samples % self._last_step_multiple(workers)
        return whole or samples - samples % self.multiple

    def _count_available(self, stop: int) -> int:
        if self._growth is not None and not self.reader.settings.samples_batches:
            length = self.length if self._drops_last else None
            stop = min(stop, length or stop, self.limit_samples or stop)
        return self.reader.available(stop)

    def count_next(self, wanted: int, workers: int) -> int:
        """Count how many of the next ``wanted`` samples the epoch has."""
        offset = self._progress.offset
        stop = self._count_available(min(offset + wanted, self.batching.samples))
        return wanted if stop == offset + wanted else self._trim(max(0, stop - offset), workers)

    def is_exhausted(self, workers: int, *, after: int = 0) -> bool:
        """Whether the data has no step left ``after`` that many more samples."""
        stop = self._progress.offset + after + self._last_step_multiple(workers)
        return self._count_available(stop) < stop

    def estimate_total(self, epochs: int, workers: int) -> int | None:
        """Estimate the samples of a run of ``epochs`` epochs that keeps its present workers."""
        progress, batching = self._progress, self.batching
        length, limit = self.reader.length, self.limit_steps
        if length is None and limit is None:
            return None
        if self._growth is not None and (samples := self.epoch_samples):
            return progress.cursor - progress.offset + (epochs - progress.epoch) * samples
        length, limit = (length or MAX_SAMPLES) // self._groups, limit or MAX_SAMPLES
        batch = batching.global_batch(workers)
        rest = min(self._trim(max(0, length - progress.offset), workers), self.steps_left * batch)
        whole = min(self._trim(length, workers), limit * batch)
        return progress.cursor + rest + (epochs - progress.epoch - 1) * whole

    def empty_error(self) -> UsageError:
        """Explain why the current epoch has no step."""
        settings, epoch = self.reader.settings, self._progress.epoch
        if count := self.reader.available(MAX_SAMPLES):
            return UsageError(
                f"drop_last=True drops all {count} samples. Use a smaller batch, or drop_last=False."
            )
        advice = "Check its path and any filters."
        if epoch:
            advice = "Pass an object whose __iter__ starts again, not an iterator or a generator."
        kind = "stream" if settings.is_stream else "sampler"
        return UsageError(f"The {kind} yielded no samples in epoch {epoch}. {advice}")

    # Steps

    def sampled_batches(self, spans: Iterable[Span]) -> Iterator[Span]:
        """Cut positions of this epoch into the batch sampler's batches."""
        boundaries, first = self.reader.boundaries or [], self._epoch_start
        for start, stop in spans:
            inside = range(*(bisect_left(boundaries, p - first) for p in (start, stop + 1)))
            yield from pairwise(first + boundaries[i] for i in inside)

    def plan(self, membership: Membership) -> StepPlan:
        """Plan the next step that all workers take together. It is empty if the epoch has none."""
        progress, workers = self._progress, membership.workers
        batch = self.batching.global_batch(workers)
        wanted = MAX_SAMPLES if self.reader.settings.samples_batches else batch
        count = self.count_next(wanted, workers) if self.steps_left else 0
        plan = self._cut(progress.position, progress.position + count, membership)
        size = plan.stop - plan.start
        is_last = self.ends_early and (
            self.steps_left <= 1 or self.is_exhausted(workers, after=size)
        )
        checksum = self.reader.checksum[1] + is_last
        if progress.skipped:  # every worker must have seen the same change of length
            checksum += self.batching.samples
        if not (progress.skipped or checksum):
            return plan
        start = progress.cursor
        return replace(plan, start=start, stop=start + size, ends_epoch=is_last, checksum=checksum)

    def find_filler(self, plan: StepPlan) -> Span:
        """Return the step's first micro-batch, which a worker without one repeats with no weight."""
        start, size = self._progress.position, plan.stop - plan.start
        if self.reader.settings.samples_batches:
            return next(self.sampled_batches([(start, start + size)]))
        # A script may divide by a count over all workers, so a filler is as large as the real batches.
        return start, start + -(-size // sum(plan.all_shares))

    def _cut(self, start: int, stop: int, membership: Membership) -> StepPlan:
        if not self.reader.settings.samples_batches:
            return self.batching.plan(start, membership, stop)
        count = self.batching.count_micro_batches(membership.workers)
        batches = list(islice(self.sampled_batches([(start, stop)]), count))
        return self.batching.plan_batches(start, membership, batches)

    def upcoming(self, plan: StepPlan, index: int) -> Iterator[Span]:
        """Yield this process's micro-batches after number ``index``, assuming the same membership."""
        yield from plan.micro_batches[index + 1 :]
        position, end = plan.stop + self._progress.skipped, self._epoch_start + (self.length or 0)
        for _ in range(self.steps_left - 1):
            if position >= end:
                return
            plan = self._cut(position, end, plan.membership)
            position = plan.stop
            yield from plan.micro_batches


class ShardSource(BatchSource):
    """A map-style data set of which each worker holds its own shard.

    In an epoch's k-th step, every worker trains the k-th local batch of its own data, as under DDP.
    A worker's place follows from the step count alone, so it survives retries, joins and resumes.
    Workers do not know each other's lengths, so the run's positions count every micro-batch as full.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        local, micro = self.batching.local_batch, self.batching.micro_batch
        if self.batching.policy.name != "proportional" or not self._can_resize or local % micro:
            raise UsageError(
                'worker_data="shard" needs all-reduce, the proportional batch policy and a local_batch '
                "that is a multiple of micro_batch. Otherwise pass the whole data set on every worker."
            )
        self.batching = replace(self.batching, samples=MAX_SAMPLES)
        self._per_step = local // micro
        self._own_spans: dict[Span, Span] = {}

    @property
    def ends_early(self) -> bool:
        return True

    def _boundaries(self) -> list[int] | range:
        """Return the offset of each micro-batch of the shard. The last one may be short."""
        length = self.length or 0
        micro = self.batching.micro_batch
        return self.reader.boundaries or range(0, length + micro, micro)

    def _spans_left(self, steps: int) -> list[Span]:
        """Return this worker's micro-batches of the next ``steps`` steps."""
        first = (self._progress.step - self._progress.epoch_start_step) * self._per_step
        last = first + min(steps, self.steps_left) * self._per_step
        spans = pairwise(self._boundaries()[first : last + 1])
        return [(start, min(stop, self.length or 0)) for start, stop in spans]

    def start_epoch(self) -> None:
        self.reader.refresh()
        self.check.start_epoch(self._fingerprint)

    def _fingerprint(self) -> Fingerprint:
        return Fingerprint(length=len(self._boundaries()) - 1, unit="batches", is_computed=True)

    def count_batches(self, workers: int) -> int | None:
        return super().count_batches(1)

    @property
    def is_predictable(self) -> bool:
        return False

    def estimate_total(self, epochs: int, workers: int) -> int:
        progress, count = self._progress, self.count_batches(workers) or 0
        done = (progress.step - progress.epoch_start_step) * self._per_step
        left = (epochs - progress.epoch) * count - done
        return progress.cursor + left * self.batching.micro_batch * workers

    def plan(self, membership: Membership) -> StepPlan:
        progress, ahead = self._progress, self._spans_left(2)
        own = ahead[: self._per_step]
        size = len(own) * self.batching.micro_batch * membership.workers
        plan = self.batching.plan(progress.position, membership, progress.position + size)
        self._own_spans = dict(zip(plan.micro_batches, own * len(membership.ranks), strict=True))
        return replace(
            plan,
            start=progress.cursor,
            stop=progress.cursor + size,
            ends_epoch=own == ahead,
            checksum=len(ahead),
        )

    def fetch(self, start: int, stop: int, upcoming: Upcoming) -> Any:
        span = self._own_spans[start, stop]
        return self.reader.fetch(*span, lambda: (s for s in self._spans_left(64) if s > span))

    def upcoming(self, plan: StepPlan, index: int) -> Iterator[Span]:
        return iter(())


class EpochBatches(Iterator[Any]):
    """One worker's micro-batches of an epoch. :meth:`shoal.Fleet.batches` returns it.

    It takes the loader's place in the script, so it reads and writes the loader's other attributes.
    """

    _batches: Generator[Any]
    _loader: object
    _count: Callable[[], int | None]
    _index: Callable[[], int]

    def __init__(
        self,
        batches: Generator[Any],
        loader: object,
        count: Callable[[], int | None],
        index: Callable[[], int],
    ) -> None:
        vars(self).update(_batches=batches, _loader=loader, _count=count, _index=index)

    @property
    def index(self) -> int:
        """The number of the latest batch in its epoch, counted from 0."""
        return self._index()

    def __iter__(self) -> Iterator[Any]:
        return self._batches

    def __next__(self) -> Any:
        return next(self._batches)

    def __getattr__(self, name: str) -> Any:
        # Libraries probe for special methods, and a tensor's would bypass the fleet.
        is_own = name.startswith("_") or hasattr(self._batches, name)  # close(), send() and throw()
        return getattr(self._batches if is_own else self._loader, name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._loader, name, value)

    def __bool__(self) -> bool:
        return True

    def __len__(self) -> int:
        if (count := self._count()) is None:
            raise TypeError("fleet.batches() has no len(), because its stream or sampler has none.")
        return count


def _check_split(batching: Batching, settings: LoaderSettings) -> None:
    """Refuse data and sizes that the workers cannot split."""
    samples = batching.global_batch(1)
    if settings.is_prebatched:
        maker = "a batch sampler" if settings.samples_batches else "batch_size=None"
        raise UsageError(
            f"split:{samples} cannot divide the batches of a DataLoader with {maker}. Pass --global-batch "
            f"{samples} instead, under which the workers share whole batches."
        )
    if samples % batching.passes:
        raise UsageError(
            f"A step has {batching.passes} passes, which do not divide split:{samples}. Use a multiple of "
            f"{batching.passes}, such as {batching.local_batch} times the usual number of workers."
        )


def _resolve_batch_sizes(
    settings: LoaderSettings, local_batch: int | None, micro_batch: int | None
) -> tuple[int, int]:
    size = settings.batch_size
    if size is None and local_batch is None and settings.samples_batches:
        sampler = settings.epoch_sampler()
        if not (isinstance(sampler, Sized) and isinstance(settings.dataset, Sized)):
            raise UsageError(
                "The batch sampler or its data set has no length. Pass a batch's usual size as "
                "local_batch=."
            )
        size = -(-len(settings.dataset) // max(1, len(sampler)))
    local, micro = check_batch_sizes(size if local_batch is None else local_batch, micro_batch)
    if size is not None and micro_batch is None:
        micro = min(local, size)
    if settings.is_prebatched and size not in (None, micro):
        raise UsageError(
            f"This DataLoader makes its own batches, which cannot be resized to {micro}. Remove "
            f"micro_batch=, and make local_batch a multiple of {size}."
        )
    return local, micro
