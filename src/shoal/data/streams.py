"""Read a stream by offset, identically on every worker.

Every worker iterates over the whole stream and keeps the samples that are not committed yet, so the order
does not depend on the number of workers. A running CRC shows whether two readers saw the same samples.

A new reader continues from a *bookmark*: an offset, the CRC up to it, and a slightly earlier state of the
stream if it follows torchdata's ``state_dict`` protocol. Without a state, it replays the epoch.

A pass may depend on the passes before it, through a counter, a generator or a position that the stream
keeps. The bookmark therefore lists those, and a new reader repeats them.
"""

# The user's data sets, samplers and samples are untyped.
# pyright: reportUnknownVariableType=false, reportUnknownMemberType=false, reportUnknownArgumentType=false

from __future__ import annotations

import copy
import importlib.util
import inspect
import logging
import pickle
import time
import zlib
from collections import deque
from collections.abc import Callable, Iterator, MutableMapping
from dataclasses import replace
from functools import partial
from itertools import chain
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from shoal._support import private_names
from shoal._support.classes import qualify
from shoal._support.torch_internals import iterator_of, stop_loader_processes, tree_map_only
from shoal._support.trees import CHECKSUM_VERSION, attributes_of, checksum
from shoal.data.draws import loader_process_options, start_loader
from shoal.data.loaders import LoaderSettings, set_epoch
from shoal.data.randomness import GlobalRandomState, SampleRandomness, sample_seed
from shoal.data.reading import DatasetProxy
from shoal.errors import UsageError

_log = logging.getLogger(__name__)

STATE_EVERY_SAMPLES = 256
REPEAT_SECONDS = 5.0
"""How long a new reader repeats earlier passes in full. It then repeats only their first steps."""
StreamPosition = dict[str, Any]
_SCALARS = frozenset({int, float, bool, str, bytes, type(None)})


class Stream:
    """The user's stream, with the loader processes that outlive a pass."""

    def __init__(self, settings: LoaderSettings) -> None:
        self.settings = settings
        self._persistent_loader: Any = None

    @property
    def is_iterator(self) -> bool:
        """Whether a new pass continues where the last one stopped, as with a generator."""
        data = self.settings.dataset
        return isinstance(data, Iterator) and not isinstance(data, IterableDataset)

    @property
    def may_remember_passes(self) -> bool:
        """Whether a pass can depend on earlier ones in a way that neither an epoch nor a state shows."""
        settings = self.settings
        if hasattr(settings.dataset, "set_epoch"):
            return False
        # Such a stream gets new processes for each pass, which could not otherwise load a state.
        is_restarted = not settings.persistent_workers or _is_stateful(settings.dataset)
        return not (settings.num_workers and is_restarted)

    def start_pass(self, *, seed: int, epoch: int) -> Any:
        """Return the iterable of a new pass. ``seed`` is for new loader processes."""
        settings, data = self.settings, self.settings.dataset
        if hasattr(data, "set_epoch"):
            counts_from_one = any(c.__module__.startswith("litdata.") for c in type(data).__mro__)
            set_epoch(data, epoch + counts_from_one)
        if not settings.num_workers:
            return data
        if not self.may_remember_passes:
            if epoch and settings.persistent_workers:
                self._warn_about_new_processes()
            return _make_loader(settings, seed, is_persistent=False)
        if self._persistent_loader is None:
            self._persistent_loader = _make_loader(settings, seed, is_persistent=True)
        return self._persistent_loader

    def _warn_about_new_processes(self) -> None:
        _log.warning(
            "A stream with set_epoch() or state_dict() gets new loader processes in each epoch, "
            "despite persistent_workers=True. They see the script's changes to the stream, but not "
            "what an earlier pass has left in it. Let its passes differ only through a "
            "set_epoch() method, and remove persistent_workers=True."
        )

    def close(self) -> None:
        loader, self._persistent_loader = self._persistent_loader, None
        stop_loader_processes(iterator_of(loader))


