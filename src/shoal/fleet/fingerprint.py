"""Fingerprint a training set, to detect a resume on different data."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from shoal.data.draws import Draws
from shoal.data.sources import source_of

_ROWS = 16
_SAMPLES = 4
_VALUES = 32


def fingerprint_dataset(dataset: Any, num_workers: int = 0) -> list[float]:
    """Return the means and standard deviations of a few evenly spaced samples.

    In-memory data gives one pair per tensor. A map-style data set gives one per field and sample.

    Args:
        num_workers: If positive, read in a separate process. A data set may open files on first
            use, and loader processes forked afterwards would share the file positions.

    Returns:
        The fingerprint. It is empty, and matches any other, if the samples are random, unreadable
        or not numeric.
    """
    source = source_of(dataset)
    if not source.in_memory:
        return _fingerprint_samples(dataset, len(source), num_workers)
    rows = np.array(_evenly_spaced(len(source), _ROWS), dtype=np.int64)
    return _moments(source.batch(rows, seed=0, epoch=0, restores=True))


def fingerprints_match(one: list[float], other: list[float]) -> bool:
    """Compare two fingerprints, allowing for rounding differences between machines."""
    if not one or not other:
        return True
    return len(one) == len(other) and all(
        math.isclose(a, b, rel_tol=1e-3, abs_tol=1e-6) for a, b in zip(one, other, strict=True)
    )


def _fingerprint_samples(dataset: Any, length: int, num_workers: int) -> list[float]:
    rows = _evenly_spaced(length, _SAMPLES)
    reading = {"seed": 0, "shuffled": False, "num_workers": min(1, num_workers)}
    try:
        with Draws(dataset, **reading, collate=_moments_of_first) as draws:
            reads: list[Any] = [[draws.fetch(row, row + 1) for row in rows] for _ in range(2)]
    except Exception:  # The training loop will hit the error too, and report its step.
        return []
    first, again = ([value for sample in read for value in sample] for read in reads)
    return first if fingerprints_match(first, again) else []


def _evenly_spaced(length: int, count: int) -> list[int]:
    # np.unique would import numpy.ma, stalling all workers for tens of milliseconds.
    return sorted(set(np.linspace(0, length - 1, count).astype(np.int64).tolist()))


def _moments_of_first(samples: list[Any]) -> list[float]:
    return _moments(samples[0])[:_VALUES]


def _moments(sample: Any) -> list[float]:
    """Return the mean and standard deviation of each numeric field."""
    vectors = [_numbers(member) for member in _members(sample) or [sample]]
    values = [float(value) for v in vectors if v.size for value in (v.mean(), v.std())]
    return [value if math.isfinite(value) else 0.0 for value in values]


def _numbers(value: Any) -> npt.NDArray[np.float64]:
    """Flatten a nested value into numbers, using the bytes of any text."""
    members = _members(value)
    if members is not None:
        return np.concatenate([np.empty(0), *map(_numbers, members)])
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


def _members(value: Any) -> list[Any] | None:
    if isinstance(value, Mapping):
        return list(value.values())
    return list(value) if isinstance(value, (list, tuple)) else None
