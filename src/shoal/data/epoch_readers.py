"""Read data sets, loaders and streams by offset, and check training data against the run's state."""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Sized
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from typing import Any, Protocol

from torch.utils.data import default_collate  # pyright: ignore[reportUnknownVariableType]

from shoal._support.generators import (
    GENERATORS,
    GLOBAL_GENERATORS,
    read_generator,
    write_generator,
)
from shoal._support.trees import list_tensors
from shoal.data.draws import Draws, Upcoming, pin_if_possible
from shoal.data.fingerprint import Fingerprint, fingerprint_dataset, match_migrated
from shoal.data.loaders import (
    LoaderSettings,
    SampledEpoch,
    draw_base_seed,
    is_permutation,
    list_generators,
    may_remember_epochs,
    parse_loader,
    predict_checksum,
    run_sampler,
    shares_random_state,
)
from shoal.data.order import MAX_SAMPLES
from shoal.data.randomness import SampleRandomness, sample_seed
from shoal.data.reading import IndexRequest, InterleavedStep, Request
from shoal.data.resumed_sampler import ResumedSampler, checksum_seeds
from shoal.data.sampler_shares import keeping_shares
from shoal.data.sources import Collate, runs_user_code, source_of
from shoal.data.streams import (
    Stream,
    StreamPass,
    StreamPosition,
    StreamWindow,
    copy_sample,
    first_bookmark,
    open_window,
    repeat_passes,
    warn_about_new_order,
)
from shoal.errors import ShoalError, UsageError

_log = logging.getLogger(__name__)


class DataProgress(Protocol):
    """The part of a run's progress that readers use. ``TrainingProgress`` documents the fields."""

    step: int
    lineage: str
    seed: int
    completed_epochs: int
    data: dict[str, Any]
    fingerprint: str
    migrated_fingerprint: list[float]
    sets_differ: bool

    @property
    def epoch(self) -> int: ...

    @property
    def offset(self) -> int: ...


class EpochReader(ABC):
    """The current epoch's samples. A reader and its loader processes outlive an epoch.

    Attributes:
        size: positions per epoch; ``MAX_SAMPLES`` if only reading an epoch shows its length.
        checksum: a label for what was last read, and its CRC. Equal labels must have equal CRCs.
        next_epoch: the first epoch that this worker has not read.
        interleaved: the current step, if a sampler's indices are dealt to its micro-batches in turn.
        is_new_in_loop: tells whether the script is known to have created the loader, with its samplers and
            generators, in the loop over the epochs.
    """

    def __init__(self, settings: LoaderSettings, progress: DataProgress) -> None:
        self.settings, self.progress = settings, progress
        self.size = MAX_SAMPLES
        self.checksum = ("", 0)
        self.next_epoch = 0
        self.interleaved: InterleavedStep | None = None
        self.is_new_in_loop: Callable[[], bool] = lambda: False

    @property
    def length(self) -> int | None:
        """The expected samples per epoch, if known."""
        return None

    @property
    def has_rank_batches(self) -> bool:
        """Whether this epoch's batches are those that a batch sampler gives DDP's ranks, in turn."""
        return False

    @property
    def sampling(self) -> LoaderSettings:
        """The settings with which the run draws from the sampler."""
        return self.settings

    @property
    def boundaries(self) -> list[int] | None:
        """A batch sampler's batch offsets, followed by the epoch's length."""
        return None

    @property
    def rereads(self) -> bool:
        """Whether negative offsets can be fetched. They count back into the earlier epochs."""
        return False

    @abstractmethod
    def available(self, stop: int) -> int:
        """Return ``stop``, or the epoch's length if that is less."""

    def fetch(self, start: int, stop: int, upcoming: Upcoming, *, restores: bool = False) -> Any:
        """Return the batch at these offsets. Unless it ``restores`` them, this reseeds the generators."""
        batch, progress = self._read(start, stop, upcoming), self.progress
        if self.settings.pin_memory and self.settings.is_stream:  # Draws pins a data set's batches.
            batch = pin_if_possible(batch)
        if self.settings.wrapper is None:
            return batch
        with SampleRandomness(progress.seed, progress.epoch, restores=restores) as randomness:
            randomness.at(2 * MAX_SAMPLES + start)
            return self.settings.wrapper.apply(batch, progress.epoch)

    @abstractmethod
    def _read(self, start: int, stop: int, upcoming: Upcoming) -> Any:
        """Return the collated samples at these offsets."""

    def follow(self, previous: EpochReader) -> None:
        """Take over from the reader of the data that the script passed in earlier epochs."""
        self.next_epoch = previous.next_epoch
        previous.close()

    def refresh(self) -> None:  # noqa: B027 - optional hook
        """Take in what the script has changed in the data since the last epoch."""

    def fingerprint(self) -> Fingerprint | None:
        """Summarize the data, unless checksums of what is read cover it."""
        return None

    def match_migrated_fingerprint(self) -> bool | None:
        """Whether this is the data of ``progress.migrated_fingerprint``, or None if that is unknown."""
        return None

    def release(self, offset: int) -> None:  # noqa: B027 - optional hook
        """Note that no worker will need the samples before ``offset`` again."""

    @abstractmethod
    def close(self) -> None:
        """Stop the loader processes."""


