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
    """The assignment of one step. Only ``pieces`` and ``shares`` differ between workers.

    Attributes:
        start, stop: The step's samples, as cursor positions.
        nominal: The global batch in samples. The last step of an epoch may have fewer.
        pieces: This process's micro-batches, as (start, stop) positions.
        shares: How many of them belong to each rank that this process runs.
        rounds: The largest number of micro-batches on any worker.
        someone_idle: Whether some worker has no samples.
    """

    membership: Membership
    start: int
    stop: int
    nominal: int
    pieces: tuple[tuple[int, int], ...]
    shares: tuple[int, ...]
    rounds: int
    someone_idle: bool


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
        nominal = self.policy.global_batch(self.local_batch, membership.workers)
        span = step_span(cursor, self.samples, nominal)
        assigned = _cached_shares(len(span), self.micro_batch, membership.workers)
        return StepPlan(
            membership=membership,
            start=span.start,
            stop=span.stop,
            nominal=nominal,
            pieces=tuple(
                (span.start + m.start, span.start + m.stop)
                for rank in membership.ranks
                for m in assigned[rank]
            ),
            shares=tuple(len(assigned[rank]) for rank in membership.ranks),
            rounds=max(len(pieces) for pieces in assigned),
            someone_idle=any(not pieces for pieces in assigned),
        )

    def upcoming(self, plan: StepPlan, index: int) -> Iterator[tuple[int, int]]:
        """Yield this process's micro-batches after number ``index``, assuming the same membership."""
        yield from plan.pieces[index + 1 :]
        end = epoch_end(plan.start, self.samples)
        while plan.stop < end:
            plan = self.plan(plan.stop, plan.membership)
            yield from plan.pieces


# Most steps of a run have the same sizes.
_cached_shares = lru_cache(maxsize=16)(shares)
