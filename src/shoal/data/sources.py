"""Adapt the user's dataset for reading by index.

*Columns* are tensors or arrays with one row per sample, and are read with one gather. Other map-style
datasets are read sample by sample, each with its own random state, or through ``__getitems__`` as long as
that draws no random numbers.
"""

# The user's data sets and samples are untyped.
# pyright: reportUnknownVariableType=false, reportUnknownMemberType=false, reportUnknownArgumentType=false

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Protocol, cast

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor
from torch.utils.data import (
    ConcatDataset,
    DataLoader,
    Dataset,
    IterableDataset,
    Subset,
    TensorDataset,
    default_collate,
)

from shoal._support.trees import list_children
from shoal.data.order import Indices
from shoal.data.randomness import SampleRandomness
from shoal.errors import UsageError

type Collate = Callable[[list[object]], object]
type _Column = Tensor | npt.NDArray[np.generic]

# A list of at most this many long tensors is more likely columns than samples.
_FEW = 4


class IndexedSource(Protocol):
    """A dataset that can be read in batches of indices."""

    def __len__(self) -> int:
        """Samples in it now."""
        ...

    @property
    def in_memory(self) -> bool:
        """Whether a batch is a single gather, which a loader process would only slow down."""
        ...

    def batch(
        self, samples: Indices, *, seed: int, epoch: int, restores: bool, offset: int | None = None
    ) -> object:
        """Read and collate these samples in order.

        ``seed`` and ``epoch`` determine each sample's randomness. ``restores`` preserves the global
        generators. With ``offset``, randomness follows the position instead of the index, so a sample that
        is drawn twice is augmented differently.
        """
        ...


class _Indexed(Protocol):
    def __len__(self) -> int: ...

    def __getitem__(self, index: int, /) -> object: ...


def source_of(dataset: object, collate: Collate | None = None) -> IndexedSource:
    """Choose how to read a dataset.

    Columns can be a tensor, a numeric array, a tuple or dict of these, a ``TensorDataset``, or a
    ``Subset`` of any of them. A list counts as columns if its members differ in dtype or rank. Batches
    have the structure that ``default_collate`` would give. With a custom ``collate``, columns are read
    sample by sample.

    Raises:
        TypeError: The dataset is not map-style, or mixes columns with other values.
        UsageError: It is empty, has columns of unequal length, or is a short list that could be either
            columns or samples.
    """
    _reject_iterables(dataset)
    if isinstance(dataset, list):
        dataset = _tuple_of_columns(dataset)
    source = _columns_of(dataset) if collate is None else None
    if source is None:
        source = _Samples(_indexed(dataset), collate)
    if len(source) == 0:
        raise UsageError(
            f"The dataset ({type(dataset).__name__}) has no samples. Check its path and any filters."
        )
    return source


@dataclass(frozen=True)
class Members:
    """To a DataLoader, a container's members are samples and never columns."""

    container: Any

    def __len__(self) -> int:
        # With a sampler, a DataLoader needs no length, and nothing depends on this one.
        return len(self.container) if hasattr(self.container, "__len__") else 1

    def __getitem__(self, index: int) -> object:
        return self.container[index]


class ListIndexed(Members):
    """A dataset that returns a whole batch for a list of indices."""

    __getitem__ = cast("Any", Dataset).__getitem__  # so that it is never read sample by sample

    def __getitems__(self, indices: list[int]) -> object:
        return self.container[indices]


def unwrap_members(dataset: object) -> object:
    """Return the dataset as the user passed it."""
    return dataset.container if isinstance(dataset, Members) else dataset


def runs_user_code(dataset: Any) -> bool:
    """Whether reading a sample does more than look it up in a sequence or in columns."""
    if type(dataset) is Subset:
        return runs_user_code(dataset.dataset)
    if type(dataset) is ConcatDataset:
        return any(map(runs_user_code, dataset.datasets))
    return type(unwrap_members(dataset)) not in (list, tuple, range) and not _columns_of(dataset)


class _Samples:
    in_memory = False

    def __init__(self, dataset: _Indexed, collate: Collate | None) -> None:
        self._dataset = dataset
        self._collate: Collate = default_collate if collate is None else collate
        self._reads_batches = _has_getitems(dataset)

    def __len__(self) -> int:
        return len(self._dataset)

    def batch(
        self, samples: Indices, *, seed: int, epoch: int, restores: bool, offset: int | None = None
    ) -> object:
        indices: list[Any] = samples.tolist()
        keys = indices if offset is None else range(offset, offset + len(indices))
        with SampleRandomness(seed, epoch, restores=restores) as randomness:
            # With batch_size=None, a sampler of batches passes each list to __getitem__.
            if self._reads_batches and not isinstance(indices[0], list):
                randomness.at(keys[-1])
                try:
                    read = cast("Any", self._dataset).__getitems__(indices)
                except Exception as error:
                    error.add_note(f"raised by one of the samples {indices} in epoch {epoch}")
                    raise
                if _inherits(self._dataset, Dataset, "__getitem__") or not randomness.was_used():
                    return self._collate(read)
                self._reads_batches = False
            read = list[object]()
            for index, key in zip(indices, keys, strict=True):
                randomness.at(key)
                try:
                    read.append(self._dataset[index])
                except Exception as error:
                    error.add_note(f"raised by sample {index} of the data set in epoch {epoch}")
                    raise
            return self._collate(read)


def _inherits(dataset: object, base: type, method: str) -> bool:
    return getattr(type(dataset), method, None) is getattr(base, method)


