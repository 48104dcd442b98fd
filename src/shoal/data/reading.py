"""Read micro-batches, in the training process or a loader process.

A loader process receives only a span of positions within one epoch, and computes the sample indices
itself, unless a sampler has chosen them.

*Interleaving* deals a step's samples to its micro-batches in turn, as ``DistributedSampler`` does to ranks.
The step keeps its samples, so a resize loses or repeats none. Which of them share a micro-batch matters
to BatchNorm, mixup and padding.
"""

from __future__ import annotations

import pickle
import signal
import traceback
from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass, field, replace
from functools import lru_cache
from typing import Any

import numpy as np
from torch.utils.data import get_worker_info

from shoal._support.loader_signals import obey_only_parents_sigterm
from shoal._support.processes import (
    die_with_parent,
    internet_sockets,
    release_descriptors,
)
from shoal.data.order import Indices, Order
from shoal.data.shards import ShardedOrder
from shoal.data.sources import IndexedSource
from shoal.data.spans import Span

_WINDOW = 4096

# An empty span is a no-op request to a loader process.
NOTHING: Span = (0, 0)


@dataclass(frozen=True)
class InterleavedStep:
    """A step at offsets ``start`` to ``stop`` of an epoch, in a run with ``parts`` micro-batches per step.

    Attributes:
        pass_samples: If not 0, the step consists of passes of this size, each with ``parts`` of its own.
    """

    start: int
    stop: int
    parts: int
    pass_samples: int = 0

    def find_step(self, offset: int, epoch_samples: int) -> InterleavedStep:
        """Return the step that has ``offset``: this one, or a later one if their size stays the same."""
        if offset < self.stop:
            return self
        size = self.stop - self.start
        start = offset - (offset - self.start) % size
        return replace(self, start=start, stop=min(start + size, epoch_samples))

    def select(self, indices: Indices, start: int, stop: int) -> Indices:
        """Return the micro-batch at these offsets, from the epoch's ``indices``."""
        size = self.pass_samples or self.stop - self.start
        first = start - (start - self.start) % size
        order = _deal(min(size, self.stop - first), self.parts)
        return indices[first + order[start - first : stop - first]]


@lru_cache(maxsize=8)
def _deal(samples: int, parts: int) -> Indices:
    return np.argsort(np.arange(samples) % parts, kind="stable")


@dataclass(frozen=True)
class IndexRequest:
    """The samples that a sampler has put at offsets ``start`` to ``stop`` of an epoch."""

    epoch: int
    start: int
    stop: int
    indices: Indices = field(compare=False)
    # A prefetched batch is outdated if a resize has changed its step.
    step: InterleavedStep | None = None


Request = Span | IndexRequest


@dataclass(eq=False)
class SpanReader:
    """Reads the micro-batch at a span of positions.

    Attributes:
        shuffled: Map positions through the epoch's permutation.
        restores: Restore the global random generators after each read.
        parts: Number of fixed shards, or 0 if all workers share one order.
    """

    source: IndexedSource
    _: KW_ONLY
    n: int
    seed: int
    shuffled: bool
    restores: bool
    parts: int = 0
    # A cached part of the order: its epoch, its offsets in that epoch, and its samples.
    _window: tuple[int, range, Indices] | None = None

    def read(self, span: Request) -> object:
        """Return the collated batch. Dataset errors propagate, annotated with the sample index."""
        if isinstance(span, IndexRequest):
            return self.source.batch(
                span.indices,
                seed=self.seed,
                epoch=span.epoch,
                restores=self.restores,
                offset=span.start,
            )
        start, stop = span
        epoch, offset = divmod(start, self.n)
        if self.shuffled:
            samples = self._ordered(epoch, offset, offset + stop - start)
        else:
            samples = np.arange(offset, offset + stop - start, dtype=np.int64)
        return self.source.batch(samples, seed=self.seed, epoch=epoch, restores=self.restores)

    def _ordered(self, epoch: int, start: int, stop: int) -> Indices:
        """Slice a cached window of the order, since thousands of positions cost little more than 64."""
        window = self._window
        if window is None or window[0] != epoch or window[1].start > start or window[1].stop < stop:
            first = start - start % _WINDOW
            last = min(max(first + _WINDOW, stop), self.n)
            window = self._window = epoch, range(first, last), self._order(epoch).take(first, last)
        _, offsets, samples = window
        return samples[start - offsets.start : stop - offsets.start]

    def _order(self, epoch: int) -> Order | ShardedOrder:
        if self.parts:
            return ShardedOrder(n=self.n, seed=self.seed, epoch=epoch, parts=self.parts)
        return Order(n=self.n, seed=self.seed, epoch=epoch)


class DatasetProxy:
    """Stands between a DataLoader and the user's ``dataset``, which ``get_worker_info`` shows."""

    def __init__(self, dataset: Any) -> None:
        self.dataset = dataset


class RemoteReader(DatasetProxy):
    """Wraps a :class:`SpanReader` as the dataset of a DataLoader, yielding (span, batch).

    Errors are returned as values, so that one in a discarded prefetched batch does no harm.
    """

    def __init__(self, reader: SpanReader, dataset: object) -> None:
        super().__init__(dataset)
        self._reader = reader

    def __getitem__(self, span: Request) -> tuple[Request, object]:
        if span == NOTHING:
            return span, None
        try:
            return span, self._reader.read(span)
        except Exception as error:
            return span, LoaderFailure.of(error)


@dataclass(frozen=True)
class LoaderFailure:
    """A loader process's exception, pickled if possible, with its formatted traceback."""

    error: bytes | None
    text: str

    @classmethod
    def of(cls, error: Exception) -> LoaderFailure:
        """Pack an exception that was just caught."""
        text = "".join(traceback.format_exception(error))
        try:
            packed = pickle.dumps(error)
            pickle.loads(packed)  # some exceptions can be packed and not unpacked
        except Exception:
            packed = None
        return cls(packed, text)

    def reraise(self) -> None:
        """Raise the original exception, with the loader's traceback as its cause."""
        cause = _InLoaderProcess(self.text)
        if self.error is None:
            raise RuntimeError(
                "The dataset raised an exception in a loader process that cannot be sent to the "
                "training process."
            ) from cause
        error: Exception = pickle.loads(self.error)
        raise error from cause


class _InLoaderProcess(Exception):
    """The traceback of another process as text."""

    def __str__(self) -> str:
        return f"\n{self.args[0]}"


@dataclass(frozen=True)
class LoaderProcessSetup:
    """The ``worker_init_fn`` of loader processes.

    Attributes:
        parent: PID of the training process.
        dies_with_parent: Have the kernel kill the loader when the thread that started it exits.
        inherits: The loader was forked and holds copies of its parent's sockets.
        user: The user's own ``worker_init_fn``.
    """

    parent: int
    dies_with_parent: bool
    inherits: bool
    user: Callable[[int], None] | None

    def __call__(self, number: int) -> None:
        # Ctrl-C reaches the whole process group; the training process decides what it means.
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        if self.dies_with_parent:
            die_with_parent(self.parent)
        if self.inherits:
            obey_only_parents_sigterm()
            # Open copies would hide from peers that this worker has disconnected or died.
            release_descriptors(internet_sockets())
        info: Any = get_worker_info()
        if info is not None and isinstance(info.dataset, DatasetProxy):
            # The loader keeps its own reference to the proxy. The info is a frozen object.
            object.__setattr__(info, "dataset", info.dataset.dataset)
        if self.user is not None:
            self.user(number)
