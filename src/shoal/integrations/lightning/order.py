"""Lightning's training loaders, in the order that they have under DDP.

DDP gives every training loader a ``DistributedSampler`` that shuffles, also a sequential one. A single
device leaves the loader as it is.
"""

from __future__ import annotations

import copy
import math
import os
from collections.abc import Callable, Iterator, Sequence, Sized
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import islice
from typing import Any

import torch
import torch.distributed as dist
from torch.utils.data import (
    BatchSampler,
    ConcatDataset,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
)

from shoal._support.rank_reads import Places, watch_reads
from shoal.data.fingerprint import fingerprint_dataset
from shoal.data.loaders import GENERATORS, copy_sampler, count_ranks, is_permutation
from shoal.data.randomness import GlobalRandomState
from shoal.fleet.default_group.backend import ElasticDefaultGroup
from shoal.fleet.default_group.registration import StartupReads
from shoal.integrations.lightning.package import (
    CombinedLoader,
    RunningStage,
    _resolve_overfit_batches,
    _update_dataloader,
)
from shoal.integrations.shared.attributes import patching
from shoal.integrations.shared.loaders import count_batches
from shoal.integrations.shared.sample_order import (
    AsRank,
    RankBatches,
    SampleOrder,
    replace_batch_sampler,
)

CallHook = Callable[[int, int], tuple[Any, bool]]
"""Runs a loader hook as one of some ranks. Returns its loaders, and whether it has read that rank."""


class _InjectedSampler(DistributedSampler[Any]):
    """The sampler that Lightning puts in place of a loader's own. Its length follows the data."""

    def __init__(self, loader: Any, ranks: int, rank: int, *, seed: int, shuffle: bool) -> None:
        is_plain = isinstance(loader.sampler, RandomSampler | SequentialSampler)
        self.sampler: Any = None if is_plain else loader.sampler
        super().__init__(loader.dataset if is_plain else self.sampler, ranks, rank, shuffle, seed)

    def __len__(self) -> int:
        return math.ceil(len(self.dataset) / self.num_replicas)  # pyright: ignore

    def __iter__(self) -> Iterator[Any]:
        drawn = None if self.sampler is None else list(self.sampler)
        # This is the base class's order. Every worker draws all ranks', so it lists only a rank's share.
        count = len(self.dataset)  # pyright: ignore
        generator = torch.Generator().manual_seed(self.seed + self.epoch)
        order = torch.randperm(count, generator=generator) if self.shuffle else torch.arange(count)
        padded = torch.arange(self.rank, len(self) * self.num_replicas, self.num_replicas)
        places = order[padded % max(1, count)].tolist()
        return iter(places) if drawn is None else (drawn[place] for place in places)

    def set_epoch(self, epoch: int) -> None:
        super().set_epoch(epoch)
        _set_epoch(self.sampler, epoch)


def _read_seed() -> int:
    return int(os.environ.get("PL_GLOBAL_SEED", "0"))


def _is_map_style(loader: Any) -> bool:
    return isinstance(loader, DataLoader) and not isinstance(loader.dataset, IterableDataset)


def _gets_sampler(trainer: Any, loader: Any) -> bool:
    """Whether DDP would replace this loader's sampler."""
    is_allowed = trainer._accelerator_connector.use_distributed_sampler and _is_map_style(loader)
    return is_allowed and not isinstance(loader.sampler, DistributedSampler)


def _set_epoch(sampler: Any, epoch: int) -> None:
    if callable(set_epoch := getattr(sampler, "set_epoch", None)):
        set_epoch(epoch)


def _list_layers(sampler: Any) -> list[Any]:
    """Return a sampler and those that it wraps."""
    layers = []
    while hasattr(sampler, "__dict__") and not any(sampler is layer for layer in layers):
        layers.append(sampler)
        sampler = vars(sampler).get("sampler")
    return layers


def _find_index_sampler(loader: DataLoader[Any]) -> Any:
    return loader.sampler if loader.batch_sampler is None else loader.batch_sampler


def _assign_rank(sampler: Any, rank: int) -> Any:
    for layer in _list_layers(sampler):
        if count_ranks(layer) > 1:
            layer.rank = rank
    return sampler


