"""A ``Trainer``'s training loader, in the order that it has under torchrun."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any

import torch
from accelerate.data_loader import BatchSamplerShard, SeedableRandomSampler
from torch.utils.data import BatchSampler, DataLoader, IterableDataset, RandomSampler

from shoal._support.worker_env import worker_env
from shoal.data.fingerprint import fingerprint_dataset
from shoal.integrations.shared.attributes import patching
from shoal.integrations.shared.refusals import refuse
from shoal.integrations.shared.sample_order import (
    AsRank,
    RankBatches,
    SampleOrder,
    acting_as_rank,
    replace_batch_sampler,
)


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
        self._is_prepared = False
        # A ported script sees its real rank, and has been told not to take a share.
        with self._as_rank(0, 1) if worker_env.is_adapted else nullcontext():
            self.loader = self._load_unprepared()
        data_seed = trainer.accelerator.dataloader_config.data_seed
        self.seed: int = torch.initial_seed() if data_seed is None else data_seed

    @property
    def has_indexed_batches(self) -> bool:
        loader = self.loader
        is_map_style = isinstance(loader, DataLoader) and not isinstance(
            loader.dataset, IterableDataset
        )
        return is_map_style and loader.batch_sampler is not None

    def arrange(self, order: SampleOrder, accumulation: int) -> DataLoader[Any]:
        if self._is_prepared:
            batches = self._seed_batches(order.seed)
            if order.ranks is not None:
                is_padded = self._trainer.accelerator.even_batches
                batches = _DividedBatches(
                    batches, order.ranks, accumulation, self._as_rank, is_padded=is_padded
                )
        elif order.ranks is not None:
            batches = RankBatches(
                self._list_rank_samplers(order.ranks), accumulation, self._as_rank
            )
        elif worker_env.is_adapted and type(self.loader.batch_sampler) is not BatchSampler:
            batches = RankBatches([self.loader.batch_sampler], accumulation, self._as_rank)
        else:
            return self.loader
        return replace_batch_sampler(self.loader, batches)

    def _load_unprepared(self) -> Any:
        def skip_preparing(loader: Any, **_: Any) -> Any:
            self._is_prepared = True
            return loader

        with patching(self._trainer.accelerator, prepare_data_loader=skip_preparing):
            return self._load()

    @contextmanager
    def _as_rank(self, rank: int, size: int) -> Iterator[None]:
        state = self._trainer.args.distributed_state
        with (
            acting_as_rank(rank, size),
            patching(state, process_index=rank, num_processes=size),
            patching(self._trainer.accelerator, _rank=rank, processes=size),
        ):
            yield

    def _seed_batches(self, seed: int) -> Any:
        """Return the batch sampler with Accelerate's seeded shuffle in place of torch's."""
        batches: Any = self.loader.batch_sampler
        sampler = getattr(batches, "sampler", None)
        if isinstance(sampler, RandomSampler) and self._trainer.accelerator.use_seedable_sampler:
            batches = copy.copy(batches)
            batches.sampler = SeedableRandomSampler(
                sampler.data_source, sampler.replacement, sampler.num_samples, data_seed=seed
            )
        return batches

    def _list_rank_samplers(self, ranks: int) -> list[Any]:
        """Let the trainer make each rank's loader. They may differ only in their samplers."""
        fingerprint = partial(fingerprint_dataset, reads_samples=True)
        whole = self.loader.dataset
        samplers = []
        for rank in range(ranks):
            with self._as_rank(rank, ranks):
                loader = self._load_unprepared()
            is_share = loader.dataset is not whole and fingerprint(loader.dataset) != fingerprint(
                whole
            )
            name = "a get_train_dataloader() that gives each rank another data set"
            refuse({name: (is_share, "Divide the samples with a sampler.")})
            samplers.append(loader.batch_sampler)
        return samplers


class _DrawnBatches(list[Any]):
    """One pass of a batch sampler, with the attributes that ``BatchSamplerShard`` reads."""

    batch_size: int | None
    drop_last: bool


class _DividedBatches(RankBatches):
    """Runs a batch sampler once per epoch, and lets Accelerate divide its batches between the ranks."""

    def __init__(
        self, batches: Any, ranks: int, accumulation: int, as_rank: AsRank, *, is_padded: bool
    ) -> None:
        super().__init__([batches], accumulation, as_rank)
        self.ranks = ranks
        self._is_padded = is_padded

    @property
    def can_be_split(self) -> bool:
        return super().can_be_split and (self._is_padded or self.samplers[0].drop_last)

    def _take_share(self, batches: Any, rank: int) -> BatchSamplerShard:
        return BatchSamplerShard(batches, self.ranks, rank, even_batches=self._is_padded)

    def _count_batches(self, rank: int) -> int:
        with self._as_rank(0, self.ranks):
            return len(self._take_share(self.samplers[0], rank))

    def _draw_shares(self) -> list[list[Any]]:
        (sampler,) = self.samplers
        with self._as_rank(0, self.ranks):
            batches = list(sampler)
        # The ranks take full batches in turn. Accelerate has to see only the last ones, and the first
        # one of each rank, with which it pads them.
        ranks = self.ranks
        end = (len(batches) // ranks - 1) * ranks
        if end < ranks or any(len(batch) != self.batch_size for batch in batches[:end]):
            return [self._list_share(batches, rank) for rank in range(ranks)]
        edges = batches[:ranks] + batches[end:]
        return [
            batches[rank:end:ranks] + self._list_share(edges, rank)[1:] for rank in range(ranks)
        ]

    def _list_share(self, batches: list[Any], rank: int) -> list[Any]:
        # Accelerate pads the last batch in place.
        drawn = _DrawnBatches([*batches[:-1], *map(list, batches[-1:])])
        drawn.batch_size = self.batch_size
        drawn.drop_last = getattr(self.samplers[0], "drop_last", False)
        return list(self._take_share(drawn, rank))
