"""Draw training samples for simulated workers, and account for them as real runs do.

A worker's weights cover what it has drawn. A round merges that coverage into the
:class:`~shoal.data.ledger.SampleLedger`. When a worker is dropped, the positions that only its weights
covered are discarded or free again. Leases only decide who draws which free position next.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from functools import lru_cache, partial
from typing import Literal

import numpy as np

from shoal.data.coverage import Coverage
from shoal.data.ledger import SampleLedger
from shoal.data.order import Indices, Order
from shoal.data.shards import shard_order
from shoal.data.spans import Span, drop_first, span_length, take_first
from shoal.errors import UsageError

ShardName = Literal["shared", "fixed"]
LossPolicy = Literal["discard", "again", "lease again"]
"""``"lease again"`` is an alias of ``"again"``."""


class SharedSampler:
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
        self._ledger = SampleLedger(samples)
        self._samples = samples
        self._block = block
        self._discards = lost == "discard"
        self._order = partial(_shuffle_epoch, samples, seed)
        self._never_leased = 0  # the lowest such position
        self._leases: defaultdict[int, list[Span]] = defaultdict(list)
        self._draws: defaultdict[int, list[list[Span]]] = defaultdict(list)  # since the last round
        # Freed positions are leased again first, in the chunks in which they were held or drawn.
        self._freed: deque[list[Span]] = deque()

    @property
    def used(self) -> int:
        """Number of samples that rounds have merged."""
        return self._ledger.used

    @property
    def discarded(self) -> int:
        """Number of samples that were lost with a worker, and are not drawn again."""
        return self._ledger.discarded

    @property
    def pending(self) -> int:
        """Number of samples that only one worker's weights cover."""
        return sum(self._coverage(worker).size for worker in self._draws)

    @property
    def drawn(self) -> int:
        """Number of samples used, discarded or pending."""
        return self._ledger.cursor + self.pending

    def sample(self, worker: int, count: int) -> Indices:
        """Return the dataset indices of the worker's next ``count`` samples."""
        return self.sample_with_epochs(worker, count)[0]

    def sample_with_epochs(self, worker: int, count: int) -> tuple[Indices, Indices]:
        """Like :meth:`sample`, but also return each sample's epoch."""
        spans = self._draw(worker, count) or [(0, 0)]
        positions = np.concatenate([np.arange(*span, dtype=np.int64) for span in spans])
        return _look_up(positions, self._samples, self._order), positions // self._samples

    def commit_round(self, workers: Iterable[int]) -> None:
        """Count everything these workers have drawn as used."""
        merged = [self._ledger.accounted]
        for worker in workers:
            merged.append(self._coverage(worker))
            self._draws.pop(worker, None)
        self._ledger.reconcile(Coverage.union(merged))

    def drop(self, worker: int) -> None:
        """Release a worker that has left or failed."""
        self._freed.append(self._leases.pop(worker, []))
        if self._discards:
            self._ledger.discard(self._coverage(worker))
        else:
            self._freed.extend(self._draws[worker])
        del self._draws[worker]

    def _coverage(self, worker: int) -> Coverage:
        """Return the positions that the worker has drawn since its last round."""
        return Coverage.of(span for draw in self._draws[worker] for span in draw)

    def _draw(self, worker: int, count: int) -> list[Span]:
        lease = self._leases[worker]
        while self._freed and span_length(lease) < count:
            lease += self._freed.popleft()
        if (missing := count - span_length(lease)) > 0:
            start = self._never_leased
            self._never_leased += -(-missing // self._block) * self._block
            lease.append((start, self._never_leased))
        self._leases[worker] = drop_first(lease, count)
        self._draws[worker].append(take_first(lease, count))
        return self._draws[worker][-1]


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
        self._seed = seed
        self._workers = workers
        self._cursors: defaultdict[int, int] = defaultdict(int)

    def sample_with_epochs(self, worker: int, count: int) -> tuple[Indices, Indices]:
        """Draw from the worker's shard. The ledger's positions only count the samples."""
        self._draw(worker, count)
        shard = worker % self._workers
        size = len(range(shard, self._samples, self._workers))
        positions = self._cursors[worker] + np.arange(count, dtype=np.int64)
        self._cursors[worker] += count

        def order(epoch: int) -> Order:
            return shard_order(size=size, seed=self._seed, worker=worker, epoch=epoch)

        return shard + self._workers * _look_up(positions, size, order), positions // size


@lru_cache(4)
def _shuffle_epoch(samples: int, seed: int, epoch: int) -> Order:
    return Order(n=samples, seed=seed, epoch=epoch)


def _look_up(positions: Indices, size: int, order: Callable[[int], Order]) -> Indices:
    epochs, offsets = np.divmod(positions, size)
    indices = np.empty_like(positions)
    for epoch in np.unique(epochs).tolist():
        chosen = epochs == epoch
        indices[chosen] = order(epoch)[offsets[chosen]]
    return indices


PICKLED_FUNCTIONS = (_shuffle_epoch,)
"""The functions that a checkpoint of these samplers names."""
