"""Take a ``DataLoader`` apart, and run its sampler identically on every worker.

An object that wraps a loader and changes its batches, such as timm's prefetcher, is run as well."""

# The user's data sets, samplers and samples are untyped.
# pyright: reportUnknownVariableType=false, reportUnknownMemberType=false, reportUnknownArgumentType=false

from __future__ import annotations

import copy
import inspect
import logging
import operator
import random
import zlib
from collections import defaultdict, deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sized
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, fields, replace
from functools import partial
from itertools import accumulate, chain, zip_longest
from typing import Any, Literal, cast, get_args

import numpy as np
import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    Sampler,
    SequentialSampler,
    default_collate,
)

from shoal._support import trees
from shoal._support.patches import Patch
from shoal.data.order import MAX_SAMPLES, Indices
from shoal.data.randomness import GlobalRandomState, SampleRandomness
from shoal.data.sources import Collate, ListIndexed, Members
from shoal.errors import UsageError

_log = logging.getLogger(__name__)

WorkerData = Literal["same", "unchecked", "shard"]
GENERATORS = (torch.Generator, random.Random, np.random.Generator, np.random.RandomState)
_ENDLESS_DRAWS = 10**9  # Scripts ask for a billion draws or more to get an endless loader.
_END = object()
_INNER_SAMPLERS = ("sampler", "batch_sampler")
# The attributes in which the result of unshard() is meant to differ from the script's sampler.
_UNSHARDED = {
    "num_replicas",
    "rank",
    "num_samples",
    "total_size",
    "epoch",
    "_epoch",
    "_shoal_epoch",
}
_FEED = Patch(
    "The attribute in which a loader's wrapper holds that loader",
    active="While the wrapper processes one batch",
    purpose="Passes this worker's batch through the wrapper.",
)


class _Feed:
    """Takes the place of the DataLoader, and yields the batch that shoal has read."""

    def __init__(self, loader: Any) -> None:
        self.pending: list[object] = []
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._loader, name)
        if name in ("sampler", "batch_sampler"):
            # Fabric's wrapper calls set_epoch with its own count, which a joiner starts at 0.
            value = copy.copy(value)
            if "sampler" in getattr(value, "__dict__", ()):
                value.sampler = copy.copy(value.sampler)
        return value

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> Iterator[object]:
        while self.pending:
            yield self.pending.pop()


class LoaderWrapper:
    """Passes shoal's batches through the ``__iter__`` of the user's wrapper, one at a time.

    One iteration of the wrapper lasts an epoch. A wrapper that reads ahead finds its loader exhausted,
    yields the batch that it holds, and is started again for the next one.
    """

    def __init__(self, wrapper: Any, attribute: str) -> None:
        self.loader = getattr(wrapper, attribute)
        self._wrapper = wrapper
        self._attribute = attribute
        self._feed = _Feed(self.loader)
        self._iterator: Iterator[object] = iter(())
        self._epoch = -1

    @classmethod
    def find(cls, data: Any) -> LoaderWrapper | None:
        """Recognize a sized iterable that is no data set and has one DataLoader as an attribute."""
        is_dataset = isinstance(data, DataLoader | IterableDataset) or hasattr(data, "__getitem__")
        if is_dataset or not (isinstance(data, Sized) and isinstance(data, Iterable)):
            return None
        attributes: dict[str, Any] = getattr(cast("object", data), "__dict__", {})
        names = [name for name, value in attributes.items() if isinstance(value, DataLoader)]
        return cls(data, names[0]) if len(names) == 1 else None

    def __eq__(self, other: object) -> bool:
        return isinstance(other, LoaderWrapper) and other._wrapper is self._wrapper

    def __hash__(self) -> int:
        return id(self._wrapper)

    def apply(self, batch: object, epoch: int) -> object:
        """Return what the wrapper makes of ``batch``."""
        if epoch != self._epoch:
            self._epoch = epoch
            self._iterator = iter(())
            if isinstance(self.loader.dataset, Sized) and len(self._wrapper) != len(self.loader):
                raise self._regroups()
        self._feed.pending[:] = [batch]
        undo = _FEED.set(self._wrapper, self._attribute, self._feed)
        try:
            if (result := next(self._iterator, _END)) is _END and self._feed.pending:
                self._iterator = iter(self._wrapper)
                result = next(self._iterator, _END)
        finally:
            undo()
        if result is _END or self._feed.pending:
            raise self._regroups()
        return result

    def _regroups(self) -> UsageError:
        return UsageError(
            f"{type(self._wrapper).__name__} does not yield one batch for each batch of the DataLoader "
            f"inside it. Pass that DataLoader (.{self._attribute}), and change its batches in your loop."
        )


