"""Counter-based random numbers: each is a pure function of (key, stream, counter).

Keying augmentation by sample position gives compared runs the same data at any batch size.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

_GOLDEN = np.uint64(0x9E3779B97F4A7C15)


def _mix(values: NDArray[np.uint64]) -> NDArray[np.uint64]:
    values = (values ^ (values >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    values = (values ^ (values >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return values ^ (values >> np.uint64(31))


def keyed_bits(key: int, stream: int, counters: NDArray[np.int64]) -> NDArray[np.uint64]:
    """Return 64 random bits per counter. All arguments are >= 0, and streams are independent.

    Source: the SplitMix64 finaliser (Steele, Lea, Flood 2014), keyed twice.
    """
    with np.errstate(over="ignore"):
        root = _mix(np.array([key], dtype=np.uint64) * _GOLDEN + np.uint64(stream))
        return _mix(_mix(counters.astype(np.uint64) * _GOLDEN + root) + _GOLDEN)


def keyed_integers(
    key: int, stream: int, counters: NDArray[np.int64], *, bound: int
) -> NDArray[np.int64]:
    """Return an integer in [0, bound) per counter. The modulo bias is below bound / 2**64."""
    return (keyed_bits(key, stream, counters) % np.uint64(bound)).astype(np.int64)
