"""The samples of each step, as a framework would choose them under torchrun.

With a held global batch, a step has one share for each *rank* of the DDP run that it equals, whichever
workers train them. The framework's own samplers make those shares, so an epoch's end is padded or cut
as under DDP.
"""

from __future__ import annotations

import copy
import logging
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Any, Protocol

import torch
from torch.utils.data import BatchSampler, DataLoader, Sampler

from shoal._support import trees
from shoal.data.isolation import run_isolated
from shoal.data.loaders import count_ranks
from shoal.data.randomness import GlobalRandomState, SampleRandomness
from shoal.errors import UsageError
from shoal.frameworks.start import read_start_rank
from shoal.integrations.shared.rank_generators import EpochGenerators, RankGenerators, State
from shoal.integrations.shared.rank_samplers import (
    RankSamplers,
    are_equal,
    assign_rank,
    list_layers,
)

_log = logging.getLogger(__name__)

Batches = list[Any]


@dataclass(frozen=True)
class SampleOrder:
    """What decides a run's order, with the loader and the ranks' generators. A run keeps its first one.

    Attributes:
        seed: the seed of the framework's shuffle.
        ranks: those between which the framework divides the samples, or None to read each sample once.
    """

    seed: int
    ranks: int | None = None


class FrameworkOrder(Protocol):
    """Makes a training loader that has the framework's order.

    Attributes:
        generators: the ranks' global generators. The run starts and stores them.
        loaded_states: those generators after each rank's loader was made, or none if one serves all ranks.
    """

    generators: RankGenerators
    loaded_states: list[State]

    @property
    def seed(self) -> int | None:
        """The seed that the framework would shuffle with in this process. None if it keeps the order."""
        ...

    def arrange(self, order: SampleOrder, accumulation: int) -> DataLoader[Any]:
        """Return a loader of all ranks' batches. With ``order.ranks``, it has :class:`RankBatches`."""
        ...


class Division:
    """How a framework gets a rank's batches from its sampler. By default they are all that it yields.

    Attributes:
        limit: the most batches that it takes, or None.
        can_be_split: whether other cuts of the ranks' orders would give the same steps.
        divides: whether the framework takes the ranks' shares itself, so that equal ones are its padding.
    """

    limit: int | None = None
    divides = False
    can_be_split = True

    def set_epoch(self, batches: Any, epoch: int) -> None:
        for sampler in (batches, getattr(batches, "sampler", None)):
            if callable(set_epoch := getattr(sampler, "set_epoch", None)):
                set_epoch(epoch)

    def count(self, batches: Any, rank: int) -> int:
        return len(batches)

    def take_share(self, batches: Batches, rank: int) -> Batches:
        return batches

    def open_generators(self, samplers: RankSamplers, found: EpochGenerators) -> EpochGenerators:
        """Return the generators with which the ranks draw, if they are not simply those ``found``."""
        return found


@dataclass(frozen=True)
class _Source:
    """What all copies of a :class:`RankBatches` share."""

    loader: DataLoader[Any]
    division: Division
    generators: RankGenerators