class StreamPass:
    """One iteration over a stream, optionally from a ``state``. ``seed`` is for loader processes."""

    def __init__(self, stream: Stream, *, seed: int, epoch: int, state: Any = None) -> None:
        self._is_remote = bool(stream.settings.num_workers)
        self._stream = stream.start_pass(seed=seed, epoch=epoch)
        state = copy.deepcopy(state or {})
        if "stream" in state:
            self._stream.load_state_dict(state["stream"])
        self._iterator: Any = (start_loader if self._is_remote else iter)(self._stream)
        if "iterator" in state:
            self._iterator.load_state_dict(state["iterator"])

    def read(self) -> list[Any]:
        """Return the next sample, or a loader process's next batch of them, or none at the end."""
        try:
            item = next(self._iterator)
        except StopIteration:
            return []
        # The stream may fill the same buffer again before this sample is trained.
        return pickle.loads(item) if self._is_remote else [copy_sample(item)]

    def state_dict(self) -> dict[str, Any]:
        """Return the states of the stream and its iterator, where they have one."""
        parts: dict[str, Any] = {
            "stream": self._stream,
            "iterator": None if self._is_remote else self._iterator,
        }
        return {k: copy.deepcopy(v.state_dict()) for k, v in parts.items() if _is_stateful(v)}

    def close(self) -> None:
        if self._is_remote and not self._stream.persistent_workers:
            stop_loader_processes(self._iterator)


def _is_stateful(value: Any) -> bool:
    """Whether it follows torchdata's protocol. The ``state_dict`` of litdata needs arguments."""
    if not (hasattr(value, "state_dict") and hasattr(value, "load_state_dict")):
        return False
    try:
        inspect.signature(value.state_dict).bind()
    except TypeError:
        return False
    except ValueError:  # a compiled method may have no signature
        pass
    return True


class _PersistentStream(DatasetProxy, IterableDataset[Any]):
    """Seeds each later pass, so that its draws do not depend on how far the last one was read."""

    passes = 0

    def __iter__(self) -> Iterator[Any]:
        if self.passes and (info := get_worker_info()):
            SampleRandomness(info.seed % 2**64, self.passes).at(0)
        self.passes += 1
        return iter(self.dataset)


def _make_loader(settings: LoaderSettings, seed: int, *, is_persistent: bool) -> Any:
    if not isinstance(settings.dataset, IterableDataset):
        raise UsageError(
            "Loader processes need an IterableDataset. Subclass it, or remove num_workers."
        )
    make = DataLoader
    if _is_stateful(settings.dataset) and importlib.util.find_spec("torchdata"):
        make = importlib.import_module("torchdata.stateful_dataloader").StatefulDataLoader
    return make(
        _PersistentStream(settings.dataset) if is_persistent else settings.dataset,
        persistent_workers=is_persistent,
        batch_size=settings.batch_size or 1,
        num_workers=settings.num_workers,
        prefetch_factor=settings.prefetch_factor,
        timeout=settings.timeout_seconds,
        collate_fn=_pack,
        generator=torch.Generator().manual_seed(seed),
        **loader_process_options(settings.multiprocessing_context, settings.worker_init_fn),
    )


def _pack(samples: list[Any]) -> bytes:
    # Shared memory would take a file descriptor per tensor, and a view would pickle its whole base.
    return pickle.dumps(tree_map_only(torch.Tensor, torch.clone, samples))


