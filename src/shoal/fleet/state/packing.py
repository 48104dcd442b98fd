"""Turn a framework's checkpoint, as a value or as files, into a state."""

from __future__ import annotations

import io
import json
import zipfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import safetensors.torch
import torch
from torch import Tensor

from shoal.errors import UsageError
from shoal.fleet.state.codec import Components, SetupRecord, ValueCodec, bytes_to_tensor
from shoal.fleet.state.unpickler import SafeUnpickler, load_torch_file


def pack(
    value: Any, weights: Mapping[str, Any] | None = None, *, marks_devices: bool = False
) -> Any:
    """Return ``value`` as a state, without copying its tensors. Those in ``weights`` become their names.

    Args:
        marks_devices: whether to note the tensors that are not on the CPU, for :func:`unpack`.
    """
    codec = ValueCodec(
        components=Components.COPY,
        has_references=False,
        weights=weights or {},
        marks_devices=marks_devices,
    )
    return codec.encode(value)


def unpack(
    state: Any, weights: Mapping[str, Any] | None = None, device: torch.device | None = None
) -> Any:
    """Invert :func:`pack`, with marked tensors on ``device``. The result shares none with the arguments."""
    codec = ValueCodec(weights=weights or {}, device=device, copied=(Tensor, np.ndarray))
    return codec.decode(state)


class PackedState:
    """Lets a fleet register an object whose state holds more than tensors and plain values."""

    differs_by_worker = True  # Equal objects can have different pickles.

    def __init__(self, obj: Any, device: torch.device) -> None:
        self._obj = obj
        self._codec = ValueCodec(
            components=Components.COPY,
            has_references=False,
            marks_devices=True,
            device=device,
            copied=(Tensor, np.ndarray),
            setup=SetupRecord(),
        )

    def state_dict(self) -> Any:
        return self._codec.encode(self._obj.state_dict())

    def load_state_dict(self, state_dict: Any) -> None:
        self._obj.load_state_dict(self._codec.decode(state_dict, self._obj.state_dict))

    def carried_objects(self) -> list[object]:
        return [self._obj]


def capture_files(write: Callable[[str], object]) -> dict[str, Tensor]:
    """Return the files that ``write(directory)`` creates, by their relative paths."""
    with TemporaryDirectory(prefix="shoal-") as directory:
        write(directory)
        paths = sorted(path for path in Path(directory).rglob("*") if path.is_file())
        return {
            str(path.relative_to(directory)): bytes_to_tensor(path.read_bytes()) for path in paths
        }


@contextmanager
def extracted(files: Mapping[str, Tensor]) -> Iterator[str]:
    """Put the result of :func:`capture_files` into a directory for the duration of the block."""
    with TemporaryDirectory(prefix="shoal-") as directory:
        for name, data in files.items():
            path = Path(directory, name)
            if Path(name).is_absolute() or ".." in Path(name).parts:
                raise UsageError(
                    f"The run's state names the file {name}, outside its own directory."
                )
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
        return SafeUnpickler(io.BytesIO(data)).load()
    return load_torch_file(io.BytesIO(data), "cpu")


_READERS = (json.loads, safetensors.torch.load, _read_torch, _read_numpy)
