"""Read a stream by offset, identically on every worker.

Every worker iterates over the whole stream and keeps the samples that are not committed yet, so the order
does not depend on the number of workers. A running CRC shows whether two readers saw the same samples.

A new reader continues from a *bookmark*: an offset, the CRC up to it, and a slightly earlier state of the
stream if it follows torchdata's ``state_dict`` protocol. Without a state, it replays the epoch.
"""

# The user's data sets, samplers and samples are untyped.
# pyright: reportUnknownVariableType=false, reportUnknownMemberType=false, reportUnknownArgumentType=false

from __future__ import annotations

import copy
import importlib.util
import logging
import pickle
import zlib
from collections import deque
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch.utils._pytree import tree_map_only
from torch.utils.data import DataLoader, IterableDataset

from shoal._support.tensors import byte_view
from shoal.data.draws import loader_process_options, start_loader
from shoal.data.loaders import LoaderSettings
from shoal.data.randomness import GlobalRandomState, SampleRandomness, sample_seed
from shoal.errors import UsageError

_log = logging.getLogger(__name__)

STATE_EVERY_SAMPLES = 256
StreamPosition = dict[str, Any]


class StreamPass:
    """One iteration over a stream, optionally from a ``state``. ``seed`` is for loader processes."""

    def __init__(
        self, settings: LoaderSettings, *, seed: int, epoch: int, state: Any = None
    ) -> None:
        stream = settings.dataset
        if hasattr(stream, "set_epoch"):
            stream.set_epoch(epoch)
        self._is_remote = bool(settings.num_workers)
        self._stream = _make_loader(settings, seed) if self._is_remote else stream
        state = copy.deepcopy(state or {})
        if "stream" in state:
            self._stream.load_state_dict(state["stream"])
        self._iterator: Any = start_loader(self._stream) if self._is_remote else iter(stream)
        if "iterator" in state:
            self._iterator.load_state_dict(state["iterator"])

    def read(self) -> list[Any]:
        """Return the next sample, or a loader process's next batch of them, or none at the end."""
        try:
            item = next(self._iterator)
        except StopIteration:
            return []
        return pickle.loads(item) if self._is_remote else [item]

    def state_dict(self) -> dict[str, Any]:
        """Return the states of the stream and its iterator, where they have one."""
        parts: dict[str, Any] = {
            "stream": self._stream,
            "iterator": None if self._is_remote else self._iterator,
        }
        return {k: copy.deepcopy(v.state_dict()) for k, v in parts.items() if _is_stateful(v)}

    def close(self) -> None:
        getattr(self._iterator, "_shutdown_workers", lambda: None)()


def _is_stateful(value: Any) -> bool:
    return hasattr(value, "state_dict") and hasattr(value, "load_state_dict")


