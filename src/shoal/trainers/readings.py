"""A *reading* has what decides a loader's next batches: the global generators, and its objects' attributes."""

from __future__ import annotations

import itertools
from collections.abc import Collection, Iterator, Mapping
from types import SimpleNamespace
from typing import Any

import torch
from torch.utils.data import Dataset

from shoal._support.generators import GENERATORS
from shoal.trainers.attributes import Attributes
from shoal.trainers.generators import read_global_generators, write_global_generators
from shoal.trainers.objects import ATOMS, Root, ScriptObjects

Reading = dict[Any, Any]


class DataReader:
    """Follows the changes to ``roots`` from its creation on."""

    def __init__(
        self, roots: Mapping[str, Root], packages: Collection[str], device: torch.device
    ) -> None:
        # A data set's parts stay with their process, but their generators decide its samples.
        whole = {name: Root(root.value) for name, root in roots.items()}
        found = ScriptObjects(whole, packages, entered=(Dataset,)).generators
        generators = SimpleNamespace(**{path: each for path, (_, each) in found.items()})
        self._attributes = Attributes(ScriptObjects({**roots, "inner": Root(generators)}, packages))
        self._device = device

    def read(self) -> Reading:
        return {**read_global_generators(self._device), **self._attributes.scan()}

    def write(self, reading: Reading) -> None:
        if reading:
            entries = {key: value for key, value in reading.items() if isinstance(key, tuple)}
            self._attributes.restore(entries, {})
            write_global_generators(reading, self._device)


def make_dataset_root(dataset: object) -> Root:
    """Its containers hold samples, or a cache of them, and stay with their process."""
    attributes = getattr(dataset, "__dict__", {}).items()
    samples = [n for n, v in attributes if type(v) not in ATOMS and not isinstance(v, GENERATORS)]
    return Root(dataset, samples, has_independent_attributes=True)


def set_batch_sampler(loader: Any, batch_sampler: Any) -> None:
    """A DataLoader refuses the assignment. One of Accelerate's wraps the real one."""
    vars(getattr(loader, "base_dataloader", loader))["batch_sampler"] = batch_sampler


class SkipOnce:
    """Unlike Accelerate's ``SkipBatchSampler``, it lets ``set_epoch`` through and skips in only one epoch."""

    def __init__(self, batch_sampler: Any, batches: int) -> None:
        self.whole = batch_sampler
        self._batches = batches

    def __getattr__(self, name: str) -> Any:
        return getattr(self.whole, name)

    def __len__(self) -> int:
        return len(self.whole)

    def __iter__(self) -> Iterator[Any]:
        return self._skip(iter(self.whole))

    def _skip(self, batches: Iterator[Any]) -> Iterator[Any]:
        """A loader with processes makes an iterator that it never starts."""
        count, self._batches = self._batches, 0
        yield from itertools.islice(batches, count, None)