def _combine(loaders: Any) -> Any:
    """Return a ``CombinedLoader`` that can be changed without changing the script's."""
    is_combined = isinstance(loaders, CombinedLoader)
    return copy.copy(loaders) if is_combined else CombinedLoader(loaders, "max_size_cycle")


@contextmanager
def watching_ranks() -> Iterator[Places]:
    """Note where the block reads its rank from ``torch.distributed`` or the environment."""
    reads = StartupReads()
    reads.places.clear()
    with ExitStack() as stack:
        stack.callback(watch_reads(reads.places))
        if isinstance(group := dist.group.WORLD, ElasticDefaultGroup):
            stack.enter_context(patching(group, on_read=reads.record_call))
        yield reads.places


def has_read_rank(places: Places, loaders: Any) -> bool:
    """A plain ``DistributedSampler`` does not count, because its rank can be changed afterwards."""
    indexed = filter(_is_map_style, _combine(loaders).flattened)
    layers = (layer for loader in indexed for layer in _list_layers(_find_index_sampler(loader)))
    plain = {id(layer) for layer in layers if type(layer) is DistributedSampler}
    return any(what == "rank" and owners - plain for (what, _), owners in places.items())


class WholeOrder:
    """DDP's order without its padding, for a run whose steps follow the workers or a batch policy.

    Args:
        loader: all samples.
        is_ddp: False if the script would have run on a single device. Only its shuffle is replaced then,
            so that the order is the same at every size.
    """

    def __init__(self, trainer: Any, loader: DataLoader[Any], *, is_ddp: bool) -> None:
        self._loader = loader
        self._shuffles = not trainer.overfit_batches
        sampler: Any = loader.sampler
        self._can_arrange = (
            _gets_sampler(trainer, loader)
            and type(loader.batch_sampler) is BatchSampler
            and loader.batch_sampler.sampler is sampler
            and isinstance(sampler, Sized)
            and isinstance(loader.dataset, Sized)
            and count_ranks(sampler) == 1
        )
        dataset: Any = loader.dataset
        is_reordered = self._can_arrange and (
            is_ddp or (is_permutation(sampler, dataset) and vars(sampler)["generator"] is None)
        )
        self.seed = _read_seed() if is_reordered else None

    def arrange(self, order: SampleOrder, accumulation: int) -> DataLoader[Any]:
        if not self._can_arrange:
            return self._loader
        batches: Any = copy.copy(self._loader.batch_sampler)
        batches.sampler = _InjectedSampler(
            self._loader, 1, 0, seed=order.seed, shuffle=self._shuffles
        )
        return replace_batch_sampler(self._loader, batches)