def _make_loader(settings: LoaderSettings, seed: int) -> Any:
    if not isinstance(settings.dataset, IterableDataset):
        raise UsageError(
            "Loader processes need an IterableDataset. Subclass it, or remove num_workers."
        )
    make = DataLoader
    if _is_stateful(settings.dataset) and importlib.util.find_spec("torchdata"):
        make = importlib.import_module("torchdata.stateful_dataloader").StatefulDataLoader
    return make(
        settings.dataset,
        batch_size=settings.batch_size or 1,
        num_workers=settings.num_workers,
        prefetch_factor=settings.prefetch_factor,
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
        settings: LoaderSettings,
        *,
        seed: int,
        epoch: int,
        saved: StreamPosition | None = None,
    ) -> None:
        self.epoch = epoch
        self.start: int = saved["offset"] if saved else 0
        self._samples: list[Any] = []
        self._checksums: list[int] = [saved["checksum"] if saved else 0]
        self._states = deque([saved] if saved else [])
        self._has_ended = False
        self._randomness = SampleRandomness(seed, epoch)
        with self._randomness:
            self._randomness.at(0)
            state = saved and saved["state"]
            self._pass = StreamPass(
                settings, seed=sample_seed(seed, epoch, 0), epoch=epoch, state=state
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
            self._checksums.append(_checksum(sample, zlib.crc32(b";", self._checksums[-1])))
        if (before - 1) // STATE_EVERY_SAMPLES != (self.stop - 1) // STATE_EVERY_SAMPLES:
            # Seeding here lets a reader that starts from this state draw the same numbers.
            self._randomness.at(self.stop)
            if state := self._pass.state_dict():
                self._states.append(
                    {"offset": self.stop, "checksum": self._checksums[-1], "state": state}
                )

    def take(self, start: int, stop: int) -> list[Any]:
        """Return samples. Containers are copied, since collating may edit them and a step may be retried."""
        samples = self._samples[start - self.start : stop - self.start]
        return [copy.copy(s) if isinstance(s, Mapping | list) else s for s in samples]

    def checksum(self, offset: int) -> int:
        """Return the CRC of the epoch's samples before ``offset``."""
        return self._checksums[offset - self.start]

    def advance(self, offset: int) -> StreamPosition:
        """Drop the samples before ``offset``, or all if there are fewer, and return a bookmark there."""
        while (count := self.extend(min(offset, self.stop + 1024)) - self.start) > 0:
            del self._samples[:count], self._checksums[:count]
            self.start += count
            while len(self._states) > 1 and self._states[1]["offset"] < self.start:
                self._states.popleft()
        # The samples between the state and the bookmark show whether the state was loaded exactly.
        saved = next((state for state in self._states if state["offset"] < self.start), None)
        return {
            "epoch": self.epoch,
            "offset": self.start,
            "checksum": self._checksums[0],
            "saved": saved,
            "read_to": self.stop + self._has_ended,
        }

    def reaches(self, bookmark: StreamPosition) -> bool:
        """Advance to the bookmark, and return whether the samples on the way were the same."""
        own = self.advance(bookmark["offset"])
        return all(own[key] == bookmark[key] for key in ("offset", "checksum"))

    def close(self) -> None:
        self._pass.close()


def open_window(settings: LoaderSettings, bookmark: StreamPosition, *, seed: int) -> StreamWindow:
    """Open a stream at a bookmark, or raise UsageError if it now has other samples before that."""
    stream, epoch = settings.dataset, bookmark["epoch"]
    initial = None
    if bookmark["saved"]:
        if _is_stateful(stream):
            # A Hugging Face stream reports its last iteration's state, and restarts with an empty one.
            is_hugging_face = type(stream).__module__.startswith("datasets.")
            initial = {} if is_hugging_face else copy.deepcopy(stream.state_dict())
        try:
            window = StreamWindow(settings, seed=seed, epoch=epoch, saved=bookmark["saved"])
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
        if initial is not None:
            stream.load_state_dict(initial)
    window = StreamWindow(settings, seed=seed, epoch=epoch)
    if not window.reaches(bookmark):
        window.close()
        if initial is not None:
            stream.load_state_dict(initial)
        raise UsageError(
            f"The stream's first {bookmark['offset']:,} samples in epoch {epoch} differ from those that "
            "the run has trained. Use the run's files, seed and num_workers. For a stream that cannot "
            "repeat its samples, pass replayable=False."
        )
    return window


def _checksum(value: Any, crc: int) -> int:
    """Extend a CRC by a sample's numbers and text. Objects of other types add nothing."""
    if isinstance(value, torch.Tensor):
        flat = value.detach().to_dense().cpu()
        return zlib.crc32(byte_view(flat).numpy().data, crc)
    if isinstance(value, int | float):
        value = repr(value)
    if isinstance(value, str):
        value = value.encode(errors="replace")
    if isinstance(value, bytes):
        return zlib.crc32(value, crc)
    if isinstance(value, Mapping):
        # Keys may come in hash order. WebDataset's "__url__" and the like hold local paths.
        value = [value[key] for key in sorted(value, key=str) if not str(key).startswith("__")]
    if isinstance(value, list | tuple):
        if set(map(type, value)) <= {int, float}:
            return zlib.crc32(pickle.dumps(list(value), protocol=4), crc)
        for member in value:
            crc = _checksum(member, crc)
    elif hasattr(value, "__array_interface__") and not (array := np.asarray(value)).dtype.hasobject:
        return zlib.crc32(array.tobytes(), crc)
    return crc
