"""A ``Trainer``'s training loader, in the order that it has under torchrun."""

from __future__ import annotations

import copy
from collections.abc import Callable, Generator, Iterator, Sized
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from accelerate.data_loader import BatchSamplerShard, SeedableRandomSampler
from torch.utils.data import BatchSampler, DataLoader, IterableDataset, RandomSampler

from shoal._support.worker_env import worker_env
from shoal.data.fingerprint import fingerprint_dataset
from shoal.data.randomness import GlobalRandomState
from shoal.frameworks.attributes import patching
from shoal.frameworks.start import count_start_workers
from shoal.integrations.shared.rank_generators import (
    EpochGenerators,
    RankGenerators,
    State,
    read_state,
)
from shoal.integrations.shared.rank_samplers import (
    RankSamplers,
    acting_as_rank,
    are_samplers_equal,
)
from shoal.integrations.shared.refusals import refuse
from shoal.integrations.shared.sample_order import (
    Batches,
    Division,
    RankBatches,
    SampleOrder,
    replace_batch_sampler,
)


@dataclass(frozen=True)
class _Loaded:
    """One rank's loader.

    Attributes:
        is_prepared: whether it went through ``accelerator.prepare``, which seeds its shuffle.
        is_divided: whether Accelerate would also take the rank's share of its batches.
        state: the global generators afterwards.
    """

    loader: Any
    is_prepared: bool
    is_divided: bool
    state: State


class TrainerOrder:
    """Asks a trainer for its loader, and arranges the batches as its ranks would read them.

    Most trainers give a loader of all samples to ``accelerator.prepare``, which seeds and divides it.
    One that does not, as in ms-swift, takes its rank's share itself.

    Attributes:
        loader: all samples, as the trainer has given them.
    """

    def __init__(self, trainer: Any, load: Callable[[], Any]) -> None:
        self._trainer = trainer
        self._load = load
        self.generators = RankGenerators()
        self.loaded_states: list[State] = []
        if worker_env.is_adapted:
            self._ranks = self._load_ranks(count_start_workers())
        else:  # A ported script sees its real rank, and has been told not to take a share.
            self._whole = self._load_unprepared(0, 1)
            self._ranks = [self._whole]
        self.loader = self._whole.loader
        data_seed = trainer.accelerator.dataloader_config.data_seed
        self.seed: int = torch.initial_seed() if data_seed is None else data_seed

    @property
    def has_indexed_batches(self) -> bool:
        return _has_indexed_batches(self.loader)

    def count_remainder(self, ranks: int) -> int:
        """Return the ``remainder`` of Accelerate's loader: the samples after the ranks' last full batches.

        It is 0 where Accelerate has none.
        """
        first = self._ranks[0]
        if not (first.is_prepared and _has_indexed_batches(first.loader)) or first.loader.drop_last:
            return 0
        dataset, size = (
            first.loader.dataset,
            getattr(first.loader.batch_sampler, "batch_size", None),
        )
        if not (size and isinstance(dataset, Sized)):
            return 0
        samples = getattr(dataset, "total_dataset_length", len(dataset))
        return samples % (size * ranks if first.is_divided else size)

    def arrange(self, order: SampleOrder, accumulation: int) -> DataLoader[Any]:
        whole = self._whole
        if order.ranks is not None:
            batches = self._arrange_ranks(order, order.ranks, accumulation)
        elif whole.is_prepared:
            batches = self._seed_batches(whole, order.seed)
        elif worker_env.is_adapted and type(self.loader.batch_sampler) is not BatchSampler:
            own = RankSamplers([self.loader.batch_sampler], 1, self.loader.dataset, self._as_rank)
            batches = RankBatches(self.loader, own, Division(), self.generators, accumulation)
        else:
            return self.loader
        return replace_batch_sampler(self.loader, batches)

    def _arrange_ranks(self, order: SampleOrder, ranks: int, accumulation: int) -> RankBatches:
        whole, first = self.loader.dataset, self._ranks[0]
        is_share = not all(_is_same_data(one.loader.dataset, whole) for one in self._ranks)
        name = "a get_train_dataloader() that gives each rank another data set"
        refuse({name: (is_share, "Divide the samples with a sampler.")})
        made = [self._seed_batches(one, order.seed) for one in self._ranks]
        samplers = RankSamplers(made, ranks, first.loader.dataset, self._as_rank)
        division = Division()
        if first.is_divided:
            division = _AccelerateDivision(self._trainer.accelerator, made[0], ranks)
        return RankBatches(first.loader, samplers, division, self.generators, accumulation)

    def _load_ranks(self, ranks: int) -> list[_Loaded]:
        """Return each rank's loader, or only rank 0's if the last rank's equals it.

        Each starts from the trainer's attributes and the generators as they are now, and rank 0's stay.
        """
        attributes, random_state = vars(self._trainer), GlobalRandomState()
        before = dict(attributes)

        def reset(values: dict[str, Any], state: GlobalRandomState) -> None:
            attributes.clear()
            attributes.update(values)
            state.restore()

        def load(rank: int, size: int) -> _Loaded:
            reset(before, random_state)
            with self._as_rank(rank, size):
                return self._load_unprepared(rank, size)

        last = load(ranks - 1, ranks)
        if ranks == 1:
            self._whole = last
            return [last]
        self._whole = first = load(0, ranks)
        kept = dict(attributes), GlobalRandomState()
        loaded = [first]
        is_indexed = _has_indexed_batches(first.loader)
        if is_indexed:
            is_whole = first.is_divided and _is_same_data(first.loader.dataset, last.loader.dataset)
        else:
            is_whole = first.is_prepared and first.loader.dataset is last.loader.dataset
        if is_indexed and not (is_whole and _are_equal(first, last)):
            loaded += [*(load(rank, ranks) for rank in range(1, ranks - 1)), last]
            self.loaded_states = [one.state for one in loaded]
        if not is_whole:
            self._whole = load(0, 1)
        if is_indexed:
            reset(*kept)
        return loaded

    def _load_unprepared(self, rank: int, size: int) -> _Loaded:
        """Call the trainer, and see what it makes of the loader that Accelerate would return."""
        prepared: list[Any] = []

        def prepare(loader: Any, **_: Any) -> Any:
            if size > 1 and _has_indexed_batches(loader):
                shard = BatchSamplerShard(loader.batch_sampler, size, rank)
                loader = replace_batch_sampler(loader, shard)
            prepared.append(loader)
            return loader

        with patching(self._trainer.accelerator, prepare_data_loader=prepare):
            loader = self._load()
        is_prepared = is_divided = bool(prepared) and isinstance(loader, DataLoader)
        if size > 1 and _has_indexed_batches(loader):
            shard: Any = loader.batch_sampler
            is_prepared = any(shard is getattr(one, "batch_sampler", None) for one in prepared)
            # A trainer whose sampler takes the rank's share sets Accelerate's number of ranks to 1.
            is_divided = is_prepared and shard.num_processes > 1
            if is_prepared:
                vars(loader)["batch_sampler"] = shard.batch_sampler
        return _Loaded(loader, is_prepared, is_divided, read_state())

    @contextmanager
    def _as_rank(self, rank: int, size: int) -> Iterator[None]:
        state = self._trainer.args.distributed_state
        with (
            acting_as_rank(rank, size),
            patching(state, process_index=rank, num_processes=size),
            patching(self._trainer.accelerator, _rank=rank, processes=size),
        ):
            yield

    def _seed_batches(self, loaded: _Loaded, seed: int) -> Any:
        """Return the batch sampler with Accelerate's seeded shuffle in place of torch's."""
        batches: Any = loaded.loader.batch_sampler
        sampler = getattr(batches, "sampler", None)
        accelerator = self._trainer.accelerator
        is_seeded = loaded.is_prepared and accelerator.use_seedable_sampler
        if not (is_seeded and isinstance(sampler, RandomSampler)):
            return batches
        arguments = sampler.data_source, sampler.replacement, sampler.num_samples
        batches = copy.copy(batches)
        batches.sampler = _SeededSampler(*arguments, data_seed=seed)
        if accelerator.dataloader_config.data_seed is None:
            batches.sampler.generators = self.generators
        return batches