class DatasetReader(EpochReader):
    """Reads a map-style data set in its own order, shoal's or a sampler's.

    Args:
        keeps_ranks: whether a batch sampler around a ``DistributedSampler`` makes DDP's batches.
    """

    def __init__(
        self,
        settings: LoaderSettings,
        progress: DataProgress,
        *,
        restores: bool = False,
        keeps_ranks: bool = False,
    ) -> None:
        super().__init__(settings, progress)
        self._keeps_ranks = keeps_ranks
        self._sampled_ranks: int | None = None
        self._dataset = settings.indexable()
        self._restores = restores
        self._shards = 0
        self._sampled: SampledEpoch | None = None
        self._epoch: int = -1
        self._refreshed_for = -1
        # The generators' states before their first epoch, and after the latest epoch was drawn.
        self._generator_states: dict[str, list[str]] = {}
        self._is_comparable = True
        self._has_read = False
        self._new_in_epoch = -1
        self._resumed: ResumedSampler | None = None
        self.draws = self._open()
        self.size = self._count_positions()

    def _open(self) -> Draws:
        settings = self.settings
        self._seed = self.progress.seed
        try:
            self._is_gathered = source_of(self._dataset, settings.collate).in_memory
            return Draws(
                self._dataset,
                seed=self.progress.seed,
                shuffled=settings.shuffle,
                num_workers=0 if self._is_gathered and settings.is_loader else settings.num_workers,
                collate=settings.collate,
                prefetch=settings.prefetch_factor,
                pin_memory=settings.pin_memory,
                restores=self._restores,
                worker_init=settings.worker_init_fn,
                multiprocessing_context=settings.multiprocessing_context,
                timeout_seconds=settings.timeout_seconds,
            )
        except TypeError as error:
            raise UsageError(str(error)) from error

    def divide(self, shards: int) -> None:
        """Order the samples as ``shards`` fixed shards; 0 means one shared order."""
        self._shards = shards
        self.draws.divide(shards)

    @property
    def sampling(self) -> LoaderSettings:
        return replace(self.settings, batch_ranks=self._find_batch_ranks() or 1)

    def _find_batch_ranks(self) -> int | None:
        """Return the ranks as which the run draws from a batch sampler, or None before its first one.

        They decide the order, so a resume at another size keeps them.
        """
        ranks = self.progress.data.get("ranks")
        if ranks is None and self.settings.wraps_ranks:
            return self.settings.wrapped_ranks if self._keeps_ranks else 1
        return ranks

    def _count_positions(self) -> int:
        settings = self.settings
        if settings.sampler is None:
            return self.draws.n
        if isinstance(settings.sampler, Sized) and not settings.samples_batches:
            return len(settings.epoch_sampler()) or MAX_SAMPLES
        return MAX_SAMPLES

    def follow(self, previous: EpochReader) -> None:
        super().follow(previous)
        settings, progress = self.settings, self.progress
        self._new_in_epoch = progress.epoch
        if settings.sampler is None and settings.generator is None:
            return
        if isinstance(previous, DatasetReader):
            self._resumed = previous._resumed
        if not shares_random_state(settings, previous.settings):
            self._record_new_sampler()

    def _record_new_sampler(self) -> None:
        """Store it at once, for a worker that joins before the epoch's first step."""
        progress, last = self.progress, self.progress.data
        since = last.get("since", 0)
        progress.data = {**last, "since": progress.epoch}
        if since != progress.epoch:
            progress.data["replaced"] = {"since": since, "seeds": checksum_seeds(last)}

    def _find_last_trained(self) -> dict[str, Any]:
        """Return the ``epoch`` and ``checksum`` of the latest order that has had a step."""
        last = self.progress.data
        is_unbegun = last.get("epoch") == self.progress.epoch and not self.progress.offset
        return last.get("trained", last) if is_unbegun else last

    def _count_missed(self, epoch: int) -> int:
        """Count the epochs in which the run used this sampler or generator, and this worker did not."""
        settings, last = self.sampling, self.progress.data
        since = last.get("since", 0)
        missed = max(0, epoch - max(since, self.next_epoch))
        if missed and settings.sampler is not None and not may_remember_epochs(settings):
            return 0
        trained = self._find_last_trained()
        if (
            missed
            and not self.next_epoch
            and trained.get("epoch") == epoch - 1
            and self._is_new_at_resume(since, trained.get("checksum"))
        ):
            self._record_new_sampler()
            return 0
        return missed

    def _is_new_at_resume(self, since: int, checksum: int | None) -> bool:
        """Whether the script has replaced the sampler for this worker's first epoch, which has not begun."""
        settings, last = self.sampling, self.progress.data
        seed, epoch = self.progress.seed, self.progress.epoch
        if since == epoch - 1:
            self._resumed = ResumedSampler(
                settings,
                seed=seed,
                epoch=epoch,
                checksum=checksum,
                stored=last,
                is_new_in_loop=self.is_new_in_loop,
            )
            return self._resumed.is_new
        # Another order alone proves nothing, because the script may change a kept sampler's weights.
        first = last.get("first_generators")
        if not first or any(state in first for state in self._read_generators()):
            return False
        found = predict_checksum(settings, seed=seed, first=since, last=epoch - 1, current=epoch)
        return found not in (checksum, None)

    def refresh(self) -> None:
        self._refreshed_for = self.progress.completed_epochs
        # A source holds on to columns and a Subset's indices, which the script may have replaced.
        is_held = not runs_user_code(self._dataset) and not self.settings.persistent_workers
        if is_held or self._is_gathered or len(source_of(self._dataset, list)) != self.draws.n:
            self.draws.close()
            self.draws = self._open()
        self.size = self._count_positions()

    def fingerprint(self) -> Fingerprint:
        if self.settings.worker_data == "unchecked":
            return Fingerprint(length=self.draws.n, is_computed=True)
        if not isinstance(self.settings.dataset, Sized):
            return Fingerprint(length=self.draws.n, samples={}, is_computed=True)
        dataset = self.settings.dataset if self.settings.indexes_lists else self._dataset
        found = fingerprint_dataset(dataset, reads_samples=self._is_comparable)
        self._is_comparable = bool(found.samples)
        return found

    def match_migrated_fingerprint(self) -> bool | None:
        stored = self.progress.migrated_fingerprint
        if not stored or self.settings.worker_data != "same":
            return None
        return match_migrated(self._dataset, stored)

    @property
    def length(self) -> int:
        return self.size if self.size < MAX_SAMPLES else self.available(MAX_SAMPLES)

    @property
    def boundaries(self) -> list[int] | None:
        sampled = self._enter_epoch()
        return sampled.boundaries if sampled else None

    @property
    def has_rank_batches(self) -> bool:
        sampled = self._enter_epoch() if self.settings.samples_batches else None
        return sampled is not None and sampled.has_rank_batches

    @property
    def rereads(self) -> bool:
        return self.settings.sampler is None and not self.progress.sets_differ

    def available(self, stop: int) -> int:
        sampled = self._enter_epoch()
        return min(stop, len(sampled.indices) if sampled else self.size)

    def _read(self, start: int, stop: int, upcoming: Upcoming) -> Any:
        try:
            self.draws.check_length()
        except UsageError as error:
            raise UsageError(f"Stopped at step {self.progress.step}. {error}") from None
        sampled, first = self._enter_epoch(), self._epoch * self.size
        if not self._has_read:
            self._has_read = True
            self._warn_if_processes_start_late()
        if self._resumed is not None and self._epoch > self._resumed.epoch:
            resumed, self._resumed = self._resumed, None
            resumed.warn_if_wrong(
                since=self.progress.data.get("since", 0), checksum=self.checksum[1]
            )

        def request(start: int, stop: int) -> Request:
            if sampled is None:
                return first + start, first + stop
            if self.interleaved is None:
                return IndexRequest(sampled.epoch, start, stop, sampled.indices[start:stop])
            step = self.interleaved.find_step(start, len(sampled.indices))
            indices = step.select(sampled.indices, start, stop)
            return IndexRequest(sampled.epoch, start, stop, indices, step)

        return self.draws.read(request(start, stop), lambda: (request(*s) for s in upcoming()))

    def _warn_if_processes_start_late(self) -> None:
        """They start at the first read, which comes late on a new worker and on one that was idle."""
        is_late = self.progress.sets_differ and self._new_in_epoch != self.progress.epoch
        if self.settings.persistent_workers and is_late:
            _log.warning(
                "The data set has changed between epochs. Persistent loader processes do not see "
                "that, but this worker's new ones do. Remove persistent_workers=True, unless the "
                "script creates a new loader for each change."
            )

    def _enter_epoch(self) -> SampledEpoch | None:
        settings, progress, epoch = self.settings, self.progress, self.progress.epoch
        if self._seed != progress.seed:  # This worker has joined, and taken the run's seed.
            self.draws.close()
            self.draws = self._open()
            self.draws.divide(self._shards)
            if settings.sampler is not None and not may_remember_epochs(settings):
                self._epoch = -1
        if settings.wraps_ranks and self._sampled_ranks != self._find_batch_ranks():
            self._sampled_ranks = self._find_batch_ranks()
            self._epoch = -1  # This worker may have drawn before it got the run's record.
        if epoch != self._epoch:
            if self._epoch >= 0 and self._refreshed_for < epoch and progress.sets_differ:
                self._check_skipped_epoch_start()
            self._rewind_loaded_generators()
            before = self._read_generators()
            generator = None
            if settings.sampler is not None:
                self._sampled = self._sample(epoch)
                generator = self._sampled.generator
            elif settings.generator is not None:
                for each in range(epoch - self._count_missed(epoch), epoch + 1):
                    generator = draw_base_seed(settings, each)
            self._record_generators(before)
            if settings.persistent_workers and self._epoch >= 0:
                self.draws.rewind()
            else:
                self.draws.restart(generator)
            self._epoch, self.next_epoch = epoch, epoch + 1
            checksum = self._sampled.checksum if self._sampled else int(not settings.shuffle)
            self.checksum = str(epoch), checksum
        last, checksum = progress.data, self.checksum[1]
        if (last.get("epoch"), last.get("checksum")) != (epoch, checksum):
            is_begun = progress.offset and last.get("epoch") == epoch
            if is_begun and last.get("may_reorder"):
                warn_about_new_order(epoch)
            elif is_begun and settings.worker_data != "shard":
                raise UsageError(
                    f"The sampler's order for epoch {epoch} differs from the one that the run has "
                    "partly trained, so samples would be skipped or repeated. Use the run's sampler "
                    "and seed, or a new run directory. If the script has a DistributedSampler only above "
                    "one worker, resume at the earlier size. Do not register what the sampler changes "
                    "as it draws, because a new worker repeats its earlier epochs."
                )
            progress.data = {
                "epoch": epoch,
                "checksum": checksum,
                "since": last.get("since", 0),
                "ranks": self._find_batch_ranks(),
            }
            progress.data |= self._generator_states
            if "replaced" in last:
                progress.data["replaced"] = last["replaced"]
            if self._refreshed_for < epoch and last.get("epoch") == epoch - 1:
                # A stop plans a step of the next epoch, before the script has passed its data for that.
                progress.data["trained"] = {"epoch": epoch - 1, "checksum": last.get("checksum")}
        return self._sampled

    def _list_generators(self) -> list[Any]:
        found = list_generators(self.settings) if self.settings.worker_data != "shard" else []
        return [
            each for each in found if type(each) in GENERATORS and each not in GLOBAL_GENERATORS
        ]

    def _read_generators(self) -> list[str]:
        return [read_generator(generator) for generator in self._list_generators()]

    def _record_generators(self, before: list[str]) -> None:
        last = self.progress.data
        is_new = not self.next_epoch or last.get("since", 0) == self.progress.epoch
        first = before if is_new else last.get("first_generators")
        if first:
            self._generator_states = {
                "first_generators": first,
                "last_generators": self._read_generators(),
            }

    def _rewind_loaded_generators(self) -> None:
        """A new worker repeats the earlier epochs, but a registered generator is past them already."""
        last = self.progress.data
        if not self.next_epoch and last.get("last_generators") == self._read_generators():
            for generator, state in zip(
                self._list_generators(), last["first_generators"], strict=True
            ):
                write_generator(generator, state)

    def _check_skipped_epoch_start(self) -> None:
        """A worker that loads a later epoch's state in mid-loop has not run the top of that epoch."""
        run = Fingerprint.decode(self.progress.fingerprint)
        if (
            run.epoch == self.progress.epoch
            and run.unit == "samples"
            and self.fingerprint().find_difference(run)
        ):
            raise ShoalError(
                f"This worker missed the start of epoch {run.epoch}, at which the script changed its "
                "data. It exits, and a replacement continues with the right data."
            )

    def _sample(self, epoch: int) -> SampledEpoch:
        missed = self._count_missed(epoch)
        sampled = run_sampler(self.sampling, seed=self.progress.seed, epoch=epoch, missed=missed)
        if self.size not in (len(sampled.indices), MAX_SAMPLES):
            raise UsageError(
                f"The sampler yielded {len(sampled.indices):,} indices in epoch {epoch}, but its length "
                f"was {self.size:,}. If the number varies, remove its __len__ method."
            )
        if self._is_gathered and sampled.indices.dtype.hasobject:
            raise UsageError(
                f"The sampler must yield integer indices for tensors, got {sampled.indices[0]!r}. Pass a "
                "sampler of batches as batch_sampler=."
            )
        return sampled

    def close(self) -> None:
        self.draws.close()