@dataclass(frozen=True, kw_only=True, eq=False)
class LoaderSettings:
    """What to read and how. The fields are named as in ``DataLoader``.

    Attributes:
        sampler: None for the data set's own order or, with ``shuffle``, shoal's permutation.
        samples_batches: ``sampler`` yields whole batches.
        indexes_lists: the data set takes each of those batches as one index.
        persistent_loader: the DataLoader, if it has ``persistent_workers``. Another one starts new processes.
        wrapper: the user's object around the DataLoader, which changes each batch.
        batch_ranks: a batch sampler that :attr:`wraps_ranks` runs as each of this many ranks. With 1, it
            runs once over all indices.
        padded_ranks: an epoch has the repeats with which a sampler that :attr:`can_be_padded` gives this many
            ranks equal shares. With 0, it has none.
    """

    dataset: Any
    collate: Collate | None = None
    num_workers: int = 0
    shuffle: bool = False
    drop_last: bool = False
    replayable: bool = True
    worker_data: WorkerData = "same"
    is_loader: bool = False
    batch_size: int | None = None
    sampler: Any = None
    samples_batches: bool = False
    indexes_lists: bool = False
    batch_ranks: int = 1
    padded_ranks: int = 0
    generator: torch.Generator | None = None
    prefetch_factor: int = 2
    pin_memory: bool = False
    persistent_loader: Any = None
    wrapper: LoaderWrapper | None = None
    worker_init_fn: Callable[[int], None] | None = None
    multiprocessing_context: str | None = None
    timeout_seconds: float = 0.0

    @property
    def persistent_workers(self) -> bool:
        return self.persistent_loader is not None

    @property
    def is_stream(self) -> bool:
        data = self.dataset
        is_unsized = isinstance(data, Iterable) and not isinstance(data, Sized)
        return is_unsized or isinstance(data, IterableDataset)

    @property
    def is_prebatched(self) -> bool:
        """Whether the data arrives in batches that cannot be split or merged."""
        return self.samples_batches or isinstance(self.collate, _ConvertItem)

    @property
    def sampler_ranks(self) -> int:
        """The number of ranks that the sampler was made for."""
        if self.worker_data == "shard":
            return 1
        inner = getattr(self.sampler, "sampler", None) if self.samples_batches else None
        return max(count_ranks(self.sampler), count_ranks(inner))

    @property
    def wraps_ranks(self) -> bool:
        """Whether a batch sampler has no rank of its own, and draws from a sampler that has."""
        ranked = _list_ranked(self.sampler) if self.samples_batches else []
        return bool(ranked) and ranked[0] is not self.sampler and self.worker_data != "shard"

    @property
    def wrapped_ranks(self) -> int:
        """The number of ranks that the samplers inside a batch sampler were made for."""
        return max(map(count_ranks, _list_ranked(self.sampler)), default=1)

    @property
    def is_split_by_rank(self) -> bool:
        """Whether DDP's ranks would take the sampler's indices in turn."""
        has_ranks = isinstance(self.sampler, DistributedSampler) or count_ranks(self.sampler) > 1
        return has_ranks and not self.samples_batches and self.worker_data != "shard"

    @property
    def drops_uneven_samples(self) -> bool:
        """Whether the sampler leaves out an epoch's last samples, so that all ranks get equally many."""
        return (
            self.is_split_by_rank and has_standard_length(self.sampler) and self.sampler.drop_last
        )

    @property
    def can_be_padded(self) -> bool:
        """Whether the sampler repeats an epoch's first samples, so that all ranks get equally many."""
        is_standard = self.is_split_by_rank and has_standard_length(self.sampler)
        return is_standard and draws_as_distributed(self.sampler) and not self.sampler.drop_last

    def matches(self, other: LoaderSettings) -> bool:
        compare = {"dataset": operator.is_, "sampler": operator.is_}
        return all(
            compare.get(f.name, operator.eq)(getattr(self, f.name), getattr(other, f.name))
            for f in fields(self)
        )

    def indexable(self) -> Any:
        """Return the data set for ``Draws``."""
        if self.indexes_lists:
            return ListIndexed(self.dataset)
        is_container = self.is_loader and isinstance(self.dataset, list | tuple | Mapping)
        is_unsized = self.sampler is not None and not isinstance(self.dataset, Sized)
        return Members(self.dataset) if is_container or is_unsized else self.dataset

    def epoch_sampler(self) -> Any:
        """Return the sampler whose indices this worker needs: those of all ranks, or of its shard."""
        if self.worker_data == "shard":
            return self.sampler
        if self.padded_ranks and self.can_be_padded:
            whole = copy.copy(self.sampler)
            vars(whole).update(find_padded_share(whole, 0, 1, ranks=self.padded_ranks))
            return whole
        if self.batch_ranks == 1 or not self.wraps_ranks:
            return unshard(self.sampler, self.dataset)
        can_resize = all(map(has_standard_length, _list_ranked(self.sampler)))
        ranks = self.batch_ranks if can_resize else self.wrapped_ranks
        return _join_ranks(self.sampler, self.dataset, ranks)


