"""Split the free samples between the workers at a sync point. All of them compute the same split.

Background workers lease their samples through the supervisor instead, so that none waits for another.

At a sync point all workers derive the same list of free samples. The supervisor holds only a counter
into that list, and a lease is what one increment passes over. The next sync point starts a new list and
a new counter. If a worker dies, its leases stay untrained until then; the ledger then frees what the
surviving weights lack. The supervisor's state is never checkpointed.

Invariant: the counter only grows between two sync points, so no two leases of one list overlap.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import accumulate, islice

from shoal.data.coverage import EMPTY, Coverage
from shoal.data.ledger import SampleLedger
from shoal.data.order import MAX_SAMPLES
from shoal.data.shards import shard_span
from shoal.data.shares import shares
from shoal.data.spans import Span, span_length
from shoal.distributed.base import Membership
from shoal.distributed.control.coordination_client import CoordinationClient
from shoal.distributed.control.failover import check_supervisor
from shoal.errors import ResumableStop
from shoal.fleet.batches.source import BatchSource
from shoal.fleet.step.plan import Batching, StepPlan


@dataclass(frozen=True, kw_only=True)
class LeaseSplit:
    """Each rank's spans until the next sync point. See :class:`WorkerLease` for ``micro_batch``."""

    spans: Sequence[Sequence[Span]] = ()
    sizes: Sequence[int] = ()
    steps: int = 0
    micro_batch: int | None = None

    @property
    def positions(self) -> Coverage:
        """The positions of all leases."""
        return Coverage.of(span for spans in self.spans for span in spans)

    def lease(self, rank: int) -> WorkerLease:
        """Return one rank's lease."""
        return WorkerLease(
            self.spans[rank], size=self.sizes[rank], micro_batch=self.micro_batch, steps=self.steps
        )


def split_free(source: BatchSource, free: Coverage, *, steps: int, workers: int) -> LeaseSplit:
    """Give each of the ``workers`` up to ``steps`` steps of the lowest ``free`` positions."""
    batching = source.batching
    if steps and source.reader.settings.samples_batches:
        per_step = batching.count_micro_batches(workers)
        batches = list(islice(source.sampled_batches(free.spans), steps * per_step))
        plan = plan_leases(
            len(batches), steps=steps, global_batch=per_step, micro_batch=1, workers=workers
        )
        remaining = iter(batches)
        spans = [list(islice(remaining, count)) for count in plan.counts]
        return LeaseSplit(spans=spans, sizes=plan.sizes, steps=plan.steps)
    global_batch = batching.global_batch(workers)
    is_limited = steps and source.ends_early
    plan = plan_leases(
        source.count_next(steps * global_batch, workers) if is_limited else free.size,
        steps=steps,
        global_batch=global_batch,
        micro_batch=batching.micro_batch,
        workers=workers,
    )
    spans = [
        free.slice(end - count, end).split_epochs(source.epoch_size)
        for count, end in zip(plan.counts, accumulate(plan.counts), strict=True)
    ]
    return LeaseSplit(
        spans=spans, sizes=plan.sizes, steps=plan.steps, micro_batch=batching.micro_batch
    )


def plan_local_step(
    lease: WorkerLease, membership: Membership, *, start: int, global_batch: int
) -> StepPlan:
    """Plan a lease's next local step, given the global sample count ``start`` and global batch."""
    micro_batches = lease.next_step()
    return StepPlan(
        membership=membership,
        start=start,
        stop=start + span_length(micro_batches),
        global_batch=global_batch,
        micro_batches=micro_batches,
        shares=(len(micro_batches),),
        has_idle_workers=False,
    )