class StreamWindow:
    """The samples of one epoch of a stream, from offset ``start`` to ``stop``."""

    def __init__(
        self,
        stream: Stream,
        *,
        seed: int,
        epoch: int,
        version: int,
        saved: StreamPosition | None = None,
    ) -> None:
        self.epoch = epoch
        self._version = version
        self.start: int = saved["offset"] if saved else 0
        self._samples: list[Any] = []
        self._checksums: list[int] = [saved["checksum"] if saved else 0]
        self._states = deque([saved] if saved else [])
        # The samples, checksums and states that were dropped last. The run may undo their step.
        self._dropped: tuple[list[Any], list[int], list[StreamPosition]] = [], [], []
        self._has_ended = False
        self._randomness = SampleRandomness(seed, epoch)
        with self._randomness:
            self._randomness.at(0)
            state = saved and saved["state"]
            self._pass = StreamPass(
                stream, seed=sample_seed(seed, epoch, 0), epoch=epoch, state=state
            )
            if saved:
                self._randomness.at(self.start)
            self._random_state = GlobalRandomState()

    @property
    def stop(self) -> int:
        return self.start + len(self._samples)

    def extend(self, stop: int) -> int:
        """Read up to offset ``stop``, and return it or the stream's length if that is less."""
        if self.stop < stop and not self._has_ended:
            with self._randomness:
                self._random_state.restore()
                while self.stop < stop and not self._has_ended:
                    self._read()
                self._random_state = GlobalRandomState()
        return min(stop, self.stop)

    def _read(self) -> None:
        before = self.stop
        try:
            samples = self._pass.read()
        except Exception as error:
            error.add_note(
                f"The stream failed after {before:,} samples of epoch {self.epoch}. The last checkpoint "
                "is intact: fix the stream and resume the run."
            )
            raise
        self._has_ended = not samples
        for sample in samples:
            self._samples.append(sample)
            crc = zlib.crc32(b";", self._checksums[-1])
            self._checksums.append(checksum(sample, crc, self._version))
        if (before - 1) // STATE_EVERY_SAMPLES != (self.stop - 1) // STATE_EVERY_SAMPLES:
            state = self._pass.state_dict()
            # Seeding here lets a reader that starts from this state draw the same numbers. Other
            # streams keep any seed that they set themselves.
            if state:
                self._randomness.at(self.stop)
                self._states.append(
                    {"offset": self.stop, "checksum": self._checksums[-1], "state": state}
                )

    def take(self, start: int, stop: int) -> list[Any]:
        """Return the samples at these offsets. A step that is retried takes the same objects again."""
        return self._samples[start - self.start : stop - self.start]

    def checksum(self, offset: int) -> int:
        """Return the CRC of the epoch's samples before ``offset``."""
        return self._checksums[offset - self.start]

    def advance(self, offset: int) -> StreamPosition:
        """Drop the samples before ``offset``, or all if there are fewer, and return a bookmark there."""
        while (count := self.extend(min(offset, self.stop + 1024)) - self.start) > 0:
            states: list[StreamPosition] = []
            self._dropped = self._samples[:count], self._checksums[:count], states
            del self._samples[:count], self._checksums[:count]
            self.start += count
            while len(self._states) > 1 and self._states[1]["offset"] < self.start:
                states.append(self._states.popleft())
        # The samples between the state and the bookmark show whether the state was loaded exactly.
        saved = next((state for state in self._states if state["offset"] < self.start), None)
        return {
            "epoch": self.epoch,
            "offset": self.start,
            "checksum": self._checksums[0],
            "version": self._version,
            "saved": saved,
            "read_to": self.stop + self._has_ended,
            "has_ended": self._has_ended,
        }

    def reaches(self, bookmark: StreamPosition) -> bool:
        """Move to the bookmark, and return whether the samples on the way were the same."""
        samples, checksums, states = self._dropped
        if self.start - len(samples) <= bookmark["offset"] < self.start:
            self._samples[:0] = samples
            self._checksums[:0] = checksums
            self._states.extendleft(reversed(states))
            self.start -= len(samples)
            self._dropped = [], [], []
        own = self.advance(bookmark["offset"])
        keys = ("offset", "checksum") if self._version else ("offset",)
        return all(own[key] == bookmark[key] for key in keys)

    def close(self) -> None:
        self._pass.close()


def first_bookmark(epoch: int) -> StreamPosition:
    """Return the bookmark at the start of an epoch."""
    return {"epoch": epoch, "offset": 0, "checksum": 0, "version": CHECKSUM_VERSION, "saved": None}


def _checksum_version(stream: Stream, bookmark: StreamPosition) -> int:
    return 0 if stream.settings.worker_data == "unchecked" else bookmark["version"]


def repeat_passes(stream: Stream, passes: list[StreamPosition], *, seed: int) -> None:
    """Leave the stream as earlier passes have left it on the workers that trained them.

    Args:
        passes: for each, the bookmark after its first step, with the ``read_to`` of its last.
    """
    if stream.is_iterator and any(each["has_ended"] for each in passes):
        return  # nothing would be left of it, so the script makes a new one for each epoch
    deadline = time.monotonic() + REPEAT_SECONDS
    repeats_itself = len(passes) > 1 and len({each["checksum"] for each in passes}) == 1
    for each in passes:
        version = _checksum_version(stream, each)
        window = StreamWindow(stream, seed=seed, epoch=each["epoch"], version=version)
        try:
            head = window.take(0, window.extend(each["offset"])) if stream.is_iterator else []
            if not window.reaches(each):
                if each is not passes[0]:
                    _log.warning(
                        "Cannot repeat the stream's pass of epoch %d. If its order depends on earlier "
                        "passes, derive it from the epoch in a set_epoch method instead.",
                        each["epoch"],
                    )
                    return
                # The script has changed or replaced the stream for this epoch. Undo the attempt.
                if stream.settings.persistent_workers:
                    _log.warning(
                        "The stream has changed between epochs. Persistent loader processes do not see "
                        "that, but this worker's new ones do. Remove persistent_workers=True, unless the "
                        "script creates a new loader for each change."
                    )
                if stream.is_iterator:
                    rest = chain(head, stream.settings.dataset)
                    stream.settings = replace(stream.settings, dataset=rest)
                stream.close()
                return
            while window.start < window.extend(min(each["read_to"], window.start + 64)):
                window.advance(window.stop)
                if time.monotonic() > deadline and not stream.is_iterator:
                    break
        finally:
            window.close()
        if time.monotonic() > deadline and repeats_itself and not stream.is_iterator:
            return


