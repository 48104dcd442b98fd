"""Find out how a plain value has changed, in a time that does not grow with its history.

A value is *plain* if it consists of numbers, strings, tensors, arrays and pandas tables, in containers or in
objects that have only such attributes. A snapshot knows the items that it had, by identity. Comparing the two
gives *edits*, which turn a copy of the earlier value into a copy of the present one.
"""

from __future__ import annotations

import copy
import datetime
import enum
import sys
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import islice
from operator import is_
from pathlib import PurePath
from types import NoneType
from typing import Any, Literal, NamedTuple

import numpy as np
import torch
from torch import Tensor

from shoal._support.torch_internals import version_of
from shoal.fleet.state.codec import is_data_object
from shoal.fleet.state.plain_values import load_in_place
from shoal.fleet.state.safe_globals import may_create

_COMMON_ATOMS = frozenset({NoneType, bool, int, float, str})
_ATOMS = (
    *(NoneType, int, float, complex, str, bytes, np.generic, enum.Enum, PurePath, range),
    *(datetime.date, datetime.timedelta, torch.dtype, torch.device),
)
_SEQUENCES = (list, tuple, deque)
_MAX_DEPTH = 16
# What an item and a container or tensor count as, since they cost time as well as bytes.
_ITEM_BYTES = 2**4
_OBJECT_BYTES = 2**9
# Of a larger tensor only some elements are copied, so a write to it cannot be undone.
_MAX_COPIED_BYTES = 2**16
_SAMPLED_ELEMENTS = 2**8
_LONG_ITEMS = 2**8
_END_ITEMS = 2**4
# In a thorough comparison, the last containers and tensors of a list that are looked into.
_THOROUGH_CHILDREN = 2**12


class NotPlain(Exception):
    """A value holds something else than plain values, whose type is the message."""


class TooLarge(Exception):
    """A value, or its edits, exceed the size that a :class:`Comparison` allows."""


class Edit(NamedTuple):
    """``set`` puts another object at ``path``, and ``write`` changes the content of the one there."""

    kind: Literal["set", "write", "extend", "delete"]
    path: tuple[Any, ...]
    value: Any = None


class Depth(enum.Enum):
    """How closely a value is compared."""

    UNCHANGED = enum.auto()
    """After a step, for a value that training has not changed so far. No tensor is read."""
    STEP = enum.auto()
    """After a step. Of a table only the shape counts, and of a long container only the end.

    Once an item before that end has been found replaced, the container is always compared whole.
    """
    THOROUGH = enum.auto()


@dataclass
class Comparison:
    """One pass over a value, which takes snapshots or compares them.

    Attributes:
        is_weight: whether a tensor shares the model's memory. Such a tensor is not plain.
        updates: whether the snapshots follow the value.
    """

    is_weight: Callable[[Tensor], bool]
    bytes_left: int
    depth: Depth = Depth.THOROUGH
    updates: bool = True
    edits: list[Edit] = field(default_factory=list[Edit])

    def spend(self, size_bytes: int) -> None:
        self.bytes_left -= size_bytes
        if self.bytes_left < 0:
            raise TooLarge

    def take(self, value: Any, level: int = 0) -> Snapshot | None:
        """Return a snapshot, or None for a value that cannot change."""
        if isinstance(value, _ATOMS):
            self.spend(len(value) if isinstance(value, str | bytes) else 0)
            return None
        if isinstance(value, tuple | frozenset) and _COMMON_ATOMS.issuperset(map(type, value)):
            self.spend(_ITEM_BYTES * len(value))
            return None
        self.spend(_OBJECT_BYTES)
        if level < _MAX_DEPTH and is_container(value) and _can_rebuild(value):
            return _ContainerSnapshot(value, self, level)
        if is_leaf(value) and not (isinstance(value, Tensor) and self.is_weight(value)):
            return _LeafSnapshot(value, self)
        raise NotPlain(type(value).__name__)


def is_atom(value: object) -> bool:
    return isinstance(value, _ATOMS)


