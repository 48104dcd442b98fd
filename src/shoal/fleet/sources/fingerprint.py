"""Check that all workers, and a resumed run, have the same map-style training data.

Each worker takes a fingerprint at the top of an epoch and keeps it in the run's progress. At the start,
workers exchange theirs. A joining or resumed worker compares its own with the one in the state that it
has loaded. Streams are compared by checksums instead; see :mod:`shoal.data.streams`.
"""

# The user's data sets and samples are untyped.
# pyright: reportUnknownVariableType=false, reportUnknownMemberType=false, reportUnknownArgumentType=false

from __future__ import annotations

import json
import logging
import math
import os
import time
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import PurePath
from typing import Any

import numpy as np
import torch
from torch.utils.data import ConcatDataset, Subset

from shoal._support.trees import attributes_of
from shoal.data.isolation import run_isolated
from shoal.data.randomness import SampleRandomness
from shoal.data.sources import runs_user_code, source_of
from shoal.distributed.base import Membership, World
from shoal.distributed.gather import all_gather_bytes
from shoal.errors import ExchangeFailed, UsageError
from shoal.fleet.state.progress import TrainingProgress

_log = logging.getLogger(__name__)

_COLUMN_ROWS = 16
_SAMPLES = 8
_READS = 3
_FIELDS = 12
_VALUES = 2**16
_TIMEOUT_SECONDS = 10.0
# After this many fingerprints that run the user's code, further ones may take this share of the time.
_FREE_FINGERPRINTS = 8
_TIME_SHARE = 0.005

_ADVICE = (
    'If each worker loads its own shard, pass worker_data="shard" to fleet.batches(). If the values '
    'differ on purpose, pass worker_data="unchecked".'
)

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


def compare_workers(fingerprints: Mapping[str, str]) -> None:
    """Raise UsageError if two workers' encoded fingerprints differ. Empty ones are ignored."""
    known = [(name, Fingerprint.decode(text)) for name, text in fingerprints.items() if text]
    for name, own in known[1:]:
        first_name, first = known[0]
        if difference := own.find_difference(first):
            advice = (
                "Every worker must pass the same data set, which shoal splits between them. Seed "
                f"random splits equally, and sort lists of files. {_ADVICE}"
            )
            if own.unit != "samples":
                advice = "As under DDP, all shards must have the same number of batches."
            raise UsageError(
                f"The data set of {name} differs from that of {first_name}: {difference}. {advice}"
            )


class DataCheck:
    """Keeps this worker's fingerprint current, and compares it once with the run's.

    Args:
        is_needed: whether a peer or a checkpoint can ever see the fingerprint.

    Attributes:
        own: this worker's latest fingerprint, encoded; empty if it has none.
    """

    def __init__(self, progress: TrainingProgress, *, is_needed: bool) -> None:
        self.own = ""
        self._progress = progress
        self._is_needed = is_needed
        self._is_verified = False
        self._latest: Fingerprint | None = None
        self._epoch = -1
        self._count = 0
        self._next_time = 0.0

    def start_epoch(self, take: Callable[[], Fingerprint | None]) -> None:
        """Take the epoch's fingerprint before a joiner can load this worker's state."""
        self._update(take)
        if self._is_verified:
            self._record()

    def verify(
        self,
        take: Callable[[], Fingerprint | None],
        match_legacy: Callable[[], bool | None],
        *,
        resumed: bool,
    ) -> None:
        """Raise UsageError if this worker has joined or resumed a run that has other data."""
        self._update(take)
        if self._latest is not None and not self._is_verified and self._progress.step:
            self._compare(self._latest, match_legacy, resumed=resumed)
        self._is_verified = True
        self._record()

    def compare_with_peers(self, world: World, membership: Membership) -> None:
        """Raise UsageError on all workers if their data differs. Call it before a step's reductions.

        If a peer is lost here, the step's reductions fail too, and its retry compares again.
        """
        own = self.own.encode()
        checksums = torch.zeros(membership.workers, dtype=torch.int64)
        checksums[list(membership.ranks)] = zlib.crc32(own)
        with suppress(ExchangeFailed):
            world.all_reduce(checksums).wait()
            if checksums.min() != checksums.max():
                payloads = [own] * len(membership.ranks)
                gathered, _ = all_gather_bytes(world, membership, payloads, checksums.device)
                texts = map(bytes.decode, gathered)
                compare_workers(dict(zip(membership.names, texts, strict=True)))

    def _update(self, take: Callable[[], Fingerprint | None]) -> None:
        epoch, start = self._progress.completed_epochs, time.monotonic()
        if not self._is_needed or epoch == self._epoch:
            return
        self._epoch = epoch
        if self._count >= _FREE_FINGERPRINTS and start < self._next_time:
            return
        if (found := take()) is not None:
            self._latest = replace(found, epoch=epoch)
            self.own = self._latest.encode()
            self._count += found.is_computed
            self._next_time = start + (time.monotonic() - start) / _TIME_SHARE

    def _record(self) -> None:
        progress, latest = self._progress, self._latest
        if latest is None or progress.fingerprint == self.own:
            return
        if progress.fingerprint:
            earlier = Fingerprint.decode(progress.fingerprint)
            if earlier.epoch < latest.epoch and latest.find_difference(earlier):
                progress.sets_differ = True
        progress.fingerprint = self.own

    def _compare(
        self, own: Fingerprint, match_legacy: Callable[[], bool | None], *, resumed: bool
    ) -> None:
        progress = self._progress
        event = f"the {'resume' if resumed else 'join'} at step {progress.step}"
        run = Fingerprint.decode(progress.fingerprint) if progress.fingerprint else None
        if run is not None:
            difference = own.find_difference(run)
            has_values = bool(run.samples and own.samples)
            is_earlier = run.epoch != own.epoch
        else:
            matches = match_legacy()
            difference = "it has other values" if matches is False else None
            has_values = matches is not None
            is_earlier = not progress.offset
        if not difference:
            if resumed and own.samples is not None and not has_values:
                _log.warning(
                    "The data set's values cannot be compared with those that this run has trained "
                    "on. Make sure that they are the same."
                )
            return
        # An earlier epoch's fingerprint proves nothing about data that may follow the epoch.
        if is_earlier and (own.is_computed or progress.sets_differ or not resumed):
            _log.warning(
                "The data set changed at %s: %s. That is expected only if the script changes it "
                "between epochs.",
                event,
                difference,
            )
            return
        raise UsageError(
            f"The data set differs from the run's: {difference} at {event}. Samples would be skipped or "
            "repeated. Pass the same data in the same order, or use a new run directory. Derive any "
            f"change between epochs from the epoch's number, since earlier epochs do not run again. {_ADVICE}"
        )


def _checksum_subsets(dataset: Any, crc: int = 0) -> int:
    if isinstance(dataset, Subset):
        indices = np.asarray(dataset.indices)
        if indices.dtype.kind in "iu":
            crc = zlib.crc32(indices.astype(np.int64).tobytes(), crc)
        return _checksum_subsets(dataset.dataset, crc)
    for part in dataset.datasets if isinstance(dataset, ConcatDataset) else ():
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