def parse_loader(
    data: Any,
    *,
    collate: Collate | None = None,
    num_workers: int = 0,
    shuffle: bool | None = None,
    drop_last: bool | None = None,
    replayable: bool = True,
    worker_data: WorkerData = "same",
) -> LoaderSettings:
    """Combine a data set, stream or ``DataLoader`` with explicit arguments, which take precedence."""
    if worker_data not in get_args(WorkerData):
        raise UsageError(
            f'worker_data must be "same", "unchecked" or "shard", got {worker_data!r}.'
        )
    if wrapper := LoaderWrapper.find(data):
        data = wrapper.loader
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
        replayable=replayable and not (found.is_stream and worker_data == "shard"),
        worker_data=worker_data,
        wrapper=wrapper,
    )


def _refuse_own_iter(kind: type[Any]) -> None:
    """Refuse a subclass whose ``__iter__`` may change the batches."""
    kind = getattr(kind, "unregistered_class", kind)  # A registered loader's __iter__ is shoal's.
    # These loaders only set the epoch and move batches to the device, which shoal does too.
    is_known = kind.__module__.startswith(("accelerate.", "litdata."))
    if is_known or _has_torchs_iter(kind):
        return
    raise UsageError(
        f"shoal reads the loader's data set itself, so {kind.__name__}.__iter__ does not run. Pass a plain "
        "DataLoader, and move any processing of its batches into collate_fn or your loop."
    )


def _unpack(loader: Any) -> LoaderSettings:
    context, batches = loader.multiprocessing_context, loader.batch_sampler
    sampler = loader.sampler
    if _repeats_forever(loader, batches):
        batches = batches.sampler
    elif _repeats_forever(loader, sampler):
        sampler = sampler.sampler
    else:
        _refuse_own_iter(type(loader))
    found = LoaderSettings(
        dataset=loader.dataset,
        collate=None if loader.collate_fn is default_collate else loader.collate_fn,
        num_workers=loader.num_workers,
        is_loader=True,
        generator=loader.generator,
        prefetch_factor=loader.prefetch_factor or 2,
        pin_memory=loader.pin_memory,
        persistent_loader=loader if loader.persistent_workers else None,
        worker_init_fn=loader.worker_init_fn,
        multiprocessing_context=context and context.get_start_method(),
        timeout_seconds=loader.timeout,
    )
    if batches is None and isinstance(sampler, BatchSampler):
        found = replace(found, sampler=sampler, samples_batches=True, indexes_lists=True)
        return replace(found, batch_size=sampler.batch_size, collate=loader.collate_fn)
    if batches is None:
        found = replace(found, batch_size=1, collate=_ConvertItem(loader.collate_fn))
    elif isinstance(batches, BatchSampler) and _iterates_as_in_torch(batches):
        sampler = batches.sampler
        found = replace(found, batch_size=batches.batch_size, drop_last=batches.drop_last)
    else:
        wrapped = getattr(batches, "batch_sampler", None)
        size = getattr(batches, "batch_size", getattr(wrapped, "batch_size", None))
        return replace(found, sampler=batches, samples_batches=True, batch_size=size)
    if not (found.is_stream or isinstance(found.dataset, Sized)):
        return replace(found, sampler=sampler)
    if found.is_stream or (
        type(sampler) is SequentialSampler and len(sampler) == len(found.dataset)
    ):
        return found
    if is_permutation(sampler, found.dataset) and getattr(sampler, "generator", None) is None:
        return replace(found, shuffle=True)
    return replace(found, sampler=sampler)