_HUGGING_FACE_LOAD = "datasets.iterable_dataset:IterableDataset.load_state_dict"


def _prepare_rewind(stream: Any) -> Callable[[], object]:
    """Return a function that undoes a later ``load_state_dict`` of the stream."""
    # A project may have its own package `datasets`, and a subclass its own state.
    if qualify(stream.load_state_dict) != _HUGGING_FACE_LOAD:
        return partial(stream.load_state_dict, copy.deepcopy(stream.state_dict()))
    # A Hugging Face stream reports its last iteration's state, and has no state for its start.
    private_names.HUGGING_FACE_STREAM.check()
    return partial(setattr, stream, "_starting_state_dict", None)


def warn_about_new_order(epoch: int) -> None:
    """Only a migrated position has ``may_reorder``, which allows another order for the rest of its epoch."""
    _log.warning(
        "The order of epoch %d differs from the one that the run has partly trained, so this epoch can "
        "repeat and skip samples. An upgrade of shoal can cause that once. Check that the data is the same.",
        epoch,
    )


def open_window(source: Stream, bookmark: StreamPosition, *, seed: int) -> StreamWindow:
    """Open a stream at a bookmark, or raise UsageError if it now has other samples before that."""
    stream, epoch = source.settings.dataset, bookmark["epoch"]
    version = _checksum_version(source, bookmark)
    open_stream = partial(StreamWindow, source, seed=seed, epoch=epoch, version=version)
    has_state = bookmark["saved"] and version  # only checksums show that a state is exact
    rewind = _prepare_rewind(stream) if has_state and _is_stateful(stream) else lambda: None
    if has_state:
        try:
            window = open_stream(saved=bookmark["saved"])
            if window.reaches(bookmark):
                return window
            window.close()
            reason = "other samples followed, as they do after a shuffle buffer"
        except Exception as error:  # the replay raises it again unless the state caused it
            reason = repr(error)
        _log.warning(
            "Cannot continue the stream from its state_dict (%s). Replaying %d samples instead.",
            reason,
            bookmark["offset"],
        )
        rewind()
    window = open_stream()
    is_same = window.reaches(bookmark)
    if not is_same and bookmark.get("may_reorder") and window.start == bookmark["offset"]:
        warn_about_new_order(epoch)
        bookmark |= {"checksum": window.checksum(window.start), "saved": None}
    elif not is_same:
        window.close()
        rewind()
        note = ""
        if epoch and source.settings.persistent_workers:
            note = (
                " Persistent loader processes do not see the script's changes to the stream, but "
                "this worker's new ones do."
            )
        remedy = (
            "For a stream that cannot repeat its samples, pass replayable=False. If only their "
            'augmentation differs, pass worker_data="unchecked".'
        )
        raise UsageError(
            f"The stream's first {bookmark['offset']:,} samples in epoch {epoch} differ from those that "
            f"the run has trained. Use the run's files, seed and num_workers. {remedy}{note}"
        )
    return window


def copy_sample(value: Any) -> Any:
    """Copy the tensors, arrays and containers in a sample, and share all other objects.

    ``copy.deepcopy`` would copy the whole storage behind a slice of a tensor.
    """
    if type(value) in _SCALARS:
        return value
    if type(value) is dict:  # the most common sample, at a fraction of the cost below
        return {key: copy_sample(member) for key, member in value.items()}
    if isinstance(value, torch.Tensor):
        return value.clone()
    if isinstance(value, np.ndarray):
        return value.copy(order="K")
    if isinstance(value, bytearray):
        return value.copy()
    if isinstance(value, list):
        copied = copy.copy(value)
        if not set(map(type, value)) <= _SCALARS:
            copied[:] = map(copy_sample, value)
        return copied
    if type(value) is tuple or (isinstance(value, tuple) and hasattr(value, "_make")):
        return getattr(value, "_make", tuple)(map(copy_sample, value))
    if isinstance(value, MutableMapping):
        copied = copy.copy(value)
        for key in list(value):
            copied[key] = copy_sample(value[key])
        return copied
    if (attributes := attributes_of(value)) is not None:
        copied = copy.copy(value)
        for name, member in attributes.items():
            object.__setattr__(copied, name, copy_sample(member))
        return copied
    return value
