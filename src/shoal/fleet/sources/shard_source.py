"""Train a map-style data set of which each worker holds its own shard."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import pairwise
from typing import Any

from shoal.data.draws import Upcoming
from shoal.data.order import MAX_SAMPLES
from shoal.data.spans import Span
from shoal.distributed.base import Membership
from shoal.errors import UsageError
from shoal.fleet.sources.fingerprint import Fingerprint
from shoal.fleet.sources.source import BatchSource
from shoal.fleet.step.plan import StepPlan


class ShardSource(BatchSource):
    """In an epoch's k-th step, every worker trains the k-th local batch of its own data, as under DDP.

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