class RankBatches(Sampler[list[Any]]):
    """A batch sampler that yields, for each step, the batches of rank 0, then those of rank 1, and so on.

    Workers take consecutive batches of a step, so at the run's starting size each has its DDP rank's.

    Args:
        loader: rank 0's.
        accumulation: the batches of one rank in a full step.
    """

    def __init__(
        self,
        loader: DataLoader[Any],
        samplers: RankSamplers,
        division: Division,
        generators: RankGenerators,
        accumulation: int,
    ) -> None:
        self.rank_samplers = samplers
        self.ranks = samplers.ranks
        self.batch_size: int | None = getattr(samplers.samplers[0], "batch_size", None)
        self.epoch = 0
        self._source = _Source(loader, division, generators)
        self._accumulation = accumulation
        self._has_checked_shares = False
        if not division.divides:
            generators.separate_if(self._draw_alike)

    def _draw_alike(self) -> bool:
        self._begin_epoch(0)
        first, *others = self._run(self._list_batches, self._source.division.take_share)
        return all(are_equal(share, first) for share in others)

    def set_epoch(self, epoch: int) -> None:
        generators = self._source.generators
        # A run that starts from a framework's checkpoint has not drawn the earlier epochs.
        for earlier in range(generators.find_latest(epoch), epoch):
            self._begin_epoch(earlier)
            if not self._draws_from_generators():
                break
        self._begin_epoch(epoch)

    def __len__(self) -> int:
        count = self._source.division.count
        samplers = self.rank_samplers
        return self.ranks * min(
            samplers.count(rank, lambda batches, rank=rank: count(batches, rank))
            for rank in range(self.ranks)
        )

    def __iter__(self) -> Iterator[list[Any]]:
        shares = self._draw_shares()
        count = min(map(len, shares))  # DDP cannot train a batch for which another rank has none.
        for start in range(0, count, self._accumulation):
            for share in shares:
                yield from share[start : min(count, start + self._accumulation)]

    @property
    def can_be_split(self) -> bool:
        """Whether the batches are plain cuts of each rank's order, so that other cuts do as well."""
        are_plain = all(type(sampler) is BatchSampler for sampler in self.rank_samplers.samplers)
        return are_plain and self._source.division.can_be_split

    @property
    def has_shared_generators(self) -> bool:
        return bool(self.rank_samplers.list_shared_generators())

    def list_indices(self) -> list[Any]:
        """Return an epoch's indices: those of every rank's first batch, then of the second, and so on."""
        passes = list(zip(*self._draw_shares(), strict=False))
        if any(len(batch) != self.batch_size for batches in passes[:-1] for batch in batches):
            raise UsageError("split:N needs batches of one size. Omit --batch-policy.")
        return [index for batches in passes for batch in batches for index in batch]

    def _run(self, use: Callable[[Any], Any], *select: Callable[[Any, int], Any]) -> list[Any]:
        source, samplers = self._source, self.rank_samplers
        if source.generators.is_empty:  # The ranks start from shoal's seeds for this epoch.
            found = EpochGenerators([GlobalRandomState()] * self.ranks)
        else:
            found = source.generators.open(self.epoch)
        generators = source.division.open_generators(samplers, found)
        results = samplers.run(use, generators, *select, ignores_rank=source.division.divides)
        if source.generators.is_empty and generators.states:
            generators.states[0].restore()
        return results

    def _begin_epoch(self, epoch: int) -> None:
        self.epoch = epoch
        layers = (one for sampler in self.rank_samplers.samplers for one in list_layers(sampler))
        if any(hasattr(layer, "set_epoch") for layer in layers):
            self._run(lambda batches: self._source.division.set_epoch(batches, epoch))

    def _draws_from_generators(self) -> bool:
        """Draw an epoch, and return whether a sampler has used the global generators."""
        generators, epoch = self._source.generators, self.epoch
        self._draw_shares()
        start, end = generators.open(epoch), generators.open(epoch + 1)
        with start.using(0):  # The loader's own draw does not count.
            self._draw_base_seed(iter, ())
        is_used = start.states[0] != end.states[0]
        for each in (epoch, epoch + 1):
            generators.close(each, continues=False)
        return is_used

    @property
    def _has_base_seed(self) -> bool:
        """Whether this epoch starts a new iterator of the loader, which draws a seed for its processes."""
        is_kept = self.epoch and self._source.loader.persistent_workers
        return not (is_kept or self._source.generators.is_empty)

    def _draw_base_seed(self, start: Callable[[Any], Iterator[Any]], batches: Any) -> Iterator[Any]:
        """Start a pass with the draws that a ``DataLoader`` makes, in their order.

        Its iterator starts the sampler and then draws a seed. With processes, it starts the sampler again.
        """
        loader = self._source.loader
        iterator = start(batches)
        if self._has_base_seed and loader.generator is None:
            torch.empty((), dtype=torch.int64).random_()
        return start(batches) if self._has_base_seed and loader.num_workers else iterator

    def _list_batches(self, batches: Any) -> Batches:
        drawn = islice(self._draw_base_seed(iter, batches), self._source.division.limit)
        if type(batches) is BatchSampler:
            return list(drawn)
        return [list(batch) for batch in drawn]  # It may reuse its list.

    def _draw_shares(self) -> list[Batches]:
        """Return each rank's batches of this epoch."""
        source = self._source
        if self._has_base_seed and source.loader.generator is not None:
            # The reader has advanced rank 0's, which those of the ranks that equal it are copied from.
            for generator in self.rank_samplers.list_own(source.loader.generator):
                torch.empty((), dtype=torch.int64).random_(generator=generator)
        shares = self._run(self._list_batches, source.division.take_share)
        source.generators.close(self.epoch, continues=True)
        first, *others = shares
        can_differ = others and sum(map(len, first[:2])) > 1 and not source.division.divides
        if can_differ and all(are_equal(share, first) for share in others):
            self._report_equal_shares(first[0][0] if first[0] else None)
        return shares

    def _report_equal_shares(self, index: Any) -> None:
        samplers = self.rank_samplers
        layers = list_layers(samplers.samplers[0])
        name = type(layers[-1] if layers else samplers.samplers[0]).__name__
        if not (samplers.has_own_shares or self._needs_rank()):
            raise UsageError(
                f"The sampler {name} fixed its share when it was created or in a call of the script's, so "
                "shoal cannot get the other ranks' indices. Take the share in its __iter__ or set_epoch, "
                "or create it where the trainer asks for its loader."
            )
        if self._has_checked_shares:
            return
        self._has_checked_shares = True
        has_rank = any(count_ranks(layer) > 1 for layer in layers)
        if not has_rank and read_start_rank() == 0 and self._is_decided_by(index):
            _log.warning(
                "All %d ranks draw the same batches from the sampler %s, so each step trains its samples "
                "%d times. Use a DistributedSampler, or give each rank's sampler another seed.",
                self.ranks,
                name,
                self.ranks,
            )

    def _needs_rank(self) -> bool:
        """Whether a pass computes with its rank. Equal shares are then intended."""
        samplers = self.rank_samplers

        def draw(rank: Any) -> Batches:
            with samplers.as_rank(0), SampleRandomness(0, 0) as randomness:
                randomness.at(0)
                batches = assign_rank(samplers.copy_first(), rank)
                self._source.division.set_epoch(batches, self.epoch)
                return self._list_batches(batches)

        usual = draw(0)
        try:
            return not are_equal(draw(object()), usual)
        except Exception:
            return True

    def _is_decided_by(self, index: Any) -> bool:
        """Whether an index is known to give the same sample on each rank. A data set may draw its own."""
        dataset = self._source.loader.dataset

        def read_sample(rank: int) -> int:
            with self.rank_samplers.as_rank(rank), SampleRandomness(rank, 0) as randomness:
                randomness.at(0)
                return trees.checksum(dataset[index])

        def compare() -> bytes:
            return bytes([read_sample(0) == read_sample(1)])

        return run_isolated(compare, timeout_seconds=10) == bytes([True])