class _SeededSampler(SeedableRandomSampler):
    """Without a ``data_seed``, each rank shuffles with the seed that the script has given torch there."""

    generators: RankGenerators | None = None

    def __iter__(self) -> Generator[int]:
        offset = 0 if self.generators is None else self.generators.read_seed_offset()
        with patching(self, initial_seed=(self.initial_seed + offset) % 2**64):
            yield from super().__iter__()


def _has_indexed_batches(loader: Any) -> bool:
    if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
        return False
    return loader.batch_sampler is not None


def _is_same_data(one: Any, other: Any) -> bool:
    return one is other or not fingerprint_dataset(one).find_difference(fingerprint_dataset(other))


def _are_equal(first: _Loaded, last: _Loaded) -> bool:
    one, other = first.loader, last.loader
    datasets = one.dataset, other.dataset
    has_equal_samplers = are_samplers_equal(one.batch_sampler, other.batch_sampler, datasets)
    return first.state == last.state and has_equal_samplers


class _DrawnBatches(list[Any]):
    """One pass of a batch sampler, with the attributes that ``BatchSamplerShard`` reads."""

    batch_size: int | None
    drop_last: bool


class _AccelerateDivision(Division):
    """Every rank draws all batches, and Accelerate takes its share of them."""

    divides = True

    def __init__(self, accelerator: Any, batches: Any, ranks: int) -> None:
        self._ranks = ranks
        self._is_padded: bool = accelerator.even_batches
        self._batch_size: int | None = getattr(batches, "batch_size", None)
        self._drops_last: bool = getattr(batches, "drop_last", False)
        has_generator = hasattr(getattr(batches, "sampler", None), "generator")
        self._is_synchronized = has_generator and not accelerator.use_seedable_sampler
        self.can_be_split = self._is_padded or self._drops_last

    def open_generators(self, samplers: RankSamplers, found: EpochGenerators) -> EpochGenerators:
        if self._is_synchronized:  # Accelerate gives all ranks the generator of rank 0.
            found.states[:] = found.states[:1] * self._ranks
        return found

    def count(self, batches: Any, rank: int) -> int:
        return len(self._shard(batches, rank))

    def take_share(self, batches: Batches, rank: int) -> Batches:
        # The ranks take full batches in turn. Accelerate has to see only the last ones, and the first
        # one of each rank, with which it pads them.
        ranks = self._ranks
        end = (len(batches) // ranks - 1) * ranks
        if end < ranks or set(map(len, batches[:end])) != {self._batch_size}:
            return self._list_share(batches, rank)
        edges = batches[:ranks] + batches[end:]
        return batches[rank:end:ranks] + self._list_share(edges, rank)[1:]

    def _shard(self, batches: Any, rank: int) -> BatchSamplerShard:
        return BatchSamplerShard(batches, self._ranks, rank, even_batches=self._is_padded)

    def _list_share(self, batches: Batches, rank: int) -> Batches:
        # Accelerate pads the last batch in place.
        drawn = _DrawnBatches([*batches[:-1], *map(list, batches[-1:])])
        drawn.batch_size = self._batch_size
        drawn.drop_last = self._drops_last
        return list(self._shard(drawn, rank))
