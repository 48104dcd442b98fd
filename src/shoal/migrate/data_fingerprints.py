"""Take the fingerprint of a data set as 0.1 and 0.2 did. A resume compares it once, and stores today's.

That fingerprint is a list of means and standard deviations. Its arithmetic must not change.
"""

# The user's data sets and samples are untyped.
# pyright: reportUnknownVariableType=false, reportUnknownMemberType=false, reportUnknownArgumentType=false

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from shoal._support.trees import list_children, walk

_ROWS = 16
_SAMPLES = 4
_VALUES = 32


def summarize_columns(length: int, read_rows: Callable[[Any], Any]) -> list[float]:
    """Return the fingerprint of data that is in memory. ``read_rows`` gets an array of indices."""
    return _moments(read_rows(np.array(_choose_rows(length, _ROWS))))


def summarize_samples(length: int, read_sample: Callable[[int], Any]) -> list[float]:
    """Return the fingerprint of any other data, or an empty one if its samples vary between reads."""
    rows = _choose_rows(length, _SAMPLES)
    first, again = (
        [value for row in rows for value in _moments(read_sample(row))[:_VALUES]] for _ in range(2)
    )
    return first if are_close(first, again) else []


def _choose_rows(length: int, count: int) -> list[int]:
    return sorted(set(np.linspace(0, length - 1, count).astype(np.int64).tolist()))


def are_close(one: list[float], other: list[float]) -> bool:
    return len(one) == len(other) and all(
        math.isclose(a, b, rel_tol=1e-3, abs_tol=1e-6) for a, b in zip(one, other, strict=True)
    )


def _moments(sample: Any) -> list[float]:
    """Return the mean and standard deviation of each numeric field."""
    members = [member for _, member in list_children(sample) or ()]
    leaves = ([_numbers(leaf) for _, leaf in walk(member)] for member in members or [sample])
    vectors = [np.concatenate([np.empty(0), *parts]) for parts in leaves]
    values = [float(value) for v in vectors if v.size for value in (v.mean(), v.std())]
    return [value if math.isfinite(value) else 0.0 for value in values]


def _numbers(value: Any) -> npt.NDArray[np.float64]:
    """Flatten a leaf into numbers, using the bytes of any text."""
    if isinstance(value, str):
        value = value.encode()
    if isinstance(value, bytes):
        value = np.frombuffer(value, dtype=np.uint8)
    elif isinstance(value, torch.Tensor):
        value = value.detach().cpu()
        value = (value.abs() if value.is_complex() else value).double().numpy()
    array = np.asarray(value)  # This also converts PIL images.
    if array.dtype.kind not in "biufc":
        return np.empty(0)
    return (np.abs(array) if array.dtype.kind == "c" else array).astype(np.float64).ravel()