def _repeats_forever(loader: Any, sampler: Any) -> bool:
    """Recognize the loaders of timm and YOLO, which keep their processes by repeating their sampler.

    Their ``__iter__`` ends an epoch after one pass of the sampler inside the endless one.
    """
    inner = getattr(sampler, "sampler", None)
    if not isinstance(inner, Sized) or isinstance(sampler, Sized) or _iterates_as_in_torch(loader):
        return False
    return type(loader).__len__ is not DataLoader.__len__ and len(loader) == len(inner)


def is_permutation(sampler: Any, dataset: Sized) -> bool:
    """Whether the sampler is the one that ``DataLoader(shuffle=True)`` makes."""
    is_random = type(sampler) is RandomSampler and not sampler.replacement
    return is_random and len(sampler) == len(sampler.data_source) == len(dataset)


def _iterates_as_in_torch(value: Any) -> bool:
    return _has_torchs_iter(type(value))


def _has_torchs_iter(kind: type[Any]) -> bool:
    return getattr(kind.__iter__, "__module__", "").startswith(("torch.", "torchdata."))


@dataclass(frozen=True)
class _ConvertItem:
    """The collate function for ``batch_size=None``, where each item is a batch."""

    convert: Callable[[Any], Any]

    def __call__(self, items: list[object]) -> object:
        (item,) = items
        return self.convert(item)


@dataclass(frozen=True)
class SampledEpoch:
    """A sampler's output.

    Attributes:
        indices: an array of objects if the data set takes keys other than integers.
        boundaries: each batch's offset and the total, for a batch sampler.
        generator: the loader's generator as it was before it gave the epoch's base seed.
        has_rank_batches: the batches are those of DDP's ranks, in turn.
    """

    epoch: int
    indices: Indices
    boundaries: list[int] | None
    checksum: int
    generator: torch.Generator | None
    has_rank_batches: bool = False


def unshard(sampler: Any, dataset: Any) -> Any:
    """Undo a sampler's split between ranks, since shoal splits each step itself."""
    if count_ranks(sampler) > 1:
        if not has_standard_length(sampler):
            return _join_ranks(sampler, dataset, count_ranks(sampler))
        whole: Any = copy.copy(sampler)  # as one rank, it needs no padding
        whole.num_replicas, whole.rank = 1, 0
        whole.num_samples = whole.total_size = len(whole.dataset)
        return whole
    for name in _INNER_SAMPLERS:
        inner = getattr(sampler, "__dict__", {}).get(name)
        if (
            inner is not None
            and inner is not sampler
            and (joined := unshard(inner, dataset)) is not inner
        ):
            whole = copy.copy(sampler)
            setattr(whole, name, joined)
            return whole
    return sampler


def _keep_state(sampler: Any, whole: Any) -> None:
    """Give the script's sampler what an epoch has assigned in its unsharded copy, such as a counter."""
    if whole is sampler or type(whole) is not type(sampler):
        return
    for name, value in vars(whole).items():
        if name in _INNER_SAMPLERS:
            _keep_state(vars(sampler).get(name), value)
        elif name not in _UNSHARDED:
            vars(sampler)[name] = value


def copy_sampler(sampler: Any, dataset: Any) -> Any:
    """Copy a sampler with its generators, containers and inner samplers, which a pass may change.

    Other objects are shared, because they may be large or hold open files.
    """
    copies = {id(dataset): dataset}
    samplers = {id(sampler)}  # Not all of them inherit from Sampler.

    def visit(value: Any) -> Any:
        kind = type(value)
        if id(value) in copies:
            return copies[id(value)]
        if isinstance(value, GENERATORS) or kind in (np.ndarray, set):
            other = copy.deepcopy(value)
        elif kind is torch.Tensor:
            other = value.detach().clone()
        elif kind in (list, deque):
            other = copies[id(value)] = copy.copy(value)
            if value and not isinstance(value[0], int | float | str):
                other.clear()
                other.extend(map(visit, value))
        elif kind in (dict, defaultdict):
            other = copies[id(value)] = copy.copy(value)
            other.update({key: visit(item) for key, item in value.items()})
        elif (id(value) in samplers or isinstance(value, Sampler)) and hasattr(value, "__dict__"):
            inner = [vars(value).get(name) for name in _INNER_SAMPLERS]
            if isinstance(several := vars(value).get("samplers"), list):
                inner += several
            samplers.update(map(id, inner))
            other = copies[id(value)] = copy.copy(value)
            vars(other).update(visit(vars(value)))
        else:
            return value
        copies[id(value)] = other
        return other

    return visit(sampler)


