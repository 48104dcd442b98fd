"""Give the present ranks the batches that the ranks of a training's first size would get."""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Any

import torch
from accelerate.data_loader import (
    BatchSamplerShard,
    DataLoaderDispatcher,
    DataLoaderShard,
    IterableDatasetShard,
)
from torch.utils.data import DataLoader, IterableDataset

from shoal.trainers.generators import read_global_generators
from shoal.trainers.progress import shift_batches

OWN_LOADER = (
    "The trainer's own loader divides the data among the ranks, in a way that shoal cannot repeat."
)

Batch = list[Any]
AsRank = Callable[[int], AbstractContextManager[None]]
"""Makes this process look like one rank of the first size."""


def explain_own_shares(loader: Any, size: int) -> str:
    """Return why no batch sampler decides which samples a rank gets, or an empty string."""
    if isinstance(loader, DataLoaderDispatcher) or has_own_sampler(loader):
        return ""
    if not isinstance(loader, DataLoaderShard):
        return OWN_LOADER
    dataset = loader.dataset
    is_own_stream = isinstance(dataset, IterableDataset) and not isinstance(
        dataset, IterableDatasetShard
    )
    if is_own_stream and size > 1:  # as by its files
        return "The stream of the trainer's data divides itself among the ranks."
    return ""


# A loader that Accelerate has divided


def find_whole_sampler(loader: Any, size: int) -> Any:
    """Return the batch sampler that Accelerate has divided among ``size`` ranks, or None."""
    if not isinstance(loader, DataLoaderShard) or isinstance(loader.dataset, IterableDataset):
        return None
    own = loader.batch_sampler
    if type(own) is BatchSamplerShard and own.num_processes == size:
        return own.batch_sampler
    return own if size == 1 else None


def list_first_batches(whole: Any, first_size: int, *, is_even: bool) -> Iterator[Batch]:
    """Yield the first batch of each rank, then the second, and so on, with Accelerate's padding."""
    if first_size == 1:
        return iter(whole)
    shards: list[Any] = [
        BatchSamplerShard(whole, first_size, rank, even_batches=is_even)
        for rank in range(first_size)
    ]
    for shard, order in zip(shards, itertools.tee(whole, first_size), strict=True):
        shard.batch_sampler = map(list, order)  # A shard pads its last batch in place.
    return _interleave(shards)


class FirstSizeBatches(BatchSamplerShard):
    """One rank's share of the batches that ``first_size`` ranks would get, in steps of ``step_batches``.

    Accelerate would pad or drop an epoch's end for the present size.

    Attributes:
        shift: See :mod:`shoal.trainers.progress`.
    """

    shift = 0

    def __init__(
        self,
        batch_sampler: Any,
        first_size: int,
        step_batches: int,
        size: int,
        rank: int,
        *,
        is_even: bool = True,
    ) -> None:
        super().__init__(batch_sampler, size, rank, even_batches=is_even)
        self._first_size = first_size
        self._step_batches = step_batches

    def set_epoch(self, epoch: int) -> None:
        """At a size of 1, Accelerate calls the batch sampler's directly."""
        if set_epoch := getattr(self.batch_sampler, "set_epoch", None):
            set_epoch(epoch)

    def count_first_batches(self) -> int:
        """Return those of an epoch, on all ranks together."""
        size, is_even = self._first_size, self.even_batches
        return size * len(BatchSamplerShard(self.batch_sampler, size, 0, even_batches=is_even))

    def __len__(self) -> int:
        return math.ceil((self.shift + self.count_first_batches()) / self.num_processes)

    def __iter__(self) -> Generator[Batch]:
        first = list_first_batches(self.batch_sampler, self._first_size, is_even=self.even_batches)
        yield from _share(
            shift_batches(first, self.shift),
            self._step_batches,
            self.num_processes,
            self.process_index,
        )


# A loader whose own sampler takes its rank's share


