"""The samples of each step, as a framework would choose them under torchrun.

With a held global batch, a step has one share for each *rank* of the DDP run that it equals, whichever
workers train them. The framework's own samplers make those shares, so an epoch's end is padded or cut
as under DDP.
"""

from __future__ import annotations

import copy
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from typing import Any, Protocol

from torch.utils.data import BatchSampler, DataLoader, Sampler

from shoal._support.patches import Patch
from shoal.data.randomness import GlobalRandomState
from shoal.errors import UsageError
from shoal.fleet import default_group

_VARIABLES = Patch(
    "`RANK` and `WORLD_SIZE` in `os.environ`",
    active="Under `--adapt`, while a training loader is made or its sampler runs",
    purpose="Every worker draws the batches of all ranks.",
)

AsRank = Callable[[int, int], AbstractContextManager[object]]
"""Takes a rank and a number of ranks, which the framework then reports."""


@dataclass(frozen=True)
class SampleOrder:
    """What decides a run's order, apart from the loader. A run keeps the one that it began with.

    Attributes:
        seed: the seed of the framework's shuffle.
        ranks: those between which the framework divides the samples, or None to read each sample once.
    """

    seed: int
    ranks: int | None = None


class FrameworkOrder(Protocol):
    """Makes a training loader that has the framework's order."""

    @property
    def seed(self) -> int | None:
        """The seed that the framework would shuffle with in this process. None if it keeps the order."""
        ...

    def arrange(self, order: SampleOrder, accumulation: int) -> DataLoader[Any]:
        """Return a loader of all ranks' batches. With ``order.ranks``, it has :class:`RankBatches`."""
        ...


@contextmanager
def acting_as_rank(rank: int, size: int) -> Iterator[None]:
    """Make ``torch.distributed`` and torchrun's variables report another rank, without peers."""
    values = {"RANK": str(rank), "WORLD_SIZE": str(size)}
    before = {name: os.environ[name] for name in values if name in os.environ}
    os.environ.update({name: values[name] for name in before})
    undo = _VARIABLES.track(lambda: os.environ.update(before))
    try:
        with default_group.assuming_position(rank, size):
            yield
    finally:
        undo()


class RankBatches(Sampler[list[Any]]):
    """A batch sampler that yields, for each step, the batches of rank 0, then those of rank 1, and so on.

    Workers take consecutive batches of a step, so at the run's starting size each has its DDP rank's.

    Args:
        samplers: each rank's batch sampler.
        accumulation: the batches of one rank in a full step.
        as_rank: encloses each use of a rank's sampler, which may read its rank only then.
    """

    def __init__(
        self, samplers: Sequence[Any], accumulation: int, as_rank: AsRank = acting_as_rank
    ) -> None:
        self.samplers = list(samplers)
        self.ranks = len(samplers)
        self.batch_size: int | None = getattr(samplers[0], "batch_size", None)
        self.epoch = 0
        self._accumulation = accumulation
        self._as_rank = as_rank

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch
        for batches in self.samplers:
            for sampler in (batches, getattr(batches, "sampler", None)):
                if set_epoch := getattr(sampler, "set_epoch", None):
                    set_epoch(epoch)

    def __len__(self) -> int:
        return self.ranks * min(map(self._count_batches, range(self.ranks)))

    def __iter__(self) -> Iterator[list[Any]]:
        shares = self._draw_shares()
        count = min(map(len, shares))  # DDP cannot train a batch for which another rank has none.
        for start in range(0, count, self._accumulation):
            for share in shares:
                yield from share[start : min(count, start + self._accumulation)]

    @property
    def can_be_split(self) -> bool:
        """Whether the batches are plain cuts of each rank's order, so that other cuts do as well."""
        return all(type(sampler) is BatchSampler for sampler in self.samplers)

    def list_indices(self) -> list[Any]:
        """Return an epoch's indices: those of every rank's first batch, then of the second, and so on."""
        passes = list(zip(*self._draw_shares(), strict=False))
        if any(len(batch) != self.batch_size for batches in passes[:-1] for batch in batches):
            raise UsageError("split:N needs batches of one size. Omit --batch-policy.")
        return [index for batches in passes for batch in batches for index in batch]

    def _count_batches(self, rank: int) -> int:
        with self._as_rank(rank, self.ranks):
            return len(self.samplers[rank])

    def _draw_shares(self) -> list[list[Any]]:
        """Return each rank's batches of this epoch."""
        start = GlobalRandomState()
        shares = []
        for rank, sampler in enumerate(self.samplers):
            start.restore()  # The ranks of a DDP run start from equal generators.
            with self._as_rank(rank, self.ranks):
                shares.append(list(sampler))
        return shares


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
