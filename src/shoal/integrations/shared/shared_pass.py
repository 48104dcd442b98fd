"""Divide the batches of a validation between the workers."""

from __future__ import annotations

import itertools
import zlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset

from shoal.data.randomness import GlobalRandomState, SampleRandomness
from shoal.integrations.shared.workers import Workers


class SharedPass:
    """One pass over a validation loader, in which each batch is evaluated by exactly one worker.

    Each worker takes a block of batches and then reports all that it has done. The batches that no
    report covers were lost with a worker, and the others divide them again.

    Args:
        is_seeded: whether a batch's random numbers follow from its index, and so not from the workers.

    Attributes:
        is_split: False if this worker has to evaluate the whole loader. That is so where it is alone,
            the model is sharded, the workers' batches differ, or there are fewer batches than workers.
        is_seeded: whether the batches are seeded, which needs a loader whose batches can be read singly.
        is_first: whether this is the first of the workers that share the pass.
        reports: every worker's results, in rank order, once :meth:`blocks` has ended.
    """

    def __init__(
        self, workers: Workers, loader: Any, limit: float | None = None, *, is_seeded: bool = False
    ) -> None:
        self._workers = workers
        self._loader = loader
        self._batches: list[list[int]] = []
        self._members = [workers.name]
        self._seed: int | None = None
        self.reports: list[Any] = []
        if (
            (workers.can_gather or is_seeded)
            and not workers.is_sharded
            and has_indexed_batches(loader)
        ):
            count = None if limit is None or limit == float("inf") else int(limit)
            self._batches = [list(b) for b in itertools.islice(loader.batch_sampler, count)]
            own = workers.name, zlib.crc32(repr(self._batches).encode()), _peek_seed()
            names, checksums, seeds = zip(*workers.gather(own), strict=True)
            if len(set(checksums)) == 1 and len(names) <= len(self._batches):
                self._members = list(names)
            if is_seeded:
                self._seed = seeds[0]
        self.is_split = len(self._members) > 1
        self.is_seeded = self._seed is not None
        self.samples = sum(map(len, self._batches))
        self.is_first = self._members[0] == workers.name

    def read_whole(self) -> Any:
        """Return the loader for a pass that is not split."""
        return self._loader if self._seed is None else self._select(range(len(self._batches)))

    def _select(self, indices: Sequence[int]) -> DataLoader[Any]:
        batches = [self._batches[index] for index in indices]
        if self._seed is None:
            return select_batches(self._loader, batches)
        loader = select_batches(self._loader, batches, _SeededLoader)
        loader.seed = self._seed
        loader.indices = indices
        return loader

    def blocks(self, report: Callable[[], Any]) -> Iterator[tuple[int, DataLoader[Any]]]:
        """Yield the first index and a loader for each run of consecutive batches that is this worker's.

        Args:
            report: returns this worker's results for all of its blocks so far.
        """
        if not self.is_split:
            yield 0, self.read_whole()
            self.reports = [report()]
            return
        name, done = self._workers.name, []
        missing, members = list(range(len(self._batches))), self._members
        while missing:
            place = members.index(name)
            start, stop = (i * len(missing) // len(members) for i in (place, place + 1))
            own = missing[start:stop]
            for _, run in itertools.groupby(enumerate(own), lambda pair: pair[1] - pair[0]):
                indices = [index for _, index in run]
                yield indices[0], self._select(indices)
            done += own
            parts = self._workers.gather((name, done, report()))
            members, covered, self.reports = map(list, zip(*parts, strict=True))
            missing = sorted(set(range(len(self._batches))).difference(*covered))


def _peek_seed() -> int:
    """Return torch's next draw without making it. A script that has just set a seed gets the same each time."""
    state = GlobalRandomState()
    seed = int(torch.randint(2**62, (), device="cpu"))
    state.restore()
    return seed


class _SeededLoader(DataLoader[Any]):
    """Seeds the global generators for each batch, and restores them at the end."""

    seed: int
    indices: Sequence[int]

    def __iter__(self) -> Any:
        state = GlobalRandomState()
        randomness = SampleRandomness(self.seed, 0)
        with torch.random.fork_rng(
            [torch.cuda.current_device()] if torch.cuda.is_initialized() else []
        ):
            batches = super().__iter__()
            for index in self.indices:
                randomness.at(index)
                if torch.cuda.is_initialized():
                    torch.cuda.manual_seed(torch.initial_seed())
                yield next(batches)
        state.restore()


def has_indexed_batches(loader: Any) -> bool:
    """Whether a loader's batches can be read singly, without code that a subclass has added."""
    is_plain = type(loader).__module__.startswith(("torch.", "torchdata.", "accelerate."))
    return (
        is_plain
        and isinstance(loader, DataLoader)
        and not isinstance(loader.dataset, IterableDataset)
        and loader.batch_sampler is not None
    )


def select_batches[LoaderT: DataLoader[Any]](
    loader: DataLoader[Any], batches: Sequence[list[int]], kind: type[LoaderT] = DataLoader
) -> LoaderT:
    """Return a loader with the same settings, for the given lists of sample indices."""
    return kind(
        loader.dataset,
        batch_sampler=batches,
        collate_fn=loader.collate_fn,
        num_workers=loader.num_workers,
        pin_memory=loader.pin_memory,
        worker_init_fn=loader.worker_init_fn,
        multiprocessing_context=loader.multiprocessing_context,
        prefetch_factor=loader.prefetch_factor,
        timeout=loader.timeout,
    )