def count_ranks(sampler: Any) -> int:
    ranks = getattr(sampler, "num_replicas", getattr(sampler, "world_size", 1))
    return ranks if isinstance(ranks, int) and "rank" in getattr(sampler, "__dict__", ()) else 1


def _list_ranked(sampler: Any) -> list[Any]:
    """Return those of a sampler and the samplers inside it that split by rank, outermost first."""
    layers = [sampler]
    for layer in layers:
        for name in _INNER_SAMPLERS:
            inner = getattr(layer, "__dict__", {}).get(name)
            if inner is not None and all(inner is not known for known in layers):
                layers.append(inner)
    return [s for s in layers if isinstance(s, DistributedSampler) or count_ranks(s) > 1]


def find_standard_share(sampler: Any, rank: int, ranks: int) -> dict[str, int]:
    """Return the attributes that torch gives a ``DistributedSampler`` for this rank."""
    each, rest = divmod(len(sampler.dataset), ranks)
    if rest and not sampler.drop_last:
        each += 1
    return {"rank": rank, "num_replicas": ranks, "num_samples": each, "total_size": each * ranks}


def find_padded_share(sampler: Any, rank: int, workers: int, *, ranks: int) -> dict[str, int]:
    """Return the attributes with which ``workers`` together draw what ``ranks`` ranks would.

    Their shares can differ by one sample.
    """
    total = find_standard_share(sampler, 0, ranks)["total_size"]
    own = len(range(rank, total, workers))
    return {"rank": rank, "num_replicas": workers, "num_samples": own, "total_size": total}


def draws_as_distributed(sampler: Any) -> bool:
    """Whether a ``DistributedSampler`` has torch's ``__iter__``, which pads to its ``total_size``."""
    return inspect.unwrap(type(sampler).__iter__) is inspect.unwrap(DistributedSampler.__iter__)


def has_standard_length(sampler: Any) -> bool:
    """Whether this is a ``DistributedSampler`` whose ranks together draw one index per sample."""
    if not isinstance(sampler, DistributedSampler) or not hasattr(sampler, "dataset"):
        return False
    plain = find_standard_share(sampler, 0, sampler.num_replicas)
    return (len(sampler), sampler.total_size) == (plain["num_samples"], plain["total_size"])


@contextmanager
def using_share(sampler: Any, share: Mapping[str, Any]) -> Generator[None]:
    """Give a sampler other values of attributes such as ``rank``, and restore its own afterwards."""
    own = {name: vars(sampler)[name] for name in share}
    vars(sampler).update(share)
    try:
        yield
    finally:
        vars(sampler).update(own)


def _join_ranks(sampler: Any, dataset: Any, ranks: int) -> _AllRanks:
    kind = _SizedRanks if isinstance(sampler, Sized) else _AllRanks
    return kind(sampler, dataset, ranks)