@dataclass
class ShardAssignment:
    """Maps workers to shards under ``shards="fixed"``.

    There is one shard per worker at the first sync point. A joiner takes the lowest shard with the fewest
    holders, so it continues an abandoned shard or splits one with its holder. An epoch ends when all held
    shards are finished, and the rest of any abandoned shard is discarded.

    Example:
        >>> parts = ShardAssignment()
        >>> parts.assign(["w0", "w1", "w2"])
        >>> parts.assign(["w0", "w2", "w3", "w4"])
        >>> parts.held
        {'w0': 0, 'w2': 2, 'w3': 1, 'w4': 0}
    """

    count: int = 0
    held: dict[str, int] = field(default_factory=dict[str, int])

    def assign(self, names: Sequence[str]) -> None:
        """Update the assignment for the current workers, given in rank order."""
        self.count = self.count or len(names)
        self.held = {name: part for name, part in self.held.items() if name in names}
        for name in names:
            if name not in self.held:
                having = list(self.held.values())
                self.held[name] = min(
                    range(self.count), key=lambda part: (having.count(part), part)
                )

    def _free(self, part: int, ledger: SampleLedger) -> Coverage:
        start, stop = shard_span(part, n=ledger.samples, parts=self.count)
        first = ledger.epoch_span[0]
        return ledger.free.within((first + start, first + stop))

    def end_epoch_if_finished(self, ledger: SampleLedger, multiple: int = 1) -> None:
        """End the epoch once no held shard has ``multiple`` samples left, as ``drop_last`` requires."""
        rests = [self._free(part, ledger) for part in set(self.held.values())]
        if not rests or any(rest.size >= multiple for rest in rests):
            return
        dropped = Coverage.union(rests)
        ledger.discard(ledger.free - dropped)
        if dropped:
            ledger.skip_rest()

    def split(
        self,
        names: Sequence[str],
        ledger: SampleLedger,
        batching: Batching,
        *,
        steps: int,
        multiple: int = 1,
    ) -> LeaseSplit:
        """Give each worker up to ``steps`` steps of its shard, in multiples of ``multiple`` samples."""
        global_batch = batching.global_batch(len(names))
        # Give every worker a batch, since no other worker would train its shard.
        least = min(global_batch, batching.micro_batch)
        sizes = [n or least for n in step_sizes(global_batch, batching.micro_batch, len(names))]
        leases: list[Coverage] = []
        leased = EMPTY
        for name, size in zip(names, sizes, strict=True):
            free = self._free(self.held[name], ledger) - leased
            leases.append(free.slice(0, min(steps * size, free.size - free.size % multiple)))
            leased |= leases[-1]
        return LeaseSplit(
            spans=[lease.spans for lease in leases],
            sizes=sizes,
            steps=max(-(-lease.size // size) for lease, size in zip(leases, sizes, strict=True)),
            micro_batch=batching.micro_batch,
        )


@dataclass(frozen=True, kw_only=True)
class LeasePlan:
    """Each rank's sample count and local batch, and the steps that the longest lease takes."""

    counts: tuple[int, ...]
    sizes: tuple[int, ...]
    steps: int


def plan_leases(
    free: int, *, steps: int, global_batch: int, micro_batch: int, workers: int
) -> LeasePlan:
    """Split up to ``steps`` steps of the ``free`` samples between ranks, as all-reduce would.

    The last step of an epoch is short, so some ranks may have no samples in it.

    Example:
        >>> plan_leases(20, steps=8, global_batch=8, micro_batch=4, workers=2)
        LeasePlan(counts=(12, 8), sizes=(4, 4), steps=3)
    """
    sizes = step_sizes(global_batch, micro_batch, workers)
    full = min(steps, free // global_batch)
    rest = free - full * global_batch if full < steps else 0
    last = _cap_counts(step_sizes(rest, micro_batch, workers), sizes)
    counts = tuple(full * size + more for size, more in zip(sizes, last, strict=True))
    return LeasePlan(counts=counts, sizes=sizes, steps=full + (rest > 0))


def step_sizes(samples: int, micro_batch: int, workers: int) -> tuple[int, ...]:
    """Return each rank's share of a step."""
    return tuple(
        sum(len(piece) for piece in plan) for plan in shares(samples, micro_batch, workers)
    )


def _cap_counts(counts: Sequence[int], capacity: Sequence[int]) -> list[int]:
    """Cap each rank at its local batch, which a short step's micro-batch split can exceed."""
    fitted = [min(count, most) for count, most in zip(counts, capacity, strict=True)]
    over = sum(counts) - sum(fitted)
    for rank, most in enumerate(capacity):
        more = min(over, most - fitted[rank])
        fitted[rank] += more
        over -= more
    return fitted


class WorkerLease:
    """One worker's leased positions, split into steps of ``size``. Trailing steps may be empty.

    Without ``micro_batch``, each span is one micro-batch and ``size`` counts spans.
    """

    def __init__(
        self, spans: Sequence[Span], *, size: int, micro_batch: int | None, steps: int
    ) -> None:
        self._todo = list(_split_steps(spans, max(1, size), micro_batch))
        self.steps = steps
        self.done = 0

    @classmethod
    def empty(cls, steps: int = 0) -> WorkerLease:
        """Return a lease without samples."""
        return cls([], size=1, micro_batch=1, steps=steps)

    @property
    def undrawn(self) -> Coverage:
        """The positions of the steps that are not done."""
        return Coverage.of(span for step in self._todo[self.done :] for span in step)

    @property
    def is_over(self) -> bool:
        """Whether all steps are done."""
        return self.done >= self.steps

    @property
    def has_samples(self) -> bool:
        """Whether the next step has samples."""
        return self.done < len(self._todo)

    def next_step(self) -> tuple[Span, ...]:
        """Return the micro-batches of the next step."""
        return tuple(self._todo[self.done]) if self.has_samples else ()

    def after(self, index: int) -> list[Span]:
        """Return the micro-batches to prefetch after number ``index`` of the next step."""
        rest = [piece for micro_batches in self._todo[self.done + 1 :] for piece in micro_batches]
        return [*self.next_step()[index + 1 :], *rest]


def _split_steps(spans: Sequence[Span], size: int, micro_batch: int | None) -> list[list[Span]]:
    if micro_batch is None:
        return [list(spans[i : i + size]) for i in range(0, len(spans), size)]
    steps: list[list[Span]] = []
    capacity = 0
    for start, stop in spans:
        while start < stop:
            if not capacity:
                steps.append([])
                capacity = size
            end = min(stop, start + min(capacity, micro_batch - (size - capacity) % micro_batch))
            steps[-1].append((start, end))
            capacity -= end - start
            start = end
    return steps


_LEASED_PERIODS = 2
_CHECK_SECONDS = 0.25


@dataclass(frozen=True)
class FreeList:
    """The samples to train before the next sync point: ``positions``, or a batch sampler's ``batches``."""

    positions: Coverage = EMPTY
    batches: Sequence[Span] = ()
    epoch_size: int = MAX_SAMPLES

    def __len__(self) -> int:
        return len(self.batches) or self.positions.size

    def lease(self, first: int, count: int, *, size: int, micro_batch: int) -> WorkerLease:
        """Return ``count`` items from index ``first`` on, in steps of ``size`` items."""
        steps = -(-max(0, min(count, len(self) - first)) // size)
        if self.batches:
            spans = self.batches[first : first + count]
            return WorkerLease(spans, size=size, micro_batch=None, steps=steps)
        spans = self.positions.slice(first, first + count).split_epochs(self.epoch_size)
        return WorkerLease(spans, size=size, micro_batch=micro_batch, steps=steps)


class RemoteLeases:
    """One worker's leases between two sync points.

    Args:
        counter: Has the supervisor's counter for the samples between two sync points.
        size: This worker's items per step.
        period: Its steps between rounds.
    """

    def __init__(
        self,
        counter: CoordinationClient,
        free: FreeList,
        *,
        size: int,
        micro_batch: int,
        workers: int,
        period: int,
        timeout_seconds: float,
    ) -> None:
        self.counter = counter
        self.free = free
        self.size = size
        self.micro_batch = micro_batch
        self.workers = workers
        self.period = period
        self.timeout_seconds = timeout_seconds

        self._remaining = len(free)  # an upper bound
        self._request: tuple[Future[int | None], int] | None = None

    def prefetch(self, lease: WorkerLease) -> None:
        """Request the next lease when at most one period of the current one remains."""
        if lease.steps - lease.done <= self.period and self._remaining:
            self._request = self._request or self._reserve()

    def take(self) -> WorkerLease:
        """Wait for the next lease. It is empty once the list is used up."""
        if not self._remaining:
            return WorkerLease.empty()
        reply, count = self._request or self._reserve()
        self._request = None
        first = wait_for_reply(reply, self.timeout_seconds)
        if first is None:  # the peers have had a sync point without this worker
            first = len(self.free)
        self._remaining = max(0, len(self.free) - first - count)
        return self.free.lease(first, count, size=self.size, micro_batch=self.micro_batch)

    def _reserve(self) -> tuple[Future[int | None], int]:
        # Shrink leases near the end of the list to avoid stragglers. Lease whole steps, because a tiny
        # batch would move the weights as far as a full one.
        steps = self._remaining // (2 * self.workers * self.size)
        count = self.size * min(_LEASED_PERIODS * self.period, max(1, steps))
        return self.counter.reserve(count), count


def wait_for_reply[T](asked: Future[T], timeout_seconds: float) -> T:
    """Wait for the supervisor's reply, raising ResumableStop on timeout or if it is lost."""
    deadline = time.monotonic() + timeout_seconds
    while (left := deadline - time.monotonic()) > 0:
        with suppress(TimeoutError):
            return asked.result(min(left, _CHECK_SECONDS))
        check_supervisor()
    raise ResumableStop(
        f"The run's control endpoint did not answer for {timeout_seconds:g} s. The run can be "
        "resumed."
    )
