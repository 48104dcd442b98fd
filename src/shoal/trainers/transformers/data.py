"""Give a restarted ``Trainer`` the batches that its first attempt would have had.

Three things decide a step's batches, beside their position. Each is a *reading* of the generators and of the
loader's objects: at the epoch's start, where a sampler draws its order; where Accelerate has read the step's
first batch ahead, during the step before; and where the step asks for its own.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from typing import Any

from accelerate.data_loader import BatchSamplerShard, DataLoaderDispatcher
from torch.utils.data import DataLoader, IterableDataset

from shoal.trainers.marks import Mark
from shoal.trainers.objects import Root
from shoal.trainers.readings import DataReader, SkipOnce, make_dataset_root, set_batch_sampler
from shoal.trainers.transformers.batches import OwnSamplerBatches

Fetch = Callable[[Iterator[Any]], Any]
"""``Trainer.get_batch_samples`` for one step."""

# The last of these reads the step's first batch ahead. The one before starts the loader, which reads two.
_BATCHES_READ_AGAIN = 2


class TrainingData:
    """The training loader of one rank.

    Attributes:
        readings: Those of the present step, as sections of a mark.
    """

    def __init__(self, trainer: Any, packages: Collection[str]) -> None:
        self.readings: Mark = {}
        self._loader: Any = trainer.callback_handler.train_dataloader
        self._base: Any = getattr(self._loader, "base_dataloader", self._loader)
        self._reader = DataReader(self._list_roots(trainer), packages, trainer.args.device)
        self._latest: dict[Any, Any] = {}  # from before the last batch that was asked for
        self._own_iterator: Iterator[Any] | None = None
        self._skipped = 0

    def _list_roots(self, trainer: Any) -> dict[str, Root]:
        batches = getattr(self._base, "batch_sampler", None)
        batches = batches.batch_sampler if isinstance(batches, BatchSamplerShard) else batches
        # Each rank of the first size has one, and the first stands for a real rank's.
        batches, *others = batches.samplers if isinstance(batches, OwnSamplerBatches) else [batches]
        return {
            "dataset": make_dataset_root(trainer.train_dataset),
            "collator": Root(trainer.data_collator),
            "sampler": Root(getattr(batches, "sampler", None)),
            "batch_sampler": Root(batches),
            **{f"batch_sampler[{number}]": Root(each) for number, each in enumerate(others, 1)},
        }

    def begin_epoch(self) -> None:
        self.readings = {"epoch": self._reader.read()}
        self._latest = {}
        self._own_iterator = None

    def fetch(self, fetch: Fetch, iterator: Iterator[Any]) -> Any:
        """Return the result of ``fetch``, and take the step's readings."""
        self.readings = self.readings | {"ahead": self._latest, "fetch": self._reader.read()}
        return fetch(_Announced(self._own_iterator or iterator, self._note_request))

    def _note_request(self) -> None:
        self._latest = self._reader.read()

    # After a restart

    def resume_epoch(self, mark: Mark, batches: int) -> None:
        """Before the epoch's iterator is made, prepare it for going past ``batches``."""
        self._reader.write(mark["epoch"])
        self.begin_epoch()
        self._skipped = max(0, batches - _BATCHES_READ_AGAIN) if self._can_skip else 0
        if self._skipped:
            set_batch_sampler(self._base, SkipOnce(self._base.batch_sampler, self._skipped))

    @property
    def _can_skip(self) -> bool:
        base = self._base
        if not isinstance(base, DataLoader) or isinstance(self._loader, DataLoaderDispatcher):
            return False
        return base.batch_sampler is not None and not isinstance(base.dataset, IterableDataset)

    @property
    def has_skipped_draws(self) -> bool:
        """Whether the loader's processes have not read the earlier batches, and so lack their draws."""
        return self._skipped > 0 and self._base.num_workers > 0

    def may_have_drawn(self) -> bool:
        """Return whether the last fetch may have used random numbers, which follow the size."""
        return (
            getattr(self._base, "num_workers", 0) > 0
            or self._reader.read() != self.readings["fetch"]
        )

    def go_past(self, iterator: Iterator[Any], mark: Mark, batches: int) -> None:
        """Bring the iterator of :meth:`resume_epoch` to the step of ``mark``."""
        remaining = batches - self._skipped
        for _ in range(remaining - 1):
            next(iterator, None)
        if remaining:
            self._reader.write(mark["ahead"])
            self._note_request()
            next(iterator, None)
        if self._skipped:
            set_batch_sampler(self._base, self._base.batch_sampler.whole)
        self._reader.write(mark["fetch"])

    def read_again(self, mark: Mark, batches: int, epoch: int) -> None:
        """Start the epoch once more, and this time read all batches up to the step of ``mark``."""
        self._reader.write(mark["epoch"])
        if hasattr(self._loader, "set_epoch"):
            self._loader.set_epoch(epoch)
        self._skipped = 0
        self._own_iterator = iterator = iter(self._loader)
        self.go_past(iterator, mark, batches)


class _Announced:
    """An iterator that calls ``announce`` before each batch."""

    def __init__(self, iterator: Iterator[Any], announce: Callable[[], None]) -> None:
        self._iterator = iterator
        self._announce = announce

    def __iter__(self) -> _Announced:
        return self

    def __next__(self) -> Any:
        self._announce()
        return next(self._iterator)
