"""Summarize a map-style data set, so that two copies can be compared without sending either."""

# The user's data sets and samples are untyped.
# pyright: reportUnknownVariableType=false, reportUnknownMemberType=false, reportUnknownArgumentType=false

from __future__ import annotations

import json
import math
import os
import time
import zlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import PurePath
from typing import Any

import numpy as np
import torch
from torch.utils.data import ConcatDataset, Subset

from shoal._support.trees import attributes_of
from shoal.data.draws import Draws
from shoal.data.isolation import run_isolated
from shoal.data.randomness import SampleRandomness
from shoal.data.sources import runs_user_code, source_of
from shoal.migrate import data_fingerprints

_COLUMN_ROWS = 16
_SAMPLES = 8
_READS = 3
_FIELDS = 12
_VALUES = 2**16
_TIMEOUT_SECONDS = 10.0

Summary = int | list[float]
"""A field's CRC, or its moments if rounding may change it."""


@dataclass(frozen=True, kw_only=True)
class Fingerprint:
    """A summary of a data set.

    Attributes:
        length: the number of ``unit`` in the data set.
        subsets: a CRC of the indices of every ``Subset`` in it, or 0.
        samples: the summaries of a few samples' fields, without the fields that vary between reads.
            None if the user does not want them compared.
        is_computed: the user's code makes the samples, so they may be random or follow the epoch.
        epoch: the iteration of the loop over the epochs in which it was taken.
    """

    length: int
    unit: str = "samples"
    subsets: int = 0
    samples: dict[str, dict[str, Summary]] | None = None
    is_computed: bool = False
    epoch: int = 0

    def encode(self) -> str:
        return json.dumps(vars(self), separators=(",", ":"))

    @classmethod
    def decode(cls, text: str) -> Fingerprint:
        return cls(**json.loads(text))

    def find_difference(self, other: Fingerprint) -> str | None:
        """Describe a difference that rounding and random augmentation do not explain."""
        if (self.length, self.unit) != (other.length, other.unit):
            return f"it has {self.length:,} {self.unit} instead of {other.length:,} {other.unit}"
        found: list[str] = []
        for row, own in (self.samples or {}).items():
            theirs = (other.samples or {}).get(row, {})
            names = [name for name in own if not _is_close(own[name], theirs.get(name, own[name]))]
            found += [f"data[{row}]{name}" for name in names[:1]]
        # A rare augmentation can hit every read of one sample, but hardly of two.
        is_proven = len(found) > (self.is_computed and self.length > 1)
        if self.subsets and other.subsets and self.subsets != other.subsets:
            return "a Subset has other indices, as after a random_split with another seed"
        return f"it has other values in {' and '.join(found[:2])}" if is_proven else None


def fingerprint_dataset(dataset: Any, *, reads_samples: bool = True) -> Fingerprint:
    """Summarize a data set without changing it. Any code of the user's runs in an isolated process."""
    source = source_of(dataset, list if runs_user_code(dataset) else None)
    found = Fingerprint(
        length=len(source), subsets=_checksum_subsets(dataset), is_computed=runs_user_code(dataset)
    )
    if not reads_samples:
        return replace(found, samples={})
    if found.is_computed:
        answer = run_isolated(
            lambda: json.dumps(_summarize_samples(dataset, found.length, _READS)).encode(),
            timeout_seconds=_TIMEOUT_SECONDS,
        )
        return replace(found, samples=json.loads(answer or "{}"))
    try:
        if source.in_memory:
            rows = np.array(_evenly_spaced(len(source), _COLUMN_ROWS), dtype=np.int64)
            columns = source.batch(rows, seed=0, epoch=0, restores=True)
            return replace(found, samples={":": _summarize(columns)})
        return replace(found, samples=_summarize_samples(dataset, found.length, 1))
    except Exception:  # a sample of an unusual type must not stop the training
        return replace(found, samples={})


def match_migrated(dataset: Any, stored: list[float]) -> bool | None:
    """Return whether a data set has a migrated state's fingerprint, or None if it is random or unreadable.

    The samples are read in an isolated process, so that no record is consumed.
    """

    def summarize() -> list[float]:
        source = source_of(dataset)
        if source.in_memory:
            return data_fingerprints.summarize_columns(
                len(source), lambda rows: source.batch(rows, seed=0, epoch=0, restores=True)
            )
        with Draws(dataset, seed=0, shuffled=False, collate=lambda samples: samples[0]) as draws:
            return data_fingerprints.summarize_samples(
                len(source), lambda row: draws.fetch(row, row + 1)
            )

    answer = run_isolated(
        lambda: json.dumps(summarize()).encode(), timeout_seconds=_TIMEOUT_SECONDS
    )
    own = json.loads(answer or "[]")
    return data_fingerprints.are_close(own, stored) if own else None