class _AllRanks:
    """Runs a sampler as each of its ranks, and takes their indices or batches in turn.

    Attributes:
        is_wrapper: whether only the samplers inside it have a rank.
        begin_pass: called with each rank's sampler before it draws.
    """

    def __init__(self, sampler: Any, dataset: Any, ranks: int) -> None:
        self.sampler = sampler
        self.is_wrapper = count_ranks(sampler) == 1
        self.begin_pass: Callable[[Any], None] = lambda sampler: None
        self._dataset = dataset
        self._ranks = ranks

    @property
    def generator(self) -> Any:
        return getattr(self.sampler, "generator", None)

    def __iter__(self) -> Iterator[Any]:
        others = [self._draw_from_copy(rank) for rank in range(1, self._ranks)]
        # The script's sampler runs last, so every rank starts from its state, which advances once. It
        # runs as rank 0 on every worker, so that state stays equal.
        drawn = [self._draw(self.sampler, 0), *others]
        are_equal = bool(others) and all(
            trees.checksum(d) == trees.checksum(drawn[0]) for d in others
        )
        if are_equal and len(drawn[0]) > 1 and not self._needs_rank():
            raise UsageError(
                f"The sampler {type(self.sampler).__name__} fixed its share when it was created, so shoal "
                "cannot get the other ranks' indices. Create it as rank 0 of 1: shoal splits each step."
            )
        return (index for turn in zip_longest(*drawn) for index in turn if index is not None)

    def _needs_rank(self) -> bool:
        """Whether a pass computes with its rank. Equal shares are then intended."""
        usual = self._draw_from_copy(0)
        try:
            without_rank = self._draw_from_copy(object())
        except Exception:
            return True
        return trees.checksum(without_rank) != trees.checksum(usual)

    def _draw_from_copy(self, rank: Any) -> list[Any]:
        start = GlobalRandomState()
        try:
            return self._draw(copy_sampler(self.sampler, self._dataset), rank)
        finally:
            start.restore()

    def _draw(self, sampler: Any, rank: Any) -> list[Any]:
        with self._acting_as(sampler, rank):
            self.begin_pass(sampler)
            # A batch sampler may reuse its list.
            return [item.copy() if type(item) is list else item for item in sampler]

    def _acting_as(self, sampler: Any, rank: Any) -> ExitStack:
        shares = ExitStack()
        for layer in _list_ranked(sampler):
            if count_ranks(layer) == self._ranks:
                shares.enter_context(using_share(layer, {"rank": rank}))
            elif self.is_wrapper and has_standard_length(layer):  # The run began at another size.
                share = find_standard_share(layer, rank, self._ranks)
                shares.enter_context(using_share(layer, share))
        return shares


class _SizedRanks(_AllRanks):
    def __len__(self) -> int:
        return sum(map(self._count_indices, range(self._ranks)))

    def _count_indices(self, rank: int) -> int:
        other = copy.copy(self.sampler)
        for name, value in vars(self.sampler).items():
            if isinstance(value, GENERATORS):
                setattr(other, name, copy.deepcopy(value))
        with self._acting_as(other, rank):
            return len(other)


def draw_base_seed(settings: LoaderSettings, epoch: int) -> torch.Generator | None:
    """Advance the loader's generator as a DataLoader's new iterator does. Return a copy from before."""
    if settings.generator is None or (epoch and settings.persistent_workers):
        return None
    before = torch.Generator(settings.generator.device).set_state(settings.generator.get_state())
    torch.empty((), dtype=torch.int64).random_(generator=settings.generator)
    return before


def set_epoch(target: Any, epoch: int, *, force: bool = False) -> None:
    """Call ``target.set_epoch(epoch)``, unless the script has set a number of its own.

    Args:
        force: call it in any case, to repeat or predict another epoch.
    """
    found = _read_epoch(target)
    last = getattr(target, "_shoal_epoch", -1)
    # Some samplers count their passes on from the number that they were given.
    if force or not isinstance(found, int) or found <= 0 or found in (epoch, last, last + 1):
        target.set_epoch(epoch)
        with suppress(AttributeError):
            target._shoal_epoch = epoch


def _read_epoch(target: Any) -> Any:
    return getattr(target, "epoch", getattr(target, "_epoch", 0))


def _is_set_to(sampler: Any, epoch: int) -> bool:
    return all(_read_epoch(setter) == epoch for setter in _epoch_setters(sampler))


def _epoch_setters(sampler: Any) -> list[Any]:
    inner = getattr(sampler, "sampler", None)
    if isinstance(sampler, _AllRanks) and sampler.is_wrapper:
        return _epoch_setters(inner)
    nested = inner.sampler if isinstance(inner, _AllRanks) else None
    return [each for each in (sampler, inner, nested) if hasattr(each, "set_epoch")]


def _set_epochs(sampler: Any, epoch: int, *, force: bool) -> None:
    for setter in _epoch_setters(sampler):
        set_epoch(setter, epoch, force=force)


def may_remember_epochs(settings: LoaderSettings) -> bool:
    """Whether the sampler may keep state from one epoch to the next."""
    sampler = settings.epoch_sampler()
    is_known = _epoch_setters(sampler) or _iterates_as_in_torch(sampler)
    if not is_known or getattr(sampler, "generator", None) is not None:
        return True
    if _iterates_as_in_torch(sampler):
        return False
    # A sampler with set_epoch may still shuffle a list in place, or keep a generator.
    copied = replace(
        settings, sampler=copy_sampler(settings.sampler, settings.dataset), generator=None
    )
    first, second = (
        run_sampler(copied, seed=0, epoch=0, missed=0, forces_epoch=True) for _ in range(2)
    )
    return first.checksum != second.checksum


