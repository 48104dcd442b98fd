"""Read training data by epoch and offset, and check it against the run's state."""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections.abc import Sized
from typing import Any

from shoal.data.draws import Draws, Upcoming
from shoal.data.loaders import LoaderSettings, SampledEpoch, run_sampler, unshard
from shoal.data.order import MAX_SAMPLES
from shoal.data.reading import IndexRequest, Request
from shoal.data.sources import source_of
from shoal.errors import UsageError
from shoal.fleet.fingerprint import fingerprint_dataset, fingerprints_match
from shoal.fleet.progress import TrainingProgress

_log = logging.getLogger(__name__)


class EpochReader(ABC):
    """The current epoch's samples. A reader and its loader processes outlive an epoch.

    Attributes:
        size: positions per epoch; ``MAX_SAMPLES`` if only reading an epoch shows its length.
        checksum: a label for what was last read, and its CRC. Equal labels must have equal CRCs.
        next_epoch: the first epoch that this worker has not read.
    """

    def __init__(self, settings: LoaderSettings, progress: TrainingProgress) -> None:
        self.settings, self.progress = settings, progress
        self.size = MAX_SAMPLES
        self.checksum = ("", 0)
        self.next_epoch = 0

    @property
    def length(self) -> int | None:
        """The expected samples per epoch, if known."""
        return None

    @property
    def boundaries(self) -> list[int] | None:
        """A batch sampler's batch offsets, followed by the epoch's length."""
        return None

    @abstractmethod
    def available(self, stop: int) -> int:
        """Return ``stop``, or the epoch's length if that is less."""

    @abstractmethod
    def fetch(self, start: int, stop: int, upcoming: Upcoming) -> Any:
        """Return the batch at these offsets."""

    def check_identity(self, *, resumed: bool) -> None:  # noqa: B027 - optional hook
        """Check that this is the data that the run was trained on."""

    def release(self, offset: int) -> None:  # noqa: B027 - optional hook
        """Note that no worker will need the samples before ``offset`` again."""

    @abstractmethod
    def close(self) -> None:
        """Stop the loader processes."""


class DatasetReader(EpochReader):
    """Reads a map-style data set in its own order, shoal's or a sampler's."""

    def __init__(
        self, settings: LoaderSettings, progress: TrainingProgress, *, pin_memory: bool
    ) -> None:
        super().__init__(settings, progress)
        self._dataset, collate = settings.indexable(), settings.collate
        self._fingerprint: list[float] | None = None
        self._sampled: SampledEpoch | None = None
        self._epoch = -1
        try:
            is_gathered = settings.is_loader and source_of(self._dataset, collate).in_memory
            self.draws = Draws(
                self._dataset,
                seed=progress.seed,
                shuffled=settings.shuffle,
                num_workers=0 if is_gathered else settings.num_workers,
                collate=collate,
                prefetch=settings.prefetch_factor,
                pin_memory=pin_memory,
                worker_init=settings.worker_init_fn,
                multiprocessing_context=settings.multiprocessing_context,
            )
        except TypeError as error:
            raise UsageError(str(error)) from error
        if settings.sampler is None:
            self.size = self.draws.n
        elif isinstance(settings.sampler, Sized) and not settings.samples_batches:
            self.size = len(unshard(settings.sampler)) or MAX_SAMPLES

    @property
    def length(self) -> int:
        return self.size if self.size < MAX_SAMPLES else self.available(MAX_SAMPLES)

    @property
    def boundaries(self) -> list[int] | None:
        sampled = self._enter_epoch()
        return sampled.boundaries if sampled else None

    def available(self, stop: int) -> int:
        sampled = self._enter_epoch()
        return min(stop, len(sampled.indices) if sampled else self.size)

    def fetch(self, start: int, stop: int, upcoming: Upcoming) -> Any:
        self.draws.check_length()
        sampled, first = self._enter_epoch(), self._epoch * self.size

        def request(start: int, stop: int) -> Request:
            if sampled is None:
                return first + start, first + stop
            return IndexRequest(sampled.epoch, start, tuple(sampled.indices[start:stop].tolist()))

        return self.draws.read(request(start, stop), lambda: (request(*s) for s in upcoming()))

    def _enter_epoch(self) -> SampledEpoch | None:
        settings, progress, epoch = self.settings, self.progress, self.progress.epoch
        if epoch != self._epoch:
            if not settings.persistent_workers:
                self.draws.restart()
            if settings.sampler is not None:
                self._sampled = self._sample(epoch)
            self._epoch, self.next_epoch = epoch, epoch + 1
            checksum = self._sampled.checksum if self._sampled else int(not settings.shuffle)
            self.checksum = str(epoch), checksum
        own = {"epoch": epoch, "checksum": self.checksum[1]}
        if progress.data != own:
            if progress.offset and progress.data.get("epoch") == epoch:
                raise UsageError(
                    f"The sampler's order for epoch {epoch} differs from the one that the run has "
                    "partly trained, so samples would be skipped or repeated. Use the run's sampler "
                    "and seed, or a new run directory."
                )
            progress.data = own
        return self._sampled

    def _sample(self, epoch: int) -> SampledEpoch:
        missed = max(0, epoch - self.next_epoch)
        sampled = run_sampler(self.settings, seed=self.progress.seed, epoch=epoch, missed=missed)
        if self.size not in (len(sampled.indices), MAX_SAMPLES):
            raise UsageError(
                f"The sampler yielded {len(sampled.indices):,} indices in epoch {epoch}, but its length "
                f"was {self.size:,}. If the number varies, remove its __len__ method."
            )
        return sampled

    def check_identity(self, *, resumed: bool) -> None:
        progress, num_workers = self.progress, self.settings.num_workers
        # Samples may depend on the epoch, but loader processes keep the data set that they forked.
        is_reforked = not self.settings.persistent_workers and self._epoch != progress.epoch
        if self._fingerprint is None or not num_workers or is_reforked:
            self._fingerprint = fingerprint_dataset(self._dataset, num_workers)
        fingerprint = self._fingerprint
        if resumed and not (progress.fingerprint and fingerprint):
            _log.warning(
                "The data set cannot be compared with the one that this run started with. Make sure "
                "that it is the same."
            )
        elif not fingerprints_match(progress.fingerprint, fingerprint):
            if resumed and (not progress.sets_differ or progress.offset):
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

    def close(self) -> None:
        self.draws.close()
