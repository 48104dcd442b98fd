"""Read one pass over an ordinary ``DataLoader`` from any batch on, with the same result in any process."""

from __future__ import annotations

import copy
import itertools
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset, get_worker_info

from shoal._support.generators import GENERATORS, GLOBAL_GENERATORS, read_generator, write_generator
from shoal._support.trees import checksum
from shoal.data.randomness import SampleRandomness

# What the global generators are seeded for.
_INDICES, _BATCH = range(2)
# Seeding is slow, so a sampler draws this many batches at a time.
_BATCHES_PER_SEED = 256


class Task(NamedTuple):
    """A pass's seed, a batch's number, and its indices.

    Attributes:
        position: that of the first sample in the pass, if each sample is seeded by itself.
    """

    seed: int
    number: int
    indices: Any
    position: int | None = None


class PassReader:
    """Reads a loader's batches. The global generators are seeded for each one.

    Of a map-style data set, earlier batches are skipped by their indices. A stream, or a subclass with its
    own ``__iter__``, reads them again.

    Attributes:
        owners: the objects that decide the order: the samplers, or the stream.
        order_checksum: that of the latest pass's first indices.
    """

    def __init__(self, loader: Any) -> None:
        self._loader = loader
        self._iterate: Any = loader.__class__.__iter__
        self._is_stream = isinstance(loader.dataset, IterableDataset)
        inner = getattr(loader.batch_sampler, "sampler", None)
        owners = (
            [loader.dataset] if self._is_stream else [loader.batch_sampler, inner, loader.sampler]
        )
        self.owners = list(
            {id(each): each for each in owners if hasattr(each, "__dict__")}.values()
        )
        values = [loader.generator, *(v for owner in self.owners for v in vars(owner).values())]
        own = (v for v in values if type(v) in GENERATORS and v not in GLOBAL_GENERATORS)
        self.generators = list(dict.fromkeys(own))
        # Drawing ahead would leave the sampler's own generator in another state than torch does.
        self._batches_per_seed = 1 if self.generators else _BATCHES_PER_SEED
        self.order_checksum = 0
        self._tasks = _Tasks()
        self._process_seeds = torch.Generator()
        self._task_loader: DataLoader[Any] | None = None

    @property
    def is_outdated(self) -> bool:
        """Whether the batches of the last :meth:`read` are no longer this worker's."""
        return False

    def read_numbers(self) -> list[dict[str, Any]]:
        """Return the owners' plain numbers, such as ``epoch``."""
        return [
            {name: value for name, value in vars(owner).items() if type(value) in (int, float)}
            for owner in self.owners
        ]

    def write_numbers(self, numbers: list[dict[str, Any]]) -> None:
        for owner, values in zip(self.owners, numbers, strict=False):
            vars(owner).update(values)

    def read_generators(self) -> list[str]:
        return [read_generator(generator) for generator in self.generators]

    def write_generators(self, states: list[str]) -> None:
        for generator, state in zip(self.generators, states, strict=False):
            write_generator(generator, state)

    def read(self, seed: int, start: int, *, is_first_pass: bool) -> Iterator[Any]:
        """Return the batches from number ``start`` on."""
        loader = self._loader
        if self._is_stream or self._iterate is not vars(DataLoader)["__iter__"]:
            batches = _iterate_seeded(lambda: self._iterate(loader), seed, 1)
            return itertools.islice(batches, start, None)
        if loader.generator is not None and (is_first_pass or not loader.persistent_workers):
            # torch draws its processes' seed here, and the sampler may share the generator.
            torch.empty((), dtype=torch.int64).random_(generator=loader.generator)
        self._tasks.pending = itertools.islice(self._list_tasks(seed), start, None)
        if self._task_loader is None:
            self._task_loader = self._build_task_loader()
        self._process_seeds.manual_seed(seed)
        return iter(self._task_loader)

    def _list_tasks(self, seed: int) -> Iterator[Task]:
        loader = self._loader
        sampler = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
        for number, indices in enumerate(draw_seeded(sampler, seed, self._batches_per_seed)):
            if not number:
                self.order_checksum = checksum(indices)
            yield Task(seed, number, indices)

    def _build_task_loader(self) -> DataLoader[Any]:
        loader = self._loader
        batches = _Batches(loader)
        return DataLoader(
            batches,
            batch_size=None,
            sampler=self._tasks,
            collate_fn=_keep,
            generator=self._process_seeds,
            worker_init_fn=_start_process,
            num_workers=loader.num_workers,
            pin_memory=loader.pin_memory,
            timeout=loader.timeout,
            multiprocessing_context=loader.multiprocessing_context,
            prefetch_factor=loader.prefetch_factor,
            persistent_workers=loader.persistent_workers,
        )


def draw_seeded(sampler: Any, seed: int, count: int) -> Iterator[Any]:
    """Yield a sampler's items, and seed the global generators before every ``count`` of them."""
    return _iterate_seeded(lambda: map(copy.copy, sampler), seed, count)  # It may reuse its list.


def _iterate_seeded(start: Callable[[], Iterator[Any]], seed: int, count: int) -> Iterator[Any]:
    iterator = None
    for number in itertools.count():
        with SampleRandomness(seed, _INDICES) as randomness:
            randomness.at(number)
            if iterator is None:
                iterator = start()
            items = list(itertools.islice(iterator, count))
        yield from items
        if len(items) < count:
            return


class _Tasks:
    """A sampler whose items are replaced for each pass, so that persistent processes stay."""

    def __init__(self) -> None:
        self.pending: Iterator[Task] = iter(())

    def __iter__(self) -> Iterator[Task]:
        return self.pending


class _Batches(Dataset[Any]):
    """Reads and collates the batch of a task."""

    def __init__(self, loader: Any) -> None:
        self.dataset: Any = loader.dataset
        self.start_process = loader.worker_init_fn
        self._collate = loader.collate_fn
        self._is_batched = loader.batch_sampler is not None

    def __getitem__(self, index: Task) -> Any:
        seed, number, indices, position = index
        with SampleRandomness(seed, _BATCH) as randomness:
            if position is not None:
                samples: list[Any] = []
                for place, each in enumerate(indices, position):
                    randomness.at(place)
                    samples.append(self.dataset[each])
                return self._collate(samples)
            randomness.at(number)
            if not self._is_batched:
                return self._collate(self.dataset[indices])
            if read_all := getattr(self.dataset, "__getitems__", None):
                return self._collate(read_all(indices))
            return self._collate([self.dataset[each] for each in indices])


def _start_process(number: int) -> None:
    info: Any = get_worker_info()
    batches = info.dataset
    object.__setattr__(info, "dataset", batches.dataset)  # The script expects its own there.
    if batches.start_process is not None:
        batches.start_process(number)


def _keep(batch: Any) -> Any:
    return batch
