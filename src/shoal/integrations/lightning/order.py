"""Lightning's training loaders, in the order that they have under DDP.

DDP gives every training loader a ``DistributedSampler`` that shuffles, also a sequential one. A single
device leaves the loader as it is.
"""

from __future__ import annotations

import copy
import math
import os
from collections.abc import Callable, Generator, Iterator, Sequence, Sized
from contextlib import ExitStack, closing
from functools import partial
from itertools import islice
from typing import Any

import torch
from torch.utils.data import (
    BatchSampler,
    ConcatDataset,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
)

from shoal._support.trees import checksum
from shoal.data.fingerprint import fingerprint_dataset
from shoal.data.isolation import run_isolated
from shoal.data.loaders import GENERATORS, count_ranks, is_permutation
from shoal.data.randomness import GlobalRandomState
from shoal.data.streams import JoinedStreams
from shoal.integrations.lightning.package import (
    CombinedLoader,
    DistributedSamplerWrapper,
    RunningStage,
    _resolve_overfit_batches,
    _update_dataloader,
)
from shoal.integrations.lightning.set_epoch import EpochCalls, repeat_calls
from shoal.integrations.shared.loaders import count_batches
from shoal.integrations.shared.rank_generators import (
    EpochGenerators,
    RankGenerators,
    State,
    read_state,
)
from shoal.integrations.shared.rank_samplers import AsRank, RankSamplers, assign_rank, list_layers
from shoal.integrations.shared.sample_order import (
    Batches,
    Division,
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

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle as the sampler that DDP has here, so that a loader loads without shoal."""
        kind = DistributedSampler if self.sampler is None else DistributedSamplerWrapper
        arguments = self.dataset, self.num_replicas, self.rank, self.shuffle, self.seed
        return kind, arguments, {"epoch": self.epoch}

    def __copy__(self) -> _InjectedSampler:
        other = object.__new__(_InjectedSampler)
        vars(other).update(vars(self))
        return other

    def __deepcopy__(self, memo: dict[int, Any]) -> _InjectedSampler:
        memo[id(self)] = other = copy.copy(self)
        vars(other).update(copy.deepcopy(vars(self), memo))
        return other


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


def _find_index_sampler(loader: DataLoader[Any]) -> Any:
    return loader.sampler if loader.batch_sampler is None else loader.batch_sampler


def _combine(loaders: Any) -> Any:
    """Return a ``CombinedLoader`` that can be changed without changing the script's."""
    is_combined = isinstance(loaders, CombinedLoader)
    return copy.copy(loaders) if is_combined else CombinedLoader(loaders, "max_size_cycle")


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
        self.generators = RankGenerators()
        self.loaded_states: list[State] = []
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
        self._samplers: list[RankSamplers | None] = []
        self._epoch_calls: list[EpochCalls] = []
        self.seed = _read_seed()
        self.generators = RankGenerators()
        self.loaded_states: list[State] = []

    def load(self, call_hook: CallHook) -> Any:
        """Return the hook's loaders for rank 0, which runs last, so that the script keeps its objects."""
        owner = self._trainer.fit_loop._data_source.instance
        attributes: dict[str, Any] = getattr(owner, "__dict__", {})
        before, random_state = dict(attributes), GlobalRandomState()
        self._others = []
        self._samplers = []
        self.loaded_states = []
        rank = self._ranks - 1
        loaders, has_read = call_hook(rank, self._ranks)
        while has_read and rank:
            self.loaded_states.insert(0, read_state())
            self._others.insert(0, self._prepare_all(loaders, rank))
            attributes.clear()  # Under DDP, each rank's hook starts from the same state.
            attributes.update(before)
            random_state.restore()
            rank -= 1
            loaders, _ = call_hook(rank, self._ranks)
        if self._others:
            self.loaded_states.insert(0, read_state())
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
        if loader.batch_sampler is None:
            # Lightning would create it again, and a subclass may then batch what its sampler has batched.
            loader = copy.copy(loader)
            vars(loader)["sampler"] = sampler
            return loader
        return _update_dataloader(loader, sampler, RunningStage.TRAINING)

    def arrange(self, order: SampleOrder, accumulation: int) -> DataLoader[Any]:
        first = self._trainer.fit_loop.last_fetcher.combined_loader
        made = [first, *self._others]
        if not self._samplers:  # They keep their state if a stored order arranges them again.
            columns = zip(*(combined.flattened for combined in made), strict=True)
            # Lightning tells the sampler inside a batch sampler, and not that one itself.
            has_batches = (
                getattr(one, "batch_sampler", None) is not None for one in first.flattened
            )
            self._epoch_calls = [EpochCalls(depth=int(has)) for has in has_batches]
            self._samplers = [*map(self._create_samplers, columns, self._epoch_calls)]
        for loader in filter(_is_map_style, first.flattened):
            for layer in list_layers(_find_index_sampler(loader)):
                if isinstance(layer, _InjectedSampler):
                    layer.seed = order.seed
        loaders = [combined.iterables for combined in made]
        samplers = self._samplers[0]
        if samplers is None or getattr(loaders[0], "batch_sampler", None) is None:
            length = self._trainer.fit_loop.loaded_batches
            passes = _RankPasses(
                made, self._samplers, self._epoch_calls, self._ranks, self._as_rank, self.generators
            )
            stream = _StepStream(passes, accumulation, length)
            return DataLoader(stream, batch_size=None, collate_fn=_unchanged)
        dataset, offsets = _join_datasets([loader.dataset for loader in loaders])
        division = _LightningDivision(
            first.limits[0], offsets, self.generators, self._epoch_calls[0]
        )
        batches = RankBatches(loaders[0], samplers, division, self.generators, accumulation)
        # A step is a number of batches, even if a reload changes their size.
        self._batch_size = self._batch_size or batches.batch_size or self._estimate_size(loaders[0])
        batches.batch_size = self._batch_size
        arranged = replace_batch_sampler(loaders[0], batches)
        vars(arranged)["dataset"] = dataset
        return arranged

    def _create_samplers(self, loaders: Sequence[Any], calls: EpochCalls) -> RankSamplers | None:
        """Return the ranks' samplers of one loader, or None if it has none."""
        first = loaders[0]
        if not _is_map_style(first):
            return None
        made = [_find_index_sampler(loader) for loader in loaders]
        samplers = RankSamplers(made, self._ranks, first.dataset, self._as_rank)
        calls.postpone(samplers)
        if isinstance(first.sampler, _InjectedSampler):
            calls.postpone(samplers, inward=1)
        if first.batch_sampler is not None:
            repeat_calls(samplers, self.generators)
        return samplers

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


class _LightningDivision(Division):
    """A rank takes the first ``limit`` batches of its sampler.

    Args:
        offsets: added to each rank's indices. Empty if all have the same data set.
    """

    def __init__(
        self, limit: float, offsets: Sequence[int], generators: RankGenerators, calls: EpochCalls
    ) -> None:
        self._calls = calls
        self.limit = None if limit == math.inf else int(limit)
        self._offsets = offsets
        self._generators = generators

    def set_epoch(self, batches: Any, epoch: int) -> None:
        self._calls.make(batches, epoch)

    def count(self, batches: Any, rank: int) -> int:
        if self.limit is None:
            raise TypeError("The batch sampler has no length.")
        return min(self.limit, len(batches))

    def take_share(self, batches: Batches, rank: int) -> Batches:
        if not self._offsets:
            return batches
        return [[self._offsets[rank] + index for index in batch] for batch in batches]

    def open_generators(self, samplers: RankSamplers, found: EpochGenerators) -> EpochGenerators:
        """A run that 0.7 began keeps its rule: with torch's own samplers, the ranks draw in turn."""
        if not self._generators.is_empty:
            return found
        layers = list_layers(samplers.samplers[0])
        is_torchs = all(type(layer).__module__.startswith("torch.") for layer in layers)
        return EpochGenerators([]) if is_torchs else found


class _RankPasses:
    """Each rank's pass over a stream or over several loaders, whose batches have no indices.

    Args:
        made: each rank's ``CombinedLoader``, or one that is copied for the other ranks in each epoch.
        samplers, calls: the ranks' samplers of each of its loaders, and their calls of ``set_epoch``.
    """

    def __init__(
        self,
        made: Sequence[Any],
        samplers: Sequence[RankSamplers | None],
        calls: Sequence[EpochCalls],
        ranks: int,
        as_rank: AsRank,
        generators: RankGenerators,
    ) -> None:
        self.ranks = ranks
        self._made = made
        self._samplers = samplers
        self._calls = calls
        self._as_rank = as_rank
        self._generators = generators
        generators.separate_if(self._draw_alike)

    @property
    def may_remember(self) -> bool:
        """Whether a pass may continue an earlier one, as a slice of an endless iterator does."""
        return any(map(_is_kept_stream, self._made[0].flattened))

    def _draw_alike(self) -> bool:
        """Whether some loader gives all ranks the same first batches."""
        shares = next(self.read(0, 2))
        by_loader = (zip(*map(self._list_parts, share), strict=True) for share in shares)
        return any(len(set(map(checksum, ranks))) == 1 for ranks in zip(*by_loader, strict=True))

    def _list_parts(self, batch: Any) -> list[Any]:
        is_single = len(self._made[0].flattened) == 1
        return [batch] if is_single else list(batch.values() if isinstance(batch, dict) else batch)

    def read(self, epoch: int, count: int) -> Generator[list[Batches]]:
        """Yield the next ``count`` batches of each rank, without end."""
        generators = EpochGenerators([])  # In a run that 0.7 began, the ranks draw in turn.
        if not self._generators.is_empty:
            generators = self._generators.open(epoch)
            # A worker may read beyond the run's last step, so the next epoch cannot continue from here.
            self._generators.close(epoch, continues=False)
        for samplers, calls in zip(self._samplers, self._calls, strict=True):
            if samplers is not None:
                samplers.run(partial(calls.make, epoch=epoch), generators)
        with ExitStack() as stack:
            own = [
                None if one is None else stack.enter_context(one.using_all())
                for one in self._samplers
            ]
            passes = [self._read(self._select(rank, own)) for rank in range(self.ranks)]
            while True:
                shares = []
                for rank, batches in enumerate(passes):
                    with self._as_rank(rank, self.ranks), generators.using(rank):
                        shares.append(list(islice(batches, count)))
                yield shares

    @staticmethod
    def _read(combined: Any) -> Iterator[Any]:
        try:
            yield from (batch for batch, _, _ in combined)
        finally:
            combined.reset()  # This ends the loaders' processes.

    def _select(self, rank: int, samplers: Sequence[Sequence[Any] | None]) -> Any:
        first = self._made[0]
        combined = copy.copy(self._made[rank % len(self._made)])
        combined.limits = first.limits
        rows = zip(combined.flattened, first.flattened, samplers, strict=True)
        combined.flattened = [_copy_loader(*row, rank) for row in rows]
        return combined


class _StepStream(JoinedStreams):
    """The batches of :class:`_RankPasses`, in the order of :class:`RankBatches`.

    Args:
        length: the batches of one rank.
    """

    def __init__(self, passes: _RankPasses, accumulation: int, length: float) -> None:
        self._passes = passes
        self._accumulation = accumulation
        self._length = length
        self.epoch = 0
        self.may_remember_passes = passes.may_remember

    def continues_passes(self) -> bool:
        """Begin the first epoch twice, in a fork."""

        def begins_elsewhere() -> bytes:
            first, second = (checksum(next(self._passes.read(0, 1))) for _ in range(2))
            return bytes([first != second])

        return run_isolated(begins_elsewhere, timeout_seconds=120) == b"\1"

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __len__(self) -> int:
        if self._length == math.inf:
            raise TypeError("The stream has no length.")
        return self._passes.ranks * int(self._length)

    def __iter__(self) -> Iterator[Any]:
        with closing(self._passes.read(self.epoch, self._accumulation)) as steps:
            for shares in steps:
                count = min(map(len, shares))
                for share in shares:
                    yield from share[:count]
                if count < self._accumulation:
                    return


def _copy_loader(loader: Any, first: Any, samplers: Sequence[Any] | None, rank: int) -> Any:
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
    if samplers is not None:
        attributes["sampler" if loader.batch_sampler is None else "batch_sampler"] = samplers[rank]
    elif loader is first:
        dataset = _copy_stream(loader.dataset) if rank else loader.dataset
        attributes["dataset"] = assign_rank(dataset, rank)
    return other


def _is_kept_stream(loader: Any) -> bool:
    """Whether this process reads a stream that is not told the epoch."""
    if not isinstance(loader, DataLoader):
        return not (isinstance(loader, Sequence) or hasattr(loader, "set_epoch"))
    is_local_stream = isinstance(loader.dataset, IterableDataset) and not loader.num_workers
    return is_local_stream and not hasattr(loader.dataset, "set_epoch")


def _copy_stream(stream: Any) -> Any:
    """Copy a stream with its generators, but not its data."""
    other = copy.copy(stream)
    generators = {k: v for k, v in vars(stream).items() if isinstance(v, GENERATORS)}
    vars(other).update(copy.deepcopy(generators))
    return other
