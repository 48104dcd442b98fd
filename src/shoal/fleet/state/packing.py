"""Turn what a script's or a framework's checkpoint holds into the tensors and plain values of a fleet's state.

``torch.save`` pickles a checkpoint, so a script may put any object into one. Only such objects are pickled
here, without their tensors.
"""

from __future__ import annotations

import copy
import io
import json
import operator
import pickle
import zipfile
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import safetensors.torch
import torch
from torch import Tensor

from shoal._support.dtensors import is_sharded, local_part
from shoal._support.torch_internals import storage_handle_of

_TAG = "shoal.packed"
_MAX_PICKLED_BYTES = 2**16
_TENSOR_DTYPES = [np.dtype(code) for code in ("?", "u1", "i1", "i2", "i4", "i8", "f2", "f4", "f8")]
_VALUE_TAG = "shoal.value"
_PLAIN = frozenset({type(None), bool, int, float, str, bytes, Tensor})


def pack(
    value: Any, weights: Mapping[str, Any] | None = None, *, marks_devices: bool = False
) -> Any:
    """Return ``value`` as a state, without copying its tensors. Those in ``weights`` become their names.

    Args:
        marks_devices: whether to note the tensors that are not on the CPU, for :func:`unpack`.
    """
    names = {_locate(one): name for name, one in (weights or {}).items() if _is_dense(one)}

    def visit(value: Any) -> Any:
        kind = type(value)
        if _is_dense(value):
            name = names.get(_locate(value))
            packed = value.detach() if name is None else {_TAG: "weight", "name": name}
            if marks_devices and not value.is_cpu:
                return {_TAG: "on device", "tensor": packed}
            return packed
        if value is None or kind in (bool, int, float, str, bytes):
            return value
        if kind is np.ndarray and _is_large_array(value):
            return {_TAG: "array", "tensor": torch.from_numpy(value)}
        if kind in (list, tuple):
            return kind(map(visit, value))
        if kind is dict and _TAG in value:
            return {_TAG: "packed", "state": value}
        if kind in (dict, OrderedDict) and all(type(key) in (str, int) for key in value):
            items = {key: visit(item) for key, item in value.items()}
            if kind is dict:
                return items
            return {_TAG: "ordered", "items": items, "attributes": visit(vars(value))}
        tensors: list[Any] = []

        class Pickler(pickle.Pickler):
            def persistent_id(self, obj: Any) -> int | None:
                if type(local_part(obj)) is not Tensor or not _is_dense(obj):
                    return None
                tensors.append(visit(obj))
                return len(tensors) - 1

        Pickler(file := io.BytesIO()).dump(value)
        return {_TAG: "pickle", "data": _to_tensor(file.getvalue()), "tensors": tensors}

    return visit(value)


def unpack(
    state: Any, weights: Mapping[str, Any] | None = None, device: torch.device | None = None
) -> Any:
    """Invert :func:`pack`, with marked tensors on ``device``. The result shares none with the arguments."""
    if isinstance(state, Tensor):
        return state.clone()
    if isinstance(state, list | tuple):
        return type(state)(unpack(item, weights, device) for item in state)
    if not isinstance(state, dict):
        return state
    if state.get(_TAG) == "packed":
        return copy.deepcopy(state["state"])
    parts = {key: unpack(item, weights, device) for key, item in state.items()}
    match parts.get(_TAG):
        case "weight":
            return (weights or {})[parts["name"]].detach().to("cpu", copy=True)
        case "on device":
            return parts["tensor"].to(device)
        case "array":
            return parts["tensor"].numpy()
        case "ordered":
            vars(ordered := OrderedDict(parts["items"])).update(parts["attributes"])
            return ordered
        case "pickle":

            class Unpickler(pickle.Unpickler):
                def persistent_load(self, pid: int) -> Tensor:
                    return parts["tensors"][pid]

            return Unpickler(io.BytesIO(parts["data"].numpy())).load()
        case _:
            return parts


def pack_values(state: Any) -> Any:
    """Pack the arrays, deques and sets in the result of a ``state_dict``.

    Other objects stay as they are, and cannot be stored. One may be a reference to the model or the
    optimizer, which loading would replace with a copy.
    """
    if type(state) in (np.ndarray, deque, set, frozenset):
        return {_VALUE_TAG: pack(state)}
    return _map_items(state, pack_values)


