"""Take a ``DataLoader`` apart, and run its sampler identically on every worker."""

# The user's data sets, samplers and samples are untyped.
# pyright: reportUnknownVariableType=false, reportUnknownMemberType=false, reportUnknownArgumentType=false

from __future__ import annotations

import copy
import logging
import operator
import zlib
from collections.abc import Callable, Iterable, Mapping, Sized
from dataclasses import dataclass, fields, replace
from itertools import accumulate, chain
from typing import Any

import numpy as np
import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    default_collate,
)

from shoal.data.order import MAX_SAMPLES, Indices
from shoal.data.randomness import SampleRandomness
from shoal.data.sources import Collate
from shoal.errors import UsageError

_log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True, eq=False)
class LoaderSettings:
    """What to read and how. The fields are named as in ``DataLoader``.

    Attributes:
        sampler: None for the data set's own order or, with ``shuffle``, shoal's permutation.
        samples_batches: ``sampler`` yields whole batches.
    """

    dataset: Any
    collate: Collate | None = None
    num_workers: int = 0
    shuffle: bool = False
    drop_last: bool = False
    replayable: bool = True
    is_loader: bool = False
    batch_size: int | None = None
    sampler: Any = None
    samples_batches: bool = False
    generator: torch.Generator | None = None
    prefetch_factor: int = 2
    persistent_workers: bool = True
    worker_init_fn: Callable[[int], None] | None = None
    multiprocessing_context: str | None = None

    @property
    def is_stream(self) -> bool:
        data = self.dataset
        is_unsized = isinstance(data, Iterable) and not isinstance(data, Sized)
        return is_unsized or isinstance(data, IterableDataset)

    @property
    def is_prebatched(self) -> bool:
        """Whether the data arrives in batches that cannot be split or merged."""
        return self.samples_batches or isinstance(self.collate, _ConvertItem)

    def matches(self, other: LoaderSettings) -> bool:
        compare = {"dataset": operator.is_, "sampler": operator.is_}
        return all(
            compare.get(f.name, operator.eq)(getattr(self, f.name), getattr(other, f.name))
            for f in fields(self)
        )

    def indexable(self) -> Any:
        """Return the data set for ``Draws``."""
        is_container = self.is_loader and isinstance(self.dataset, list | tuple | Mapping)
        return _Members(self.dataset) if is_container else self.dataset


@dataclass(frozen=True)
class _Members:
    """To a DataLoader, a container's members are samples and never columns."""

    container: Any

    def __len__(self) -> int:
        return len(self.container)

    def __getitem__(self, index: int) -> object:
        return self.container[index]


def parse_loader(
    data: Any,
    *,
    collate: Collate | None = None,
    num_workers: int = 0,
    shuffle: bool | None = None,
    drop_last: bool | None = None,
    replayable: bool = True,
) -> LoaderSettings:
    """Combine a data set, stream or ``DataLoader`` with explicit arguments, which take precedence."""
    is_loader = isinstance(data, DataLoader)
    found = _unpack(data) if is_loader else LoaderSettings(dataset=data, shuffle=True)
    if shuffle and found.is_stream:
        raise UsageError(
            "shuffle=True does not apply to a stream. Remove it and shuffle inside the stream."
        )
    if shuffle is not None and found.sampler is not None:
        raise UsageError(f"shuffle={shuffle} conflicts with the DataLoader's sampler. Remove it.")
    if drop_last and found.is_prebatched:
        raise UsageError("drop_last=True needs a DataLoader with a batch_size. Remove it.")
    if not replayable and not found.is_stream:
        raise UsageError("replayable=False applies only to streams. Remove it.")
    return replace(
        found,
        collate=collate or found.collate,
        num_workers=num_workers or found.num_workers,
        shuffle=found.shuffle if shuffle is None else shuffle,
        drop_last=found.drop_last if drop_last is None else drop_last,
        replayable=replayable,
    )


