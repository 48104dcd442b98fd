"""Complete a scheduler's state as releases up to 0.5 stored it.

Nothing in such a state says that it is a scheduler's, or what is missing. The scheduler itself tells.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
from torch import Tensor

from shoal._support.tensors import states_equal


def fill_gaps(saved: Any, own: Any, encode: Callable[[Any], Any]) -> Any:
    """Take what a decoded state lacks from ``own``, this worker's ``state_dict``.

    Those releases stored None for all but tensors and plain values, and dicts without their class.

    Args:
        encode: makes values comparable.
    """
    if saved is None:
        if isinstance(own, Mapping):
            return None if all(isinstance(key, str | int) for key in own) else own
        was_stored = isinstance(own, Tensor | np.generic | int | float | str | list | tuple)
        return None if was_stored else own
    if isinstance(saved, dict) and isinstance(own, Mapping):
        items = {key: fill_gaps(item, own.get(key), encode) for key, item in saved.items()}
        if isinstance(own, dict):
            merged = own.copy()  # It keeps the class, such as MultiStepLR's Counter.
            merged.clear()
            for key, item in items.items():
                merged[key] = item
            return merged
        is_same = states_equal(encode(items), encode({k: own.get(k) for k in own}))
        return own if is_same else items
    if type(saved) in (list, tuple) and isinstance(own, list | tuple) and len(saved) == len(own):
        return type(saved)(fill_gaps(a, b, encode) for a, b in zip(saved, own, strict=True))
    return saved