def unpack_values(state: Any) -> Any:
    """Invert :func:`pack_values`."""
    if type(state) is dict and _VALUE_TAG in state:
        return unpack(state[_VALUE_TAG])
    return _map_items(state, unpack_values)


def _map_items(container: Any, convert: Callable[[Any], Any]) -> Any:
    """Convert the items of a dict, list or tuple. Return the same object if none of them changes."""
    if not isinstance(container, dict | list | tuple):
        return container
    old = container.values() if isinstance(container, dict) else container
    if _PLAIN.issuperset(map(type, old)):
        return container
    new = list(map(convert, old))
    if all(map(operator.is_, old, new)):
        return container
    if isinstance(container, dict):
        return dict(zip(container, new, strict=True))
    return tuple(new) if isinstance(container, tuple) else new


class PackedState:
    """Lets a fleet register an object whose state holds more than tensors and plain values."""

    differs_by_worker = True  # Equal objects can have different pickles.

    def __init__(self, obj: Any) -> None:
        self._obj = obj

    def state_dict(self) -> Any:
        return pack(self._obj.state_dict())

    def load_state_dict(self, state_dict: Any) -> None:
        self._obj.load_state_dict(unpack(state_dict))

    def carried_objects(self) -> list[object]:
        return [self._obj]


def capture_files(write: Callable[[str], object]) -> dict[str, Tensor]:
    """Return the files that ``write(directory)`` creates, by their relative paths."""
    with TemporaryDirectory(prefix="shoal-") as directory:
        write(directory)
        paths = sorted(path for path in Path(directory).rglob("*") if path.is_file())
        return {str(path.relative_to(directory)): _to_tensor(path.read_bytes()) for path in paths}


@contextmanager
def extracted(files: Mapping[str, Tensor]) -> Iterator[str]:
    """Put the result of :func:`capture_files` into a directory for the duration of the block."""
    with TemporaryDirectory(prefix="shoal-") as directory:
        for name, data in files.items():
            path = Path(directory, name)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(data.numpy().data)
        yield directory


def read_files(files: Mapping[str, Tensor]) -> dict[str, Any]:
    """Return the values in the result of :func:`capture_files`, leaving out files in unknown formats."""
    values: dict[str, Any] = {}
    for name, data in files.items():
        for read in _READERS:
            with suppress(Exception):  # Each reader has errors of its own for another format.
                values[name] = read(data.numpy().tobytes())
                break
    return values


def _read_numpy(data: bytes) -> Any:
    value = np.load(io.BytesIO(data))
    return value if isinstance(value, np.ndarray) else dict(value)


def _read_torch(data: bytes) -> Any:
    if not zipfile.is_zipfile(io.BytesIO(data)):
        return pickle.loads(data)
    # The script's own hook has just written the file, and its load hook would unpickle it too.
    return torch.load(io.BytesIO(data), map_location="cpu", weights_only=False)


_READERS = (json.loads, safetensors.torch.load, _read_torch, _read_numpy)


def _to_tensor(data: bytes) -> Tensor:
    return torch.from_numpy(np.frombuffer(data, np.uint8).copy())


def _is_dense(value: object) -> bool:
    is_tensor = type(local_part(value)) in (Tensor, torch.nn.Parameter)
    return is_tensor and getattr(value, "layout", None) == torch.strided


def _is_large_array(array: np.ndarray[Any, Any]) -> bool:
    """Return whether a tensor can share an array's memory, and a copy of it would be slow."""
    is_shareable = array.dtype in _TENSOR_DTYPES and array.flags.c_contiguous
    return is_shareable and array.flags.writeable and array.nbytes > _MAX_PICKLED_BYTES


def _locate(tensor: Tensor) -> tuple[object, ...]:
    if is_sharded(tensor):  # All shards must answer alike, but the empty ones have no address.
        local = local_part(tensor)
        return storage_handle_of(local.untyped_storage()), tensor.shape, *_locate(local)
    return tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()
