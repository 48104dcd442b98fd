"""Bring a restarted ``Trainer``'s loader to its position in the epoch.

Its batches follow from readings at four times: before the loader was last made anew, at the epoch's start,
before the latest batch, and at the mark itself. The latest batch is read again, and compared with its digest.
A stream that holds an iterator goes on where the last epoch has left it, so its earlier epochs are read too.
"""

from __future__ import annotations

import copy
import itertools
from collections.abc import Collection, Iterator
from typing import Any

from torch.utils._pytree import tree_leaves
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, SequentialSampler

from shoal._support.tensors import is_dense
from shoal.frameworks.attributes import patching
from shoal.trainers.first_step import Digest, digest_batch
from shoal.trainers.generators import read_global_generators, write_global_generators
from shoal.trainers.marks import Mark
from shoal.trainers.objects import Root, ScriptObjects
from shoal.trainers.readings import DataReader, SkipOnce, make_dataset_root, set_batch_sampler

_SECTIONS = ("reload", "earlier", "epoch", "fetch", "left")


class TrainingData:
    """The training loaders of one rank. The validation's only need their attributes."""

    def __init__(self, trainer: Any, packages: Collection[str]) -> None:
        self._loop = trainer.fit_loop
        self._packages = packages
        self._device = trainer.strategy.root_device
        self._sections: Mark = {name: {} for name in _SECTIONS}
        self._count = 0  # The batches that this epoch has read.
        self._digest: Digest = {}
        self._reader = self._create_reader()
        self._parts = self._read_parts()

    def _create_reader(self) -> DataReader:
        roots: dict[str, Root] = {}
        combined = self._loop._combined_loader, self._loop.epoch_loop.val_loop._combined_loader
        loaders = (loader for each in combined if each is not None for loader in each.flattened)
        for number, loader in enumerate(loaders):
            batches = getattr(loader, "batch_sampler", None)
            sampler = getattr(loader if batches is None else batches, "sampler", None)
            # Lightning's DistributedSamplerWrapper holds the script's.
            inner = getattr(getattr(sampler, "dataset", None), "_sampler", None)
            roots |= {
                **{
                    f"dataset {number}.{index}": make_dataset_root(dataset)
                    for index, dataset in enumerate(_list_datasets(loader))
                },
                f"collator {number}": Root(getattr(loader, "collate_fn", None)),
                f"generator {number}": Root(loader, vars(loader).keys() - {"generator"})
                if isinstance(loader, DataLoader)
                else Root(None),
                f"iterator {number}": Root(loader if isinstance(loader, Iterator) else None),
                f"batch_sampler {number}": Root(batches),
                f"sampler {number}": Root(sampler),
                f"inner sampler {number}": Root(inner),
            }
        return DataReader(roots, self._packages, self._device)

    def _read_parts(self) -> dict[str, int]:
        """Return the identities of the training sets' containers and objects, which no reading holds."""
        loaders = self._loop._combined_loader.flattened
        roots = (make_dataset_root(each) for loader in loaders for each in _list_datasets(loader))
        return {
            f"{type(root.value).__name__}.{name}": id(vars(root.value)[name])
            for root in roots
            for name in root.ignored
        }

    def mark(self) -> Mark:
        fetched = self._loop._data_fetcher.fetched
        position = {"count": self._count, "fetched": fetched, "digest": self._digest}
        return {**self._sections, "present": self._reader.read(), "position": position}

    def set_up(self, setup_data: Any) -> None:
        """Call the loop's ``setup_data``, which may make the loaders anew."""
        before, generators = self._loop._combined_loader, read_global_generators(self._device)
        setup_data()
        if self._loop._combined_loader is not before:
            self._sections = {name: {} for name in _SECTIONS} | {"reload": generators}
            self._reader, self._parts = self._create_reader(), self._read_parts()

    def begin_epoch(self) -> None:
        earlier, last = self._sections["earlier"], self._sections["epoch"]
        if last and any(map(self._holds_iterator, self._loop._combined_loader.flattened)):
            earlier = earlier | {len(earlier): (last, self._count)}
        sections = {"earlier": earlier, "epoch": self._reader.read(), "fetch": {}}
        for name, identity in self._read_parts().items():
            if self._parts.get(name, identity) != identity:
                sections["left"] = {"the training set": f"training has replaced `{name}`"}
        self._sections = self._sections | sections
        self._count = 0

    def _holds_iterator(self, stream: Any) -> bool:
        if isinstance(stream, DataLoader):  # Its processes read copies.
            if stream.num_workers or not isinstance(stream.dataset, IterableDataset):
                return False
            stream = stream.dataset
        objects = ScriptObjects({"stream": Root(stream)}, self._packages, skipped=(DataLoader,))
        return any(isinstance(each, Iterator) for each in objects.by_path.values())

    def begin_batch(self) -> None:
        self._sections = self._sections | {"fetch": self._reader.read()}
        self._count += 1

    def note_batch(self, batch: Any) -> None:
        self._digest = _digest(batch)

    # After a restart

    def reload(self, mark: Mark) -> None:
        """Make the loaders anew if the training had, as in that epoch. The loop has the mark's counters."""
        if mark["reload"]:
            loop = self._loop
            epoch = loop._last_train_dl_reload_epoch
            loop._combined_loader = None
            write_global_generators(mark["reload"], self._device)
            with patching(loop.epoch_progress.current, processed=epoch):
                loop.setup_data()

    def resume_epoch(self, mark: Mark) -> None:
        fetcher = self._loop._data_fetcher
        for number, (reading, count) in mark["earlier"].items():
            self._reader.write(reading)
            if number:  # The set-up has begun the first.
                iter(fetcher)
            for _ in range(count):
                next(fetcher, None)
        self._sections = self._sections | {"earlier": mark["earlier"], "left": mark["left"]}
        self._reader.write(mark["epoch"])

    def go_before_latest(self, mark: Mark, count: int, *, is_resized: bool) -> None:
        """Prepare the epoch's iterator for giving batch number ``count``, which counts from 1."""
        fetcher, skipped = self._loop._data_fetcher, count - 1
        if skipped and self._skip(
            fetcher, skipped, None if is_resized else mark["position"]["digest"]
        ):
            fetcher.fetched += skipped
        else:
            for _ in range(skipped):
                next(fetcher)
        if fetcher.length is not None and not is_resized:  # Lightning's own resume counts more.
            fetcher.fetched = mark["position"]["fetched"] - 1
        self._count = skipped
        if not is_resized:  # At another size this may be the first batch, which draws the order.
            self._reader.write(mark["fetch"])

    def read_latest(self) -> None:
        self.begin_batch()
        self.note_batch(next(self._loop._data_fetcher)[0])

    def has_other_batch(self, mark: Mark) -> bool:
        """A stream is read ahead, so its latest batch has drawn its numbers at an earlier time."""
        is_known = mark["position"]["count"] and self._loop._data_fetcher.length is not None
        return bool(is_known) and self._digest != mark["position"]["digest"]

    def arrive(self, mark: Mark) -> None:
        self._reader.write(mark["present"])

    def _skip(self, fetcher: Any, count: int, expected: Digest | None) -> bool:
        """Pass batches without reading them, if the next one is then the ``expected`` one."""
        loader, *others = fetcher.combined_loader.flattened
        is_plain = isinstance(loader, DataLoader) and type(loader).__iter__ is DataLoader.__iter__
        if others or not is_plain or isinstance(loader.dataset, IterableDataset):
            return False
        iterators = fetcher.combined_loader._iterator.iterators
        if not loader.num_workers:
            if not hasattr(iterators[0], "_sampler_iter"):  # A subclass has its own iterator.
                return False
            next(itertools.islice(iterators[0]._sampler_iter, count - 1, None))
            return True
        # Any other would draw a new order for each iterator.
        sampler = getattr(loader.batch_sampler, "sampler", None)
        if type(sampler) not in (DistributedSampler, SequentialSampler):
            return False
        # The loader's processes may draw numbers for every sample.
        if expected is not None and not (
            expected and _digest(next(_start_at(loader, count))) == expected
        ):
            return False
        iterators[0] = _start_at(loader, count)
        return True


def _list_datasets(owner: Any) -> Iterator[Any]:
    """Yield a loader's data set, and those within it, as in a ``Subset`` or a ``ConcatDataset``."""
    attributes = getattr(owner, "__dict__", {})
    inner = attributes.get("datasets")
    for dataset in (attributes.get("dataset"), *(inner if isinstance(inner, list) else ())):
        if dataset is not None:
            yield dataset
            yield from _list_datasets(dataset)


def _start_at(loader: Any, skipped: int) -> Iterator[Any]:
    other = copy.copy(loader)
    vars(other).update(persistent_workers=False, _iterator=None)
    set_batch_sampler(other, SkipOnce(loader.batch_sampler, skipped))
    return iter(other)


def _digest(batch: Any) -> Digest:
    """It is empty if the batch has no tensor outside the script's own classes."""
    tensors = list(filter(is_dense, tree_leaves(batch)))
    return digest_batch(dict(enumerate(tensors))) if tensors else {}