def is_container(value: object) -> bool:
    if isinstance(value, (dict, *_SEQUENCES)):
        return True
    has_attributes = hasattr(value, "__dict__") and not (callable(value) or is_leaf(value))
    return has_attributes and is_data_object(value) and may_create(type(value))


_rebuildable: dict[type, bool] = dict.fromkeys((dict, *_SEQUENCES), True)


def _can_rebuild(container: Any) -> bool:
    """A frozen dict cannot be filled, and a wrapper that forwards all its attributes cannot be copied."""
    kind = type(container)
    if kind not in _rebuildable:
        items = read_items(container)
        keys, values = (
            (list(items), list(items.values())) if isinstance(items, dict) else ([], list(items))
        )
        try:
            _rebuildable[kind] = _build_like(container, keys, values) is not container
        except Exception:  # The class is the script's.
            _rebuildable[kind] = False
    return _rebuildable[kind]


def _build_like(container: Any, keys: Sequence[Any], items: Sequence[Any]) -> Any:
    kind = type(container)
    if issubclass(kind, tuple):
        return getattr(kind, "_make", kind)(items)
    twin = copy.copy(container)
    if read_items(twin) is read_items(container):
        return container
    _fill(read_items(twin), keys, items)
    return twin


def is_leaf(value: object) -> bool:
    """Whether a value has content that can change, and no further values inside."""
    if type(value) is Tensor:
        return value.layout is torch.strided and not value.is_meta
    if isinstance(value, np.ndarray):
        return type(value) is np.ndarray and not value.dtype.hasobject
    return isinstance(value, set) or _is_table(value)


def _is_table(value: object) -> bool:
    pandas = sys.modules.get("pandas")
    return pandas is not None and isinstance(value, (pandas.DataFrame, pandas.Series))


def read_items(container: Any) -> Any:
    """Return the dict or the sequence that holds a container's items."""
    return container if isinstance(container, (dict, *_SEQUENCES)) else vars(container)


class _LeafSnapshot:
    """A tensor, an array, a set or a table."""

    def __init__(self, value: Any, comparison: Comparison) -> None:
        self.value = value
        self._read(comparison)

    def _read(self, comparison: Comparison) -> None:
        value = self.value
        is_array = isinstance(value, Tensor | np.ndarray)
        size_bytes = value.nbytes if is_array else _ITEM_BYTES * getattr(value, "size", len(value))
        comparison.spend(size_bytes)
        self._version = _read_version(value)
        self._is_sampled = isinstance(value, Tensor) and size_bytes > _MAX_COPIED_BYTES
        self._content = _copy_leaf(sample_tensor(value) if self._is_sampled else value)

    def _has_changed(self, depth: Depth) -> bool:
        value, content = self.value, self._content
        if _read_version(value) != self._version:
            return True
        if depth is Depth.UNCHANGED:
            return False
        if isinstance(value, Tensor):  # A write through `.data` has no version.
            value = sample_tensor(value) if self._is_sampled else value
            return not (torch.equal(value, content) or _are_equal_with_nans(value, content))
        if isinstance(value, np.ndarray):
            is_due = depth is Depth.THOROUGH or value.nbytes <= _MAX_COPIED_BYTES
            return is_due and value.tobytes() != content.tobytes()
        if isinstance(value, set):
            return (depth is Depth.THOROUGH or len(value) <= _LONG_ITEMS) and value != content
        return depth is Depth.THOROUGH and not value.equals(content)

    def compare(self, path: tuple[Any, ...], comparison: Comparison) -> None:
        if self._has_changed(comparison.depth):
            comparison.edits.append(Edit("write", path, self.value))
            if comparison.updates:
                self._read(comparison)

    def restore(self) -> None:
        if not self._is_sampled and self._has_changed(Depth.STEP):
            is_inference = isinstance(self.value, Tensor) and self.value.is_inference()
            with torch.inference_mode(is_inference):
                load_in_place(self.value, self._content)
            self._version = _read_version(self.value)

    def rebuild(self, memo: dict[int, Any]) -> Any:
        if id(self.value) not in memo:
            memo[id(self.value)] = _copy_leaf(self.value if self._is_sampled else self._content)
        return memo[id(self.value)]


