"""Read a scheduler's state as releases up to 0.5 stored it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
from torch import Tensor

from shoal._support.tensors import states_equal
from shoal.compat.values import translate_part
from shoal.fleet.state.codec import ValueCodec
from shoal.fleet.state.scheduler_state import CODEC


def decode_released(state: Any, own: Any, codec: ValueCodec) -> Any:
    """Decode ``state``, and take what it lacks from ``own``, this worker's ``state_dict``."""
    return _complete(codec.decode(translate_part(state)), own)


def _complete(saved: Any, own: Any) -> Any:
    """Those releases stored None for all but tensors and plain values, and dicts without their class."""
    if saved is None:
        if isinstance(own, Mapping):
            return None if all(isinstance(key, str | int) for key in own) else own
        was_stored = isinstance(own, Tensor | np.generic | int | float | str | list | tuple)
        return None if was_stored else own
    if isinstance(saved, dict) and isinstance(own, Mapping):
        items = {key: _complete(item, own.get(key)) for key, item in saved.items()}
        if isinstance(own, dict):
            merged = own.copy()  # It keeps the class, such as MultiStepLR's Counter.
            merged.clear()
            for key, item in items.items():
                merged[key] = item
            return merged
        is_same = states_equal(CODEC.encode(items), CODEC.encode({k: own.get(k) for k in own}))
        return own if is_same else items
    if type(saved) in (list, tuple) and isinstance(own, list | tuple) and len(saved) == len(own):
        return type(saved)(map(_complete, saved, own))
    return saved
