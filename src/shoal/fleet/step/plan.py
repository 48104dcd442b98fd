"""Assign the samples of a step to workers, as a pure function of the cursor and the membership."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache

from shoal.data.cursor import epoch_end, step_span
from shoal.data.shares import shares
from shoal.distributed.base import Membership
from shoal.fleet.batch_policy import BatchPolicy


@dataclass(frozen=True)
class StepPlan:
    """The assignment of one step. Only ``micro_batches`` and ``shares`` differ between workers.

    Attributes:
        start, stop: The step's samples, as cursor positions.
        global_batch: The global batch in samples. The last step of an epoch may have fewer.
        micro_batches: This process's micro-batches, as (start, stop) positions.
        shares: How many of them belong to each rank that this process runs.
        has_idle_workers: Whether some worker has no samples.
    """

    membership: Membership
    start: int
    stop: int
    global_batch: int
    micro_batches: tuple[tuple[int, int], ...]
    shares: tuple[int, ...]
    has_idle_workers: bool


@dataclass(frozen=True, kw_only=True)
class Batching:
    """The batch sizes of an epoch.

    Attributes:
        samples: The length of the training set.
        local_batch: Samples per worker per step.
        micro_batch: Samples per forward pass, at most ``local_batch``.
    """

    policy: BatchPolicy
    samples: int
    local_batch: int
    micro_batch: int

    def plan(self, cursor: int, membership: Membership) -> StepPlan:
        """Plan the step that starts at ``cursor``."""
        global_batch = self.policy.global_batch(self.local_batch, membership.workers)
        span = step_span(cursor, self.samples, global_batch)
        assigned = _cached_shares(len(span), self.micro_batch, membership.workers)
        return StepPlan(
            membership=membership,
            start=span.start,
            stop=span.stop,
            global_batch=global_batch,
            micro_batches=tuple(
                (span.start + m.start, span.start + m.stop)
                for rank in membership.ranks
                for m in assigned[rank]
            ),
            shares=tuple(len(assigned[rank]) for rank in membership.ranks),
            has_idle_workers=any(not micro_batches for micro_batches in assigned),
        )

    def upcoming(self, plan: StepPlan, index: int) -> Iterator[tuple[int, int]]:
        """Yield this process's micro-batches after number ``index``, assuming the same membership."""
        yield from plan.micro_batches[index + 1 :]
        end = epoch_end(plan.start, self.samples)
        while plan.stop < end:
            plan = self.plan(plan.stop, plan.membership)
            yield from plan.micro_batches


# Most steps of a run have the same sizes.
_cached_shares = lru_cache(maxsize=16)(shares)
