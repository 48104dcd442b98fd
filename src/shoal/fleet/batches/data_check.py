"""Check that all workers, and a resumed run, have the same map-style training data.

Each worker takes a fingerprint at the top of an epoch and keeps it in the run's progress. At the start,
workers exchange theirs. A joining or resumed worker compares its own with the one in the state that it
has loaded. Streams are compared by checksums instead; see :mod:`shoal.data.streams`.
"""

from __future__ import annotations

import logging
import time
import zlib
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from weakref import WeakSet

import torch
from torch.utils.data import ConcatDataset, Subset, TensorDataset

from shoal._support.heap import list_instances
from shoal.data.fingerprint import Fingerprint
from shoal.distributed.base import Membership, World
from shoal.distributed.gather import all_gather_bytes
from shoal.errors import ExchangeFailed, UsageError
from shoal.fleet.state.progress import TrainingProgress

_log = logging.getLogger(__name__)

# After this many fingerprints that run the user's code, further ones may take this share of the time.
_FREE_FINGERPRINTS = 8
_TIME_SHARE = 0.005
_NO_VALUES = (
    "its samples vary between reads, come from a database or a connection, could not be read in time, or "
    "have no tensors, numbers or text that shoal can find"
)
_TORCH_DATASETS = (ConcatDataset, Subset, TensorDataset)
_WORKER_DATA_ADVICE = (
    'If each worker loads its own shard, pass worker_data="shard" to fleet.batches(). If the values '
    'differ on purpose, pass worker_data="unchecked".'
)


def compare_workers(fingerprints: Mapping[str, str]) -> None:
    """Raise UsageError if two workers' encoded fingerprints differ. Empty ones are ignored."""
    known = [(name, Fingerprint.decode(text)) for name, text in fingerprints.items() if text]
    for name, own in known[1:]:
        first_name, first = known[0]
        if difference := own.find_difference(first):
            advice = (
                "Every worker must pass the same data set, which shoal splits between them. Seed "
                f"random splits equally, and sort lists of files. {_WORKER_DATA_ADVICE}"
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
        self._older_datasets: WeakSet[object] | None = None

    def begin_resumed_epoch(self) -> None:
        """Note which data sets exist before the script's code for a resumed run's first epoch."""
        if not self._is_verified and not self._progress.offset:
            self._older_datasets = WeakSet(list_instances(_TORCH_DATASETS))

    def _was_created_in_epoch(self, dataset: object) -> bool:
        if self._older_datasets is None:
            return False
        created = set(list_instances(_TORCH_DATASETS)).difference(self._older_datasets)
        return any(dataset is each for each in created)

    def start_epoch(self, take: Callable[[], Fingerprint | None]) -> None:
        """Take the epoch's fingerprint before a joiner can load this worker's state."""
        self._update(take)
        if self._is_verified:
            self._record()

    def verify(
        self,
        take: Callable[[], Fingerprint | None],
        match_migrated: Callable[[], bool | None],
        *,
        dataset: object,
        resumed: bool,
    ) -> None:
        """Raise UsageError if this worker has joined or resumed a run that has other data."""
        self._update(take)
        if self._latest is not None and not self._is_verified and self._progress.step:
            self._compare(self._latest, match_migrated, dataset=dataset, resumed=resumed)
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
        progress.migrated_fingerprint = []

    def _compare(
        self,
        own: Fingerprint,
        match_migrated: Callable[[], bool | None],
        *,
        dataset: object,
        resumed: bool,
    ) -> None:
        progress = self._progress
        event = f"the {'resume' if resumed else 'join'} at step {progress.step}"
        run = Fingerprint.decode(progress.fingerprint) if progress.fingerprint else None
        if run is not None:
            difference = own.find_difference(run)
            has_values = bool(run.samples and own.samples)
            is_earlier = run.epoch != own.epoch
        else:
            matches = match_migrated()
            difference = "it has other values" if matches is False else None
            has_values = matches is not None
            is_earlier = not progress.offset
        if not difference:
            if resumed and own.samples is not None and not has_values:
                _log.warning(
                    "The data set's values cannot be compared with those that this run has trained "
                    "on, because %s. Make sure that they are the same.",
                    "the checkpoint has no summary of them" if own.samples else _NO_VALUES,
                )
            return
        # An earlier epoch's fingerprint proves nothing about data that may follow the epoch.
        may_follow_epoch = own.is_computed or progress.sets_differ or not resumed
        if is_earlier and (may_follow_epoch or self._was_created_in_epoch(dataset)):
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
            f"change between epochs from the epoch's number, since earlier epochs do not run again. "
            + _WORKER_DATA_ADVICE
        )