def _unpack(loader: Any) -> LoaderSettings:
    if not _iterates_as_in_torch(loader):
        _log.warning(
            "shoal reads the loader's data set itself, so %s.__iter__ does not run. Move any "
            "processing from there into collate_fn.",
            type(loader).__name__,
        )
    context, batches = loader.multiprocessing_context, loader.batch_sampler
    found = LoaderSettings(
        dataset=loader.dataset,
        collate=None if loader.collate_fn is default_collate else loader.collate_fn,
        num_workers=loader.num_workers,
        is_loader=True,
        generator=loader.generator,
        prefetch_factor=loader.prefetch_factor or 2,
        persistent_workers=loader.persistent_workers,
        worker_init_fn=loader.worker_init_fn,
        multiprocessing_context=context and context.get_start_method(),
    )
    if batches is None:
        sampler = loader.sampler
        found = replace(found, batch_size=1, collate=_ConvertItem(loader.collate_fn))
    elif isinstance(batches, BatchSampler) and _iterates_as_in_torch(batches):
        sampler = batches.sampler
        found = replace(found, batch_size=batches.batch_size, drop_last=batches.drop_last)
    else:
        size = getattr(batches, "batch_size", None)
        return replace(found, sampler=batches, samples_batches=True, batch_size=size)
    if found.is_stream or (
        type(sampler) is SequentialSampler and len(sampler) == len(found.dataset)
    ):
        return found
    if is_permutation(sampler, found.dataset) and getattr(sampler, "generator", None) is None:
        return replace(found, shuffle=True)
    return replace(found, sampler=sampler)


def is_permutation(sampler: Any, dataset: Sized) -> bool:
    """Whether the sampler is the one that ``DataLoader(shuffle=True)`` makes."""
    is_random = type(sampler) is RandomSampler and not sampler.replacement
    return is_random and len(sampler) == len(sampler.data_source) == len(dataset)


def _iterates_as_in_torch(value: Any) -> bool:
    return getattr(type(value).__iter__, "__module__", "").startswith(("torch.", "torchdata."))


@dataclass(frozen=True)
class _ConvertItem:
    """The collate function for ``batch_size=None``, where each item is a batch."""

    convert: Callable[[Any], Any]

    def __call__(self, items: list[object]) -> object:
        (item,) = items
        return self.convert(item)


@dataclass(frozen=True)
class SampledEpoch:
    """A sampler's output. ``boundaries`` has each batch's offset and the total, for a batch sampler."""

    epoch: int
    indices: Indices
    boundaries: list[int] | None
    checksum: int


def unshard(sampler: Any) -> Any:
    """Undo a ``DistributedSampler``'s split and padding, since shoal splits each step itself."""
    if isinstance(sampler, DistributedSampler) and sampler.num_replicas > 1:
        whole: Any = copy.copy(sampler)
        whole.num_replicas, whole.rank = 1, 0
        whole.num_samples = whole.total_size = len(whole.dataset)
        return whole
    if isinstance(inner := getattr(sampler, "sampler", None), DistributedSampler):
        whole = copy.copy(sampler)
        whole.sampler = unshard(inner)
        return whole
    return sampler


def run_sampler(settings: LoaderSettings, *, seed: int, epoch: int, missed: int) -> SampledEpoch:
    """Run the sampler for one epoch, with the global generators seeded from ``seed`` and ``epoch``.

    A sampler that may keep state from pass to pass first repeats the ``missed`` epochs before this one.
    """
    sampler = unshard(settings.sampler)
    setters = [s for s in (sampler, getattr(sampler, "sampler", None)) if hasattr(s, "set_epoch")]
    if (setters or _iterates_as_in_torch(sampler)) and getattr(sampler, "generator", None) is None:
        missed = 0
    drawn: list[Any] = []
    for each in range(epoch - missed, epoch + 1):
        with SampleRandomness(seed, each) as randomness:
            randomness.at(MAX_SAMPLES)
            for setter in setters:
                operator.methodcaller("set_epoch", each)(setter)
            if settings.generator is not None and not (each and settings.persistent_workers):
                # DataLoader draws a base seed first, and the sampler may share its generator.
                torch.empty((), dtype=torch.int64).random_(generator=settings.generator)
            drawn = [list(b) for b in sampler] if settings.samples_batches else list(sampler)
    boundaries = None
    if settings.samples_batches:
        boundaries = [0, *accumulate(len(batch) for batch in drawn if batch)]
        drawn = list(chain.from_iterable(drawn))
    try:
        indices = np.fromiter(map(operator.index, drawn), np.int64, len(drawn))
    except TypeError as error:
        raise UsageError(
            f"The sampler must yield integer indices, got {drawn[0]!r}. Pass a sampler of batches as "
            "batch_sampler=, and look up other keys inside the data set."
        ) from error
    checksum = zlib.crc32(indices.tobytes(), zlib.crc32(repr(boundaries).encode()))
    return SampledEpoch(epoch, indices, boundaries, checksum)