def list_generators(settings: LoaderSettings) -> list[Any]:
    """Return the random generators of a loader and its samplers."""
    samplers = [settings.sampler, getattr(settings.sampler, "sampler", None)]
    values = [value for each in samplers for value in getattr(each, "__dict__", {}).values()]
    return [value for value in (settings.generator, *values) if isinstance(value, GENERATORS)]


def list_random_state(settings: LoaderSettings) -> list[Any]:
    """Return a loader's samplers and generators."""
    samplers = [settings.sampler, getattr(settings.sampler, "sampler", None)]
    return [part for part in (*samplers, *list_generators(settings)) if part is not None]


def shares_random_state(one: LoaderSettings, other: LoaderSettings) -> bool:
    """Whether two loaders have a sampler or a generator in common."""
    return not set(map(id, list_random_state(one))).isdisjoint(map(id, list_random_state(other)))


def predict_checksum(
    settings: LoaderSettings, *, seed: int, first: int, last: int, current: int
) -> int | None:
    """Run a copy of the sampler from epoch ``first`` to ``last``, and return the last order's checksum.

    Args:
        current: the epoch that the script is in, and may have set the sampler to.

    Returns:
        None if there is no sampler, or it cannot be copied.
    """
    if settings.sampler is None:
        return None
    try:
        shared = {id(settings.dataset): settings.dataset}
        sampler, generator = copy.deepcopy((settings.sampler, settings.generator), shared)
    except Exception:
        return None
    copied = replace(settings, sampler=sampler, generator=generator)
    is_set = _is_set_to(copied.epoch_sampler(), current)
    return run_sampler(
        copied, seed=seed, epoch=last, missed=last - first, forces_epoch=is_set
    ).checksum


def run_sampler(
    settings: LoaderSettings, *, seed: int, epoch: int, missed: int, forces_epoch: bool = False
) -> SampledEpoch:
    """Run the sampler for one epoch, with the global generators seeded from ``seed`` and ``epoch``.

    It first repeats the ``missed`` epochs before this one.
    """
    sampler = settings.epoch_sampler()
    if issubclass(type(sampler), RandomSampler) and len(sampler) >= _ENDLESS_DRAWS:
        raise UsageError(
            f"The sampler draws {len(sampler):,} indices in an epoch, and shoal holds them all in memory. "
            "Give it num_samples=len(dataset), and loop over fleet.steps, which starts new epochs."
        )
    # The script may have set this epoch already, but the missed ones need their own numbers.
    forces_epoch |= bool(missed) and _is_set_to(sampler, epoch)
    drawn: list[Any] = []
    generator = None
    for each in range(epoch - missed, epoch + 1):
        with SampleRandomness(seed, each) as randomness:
            randomness.at(MAX_SAMPLES)
            if isinstance(sampler, _AllRanks) and sampler.is_wrapper:
                # Its set_epoch may cut the rank's share into batches.
                sampler.begin_pass = partial(_set_epochs, epoch=each, force=forces_epoch)
            else:
                _set_epochs(sampler, each, force=forces_epoch)
            # DataLoader draws a base seed first, and the sampler may share its generator.
            generator = draw_base_seed(settings, each)
            drawn = [list(b) for b in sampler] if settings.samples_batches else list(sampler)
    _keep_state(settings.sampler, sampler)
    boundaries = None
    if settings.samples_batches:
        boundaries = [0, *accumulate(len(batch) for batch in drawn if batch)]
        drawn = list(chain.from_iterable(drawn))
    checksum = zlib.crc32(repr(boundaries).encode())
    try:
        indices = np.fromiter(map(operator.index, drawn), np.int64, len(drawn))
        checksum = zlib.crc32(indices.tobytes(), checksum)
    except TypeError:
        indices: Any = np.fromiter(drawn, object, len(drawn))
        checksum = trees.checksum(drawn, checksum)
    has_rank_batches = settings.samples_batches and isinstance(sampler, _AllRanks)
    return SampledEpoch(epoch, indices, boundaries, checksum, generator, has_rank_batches)