def sample_tensor(tensor: Tensor) -> Tensor:
    """Return a view of elements from all over a tensor."""
    per_dimension = max(2, round(_SAMPLED_ELEMENTS ** (1 / max(1, tensor.dim()))))
    steps = (max(1, size // per_dimension) for size in tensor.shape)
    return tensor.detach()[tuple(slice(None, None, step) for step in steps)]


def _read_version(value: Any) -> object:
    if isinstance(value, Tensor):
        return value.shape, value.data_ptr(), 0 if value.is_inference() else version_of(value)
    return len(value) if isinstance(value, set) else value.shape


def _copy_leaf(value: Any) -> Any:
    return value.detach().clone() if isinstance(value, Tensor) else value.copy()


def _are_equal_with_nans(first: Tensor, second: Tensor) -> bool:
    return bool(((first == second) | ((first != first) & (second != second))).all())


class _ContainerSnapshot:
    """A dict, a sequence or an object. Items are compared by their position."""

    def __init__(self, value: Any, comparison: Comparison, level: int) -> None:
        self.value = value
        self._level = level
        self._source = read_items(value)
        self._is_dict = isinstance(self._source, dict)
        self._is_edited_inside = False
        self._start_again(comparison)

    def _start_again(self, comparison: Comparison) -> None:
        self._keys: list[Any] = []
        self._items: list[Any] = []
        self._children: dict[int, Snapshot] = {}
        self._append(*self._read_last(len(self._source)), comparison)

    def _read_last(self, count: int) -> tuple[list[Any], list[Any]]:
        """Return the last keys and items. A sequence has no keys."""
        source = self._source
        if not self._is_dict:
            return [], _list_last(source, count)
        return _list_last(source.keys(), count), _list_last(source.values(), count)

    def _append(self, keys: list[Any], items: list[Any], comparison: Comparison) -> None:
        comparison.spend(_ITEM_BYTES * len(items))
        if not _COMMON_ATOMS.issuperset(map(type, keys)):
            for key in keys:
                if comparison.take(key) is not None:
                    raise NotPlain(type(key).__name__)
        if not _COMMON_ATOMS.issuperset(map(type, items)):
            for index, item in enumerate(items, len(self._items)):
                self._watch(index, item, comparison)
        self._keys += keys
        self._items += items

    def _watch(self, index: int, item: Any, comparison: Comparison) -> None:
        if (child := comparison.take(item, self._level + 1)) is None:
            self._children.pop(index, None)
        else:
            self._children[index] = child

    def _locate(self, path: tuple[Any, ...], index: int) -> tuple[Any, ...]:
        return (*path, self._keys[index] if self._is_dict else index)

    def _count_compared(self, depth: Depth) -> int:
        """Return the number of last items that a comparison looks at."""
        known = len(self._items)
        is_whole = depth is Depth.THOROUGH or self._is_edited_inside or known <= _LONG_ITEMS
        return known if is_whole else _END_ITEMS

    def compare(self, path: tuple[Any, ...], comparison: Comparison) -> None:
        known, added = len(self._items), len(self._source) - len(self._items)
        if added < 0:
            return self._write_whole(path, comparison)
        count = self._count_compared(comparison.depth)
        keys, items = self._read_last(count + added)
        first = known - count
        if self._is_dict and keys[:count] != self._keys[first:]:
            return self._write_whole(path, comparison)
        are_same = all(map(is_, items, self._items[first:]))
        self._is_edited_inside |= comparison.updates and not are_same
        if not (are_same or self._is_dict):
            return self._write_whole(path, comparison)
        if not are_same:
            self._compare_items(path, comparison)
        elif self._children:
            self._compare_children(path, comparison)
        if added:
            self._note_added(path, keys[count:], items[count:], comparison)

    def _compare_children(self, path: tuple[Any, ...], comparison: Comparison) -> None:
        """Look into the last items, and into all if one of those has changed."""
        count = _THOROUGH_CHILDREN
        if comparison.depth is not Depth.THOROUGH and not self._is_edited_inside:
            is_history = not self._is_dict and len(self._items) > _END_ITEMS
            count = 1 if is_history else self._count_compared(comparison.depth)
        last = _list_last(self._children.items(), count)
        edits = len(comparison.edits)
        for index, child in last:
            child.compare(self._locate(path, index), comparison)
        if len(comparison.edits) > edits:
            self._is_edited_inside |= comparison.depth is Depth.THOROUGH
            for index, child in islice(self._children.items(), len(self._children) - len(last)):
                child.compare(self._locate(path, index), comparison)

    def _compare_items(self, path: tuple[Any, ...], comparison: Comparison) -> None:
        """Go through all items of a dict, since one of them has been replaced."""
        for index, key in enumerate(self._keys):
            item = self._source[key]
            if item is not self._items[index]:
                comparison.edits.append(Edit("set", (*path, key), item))
                comparison.spend(_ITEM_BYTES)
                if comparison.updates:
                    self._items[index] = item
                    self._watch(index, item, comparison)
            elif index in self._children:
                self._children[index].compare((*path, key), comparison)

    def _note_added(
        self, path: tuple[Any, ...], keys: list[Any], items: list[Any], comparison: Comparison
    ) -> None:
        if self._is_dict:
            pairs = zip(keys, items, strict=True)
            comparison.edits += [Edit("set", (*path, key), item) for key, item in pairs]
        else:
            comparison.edits.append(Edit("extend", path, items))
        if comparison.updates:
            self._append(keys, items, comparison)

    def _write_whole(self, path: tuple[Any, ...], comparison: Comparison) -> None:
        comparison.edits.append(Edit("write", path, self.value))
        if comparison.updates:
            self._start_again(comparison)

    def restore(self) -> None:
        """Items that steps do not compare stay, since they may have changed before the last comparison."""
        source, known = self._source, len(self._items)
        first = known - self._count_compared(Depth.STEP) if len(source) >= known else 0
        if not isinstance(source, tuple):
            keys, items = self._read_last(len(source))
            is_aligned = keys[:first] == self._keys[:first]
            start = items[:first] if is_aligned else self._items[:first]
            _fill(source, self._keys, [*start, *self._items[first:]])
        for index, child in self._children.items():
            if index >= first:
                child.restore()

    def rebuild(self, memo: dict[int, Any]) -> Any:
        if id(self.value) not in memo:
            items = list(self._items)
            for index, child in self._children.items():
                items[index] = child.rebuild(memo)
            memo[id(self.value)] = _build_like(self.value, self._keys, items)
        return memo[id(self.value)]


def _list_last(items: Any, count: int) -> list[Any]:
    if count >= len(items):
        return list(items)
    return list(islice(reversed(items), count))[::-1]


def _fill(source: Any, keys: Sequence[Any], items: Sequence[Any]) -> None:
    source.clear()
    if isinstance(source, dict):
        for key, item in zip(keys, items, strict=True):
            source[key] = item
    else:
        source.extend(items)


Snapshot = _LeafSnapshot | _ContainerSnapshot
"""``compare`` lists the edits, ``restore`` undoes them, and ``rebuild`` copies the earlier value.

Copies that share a ``memo`` share the objects that the originals share.
"""


def apply_edits(values: dict[str, Any], edits: Iterable[Edit]) -> None:
    """Edit copies that nothing else refers to. A path starts with a key of ``values``."""
    for kind, (*parents, key), value in edits:
        holder: Any = values
        for parent in parents:
            holder = read_items(holder[parent])
        if kind == "extend":
            holder[key].extend(value)
        elif kind == "delete":
            holder.pop(key, None)
        elif isinstance(holder, tuple):
            load_in_place(holder[key], value)
        else:
            holder[key] = value
