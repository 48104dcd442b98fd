"""Run an object that wraps a ``DataLoader`` and changes its batches, such as timm's prefetcher."""

from __future__ import annotations

import copy
from collections.abc import Iterable, Iterator, Sized
from typing import Any, cast

from torch.utils.data import DataLoader, IterableDataset

from shoal._support.patches import Patch
from shoal.errors import UsageError

_END = object()
_FEED = Patch(
    "The attribute in which a loader's wrapper holds that loader",
    active="While the wrapper processes one batch",
    purpose="Passes this worker's batch through the wrapper.",
)


class _Feed:
    """Takes the place of the DataLoader, and yields the batch that shoal has read."""

    def __init__(self, loader: Any) -> None:
        self.pending: list[object] = []
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._loader, name)
        if name in ("sampler", "batch_sampler"):
            # Fabric's wrapper calls set_epoch with its own count, which a joiner starts at 0.
            value = copy.copy(value)
            if "sampler" in getattr(value, "__dict__", ()):
                value.sampler = copy.copy(value.sampler)
        return value

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> Iterator[object]:
        while self.pending:
            yield self.pending.pop()


class LoaderWrapper:
    """Passes shoal's batches through the ``__iter__`` of the user's wrapper, one at a time.

    One iteration of the wrapper lasts an epoch. A wrapper that reads ahead finds its loader exhausted,
    yields the batch that it holds, and is started again for the next one.
    """

    def __init__(self, wrapper: Any, attribute: str) -> None:
        self.loader = getattr(wrapper, attribute)
        self._wrapper = wrapper
        self._attribute = attribute
        self._feed = _Feed(self.loader)
        self._iterator: Iterator[object] = iter(())
        self._epoch = -1

    @classmethod
    def find(cls, data: Any) -> LoaderWrapper | None:
        """Recognize a sized iterable that is no data set and has one DataLoader as an attribute."""
        is_dataset = isinstance(data, DataLoader | IterableDataset) or hasattr(data, "__getitem__")
        if is_dataset or not (isinstance(data, Sized) and isinstance(data, Iterable)):
            return None
        attributes: dict[str, Any] = getattr(cast("object", data), "__dict__", {})
        names = [name for name, value in attributes.items() if isinstance(value, DataLoader)]
        return cls(data, names[0]) if len(names) == 1 else None

    def __eq__(self, other: object) -> bool:
        return isinstance(other, LoaderWrapper) and other._wrapper is self._wrapper

    def __hash__(self) -> int:
        return id(self._wrapper)

    def apply(self, batch: object, epoch: int) -> object:
        """Return what the wrapper makes of ``batch``."""
        if epoch != self._epoch:
            self._epoch = epoch
            self._iterator = iter(())
            if isinstance(self.loader.dataset, Sized) and len(self._wrapper) != len(self.loader):
                raise self._regroups()
        self._feed.pending[:] = [batch]
        undo = _FEED.set(self._wrapper, self._attribute, self._feed)
        try:
            if (result := next(self._iterator, _END)) is _END and self._feed.pending:
                self._iterator = iter(self._wrapper)
                result = next(self._iterator, _END)
        finally:
            undo()
        if result is _END or self._feed.pending:
            raise self._regroups()
        return result

    def _regroups(self) -> UsageError:
        return UsageError(
            f"{type(self._wrapper).__name__} does not yield one batch for each batch of the DataLoader "
            f"inside it. Pass that DataLoader (.{self._attribute}), and change its batches in your loop."
        )
