"""Read data sets, loaders and streams by offset, and check training data against the run's state."""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Sized
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from typing import Any

from torch import Tensor
from torch.utils._pytree import tree_leaves
from torch.utils.data import default_collate

from shoal.data.draws import Draws, Upcoming
from shoal.data.loaders import (
    LoaderSettings,
    SampledEpoch,
    is_permutation,
    parse_loader,
    run_sampler,
    unshard,
)
from shoal.data.order import MAX_SAMPLES
from shoal.data.randomness import SampleRandomness, sample_seed
from shoal.data.reading import IndexRequest, Request
from shoal.data.sources import Collate, source_of
from shoal.data.streams import StreamPass, StreamPosition, StreamWindow, open_window
from shoal.errors import UsageError
from shoal.fleet.fingerprint import fingerprint_dataset, fingerprints_match
from shoal.fleet.progress import TrainingProgress
from shoal.transfer.serialization import copy_to_host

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
        """Return the batch at these offsets. May reseed the global random generators."""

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
        self,
        settings: LoaderSettings,
        progress: TrainingProgress,
        *,
        pin_memory: bool,
        restores: bool = False,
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
                restores=restores,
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
        try:
            self.draws.check_length()
        except UsageError as error:
            raise UsageError(f"Stopped at step {self.progress.step}. {error}") from None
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


class StreamReader(EpochReader):
    """Reads a stream that is the same on every worker. ``busy`` tells the watchdog about a replay."""

    def __init__(
        self,
        settings: LoaderSettings,
        progress: TrainingProgress,
        *,
        busy: Callable[[], AbstractContextManager[None]],
    ) -> None:
        super().__init__(settings, progress)
        self._busy = busy
        self._window: StreamWindow | None = None
        self._saves_state = True

    @property
    def length(self) -> int | None:
        try:
            return len(self.settings.dataset)
        except (TypeError, NotImplementedError):
            return None

    def available(self, stop: int) -> int:
        try:
            window = self._seek()
            stop = window.extend(stop)
        except BaseException:
            self.close()  # a generator that has raised would look like the end of the epoch
            raise
        self.checksum = self.progress.lineage, window.checksum(stop)
        return stop

    def _seek(self) -> StreamWindow:
        """Move to the run's bookmark, which jumps when this worker loads a state."""
        progress, window = self.progress, self._window
        bookmark: StreamPosition = progress.data
        if bookmark.get("epoch") != progress.epoch or "offset" not in bookmark:
            bookmark = {"epoch": progress.epoch, "offset": 0, "checksum": 0, "saved": None}
        if window and window.epoch == progress.epoch and window.reaches(bookmark):
            return window
        with self._busy():
            self._repeat_last_epoch_end()
            self.close()
            self._window = open_window(self.settings, bookmark, seed=progress.seed)
        self.next_epoch = progress.epoch + 1
        return self._window

    def _repeat_last_epoch_end(self) -> None:
        """Leave a stateful stream as the last epoch left it, since the next pass may continue from there."""
        settings, progress, last = self.settings, self.progress, self.progress.data
        restarts_each_epoch = settings.num_workers or hasattr(settings.dataset, "set_epoch")
        if restarts_each_epoch or not last.get("saved") or last["epoch"] != progress.epoch - 1:
            return
        if self.next_epoch < progress.epoch:
            self.close()
            # The script may pass another stream in each epoch.
            with suppress(UsageError):
                self._window = open_window(settings, last, seed=progress.seed)
        if self._window is not None:
            self._window.extend(last["read_to"])

    def fetch(self, start: int, stop: int, upcoming: Upcoming) -> Any:
        assert self._window is not None, "planning the step has read its samples"
        with SampleRandomness(
            self.progress.seed, self.progress.epoch, restores=False
        ) as randomness:
            randomness.at(MAX_SAMPLES + start)
            return (self.settings.collate or default_collate)(self._window.take(start, stop))

    def release(self, offset: int) -> None:
        bookmark = self._seek().advance(offset)
        if self._saves_state and bookmark["saved"] is not self.progress.data.get("saved"):
            try:
                copy_to_host(bookmark["saved"], "stream")
            except UsageError as error:
                self._saves_state = False
                _log.warning("%s Until then, a join or a resume replays the stream.", error)
        self.progress.data = bookmark if self._saves_state else {**bookmark, "saved": None}

    def close(self) -> None:
        window, self._window = self._window, None
        if window is not None:
            window.close()


class LiveStreamReader(EpochReader):
    """Fills this worker's batches from its own stream, and restarts the stream when it ends."""

    def __init__(self, settings: LoaderSettings, progress: TrainingProgress) -> None:
        super().__init__(settings, progress)
        self._pass: StreamPass | None = None
        self._passes = 0
        self._samples: deque[Any] = deque()

    def available(self, stop: int) -> int:
        return stop

    def fetch(self, start: int, stop: int, upcoming: Upcoming) -> Any:
        seed, epoch = self.progress.seed, self.progress.epoch
        with SampleRandomness(seed, epoch, restores=False) as randomness:
            randomness.at(start)
            while len(self._samples) < stop - start:
                samples = self._pass and self._pass.read()
                self._samples.extend(samples or self._restart(sample_seed(seed, epoch, start)))
            batch = [self._samples.popleft() for _ in range(start, stop)]
            return (self.settings.collate or default_collate)(batch)

    def _restart(self, seed: int) -> list[Any]:
        self.close()
        self._pass = StreamPass(self.settings, seed=seed, epoch=self._passes)
        self._passes += 1
        if samples := self._pass.read():
            return samples
        raise UsageError(
            f"The stream has no samples left at step {self.progress.step}. With replayable=False it must "
            "last until the step limit. Lower the limit, or have the stream wait for more samples."
        )

    def close(self) -> None:
        if self._pass is not None:
            self._pass.close()


class EvaluationReader:
    """Reads evaluation data in this process. A stream is first loaded into memory.

    Attributes:
        n: the number of items, which are whole batches if the loader makes its own.
        chunk: items per forward pass.
        rows: samples in the batch that was fetched last.
    """

    def __init__(self, data: Any, *, local_batch: int, collate: Collate | None) -> None:
        found = parse_loader(data, collate=collate)
        settings = replace(found, num_workers=0, shuffle=False, generator=None)
        if settings.is_stream:
            with SampleRandomness(0, 0) as randomness:
                randomness.at(0)
                settings = replace(settings, dataset=list(settings.dataset), is_loader=True)
        elif is_permutation(settings.sampler, settings.dataset):
            settings = replace(settings, sampler=None)
        self._reader = DatasetReader(settings, TrainingProgress(), pin_memory=False, restores=True)
        self._boundaries = self._reader.boundaries
        self.chunk = 1 if settings.is_prebatched else settings.batch_size or local_batch
        self.n = len(self._boundaries) - 1 if self._boundaries else self._reader.length
        self.rows = 0
        if settings.drop_last:
            self.n -= self.n % self.chunk
        if not self.n:
            raise UsageError("The DataLoader has no batches. Check its sampler and drop_last.")

    def fetch(self, start: int, stop: int) -> Any:
        if self._boundaries:
            start, stop = self._boundaries[start], self._boundaries[stop]
        batch, self.rows = self._reader.fetch(start, stop, list), stop - start
        if self._reader.settings.is_prebatched and not self._boundaries:
            tensors = (
                leaf for leaf in tree_leaves(batch) if isinstance(leaf, Tensor) and leaf.dim()
            )
            self.rows = next(map(len, tensors), 1)
        return batch