class StreamReader(EpochReader):
    """Reads a stream that is the same on every worker.

    Args:
        busy: tells the watchdog about a replay.
        check_state: raises UsageError if a checkpoint cannot hold the stream's own state.
    """

    def __init__(
        self,
        settings: LoaderSettings,
        progress: DataProgress,
        *,
        busy: Callable[[], AbstractContextManager[None]],
        check_state: Callable[[object], object],
    ) -> None:
        super().__init__(settings, progress)
        self._busy = busy
        self._check_state = check_state
        self._stream = Stream(settings)
        self._window: StreamWindow | None = None
        self._saves_state = True
        self._new_in_epoch = -1

    def follow(self, previous: EpochReader) -> None:
        super().follow(previous)
        old, new = previous.settings, self.settings
        if old.dataset is not new.dataset or old.persistent_loader is not new.persistent_loader:
            self._new_in_epoch = self.progress.epoch
            # Tell a worker that joins before the epoch's first step.
            self.progress.data = {**self.progress.data, "is_new": True}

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
            bookmark = first_bookmark(progress.epoch)
        if window and window.epoch == progress.epoch and window.reaches(bookmark):
            return window
        if not self.next_epoch and progress.data.get("is_new"):
            self._new_in_epoch = progress.epoch
        with self._busy():
            self._repeat_last_epoch_end()
            self._close_window()
            missed = [each for each in self._earlier_passes() if each["epoch"] >= self.next_epoch]
            if missed and not progress.data.get("saved"):
                repeat_passes(self._stream, missed, seed=progress.seed)
            self._window = open_window(self._stream, bookmark, seed=progress.seed)
        self.next_epoch = progress.epoch + 1
        return self._window

    def _earlier_passes(self) -> list[StreamPosition]:
        """List the passes that the run has made over this stream object before the current epoch."""
        last = self.progress.data
        if last.get("epoch") == self.progress.epoch:
            return last.get("earlier", [])
        # After one new stream, expect a new one in every epoch.
        if last.get("is_new") or "head" not in last or not self._stream.may_remember_passes:
            return []
        end = {"read_to": last["read_to"], "has_ended": last["has_ended"]}
        return [*last["earlier"], {**last["head"], **end}]

    def _repeat_last_epoch_end(self) -> None:
        """Leave a stateful stream as the last epoch left it, since the next pass may continue from there."""
        settings, progress, last = self.settings, self.progress, self.progress.data
        restarts_each_epoch = settings.num_workers or hasattr(settings.dataset, "set_epoch")
        if restarts_each_epoch or not last.get("saved") or last["epoch"] != progress.epoch - 1:
            return
        if self.next_epoch < progress.epoch:
            self._close_window()
            # The script may pass another stream in each epoch.
            with suppress(UsageError):
                self._window = open_window(self._stream, last, seed=progress.seed)
        if self._window is not None:
            self._window.extend(last["read_to"])

    def _read(self, start: int, stop: int, upcoming: Upcoming) -> Any:
        assert self._window is not None, "planning the step has read its samples"
        samples, collate = self._window.take(start, stop), self.settings.collate
        if collate is not None:  # it or the loop may edit the samples, and the step may be retried
            samples = list(map(copy_sample, samples))
        with SampleRandomness(
            self.progress.seed, self.progress.epoch, restores=False
        ) as randomness:
            randomness.at(MAX_SAMPLES + start)
            return (collate or default_collate)(samples)

    def release(self, offset: int) -> None:
        bookmark, last = self._seek().advance(offset), self.progress.data
        if last.get("epoch") == bookmark["epoch"] and last.get("offset") and "head" in last:
            bookmark |= {key: last[key] for key in ("head", "earlier", "is_new")}
        else:
            head = {key: bookmark[key] for key in ("epoch", "offset", "checksum", "version")}
            is_new = self._new_in_epoch == bookmark["epoch"]
            bookmark |= {"head": head, "earlier": self._earlier_passes(), "is_new": is_new}
        if self._saves_state and bookmark["saved"] is not self.progress.data.get("saved"):
            try:
                self._check_state(bookmark["saved"])
            except UsageError as error:
                self._saves_state = False
                _log.warning("%s Until then, a join or a resume replays the stream.", error)
        self.progress.data = bookmark if self._saves_state else {**bookmark, "saved": None}

    def close(self) -> None:
        self._close_window()
        self._stream.close()

    def _close_window(self) -> None:
        window, self._window = self._window, None
        if window is not None:
            window.close()