def _has_getitems(dataset: Any) -> bool:
    if _inherits(dataset, Subset, "__getitems__"):
        return _inherits(dataset, Subset, "__getitem__") and _has_getitems(dataset.dataset)
    return callable(getattr(type(dataset), "__getitems__", None))


class _Columns:
    """One column, or a tuple or mapping of them. A custom collate function gets them row by row."""

    in_memory = True

    def __init__(self, columns: _Column | tuple[_Column, ...] | Mapping[object, _Column]) -> None:
        self._columns = dict(columns.items()) if isinstance(columns, Mapping) else columns
        named: Any = list_children(self._columns) or [(0, columns)]
        self._members: list[_Column] = [column for _, column in named]
        lengths = [len(column) for column in self._members]
        if len(set(lengths)) > 1:
            raise UsageError(
                f"The dataset has tensors of {', '.join(map(str, lengths))} rows. Their first "
                "dimensions must be equal."
            )

    def __len__(self) -> int:
        return len(self._members[0])

    def __getitem__(self, index: int, /) -> object:
        return self._arrange([column[index] for column in self._members], tuple)

    def batch(
        self, samples: Indices, *, seed: int, epoch: int, restores: bool, offset: int | None = None
    ) -> object:
        return self._arrange([_gather(column, samples) for column in self._members], list)

    def _arrange(self, parts: list[Any], sequence: type) -> object:
        """Give one part of each column the columns' structure, with ``sequence`` for a plain tuple."""
        if isinstance(self._columns, dict):
            return dict(zip(self._columns, parts, strict=True))
        if isinstance(self._columns, tuple):
            return getattr(type(self._columns), "_make", sequence)(parts)
        return parts[0]


class _Selected:
    """A ``Subset`` of columns: still one gather."""

    in_memory = True

    def __init__(self, columns: IndexedSource, subset: Subset[object]) -> None:
        self._columns = columns
        self._subset = subset
        self._rows = np.asarray(subset.indices, dtype=np.int64)

    def __len__(self) -> int:
        return len(self._subset.indices)

    def batch(
        self, samples: Indices, *, seed: int, epoch: int, restores: bool, offset: int | None = None
    ) -> object:
        rows = self._rows[samples]
        return self._columns.batch(rows, seed=seed, epoch=epoch, restores=restores)


def _gather(column: _Column, rows: Indices) -> Tensor:
    if isinstance(column, Tensor):
        return column.index_select(0, torch.as_tensor(rows, device=column.device))
    return torch.as_tensor(np.take(column, rows, axis=0))


def _is_column(value: Any) -> bool:
    is_numeric_array = isinstance(value, np.ndarray) and value.dtype.kind in "biufc"
    return (is_numeric_array or isinstance(value, Tensor)) and value.ndim > 0


def _columns_of(dataset: Any) -> IndexedSource | None:
    if type(dataset) is Subset:
        inner = _columns_of(dataset.dataset)
        return None if inner is None else _Selected(inner, dataset)
    if isinstance(dataset, TensorDataset):
        # Respect an overridden __getitem__, which may apply augmentation.
        if not _inherits(dataset, TensorDataset, "__getitem__"):
            return None
        dataset = dataset.tensors
    return _Columns(dataset) if _is_column(dataset) or _holds_columns(dataset) else None


def _holds_columns(dataset: Any) -> bool:
    """Whether it is a tuple or mapping of columns. Raise TypeError if only some members are."""
    if not isinstance(dataset, Mapping | tuple):
        return False
    members = [member for _, member in list_children(dataset) or ()]
    others = [member for member in members if not _is_column(member)]
    if 0 < len(others) < len(members):
        raise TypeError(
            f"The dataset mixes tensors and a {type(others[0]).__name__}. Convert every member with "
            "torch.as_tensor, or pass a Dataset with __getitem__ and __len__."
        )
    return len(others) < len(members)


def _tuple_of_columns(columns: list[Any]) -> object:
    """Return a list that holds columns as a tuple, and a list of samples as it is."""
    if not all(map(_is_column, columns)) or len(set(map(len, columns))) != 1:
        return columns
    if len({(column.ndim, str(column.dtype)) for column in columns}) > 1:
        return tuple(columns)
    if len(columns) <= _FEW and len(columns[0]) > len(columns):
        raise UsageError(
            f"The dataset is a list of {len(columns)} tensors of {len(columns[0])} rows, which "
            "could be samples or columns. Pass a tuple for columns, or torch.stack(list) for "
            "samples."
        )
    return columns


def _indexed(dataset: Any) -> _Indexed:
    if _holds_columns(dataset):
        return _Columns(dataset)
    is_scalar = isinstance(dataset, Tensor | np.ndarray) and dataset.ndim == 0
    has_items = hasattr(dataset, "__getitem__") and hasattr(dataset, "__len__")
    if has_items and not (is_scalar or isinstance(dataset, Mapping | str | bytes)):
        return dataset
    raise TypeError(
        f"The dataset is a {type(dataset).__name__}. Pass an object with "
        "__getitem__ and __len__, a tensor, or a tuple or dict of tensors."
    )


def _reject_iterables(dataset: object) -> None:
    if isinstance(dataset, IterableDataset):
        raise TypeError(
            f"The dataset is an IterableDataset ({type(dataset).__name__}), but shoal "
            "reads by index to train each sample exactly once. Pass a map-style Dataset, or "
            "list(dataset) if it fits in memory."
        )
    if isinstance(dataset, DataLoader):
        raise TypeError(
            "Expected a dataset, got a DataLoader. shoal shards and batches samples itself. Pass "
            "loader.dataset."
        )