class RankLoaders:
    """The training loaders of all ranks, for a run that holds its global batch.

    Lightning gets those of rank 0, so the lengths and limits that it computes are DDP's. The other
    ranks' are copies of these, unless the loader hook reads its rank. It then runs once for each.

    Args:
        is_ddp: False if the script would have run on a single device.
    """

    def __init__(self, trainer: Any, ranks: int, as_rank: AsRank, *, is_ddp: bool) -> None:
        self._trainer = trainer
        self._ranks = ranks
        self._as_rank = as_rank
        self._is_ddp = is_ddp
        self._others: list[Any] = []
        self._batch_size: int | None = None
        self.seed = _read_seed()

    def load(self, call_hook: CallHook) -> Any:
        """Return the hook's loaders for rank 0, which runs last, so that the script keeps its objects."""
        owner = self._trainer.fit_loop._data_source.instance
        attributes: dict[str, Any] = getattr(owner, "__dict__", {})
        before, random_state = dict(attributes), GlobalRandomState()
        self._others = []
        rank = self._ranks - 1
        loaders, has_read = call_hook(rank, self._ranks)
        while has_read and rank:
            self._others.insert(0, self._prepare_all(loaders, rank))
            attributes.clear()  # Under DDP, each rank's hook starts from the same state.
            attributes.update(before)
            random_state.restore()
            rank -= 1
            loaders, _ = call_hook(rank, self._ranks)
        return loaders

    def _prepare_all(self, loaders: Any, rank: int) -> Any:
        combined = _combine(loaders)
        if self._trainer.overfit_batches:
            _resolve_overfit_batches(combined, RunningStage.TRAINING)
        combined.flattened = [self.prepare(loader, rank) for loader in combined.flattened]
        return combined

    def prepare(self, loader: Any, rank: int = 0) -> Any:
        """Return a loader as DDP would change it on this rank."""
        if not (self._is_ddp and _gets_sampler(self._trainer, loader)):
            return loader
        shuffle = not self._trainer.overfit_batches
        sampler = _InjectedSampler(loader, self._ranks, rank, seed=self.seed, shuffle=shuffle)
        return _update_dataloader(loader, sampler, RunningStage.TRAINING)

    def arrange(self, order: SampleOrder, accumulation: int) -> DataLoader[Any]:
        first = self._trainer.fit_loop.last_fetcher.combined_loader
        made = [first, *self._others]
        for combined in made:
            for loader in filter(_is_map_style, combined.flattened):
                for layer in _list_layers(_find_index_sampler(loader)):
                    if isinstance(layer, _InjectedSampler):
                        layer.seed = order.seed
        loaders = [combined.iterables for combined in made]
        if not (_is_map_style(loaders[0]) and loaders[0].batch_sampler is not None):
            length = self._trainer.fit_loop.loaded_batches
            stream = _RankStream(made, self._ranks, accumulation, self._as_rank, length=length)
            return DataLoader(stream, batch_size=None, collate_fn=_unchanged)
        dataset, offsets = _join_datasets([loader.dataset for loader in loaders])
        samplers = [loader.batch_sampler for loader in loaders]
        batches = _RankSamplers(
            samplers, self._ranks, accumulation, self._as_rank, first.limits[0], offsets, dataset
        )
        # A step is a number of batches, even if a reload changes their size.
        self._batch_size = self._batch_size or batches.batch_size or self._estimate_size(loaders[0])
        batches.batch_size = self._batch_size
        arranged = replace_batch_sampler(loaders[0], batches)
        vars(arranged)["dataset"] = dataset
        return arranged

    def _estimate_size(self, loader: Any) -> int:
        """Return a batch's usual size, or 1 if the data or its batches have no length."""
        batches = count_batches(loader) * self._ranks
        samples = count_batches(loader.dataset)
        return 1 if math.inf in (batches, samples) else max(1, math.ceil(samples / max(1, batches)))


def _unchanged(batch: Any) -> Any:
    return batch


def _join_datasets(datasets: Sequence[Any]) -> tuple[Any, list[int]]:
    """Return one data set for all ranks, and where each rank's samples start in it, if they differ."""
    first, *others = datasets
    if all(other is first for other in others):
        return first, []
    fingerprint = fingerprint_dataset(first)
    is_comparable = any((fingerprint.samples or {}).values())
    if is_comparable and all(fingerprint_dataset(other) == fingerprint for other in others):
        return first, []
    joined = ConcatDataset(datasets)
    return joined, [0, *joined.cumulative_sizes[:-1]]


class _RankSamplers(RankBatches):
    """The first ``limit`` batches of each rank.

    Args:
        samplers: each rank's batch sampler, or one that is copied for the other ranks in each epoch.
        offsets: added to each rank's indices. Empty if all have the same data set.
        dataset: what a copy of a sampler shares with it.
    """

    def __init__(
        self,
        samplers: Sequence[Any],
        ranks: int,
        accumulation: int,
        as_rank: AsRank,
        limit: float,
        offsets: Sequence[int],
        dataset: Any,
    ) -> None:
        super().__init__(samplers, accumulation, as_rank)
        self.ranks = ranks
        self._limit = None if limit == math.inf else int(limit)
        self._offsets = offsets
        self._dataset = dataset
        self._attributes = self._read_attributes()

    def set_epoch(self, epoch: int) -> None:
        """Lightning does not tell a batch sampler itself."""
        self.epoch = epoch
        for batches in self.samplers:
            _set_epoch(getattr(batches, "sampler", None), epoch)

    def _count_batches(self, rank: int) -> int:
        if self._limit is None:
            raise TypeError("The batch sampler has no length.")
        with self._as_rank(rank, self.ranks):
            return min(self._limit, len(self.samplers[rank % len(self.samplers)]))

    def _read_attributes(self) -> list[dict[str, Any]]:
        return [dict(vars(layer)) for layer in _list_layers(self.samplers[0])]

    def _share_assignments(self) -> None:
        """The script can reach only rank 0's sampler. Under DDP it would have changed each rank's."""
        for other in self.samplers[1:]:
            rows = zip(_list_layers(other), self._attributes, self._read_attributes(), strict=False)
            for layer, old, new in rows:
                vars(layer).update({k: v for k, v in new.items() if v is not old.get(k)})

    def _select(self, rank: int) -> Any:
        if len(self.samplers) > 1:
            return self.samplers[rank]
        return _assign_rank(
            copy_sampler(self.samplers[0], self._dataset) if rank else self.samplers[0], rank
        )

    def _draw_shares(self) -> list[list[Any]]:
        self._share_assignments()
        # A script that leaves torch's random sampler to every rank relies on their different seeds.
        layers = _list_layers(self.samplers[0])
        is_independent = all(type(layer).__module__.startswith("torch.") for layer in layers)
        start, shares = GlobalRandomState(), []
        for rank in reversed(range(self.ranks)):  # Copies are made before the original advances.
            if not is_independent:
                start.restore()
            with self._as_rank(rank, self.ranks):
                share = list(islice(self._select(rank), self._limit))
            if self._offsets:
                share = [[self._offsets[rank] + index for index in batch] for batch in share]
            shares.insert(0, share)
        self._attributes = self._read_attributes()
        return shares