class LiveStreamReader(EpochReader):
    """Fills this worker's batches from its own stream, and restarts the stream when it ends."""

    def __init__(self, settings: LoaderSettings, progress: DataProgress) -> None:
        super().__init__(settings, progress)
        self._stream = Stream(settings)
        self._pass: StreamPass | None = None
        self._passes = 0
        self._samples: deque[Any] = deque()

    def available(self, stop: int) -> int:
        return stop

    def _read(self, start: int, stop: int, upcoming: Upcoming) -> Any:
        seed, epoch = self.progress.seed, self.progress.epoch
        with SampleRandomness(seed, epoch, restores=False) as randomness:
            randomness.at(start)
            while len(self._samples) < stop - start:
                samples = self._pass and self._pass.read()
                self._samples.extend(samples or self._restart(sample_seed(seed, epoch, start)))
            batch = [self._samples.popleft() for _ in range(start, stop)]
            return (self.settings.collate or default_collate)(batch)

    def _restart(self, seed: int) -> list[Any]:
        if self._pass is not None:
            self._pass.close()
        self._pass = StreamPass(self._stream, seed=seed, epoch=self._passes)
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
        self._stream.close()


class NoDataReader(EpochReader):
    """One endless epoch whose batches are None, for a script that reads its own data."""

    def __init__(self, progress: DataProgress) -> None:
        super().__init__(parse_loader([None]), progress)

    def available(self, stop: int) -> int:
        return stop

    def _read(self, start: int, stop: int, upcoming: Upcoming) -> None:
        return None

    def close(self) -> None:
        """There is nothing to release."""


