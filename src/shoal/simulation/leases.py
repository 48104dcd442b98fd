"""Draw training samples for simulated workers from a :class:`SampleAllocator`."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from functools import lru_cache
from typing import Literal

import numpy as np

from shoal.data.allocator import LostPolicy, SampleAllocator, span_length
from shoal.data.order import Indices, Order
from shoal.data.shards import shard_order
from shoal.errors import UsageError

ShardName = Literal["shared", "fixed"]
LossPolicy = Literal["discard", "again", "lease again"]
"""``"lease again"`` is an alias of ``"again"``."""


class SharedSampler(SampleAllocator):
    """All workers lease ``block`` positions at a time from one endless sequence of shuffled epochs.

    Raises:
        UsageError: ``samples`` or ``block`` is below 1, or ``lost`` is unknown.
    """

    def __init__(
        self, *, samples: int, seed: int, block: int, lost: LossPolicy = "discard"
    ) -> None:
        if samples < 1 or block < 1:
            raise UsageError(f"samples and block must be at least 1, got {samples} and {block}.")
        if lost not in ("discard", "again", "lease again"):
            raise UsageError(f"lost must be 'discard' or 'again', got {lost!r}.")
        super().__init__(fifo=True)
        self._samples, self._block = samples, block
        self._lost: LostPolicy = "discard" if lost == "discard" else "again"
        self._order = lru_cache(4)(lambda epoch: Order(n=samples, seed=seed, epoch=epoch))
        # Freed positions are reissued in the chunks in which they were held or drawn.
        self._freed_sizes: deque[int] = deque()
        self._pending_sizes: defaultdict[int, list[int]] = defaultdict(list)

    def sample(self, worker: int, count: int) -> Indices:
        """Return the dataset indices of the worker's next ``count`` samples."""
        return self.sample_with_epochs(worker, count)[0]

    def sample_with_epochs(self, worker: int, count: int) -> tuple[Indices, Indices]:
        """Like :meth:`sample`, but also return each sample's epoch."""
        name = str(worker)
        missing = count - span_length(self.undrawn(name))
        size = 0
        while size < missing:
            size += self._freed_sizes.popleft() if self._freed_sizes else self._block
        self.lease(name, size)
        self._pending_sizes[worker].append(count)
        spans = self.draw(name, count) or [(0, 0)]
        positions = np.concatenate([np.arange(*span, dtype=np.int64) for span in spans])
        return _look_up(positions, self._samples, self._order), positions // self._samples

    def commit_round(self, workers: Iterable[int]) -> None:
        """Count everything these workers have drawn as used."""
        for worker in workers:
            self.commit(str(worker))
            self._pending_sizes.pop(worker, None)

    def drop(self, worker: int) -> None:
        """Release a worker that has left or failed."""
        self._freed_sizes.append(span_length(self.undrawn(str(worker))))
        pending = self._pending_sizes.pop(worker, [])
        if self._lost == "again":
            self._freed_sizes.extend(pending)
        self.release(str(worker), lost=self._lost)


class ShardedSampler(SharedSampler):
    """Worker k draws only the samples whose index equals k modulo ``workers``.

    A failed worker's pending samples are always discarded, because no other worker has its shard.

    Raises:
        UsageError: There are more shards than samples.
    """

    def __init__(self, *, samples: int, seed: int, workers: int) -> None:
        if not 1 <= workers <= samples:
            raise UsageError(
                f"Cannot make fixed shards of {samples} samples for {workers} workers. Use fewer workers."
            )
        super().__init__(samples=samples, seed=seed, block=1)
        self._seed, self._workers = seed, workers
        self._cursors: defaultdict[int, int] = defaultdict(int)

    def sample_with_epochs(self, worker: int, count: int) -> tuple[Indices, Indices]:
        """Draw from the worker's shard. The allocator only counts the samples."""
        self.lease(str(worker), count)
        self.draw(str(worker), count)
        shard = worker % self._workers
        size = len(range(shard, self._samples, self._workers))
        positions = self._cursors[worker] + np.arange(count, dtype=np.int64)
        self._cursors[worker] += count

        def order(epoch: int) -> Order:
            return shard_order(size=size, seed=self._seed, worker=worker, epoch=epoch)

        return shard + self._workers * _look_up(positions, size, order), positions // size


def _look_up(positions: Indices, size: int, order: Callable[[int], Order]) -> Indices:
    epochs, offsets = np.divmod(positions, size)
    indices = np.empty_like(positions)
    for epoch in np.unique(epochs).tolist():
        chosen = epochs == epoch
        indices[chosen] = order(epoch)[offsets[chosen]]
    return indices
