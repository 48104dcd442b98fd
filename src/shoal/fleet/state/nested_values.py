"""Express the arrays, deques, sets and generators in a registered container as tensors and plain values.

Equal values get equal states, so the replica check can compare them. Pickles would not be equal.
Any other object is left as it is, and serialization refuses it with its path.
"""

from __future__ import annotations

import io
import json
import random
from collections import deque
from typing import Any

import numpy as np
import torch

from shoal._support.generators import read_generator, write_generator
from shoal._support.trees import walk
from shoal.distributed.transfer.serialization import DTYPES


def encode_nested(value: Any) -> Any:
    """Return a tree of new containers that shares the memory of tensors and of most arrays."""
    match value:
        case int() | float() | str() | None:
            return value
        case dict() if all(isinstance(key, str | int | np.integer | np.bool_) for key in value):
            return {key: encode_nested(item) for key, item in value.items()}
        case dict():
            return {"shoal dict": encode_nested(list(value.items()))}
        case list():
            return [encode_nested(item) for item in value]
        case tuple():
            return tuple(encode_nested(item) for item in value)
        case deque():
            return {"shoal deque": encode_nested(list(value)), "maxlen": value.maxlen}
        case set():
            return {"shoal set": sorted(map(encode_nested, value), key=_describe)}
        case frozenset():
            return {"shoal frozenset": sorted(map(encode_nested, value), key=_describe)}
        case np.ndarray() if type(value) is np.ndarray and not value.dtype.hasobject:
            return {"shoal array": encode_array(value)}
        case torch.Generator():
            return {"shoal torch generator": value.get_state(), "device": value.device.type}
        case random.Random():
            return {"shoal random": read_generator(value)}
        case np.random.Generator() | np.random.RandomState():
            is_legacy = isinstance(value, np.random.RandomState)
            return {"shoal numpy generator": read_generator(value), "is_legacy": is_legacy}
        case _:
            return value


def _describe(item: Any) -> list[tuple[str, str]]:
    """Return a sort key that survives serialization, which turns NumPy's scalars into Python's."""
    return [
        (path, repr(leaf.item() if isinstance(leaf, np.generic) else leaf))
        for path, leaf in walk(item)
    ]


def decode_nested(state: Any) -> Any:
    """Invert :func:`encode_nested`. Tensors and arrays may share the state's memory."""
    match state:
        case {"shoal dict": pairs}:
            return dict(decode_nested(pairs))
        case {"shoal deque": items, "maxlen": maxlen}:
            return deque(decode_nested(items), maxlen)
        case {"shoal set": items}:
            return set(decode_nested(items))
        case {"shoal frozenset": items}:
            return frozenset(decode_nested(items))
        case {"shoal array": data}:
            return decode_array(data)
        case {"shoal torch generator": data, "device": device}:
            return torch.Generator(device).set_state(data.to("cpu", copy=True))
        case {"shoal random": text}:
            generator = random.Random()
            write_generator(generator, text)
            return generator
        case {"shoal numpy generator": text, "is_legacy": is_legacy}:
            bits = getattr(np.random, json.loads(text)["bit_generator"])()
            generator = np.random.RandomState(bits) if is_legacy else np.random.Generator(bits)
            write_generator(generator, text)
            return generator
        case dict():
            return {key: decode_nested(item) for key, item in state.items()}
        case list():
            return [decode_nested(item) for item in state]
        case tuple():
            return tuple(decode_nested(item) for item in state)
        case _:
            return state


def encode_array(array: np.ndarray[Any, Any]) -> torch.Tensor | bytes:
    """Return a tensor, or the bytes of a ``.npy`` file if torch lacks the dtype."""
    if array.dtype.name in DTYPES and array.dtype.isnative:
        is_shareable = array.flags.carray and min(array.strides, default=0) >= 0
        return torch.from_numpy(array if is_shareable else array.copy())
    file = io.BytesIO()
    np.save(file, array, allow_pickle=False)
    return file.getvalue()


def decode_array(data: torch.Tensor | bytes) -> np.ndarray[Any, Any]:
    return np.load(io.BytesIO(data)) if isinstance(data, bytes) else data.cpu().numpy()