def _checksum_subsets(dataset: Any, crc: int = 0) -> int:
    if isinstance(dataset, Subset):
        indices = np.asarray(dataset.indices)
        if indices.dtype.kind in "iu":
            crc = zlib.crc32(indices.astype(np.int64).tobytes(), crc)
        return _checksum_subsets(dataset.dataset, crc)
    if isinstance(dataset, ConcatDataset):
        for part in dataset.datasets:
            crc = _checksum_subsets(part, crc)
    return crc


def _evenly_spaced(length: int, count: int) -> list[int]:
    return sorted({i * (length - 1) // (count - 1) for i in range(count)})


def _summarize_samples(dataset: Any, length: int, reads: int) -> dict[str, dict[str, Summary]]:
    """Read with fixed seeds, and leave out every field that still varies in any sample."""
    samples: dict[str, dict[str, Summary]] = {}
    varying: set[str] = set()
    deadline = time.monotonic() + _TIMEOUT_SECONDS / 5
    for row in _evenly_spaced(length, _SAMPLES):
        found = []
        for _ in range(reads):
            with SampleRandomness(0, 0) as randomness:
                randomness.at(row)
                found.append(_summarize(dataset[row]))
        first = samples[str(row)] = found[0]
        varying |= {name for each in found for name in first if each.get(name) != first[name]}
        if len(samples) > 1 and time.monotonic() > deadline:
            break
    steady = {row: {k: v for k, v in s.items() if k not in varying} for row, s in samples.items()}
    return {row: fields for row, fields in steady.items() if fields}


def _summarize(sample: Any) -> dict[str, Summary]:
    return dict(field for field, _ in zip(_fields(sample, ""), range(_FIELDS), strict=False))


def _fields(value: Any, name: str) -> Iterator[tuple[str, Summary]]:
    """Yield the name and summary of each part of a sample that is text, a path or numbers."""
    if isinstance(value, PurePath) or (isinstance(value, str) and os.path.isabs(value)):
        value = os.path.basename(value)  # the folder may differ between machines
    if isinstance(value, str):
        value = value.encode(errors="replace")
    if isinstance(value, bytes):
        yield name, zlib.crc32(value)
    elif (attributes := attributes_of(value)) is not None:
        for key, member in attributes.items():
            yield from _fields(member, f"{name}.{key}")
    elif isinstance(value, torch.nn.Module):  # A sample may keep its tensors as buffers.
        for key, member in value.named_buffers():
            yield from _fields(member, f"{name}.{key}")
    elif isinstance(value, Mapping):
        for key in sorted(value, key=str):
            yield from _fields(value[key], f"{name}[{key!r}]")
    elif isinstance(value, list | tuple) and (
        len(value) <= _FIELDS // 2 or not set(map(type, value)) <= {int, float}
    ):
        for index, member in enumerate(value):
            yield from _fields(member, f"{name}[{index}]")
    elif (numbers := _numbers(value)) is not None and numbers.size:
        yield name, _summarize_numbers(numbers)


def _numbers(value: Any) -> np.ndarray[Any, Any] | None:
    """Return at most about ``_VALUES`` evenly spaced numbers of a tensor, array, image or scalar."""
    if isinstance(value, torch.Tensor):
        if value.layout != torch.strided or value.is_nested or value.is_quantized:
            return None
        flat = value.detach().reshape(-1)[:: value.numel() // _VALUES + 1].cpu()
        flat = flat.abs() if flat.is_complex() else flat
        return (flat.double() if flat.is_floating_point() else flat).numpy()
    if not (isinstance(value, int | float | list | tuple) or hasattr(value, "__array_interface__")):
        return None
    array = np.asarray(value).reshape(-1)
    return array[:: array.size // _VALUES + 1] if array.dtype.kind in "biuf" else None


def _summarize_numbers(numbers: np.ndarray[Any, Any]) -> Summary:
    # Floats and decoded pixels may be rounded differently on another machine.
    if numbers.dtype.kind != "f" and numbers.dtype != np.uint8:
        return zlib.crc32(numbers.astype(np.int64).tobytes())
    values = np.where(np.abs(numbers) < 1e100, numbers, 0).astype(np.float64)
    by_position = values * np.arange(values.size) / values.size
    moments = math.sqrt(np.square(values).mean()), values.mean(), by_position.mean()
    return [float(f"{moment:.6g}") for moment in moments]


def _is_close(one: Summary, other: Summary) -> bool:
    if isinstance(one, int) or isinstance(other, int):
        return one == other
    tolerance = 1e-3 * max(one[0], other[0]) + 1e-6
    return all(abs(a - b) <= tolerance for a, b in zip(one, other, strict=True))
