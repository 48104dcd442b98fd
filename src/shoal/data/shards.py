"""Fixed shards: each worker keeps the same samples and reshuffles them every epoch.

Of P shards, shard k holds samples k, k + P, k + 2P, ... An epoch's positions run through the shards in
turn.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from shoal.data.order import Indices, Order
from shoal.errors import UsageError

_MIX = 0x9E3779B97F4A7C15


def shard_order(*, size: int, seed: int, worker: int, epoch: int) -> Order:
    """Return a worker's permutation of its shard for one epoch."""
    return Order(n=size, seed=(seed + (worker + 1) * _MIX) % 2**64, epoch=epoch)


def shard_span(part: int, *, n: int, parts: int) -> tuple[int, int]:
    """Return a shard's positions within an epoch of ``n`` samples.

    Raises:
        UsageError: There are more shards than samples.

    Example:
        >>> [shard_span(part, n=10, parts=3) for part in range(3)]
        [(0, 4), (4, 7), (7, 10)]
    """
    if parts > n:
        raise UsageError(
            f"Cannot make fixed shards of {n} samples for {parts} workers. Start fewer workers."
        )
    size, longer = divmod(n, parts)
    start = part * size + min(part, longer)
    return start, start + size + (part < longer)


@dataclass(frozen=True, kw_only=True)
class ShardedOrder:
    """One epoch's order as a concatenation of shuffled shards.

    Example:
        >>> sorted(ShardedOrder(n=10, seed=0, epoch=0, parts=3).take(4, 7).tolist())
        [1, 4, 7]
    """

    n: int
    seed: int
    epoch: int
    parts: int

    def take(self, start: int, stop: int) -> Indices:
        """Return the samples at positions start <= i < stop."""
        found = [np.empty(0, dtype=np.int64)]
        for part in range(self.parts):
            first, last = shard_span(part, n=self.n, parts=self.parts)
            low, high = max(start, first), min(stop, last)
            if low < high:
                own = shard_order(size=last - first, seed=self.seed, worker=part, epoch=self.epoch)
                found.append(part + self.parts * own.take(low - first, high - first))
        return np.concatenate(found)