def has_own_sampler(loader: Any) -> bool:
    if isinstance(loader, DataLoaderShard | DataLoaderDispatcher):
        return False
    is_indexed = isinstance(loader, DataLoader) and not isinstance(loader.dataset, IterableDataset)
    return is_indexed and loader.batch_sampler is not None


class OwnSamplerBatches:
    """Like :class:`FirstSizeBatches`, from the samplers that the trainer makes for the first size's ranks.

    Attributes:
        samplers: Their batch samplers.
    """

    shift = 0

    def __init__(
        self,
        make_loader: Callable[[], Any],
        as_rank: AsRank,
        first_size: int,
        step_batches: int,
        size: int,
        rank: int,
    ) -> None:
        self._as_rank = as_rank
        self._share = functools.partial(_share, step_batches=step_batches, size=size, rank=rank)
        self._size = size
        self._loaders = [self._call(first, make_loader) for first in range(first_size)]
        self.samplers = [loader.batch_sampler for loader in self._loaders]

    def _call(self, rank: int, function: Callable[..., Any], *args: Any) -> Any:
        with self._as_rank(rank):
            return function(*args)

    def divide_as(self, loader: DataLoader[Any], trainer: object) -> bool:
        """Return whether they divide the data that the present ranks' loaders do. It uses the samplers up."""
        first_size, dataset = len(self.samplers), loader.dataset
        if any(len(each.dataset) != len(dataset) for each in self._loaders):  # type: ignore[arg-type]
            return False
        # Each rank may round its number of batches.
        if abs(self.count_first_batches() - self._size * len(loader)) >= first_size + self._size:
            return False
        # What the trainer tells a sampler that it has kept, such as the epoch, would reach only that one.
        last = self._loaders[-1]
        if {id(last), id(last.sampler), id(last.batch_sampler)} & set(
            map(id, vars(trainer).values())
        ):
            return False
        # Each real rank would draw the same order from a global generator, and these would not.
        generators = read_global_generators(torch.device("cpu"))
        batches = set(map(repr, itertools.islice(self._list_first_batches(), first_size)))
        has_drawn = read_global_generators(torch.device("cpu")) != generators
        return len(batches) == first_size and not has_drawn

    def set_epoch(self, epoch: int) -> None:
        for rank, loader in enumerate(self._loaders):
            owners = (loader, loader.batch_sampler, loader.sampler)
            if owner := next((each for each in owners if hasattr(each, "set_epoch")), None):
                self._call(rank, owner.set_epoch, epoch)

    def count_first_batches(self) -> int:
        return len(self.samplers) * self._call(0, len, self.samplers[0])

    def __len__(self) -> int:
        return math.ceil((self.shift + self.count_first_batches()) / self._size)

    def __iter__(self) -> Iterator[Batch]:
        return self._share(shift_batches(self._list_first_batches(), self.shift))

    def _list_first_batches(self) -> Iterator[Batch]:
        return _interleave(list(map(self._list_batches, range(len(self.samplers)))))

    def _list_batches(self, rank: int) -> Iterator[Batch]:
        batches = self._call(rank, iter, self.samplers[rank])
        while (batch := self._call(rank, next, batches, None)) is not None:
            yield batch


# Steps


def _interleave(ranks: Sequence[Iterable[Batch]]) -> Iterator[Batch]:
    return itertools.chain.from_iterable(zip(*map(iter, ranks), strict=False))


def _share(batches: Iterable[Batch], step_batches: int, size: int, rank: int) -> Iterator[Batch]:
    """Yield one rank's. A last step that the ranks cannot share equally is cut into more batches."""
    for step in itertools.batched(batches, step_batches):
        shared = _cut(step, len(step) + -len(step) % size) if len(step) % size else step
        yield from shared[rank::size]


def _cut(batches: tuple[Batch, ...], count: int) -> list[Batch]:
    """Divide the samples into ``count`` batches. If they are too few, each is there equally often."""
    samples = [sample for batch in batches for sample in batch]
    samples *= math.ceil(count / len(samples))
    ends = [len(samples) * number // count for number in range(count + 1)]
    return [samples[start:end] for start, end in itertools.pairwise(ends)]