class _RankIndices(Sampler[Any]):
    """The samples of :class:`RankBatches`, for a run that cuts them into batches itself."""

    def __init__(self, batches: RankBatches) -> None:
        self.batch_sampler = batches
        self.epoch = 0

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch
        self.batch_sampler.set_epoch(epoch)

    def __iter__(self) -> Iterator[Any]:
        return iter(self.batch_sampler.list_indices())


def can_split(loader: DataLoader[Any]) -> bool:
    """Whether a loader of all ranks' batches works under ``split:N``."""
    return isinstance(loader.batch_sampler, RankBatches) and loader.batch_sampler.can_be_split


def undo_batching(loader: DataLoader[Any]) -> DataLoader[Any]:
    """Return a loader with the same order whose batches can be split, or else ``loader``."""
    if not can_split(loader):
        return loader
    batches: Any = loader.batch_sampler
    indices = _RankIndices(batches)
    return replace_batch_sampler(loader, BatchSampler(indices, batches.batch_size, drop_last=False))


def replace_batch_sampler(loader: DataLoader[Any], batches: Any) -> DataLoader[Any]:
    """Return a copy of a loader, of the same class, that reads these batches."""
    other = copy.copy(loader)
    # DataLoader refuses these assignments.
    vars(other).update(batch_sampler=batches, sampler=getattr(batches, "sampler", loader.sampler))
    if isinstance(batches, RankBatches):
        vars(other).update(batch_size=None, drop_last=False)
    return other