class _RankStream(IterableDataset[Any]):
    """The batches of all ranks, in the order of :class:`RankBatches`, for streams and several loaders.

    Args:
        made: each rank's ``CombinedLoader``, or one that is copied for the other ranks in each epoch.
        length: the batches of one rank.
    """

    def __init__(
        self, made: Sequence[Any], ranks: int, accumulation: int, as_rank: AsRank, *, length: float
    ) -> None:
        self._made = made
        self._ranks = ranks
        self._accumulation = accumulation
        self._as_rank = as_rank
        self._length = length
        self.epoch = 0

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __len__(self) -> int:
        if self._length == math.inf:
            raise TypeError("The stream has no length.")
        return self._ranks * int(self._length)

    def __iter__(self) -> Iterator[Any]:
        passes = [self._read(self._select(rank)) for rank in range(self._ranks)]
        while True:
            shares = []
            for rank, batches in enumerate(passes):
                with self._as_rank(rank, self._ranks):
                    shares.append(list(islice(batches, self._accumulation)))
            count = min(map(len, shares))
            for share in shares:
                yield from share[:count]
            if count < self._accumulation:
                return

    @staticmethod
    def _read(combined: Any) -> Iterator[Any]:
        try:
            yield from (batch for batch, _, _ in combined)
        finally:
            combined.reset()  # This ends the loaders' processes.

    def _select(self, rank: int) -> Any:
        first = self._made[0]
        combined = copy.copy(self._made[rank % len(self._made)])
        combined.limits = first.limits
        pairs = zip(combined.flattened, first.flattened, strict=True)
        combined.flattened = [self._copy_loader(own, model, rank) for own, model in pairs]
        return combined

    def _copy_loader(self, loader: Any, first: Any, rank: int) -> Any:
        """Return a loader that can run beside those of the other ranks. ``first`` is rank 0's."""
        if not isinstance(loader, DataLoader):
            return loader
        other = copy.copy(loader)
        attributes = vars(other)
        attributes["_iterator"] = None
        if isinstance(seeding := first.worker_init_fn, partial) and "rank" in seeding.keywords:
            is_lightnings = seeding.func.__name__ == "pl_worker_init_function"
            if is_lightnings:
                attributes["worker_init_fn"] = partial(seeding, rank=rank)
        if loader is first and isinstance(loader.dataset, IterableDataset):
            dataset = _copy_stream(loader.dataset) if rank else loader.dataset
            attributes["dataset"] = _assign_rank(dataset, rank)
        elif loader is first:
            sampler = _find_index_sampler(loader)
            sampler = _assign_rank(copy_sampler(sampler, loader.dataset) if rank else sampler, rank)
            attributes["sampler" if loader.batch_sampler is None else "batch_sampler"] = sampler
        _set_epoch(getattr(other.batch_sampler, "sampler", other.sampler), self.epoch)
        return other


def _copy_stream(stream: Any) -> Any:
    """Copy a stream with its generators, but not its data."""
    other = copy.copy(stream)
    generators = {k: v for k, v in vars(stream).items() if isinstance(v, GENERATORS)}
    vars(other).update(copy.deepcopy(generators))
    return other
