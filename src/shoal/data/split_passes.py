"""Read a second loader whose batches the present workers split, as they split the training batch.

Every worker draws the indices of all the ranks that the batch stands for, and reads its part of them. So a
step has the same samples, with the same augmentation, on any number of workers.
"""

from __future__ import annotations

import copy
import itertools
import logging
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset

from shoal._support.trees import checksum
from shoal.data.loaders import copy_sampler, count_ranks, find_standard_share
from shoal.data.passes import PassReader, Task, draw_seeded
from shoal.data.randomness import sample_seed
from shoal.data.shares import split_passes

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class SplitShare:
    """A worker's samples ``start`` to ``stop`` of the ``total`` that ``ranks`` ranks would have."""

    start: int
    stop: int
    total: int
    ranks: int

    @classmethod
    def from_rank(cls, rank: int, workers: int, total: int, ranks: int) -> SplitShare:
        (own,) = split_passes(total, total, workers)[min(rank, total - 1)]
        return cls(own.start, own.stop, total, ranks)

    def scale(self, samples: int) -> range:
        """Return the same part of another number of samples. It has at least one."""
        start = self.start * samples // self.total
        return range(start, max(start + 1, self.stop * samples // self.total))


def find_split_obstacle(loader: Any) -> str:
    """Return what keeps a loader's batches from being split, if anything does."""
    if isinstance(loader.dataset, IterableDataset):
        return "it reads a stream"
    if type(loader.batch_sampler) is not BatchSampler:
        return "it makes its own batches"
    if loader.__class__.__iter__ is not vars(DataLoader)["__iter__"]:
        return "its class has its own __iter__"
    return ""


class SplitPassReader(PassReader):
    """Reads this worker's part of each batch. A pass keeps the share that it was opened with."""

    def __init__(self, loader: Any, find_share: Callable[[], SplitShare]) -> None:
        super().__init__(loader)
        self._find_share = find_share
        self._share: SplitShare | None = None

    @property
    def is_outdated(self) -> bool:
        return self._share != self._find_share()

    def _list_tasks(self, seed: int) -> Iterator[Task]:
        share = self._share = self._find_share()
        return self._split_batches(seed, share)

    def _split_batches(self, seed: int, share: SplitShare) -> Iterator[Task]:
        first = 0
        for number, batches in enumerate(zip(*self._draw_ranks(seed, share.ranks), strict=False)):
            indices = list(itertools.chain.from_iterable(batches))
            if not number:
                self.order_checksum = checksum(indices)
            own = share.scale(len(indices))
            if len(own) * share.total != (share.stop - share.start) * len(indices):
                _log.warning(
                    "The workers cannot split %d samples of a registered loader in the proportions of the "
                    "training batch, so some count more than others. Give that loader drop_last=True, and "
                    "a batch size that is a multiple of the training loader's.",
                    len(indices),
                )
            yield Task(seed, number, indices[own.start : own.stop], first + own.start)
            first += len(indices)

    def _draw_ranks(self, seed: int, ranks: int) -> list[Iterator[Any]]:
        """Return each rank's batches of indices."""
        batches = self._loader.batch_sampler
        sampler: Any = batches.sampler
        is_standard = type(sampler) is DistributedSampler
        if not is_standard and count_ranks(sampler) == 1:
            # Such ranks rely on their different seeds.
            seeds = [sample_seed(seed, 0, rank) for rank in range(ranks)]
            return [draw_seeded(batches, each, self._batches_per_seed) for each in seeds]
        copies: list[Any] = []
        for rank in range(ranks if is_standard else count_ranks(sampler)):
            other = copy.copy(batches)
            if is_standard:
                other.sampler = _copy_as_rank(batches.sampler, rank, ranks)
            elif rank != sampler.rank:  # The script's own sampler advances, and the copies do not.
                other.sampler = copy_sampler(sampler, self._loader.dataset)
                other.sampler.rank = rank
            copies.append(other)
        return [draw_seeded(each, seed, self._batches_per_seed) for each in copies]


def _copy_as_rank(sampler: Any, rank: int, ranks: int) -> Any:
    """Copy a ``DistributedSampler``. Unlike the script's own, a copy does not follow the workers."""
    other = copy.copy(sampler)
    other.__dict__.update(find_standard_share(sampler, rank, ranks))
    return other
