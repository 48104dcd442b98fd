"""Each worker its own part of the data: the same samples in every epoch, in a new order each time.

Of P parts, part k has the samples k, k + P, k + 2P, ... Where positions are counted for all workers together,
those of part k follow those of part k - 1 within every epoch.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from shoal.data.order import Indices, Order
from shoal.errors import UsageError

_MIX = 0x9E3779B97F4A7C15


def part_order(*, size: int, seed: int, worker: int, epoch: int) -> Order:
    """The order in which a worker goes through the ``size`` samples of its part.

    Args:
        size: samples in the part, >= 1.
        seed: of the run.
        worker: its number; workers 0 to P - 1 have the parts of these numbers.
        epoch: >= 0.
    """
    return Order(n=size, seed=(seed + (worker + 1) * _MIX) % 2**64, epoch=epoch)


def part_span(part: int, *, n: int, parts: int) -> tuple[int, int]:
    """The positions of a part within an epoch of ``n`` samples.

    Raises:
        UsageError: more parts than samples.

    Example:
        >>> [part_span(part, n=10, parts=3) for part in range(3)]
        [(0, 4), (4, 7), (7, 10)]
    """
    if parts > n:
        raise UsageError(
            f"shards = 'fixed' of {n} samples for {parts} workers; each has a part of at least one; start "
            "fewer workers"
        )
    size, longer = divmod(n, parts)
    start = part * size + min(part, longer)
    return start, start + size + (part < longer)


@dataclass(frozen=True, kw_only=True)
class PartedOrder:
    """The order of one epoch of ``n`` samples in ``parts``, one behind the other.

    Args:
        n: samples in an epoch.
        seed: of the run.
        epoch: >= 0.
        parts: 1 to ``n``.

    Example:
        >>> sorted(PartedOrder(n=10, seed=0, epoch=0, parts=3).take(4, 7).tolist())
        [1, 4, 7]
    """

    n: int
    seed: int
    epoch: int
    parts: int

    def take(self, start: int, stop: int) -> Indices:
        """The samples at positions start <= i < stop; as :meth:`Order.take`."""
        found = [np.empty(0, dtype=np.int64)]
        for part in range(self.parts):
            first, last = part_span(part, n=self.n, parts=self.parts)
            low, high = max(start, first), min(stop, last)
            if low < high:
                own = part_order(size=last - first, seed=self.seed, worker=part, epoch=self.epoch)
                found.append(part + self.parts * own.take(low - first, high - first))
        return np.concatenate(found)
