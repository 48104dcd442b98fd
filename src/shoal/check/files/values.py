"""Turn loaded objects into trees of mappings, lists, scalars and arrays."""

from __future__ import annotations

import hashlib
import math
import zlib
from collections import deque
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch

from shoal.check.files.differences import Array
from shoal.check.files.pickles import PickledObject

_CHUNK_ELEMENTS = 2**22


def convert(value: Any, most_elements: int | None = None) -> Any:
    """Return a loaded value as a tree, which shares no memory with it.

    Args:
        most_elements: a larger array is folded into this many elements.
    """
    return _Converter(most_elements).convert(value)


class _Converter:
    """A container that occurs twice, as in a cycle, is converted once."""

    def __init__(self, most_elements: int | None) -> None:
        self._most_elements = most_elements
        # The containers stay referenced, so that no other object gets their ids.
        self._converted: dict[int, tuple[Any, Any]] = {}

    def convert(self, value: Any) -> Any:
        if id(value) in self._converted:
            return self._converted[id(value)][1]
        if isinstance(value, torch.Tensor):
            return self._convert_tensor(value)
        if isinstance(value, np.ndarray):
            if value.dtype.hasobject or value.dtype.names:
                return self.convert(value.tolist())
            return self._convert_array(value, str(value.dtype), value.shape)
        if isinstance(value, np.generic):
            return value.item()
        if isinstance(value, Mapping | PickledObject):
            return self._convert_mapping(value)
        if isinstance(value, list | tuple | deque):
            elements: list[Any] = []
            self._converted[id(value)] = value, elements
            elements.extend(map(self.convert, value))
            return elements
        if isinstance(value, set | frozenset):
            return sorted(map(self.convert, value), key=repr)
        if isinstance(value, type) and issubclass(value, PickledObject):
            return value.name
        if callable(value):
            return getattr(value, "__qualname__", type(value).__name__)
        return value if isinstance(value, Array | str | bytes | int | float | None) else str(value)

    def _convert_mapping(self, value: Mapping[Any, Any] | PickledObject) -> dict[Any, Any]:
        fields = _group_totals(value.fields) if isinstance(value, PickledObject) else value
        mapping: dict[Any, Any] = {}
        self._converted[id(value)] = value, mapping
        for key, each in fields.items():
            name = key if isinstance(key, str | int) else str(self.convert(key))
            while name in mapping:  # Two objects, such as an optimizer's parameters, look alike.
                name = f"{name}'"
            mapping[name] = self.convert(each)
        return mapping

    def _convert_tensor(self, tensor: torch.Tensor) -> Array | str:
        dtype = str(tensor.dtype).removeprefix("torch.")
        if tensor.is_meta:
            return f"{dtype}{list(tensor.shape)} without data"
        tensor = tensor.detach()
        if tensor.is_sparse and self._most_elements is not None:  # Its dense form may not fit.
            tensor = tensor.coalesce().values()
        return self._convert_array(tensor.to_dense(), dtype, tuple(tensor.shape))

    def _convert_array(self, array: Any, dtype: str, shape: tuple[int, ...]) -> Array | str:
        width = self._most_elements
        if width is None or math.prod(shape) <= width:
            return Array(dtype, shape, np.array(_to_numpy(array)))
        flat = array.reshape(-1)
        length = max(1, _CHUNK_ELEMENTS // width) * width
        chunks = (_to_numpy(flat[start : start + length]) for start in range(0, len(flat), length))
        if _to_numpy(flat[:1]).dtype.kind not in "fc":
            digest = hashlib.sha256()
            for chunk in chunks:
                digest.update(chunk.tobytes())
            return f"{dtype}{list(shape)} with SHA-256 {digest.hexdigest()[:16]}"
        # Element i is added to sum i mod width, with a fixed random sign. After the division, sums differ
        # by about as much as the elements do, so the same tolerance applies.
        signs = np.random.default_rng(0)
        sums = np.zeros(width)
        checksum = 0
        for chunk in chunks:
            checksum = zlib.crc32(chunk.tobytes(), checksum)
            padded = np.pad(
                np.nan_to_num(chunk, nan=1, posinf=2, neginf=3), (0, -len(chunk) % width)
            )
            rows = padded.reshape(-1, width)
            sums = sums + signs.choice(np.array([-1, 1], np.float32), len(rows)) @ rows
        return Array(dtype, shape, sums / math.sqrt(math.ceil(len(flat) / width)), checksum)


def _to_numpy(array: torch.Tensor | np.ndarray) -> np.ndarray:
    if isinstance(array, np.ndarray):
        return array
    is_narrow = array.is_floating_point() and array.element_size() < 4
    return (array.float() if is_narrow else array).numpy(force=True)


def _group_totals(fields: Mapping[Any, Any]) -> Mapping[Any, Any]:
    """Put what a torchmetrics object has counted under one key, apart from its settings."""
    if not {"_defaults", "_update_count"} <= fields.keys():
        return fields
    names = {*fields["_defaults"], "_update_count", "_forward_cache", "_computed"}
    totals = {name: value for name, value in fields.items() if name in names}
    settings = {name: value for name, value in fields.items() if name not in names}
    return settings | {"metric totals": totals}
