"""The interface through which the training loop reads data, and its map-style implementation."""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import Any, Protocol

from shoal.data.draws import Draws, Upcoming
from shoal.errors import UsageError
from shoal.fleet.fingerprint import fingerprint_dataset, fingerprints_match
from shoal.fleet.groups.segment import GroupSegment, SegmentDraws
from shoal.fleet.progress import TrainingProgress
from shoal.fleet.step.plan import Batching

_log = logging.getLogger(__name__)


class BatchSource(Protocol):
    """Training data, addressed by position. :meth:`shoal.Fleet.source` makes one."""

    batching: Batching

    @property
    def length(self) -> int | None:
        """Samples per epoch, or None if that is not known."""
        ...

    def bind(self, progress: TrainingProgress, *, resumed: bool) -> None:
        """Check that this is the data that the run was trained on, and record its identity."""
        ...

    def fetch(self, start: int, stop: int, upcoming: Upcoming) -> Any:
        """Return the batch at positions ``start`` to ``stop``. ``upcoming`` guides prefetching."""
        ...

    def select_group(self, group: int, groups: int) -> GroupSegment:
        """Read only one group's segment of every epoch."""
        ...

    def use_fixed_shards(self, shards: int) -> None:
        """Order the samples as ``shards`` fixed shards; 0 means one shared order."""
        ...


class DatasetReader:
    """A data set and its loader processes, which outlive an epoch."""

    def __init__(
        self, dataset: Any, *, seed: int, num_workers: int, collate: Any, pin_memory: bool
    ) -> None:
        self._dataset, self._num_workers, self._collate = dataset, num_workers, collate
        self._fingerprint: list[float] | None = None
        try:
            self.draws = Draws(
                dataset, seed=seed, num_workers=num_workers, collate=collate, pin_memory=pin_memory
            )
        except TypeError as error:
            raise UsageError(str(error)) from error

    def matches(self, dataset: Any, num_workers: int, collate: Any) -> bool:
        options = (self._num_workers, self._collate)
        return dataset is self._dataset and (num_workers, collate) == options

    def fingerprint(self) -> list[float]:
        # Samples may depend on the epoch, but loader processes keep the data set that they forked.
        if self._fingerprint is None or not self._num_workers:
            self._fingerprint = fingerprint_dataset(self._dataset, self._num_workers)
        return self._fingerprint


class DatasetSource:
    """A :class:`BatchSource` over a map-style data set."""

    def __init__(self, reader: DatasetReader, batching: Batching) -> None:
        self._reader, self._draws, self.batching = reader, reader.draws, batching

    @property
    def length(self) -> int:
        return self._draws.n

    def fetch(self, start: int, stop: int, upcoming: Upcoming) -> Any:
        self._draws.check_length()
        return self._draws.fetch(start, stop, upcoming)

    def select_group(self, group: int, groups: int) -> GroupSegment:
        segment = GroupSegment(group=group, groups=groups, samples=self._reader.draws.n)
        self._draws = SegmentDraws(self._reader.draws, segment)
        self.batching = replace(self.batching, samples=segment.size)
        return segment

    def use_fixed_shards(self, shards: int) -> None:
        self._draws.divide(shards)

    def bind(self, progress: TrainingProgress, *, resumed: bool) -> None:
        if progress.samples not in (None, self.length):
            raise UsageError(
                f"The data set has {self.length:,} samples, but this run started with "
                f"{progress.samples:,}. Pass the same training set, or use a new run directory."
            )
        progress.samples = self.length
        fingerprint = self._reader.fingerprint()
        if resumed and not (progress.fingerprint and fingerprint):
            _log.warning(
                "The data set cannot be compared with the one that this run started with. Make sure "
                "that it is the same."
            )
        elif not fingerprints_match(progress.fingerprint, fingerprint):
            if resumed and (not progress.sets_differ or progress.cursor % self.length):
                raise UsageError(
                    f"The data set has other values than before the resume at step {progress.step}, so "
                    "samples would be skipped or repeated. Pass the same training set, or use a new "
                    "run directory."
                )
            if resumed:
                _log.warning(
                    "The data set changed at the resume, as it did between earlier epochs."
                )
            progress.sets_differ = True
        progress.fingerprint = fingerprint
