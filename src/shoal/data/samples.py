"""Copy and checksum the samples that a user's stream or sampler yields."""

# The user's samples are untyped.
# pyright: reportUnknownVariableType=false, reportUnknownMemberType=false, reportUnknownArgumentType=false

from __future__ import annotations

import copy
import dataclasses
import pickle
import zlib
from collections.abc import Mapping, MutableMapping
from pathlib import PurePath
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch

from shoal._support.tensors import byte_view

CHECKSUM_VERSION = 2
"""Stored with a checksum. Version 1 ignores dataclasses and paths, and version 0 everything."""

_SCALARS = frozenset({int, float, bool, str, bytes, type(None)})


def attributes_of(value: Any) -> dict[str, Any] | None:
    """Return the fields of a dataclass or namespace, or None for any other value."""
    if isinstance(value, SimpleNamespace):
        return vars(value)
    if dataclasses.is_dataclass(type(value)):
        names = (field.name for field in dataclasses.fields(value))
        return {name: getattr(value, name) for name in names if hasattr(value, name)}
    return None


def copy_sample(value: Any) -> Any:
    """Copy the tensors, arrays and containers in a sample, and share all other objects.

    ``copy.deepcopy`` would copy the whole storage behind a slice of a tensor.
    """
    if type(value) in _SCALARS:
        return value
    if type(value) is dict:  # the most common sample, at a fraction of the cost below
        return {key: copy_sample(member) for key, member in value.items()}
    if isinstance(value, torch.Tensor):
        return value.clone()
    if isinstance(value, np.ndarray):
        return value.copy(order="K")
    if isinstance(value, bytearray):
        return value.copy()
    if isinstance(value, list):
        copied = copy.copy(value)
        if not set(map(type, value)) <= _SCALARS:
            copied[:] = map(copy_sample, value)
        return copied
    if type(value) is tuple or (isinstance(value, tuple) and hasattr(value, "_make")):
        return getattr(value, "_make", tuple)(map(copy_sample, value))
    if isinstance(value, MutableMapping):
        copied = copy.copy(value)
        for key in list(value):
            copied[key] = copy_sample(value[key])
        return copied
    if (attributes := attributes_of(value)) is not None:
        copied = copy.copy(value)
        for name, member in attributes.items():
            object.__setattr__(copied, name, copy_sample(member))
        return copied
    return value


def extend_checksum(value: Any, crc: int, version: int = CHECKSUM_VERSION) -> int:
    """Extend a CRC by a sample's numbers, text and file names. Other objects add nothing."""
    if not version:
        return crc
    if isinstance(value, torch.Tensor):
        flat = value.detach().to_dense().cpu()
        return zlib.crc32(byte_view(flat).numpy().data, crc)
    if isinstance(value, int | float):
        value = repr(value)
    elif version > 1 and isinstance(value, PurePath):
        value = value.name  # the folder may differ between machines
    if isinstance(value, str):
        value = value.encode(errors="replace")
    if isinstance(value, bytes):
        return zlib.crc32(value, crc)
    if version > 1 and type(value) is not dict and (attributes := attributes_of(value)) is not None:
        value = attributes
    if isinstance(value, Mapping):
        # Keys may come in hash order. WebDataset's "__url__" and the like hold local paths.
        value = [value[key] for key in sorted(value, key=str) if not str(key).startswith("__")]
    if isinstance(value, list | tuple):
        if set(map(type, value)) <= {int, float}:
            return zlib.crc32(pickle.dumps(list(value), protocol=4), crc)
        for member in value:
            crc = extend_checksum(member, crc, version)
    elif hasattr(value, "__array_interface__") and not (array := np.asarray(value)).dtype.hasobject:
        return zlib.crc32(array.tobytes(), crc)
    return crc
