"""A rough mark of a training set's values, to notice that a resumed run was given another one."""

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
    """Mean and spread of the values of ``dataset`` in a few rows spread over it.

    Of tensors and arrays in memory for each over all these rows, which costs one gather. Of a map-style
    data set for each member of each sample.

    Args:
        dataset: the training set.
        num_workers: loader processes that it is to be read with. If there are any, a process of its own
            reads the samples: a data set may open its files at its first read, and loader processes that
            are forked after that would share their positions.

    Returns:
        The mark; empty, which agrees with every other, for a map-style data set whose samples differ from
        read to read, cannot be read or hold no numbers.
    """
    source = source_of(dataset)
    if not source.in_memory:
        return _mark_of_samples(dataset, len(source), num_workers)
    rows = np.array(_spread(len(source), _ROWS), dtype=np.int64)
    return _moments(source.batch(rows, seed=0, epoch=0, restores=True))


def fingerprints_match(one: list[float], other: list[float]) -> bool:
    """Whether two marks may belong to one data set, prepared on different machines perhaps."""
    if not one or not other:
        return True
    return len(one) == len(other) and all(
        math.isclose(a, b, rel_tol=1e-3, abs_tol=1e-6) for a, b in zip(one, other, strict=True)
    )


def _mark_of_samples(dataset: Any, length: int, num_workers: int) -> list[float]:
    rows = _spread(length, _SAMPLES)
    reading = {"seed": 0, "shuffled": False, "num_workers": min(1, num_workers)}
    try:
        with Draws(dataset, **reading, collate=_moments_of_first) as draws:
            reads: list[Any] = [[draws.fetch(row, row + 1) for row in rows] for _ in range(2)]
    except Exception:  # the loop meets it too, and says at which step
        return []
    first, again = ([value for sample in read for value in sample] for read in reads)
    return first if fingerprints_match(first, again) else []


def _spread(length: int, count: int) -> list[int]:
    # Not np.unique: its first call imports numpy.ma, tens of milliseconds for which a fleet would wait.
    return sorted(set(np.linspace(0, length - 1, count).astype(np.int64).tolist()))


def _moments_of_first(samples: list[Any]) -> list[float]:
    return _moments(samples[0])[:_VALUES]


def _moments(sample: Any) -> list[float]:
    """Mean and spread of each member that holds numbers."""
    vectors = [_numbers(member) for member in _members(sample) or [sample]]
    values = [float(value) for v in vectors if v.size for value in (v.mean(), v.std())]
    return [value if math.isfinite(value) else 0.0 for value in values]


def _numbers(value: Any) -> npt.NDArray[np.float64]:
    """All numbers in a value, however nested; a text's are its bytes."""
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
    array = np.asarray(value)  # a picture of PIL's too
    if array.dtype.kind not in "biufc":
        return np.empty(0)
    return (np.abs(array) if array.dtype.kind == "c" else array).astype(np.float64).ravel()


def _members(value: Any) -> list[Any] | None:
    if isinstance(value, Mapping):
        return list(value.values())
    return list(value) if isinstance(value, (list, tuple)) else None