class EvaluationReader:
    """Reads evaluation data in this process. A stream is first loaded into memory.

    Args:
        progress: a new one, so that the run's seed and epoch do not affect the data.

    Attributes:
        n: the number of items, which are whole batches if the loader makes its own.
        chunk: items per forward pass.
        rows: samples in the batch that was fetched last.
    """

    def __init__(
        self, data: Any, progress: DataProgress, *, local_batch: int, collate: Collate | None
    ) -> None:
        found = parse_loader(data, collate=collate)
        settings = replace(found, num_workers=0, shuffle=False, generator=None)
        if settings.is_stream:
            with SampleRandomness(0, 0) as randomness:
                randomness.at(0)
                samples = list(map(copy_sample, settings.dataset))
            settings = replace(settings, dataset=samples, is_loader=True)
        elif is_permutation(settings.sampler, settings.dataset):
            settings = replace(settings, sampler=None)
        with keeping_shares():  # The reader draws once, here, for all the sampler's ranks.
            self._reader = DatasetReader(settings, progress, restores=True)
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
        batch, self.rows = self._reader.fetch(start, stop, list, restores=True), stop - start
        if self._reader.settings.is_prebatched and not self._boundaries:
            self.rows = next((len(t) for t in list_tensors(batch) if t.dim()), 1)
        return batch
