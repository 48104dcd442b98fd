"""Load micro-batches by position, with prefetching.

The training loop requests one span at a time and predicts the next ones, which loader processes prefetch.
After a membership change or a retried step, batches that are no longer needed are dropped. A batch
depends only on its positions, so prefetching cannot lose or repeat a sample.
"""

from __future__ import annotations

import multiprocessing
import os
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from multiprocessing.process import BaseProcess
from typing import Any, cast

import torch
from torch.utils.data import DataLoader

from shoal._support.torch_internals import pin_batch, stop_loader_processes
from shoal._support.warning_log import ignoring_warnings
from shoal.data.order import Order
from shoal.data.randomness import LOADER_STREAM, sample_seed
from shoal.data.reading import (
    NOTHING,
    IndexRequest,
    LoaderFailure,
    LoaderProcessSetup,
    RemoteReader,
    Request,
    Span,
    SpanReader,
)
from shoal.data.sources import Collate, source_of, unwrap_members
from shoal.errors import UsageError

Upcoming = Callable[[], Iterable[Span]]
_Requests = Callable[[], Iterable[Request]]


class Draws:
    """The micro-batches of one dataset, addressed by position.

    Position p is the sample ``Order(n, seed, epoch=p // n)[p % n]``. Tensors and arrays are gathered in
    the training process. Other datasets are read sample by sample, each with its own random state; see
    :func:`shoal.data.sample_generator`.

    On Linux, loader processes are forked, so the dataset need not be picklable and the script needs no
    ``__main__`` guard. They die with the training process and close its internet sockets, so a dataset
    that uses a server must connect in the process that reads. For a dataset with locks or threads, use
    ``"forkserver"``, which requires pickling.

    Args:
        dataset: A map-style dataset, or tensors or arrays, optionally in a tuple or dict.
        seed: The run's seed, in [0, 2**64).
        n: The dataset's length when the run started. Defaults to its current length.
        shuffled: If False, read in the dataset's own order.
        num_workers: Number of loader processes, as in DataLoader.
        collate: DataLoader's ``collate_fn``.
        prefetch: Micro-batches prefetched per loader process, >= 1.
        pin_memory: Return batches in page-locked memory, except those that torch cannot pin.
        worker_init: DataLoader's ``worker_init_fn``.
        multiprocessing_context: ``"fork"``, ``"forkserver"`` or ``"spawn"``.
        timeout_seconds: DataLoader's ``timeout``: the longest wait for a loader process, or 0 for no limit.
        restores: Restore the global random generators after each fetch.

    Raises:
        TypeError: The dataset cannot be read by index.
        ValueError: The seed or length is out of range.
        UsageError: The dataset is empty, its length is not ``n``, or an option is invalid.

    Example:
        >>> draws = Draws(torch.arange(10), seed=0)
        >>> first, second = draws.fetch(0, 6), draws.fetch(6, 10)
        >>> sorted(torch.cat([first, second]).tolist())
        [0, 1, 2, 3, 4, 5, 6, 7, 8, 9]
    """

    def __init__(
        self,
        dataset: object,
        *,
        seed: int,
        n: int | None = None,
        shuffled: bool = True,
        num_workers: int = 0,
        collate: Collate | None = None,
        prefetch: int = 2,
        pin_memory: bool = False,
        worker_init: Callable[[int], None] | None = None,
        multiprocessing_context: str | None = None,
        restores: bool = True,
        timeout_seconds: float = 0.0,
    ) -> None:
        if num_workers < 0:
            raise UsageError(f"num_workers must be at least 0, got {num_workers}.")
        if prefetch < 1:
            raise UsageError(f"prefetch must be at least 1, got {prefetch}.")
        self._source = source_of(dataset, collate)
        self.n = len(self._source) if n is None else n
        self.check_length()
        # Validate the length and seed early.
        Order(n=self.n, seed=seed, epoch=0)
        self._pins = pin_memory and torch.accelerator.is_available()
        self._prefetcher: _Prefetcher | None = None
        self._reader = SpanReader(
            self._source, n=self.n, seed=seed, shuffled=shuffled, restores=restores
        )
        self._readers = [self._reader]
        # Tensors and arrays are faster to read in the training process.
        if num_workers and not self._source.in_memory:
            remote = replace(self._reader, restores=False)
            self._readers.append(remote)
            self._prefetcher = _Prefetcher(
                reader=RemoteReader(remote, unwrap_members(dataset)),
                seed=seed,
                processes=num_workers,
                prefetch=prefetch,
                pins=self._pins,
                user_init=worker_init,
                context=multiprocessing_context or _default_context(),
                timeout_seconds=timeout_seconds,
            )
        self._closed = False

    def fetch(self, start: int, stop: int, upcoming: Upcoming | None = None) -> object:
        """Return a newly allocated batch of the samples at positions start <= p < stop.

        ``upcoming`` yields the spans to prefetch and is consumed lazily. Dataset errors propagate, with a
        loader process's traceback as their cause.

        Raises:
            ValueError: The span is empty or crosses an epoch boundary, or the loader is closed.
        """
        if not 0 <= start < stop or (stop - 1) // self.n != start // self.n:
            raise ValueError(
                f"Expected a non-empty span that lies within one epoch of {self.n} samples, got "
                f"[{start}, {stop})."
            )
        return self.read((start, stop), upcoming)

    def read(self, request: Request, upcoming: _Requests | None = None) -> object:
        """As :meth:`fetch`, for a valid span or a sampler's indices."""
        if self._closed:
            raise ValueError("Cannot fetch from a closed Draws. Create a new one.")
        if self._prefetcher is None:
            batch = self._reader.read(request)
            return pin_if_possible(batch) if self._pins else batch
        return self._prefetcher.fetch(request, upcoming)

    def restart(self, generator: torch.Generator | None = None) -> None:
        """Have the next fetch start new loader processes, which see changes to the dataset.

        Args:
            generator: Supplies their base seed, as in DataLoader. By default that follows from ``seed``
                and the first position that they read, so it differs between epochs and workers.
        """
        if self._prefetcher is not None:
            self._prefetcher.close()
            self._prefetcher.generator = generator

    def rewind(self) -> None:
        """Send the next fetch to the first loader process, as a persistent DataLoader's new epoch does."""
        if self._prefetcher is not None:
            self._prefetcher.feed.rewind()

    def divide(self, parts: int) -> None:
        """Use ``parts`` fixed shards, or 0 for a shared order. Call this before the first fetch."""
        for reader in self._readers:
            reader.parts = parts

    def check_length(self) -> None:
        """Raise UsageError if the dataset's length has changed."""
        length = len(self._source)
        if length != self.n:
            raise UsageError(
                f"The dataset has {length} samples, but had {self.n} when reading began. Continuing "
                "would skip or repeat samples. Change its length only between epochs."
            )

    def close(self) -> None:
        """Stop the loader processes. Safe to call twice."""
        self._closed = True
        self.restart()

    def __enter__(self) -> Draws:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()


class _SpanSampler:
    """An endless sampler that pads with no-op spans, which keeps the loader processes alive."""

    def __init__(self, processes: int) -> None:
        self.todo: deque[Request] = deque()
        self.in_flight: deque[Request] = deque()
        self._processes = processes
        self._sent = 0
        self._padding = 0

    def __iter__(self) -> Iterator[Request]:
        return self

    def __next__(self) -> Request:
        span = self.todo.popleft() if self.todo and not self._padding else NOTHING
        self._padding = max(0, self._padding - 1)
        self._sent += 1
        self.in_flight.append(span)
        return span

    def rewind(self) -> None:
        """Pad until it is the first process's turn."""
        self._padding = -self._sent % self._processes


class _Prefetcher:
    """Loader processes that read the predicted spans ahead. They start with the first fetch."""

    def __init__(
        self,
        *,
        reader: RemoteReader,
        seed: int,
        processes: int,
        prefetch: int,
        pins: bool,
        user_init: Callable[[int], None] | None,
        context: str,
        timeout_seconds: float,
        generator: torch.Generator | None = None,
    ) -> None:
        self.reader = reader
        self.seed = seed
        self.processes = processes
        self.prefetch = prefetch
        self.pins = pins
        self.user_init = user_init
        self.context = context
        self.timeout_seconds = timeout_seconds
        self.generator = generator

        if context not in multiprocessing.get_all_start_methods():
            raise UsageError(
                "multiprocessing_context must be one of "
                f"{', '.join(multiprocessing.get_all_start_methods())}, got {self.context!r}."
            )
        self.feed = _SpanSampler(processes)
        self._prefetched: dict[Request, object] = {}
        self._answers: Iterator[tuple[Request, object]] | None = None
        self._children: list[BaseProcess] = []

    def fetch(self, span: Request, upcoming: _Requests | None) -> object:
        ahead = islice(upcoming(), self.processes * self.prefetch) if upcoming else ()
        wanted = dict.fromkeys((span, *ahead))
        self._prefetched = {s: batch for s, batch in self._prefetched.items() if s in wanted}
        in_flight = set(self.feed.in_flight)
        self.feed.todo = deque(
            s for s in wanted if s not in in_flight and s not in self._prefetched
        )
        if self._answers is None:
            self._start(span)
        while span not in self._prefetched:
            answered, batch = self._next_answer()
            sent = self.feed.in_flight.popleft()
            assert answered == sent, f"asked for {sent}, got {answered}"
            if answered in wanted:
                self._prefetched[answered] = batch
        batch = self._prefetched.pop(span)
        if isinstance(batch, LoaderFailure):
            batch.reraise()
        return batch

    def _next_answer(self) -> tuple[Request, object]:
        assert self._answers is not None
        try:
            for child in self._children:
                if not child.is_alive():
                    raise RuntimeError(
                        f"A loader process (pid {child.pid}) exited with code {child.exitcode}. Code -9 "
                        "usually means that memory ran out. In that case, reduce num_workers or prefetch."
                    )
            return next(self._answers)
        except BaseException:
            # After a crash or Ctrl-C the requests in flight are unknown, so restart on the next fetch.
            self.close()
            raise

    def _start(self, first: Request) -> None:
        place = (first.epoch, first.start) if isinstance(first, IndexRequest) else (0, first[0])
        seed = sample_seed(self.seed, *place, LOADER_STREAM)
        loader = DataLoader(
            cast("torch.utils.data.Dataset[tuple[Request, object]]", self.reader),
            batch_size=None,
            sampler=self.feed,
            num_workers=self.processes,
            prefetch_factor=self.prefetch,
            timeout=self.timeout_seconds,
            collate_fn=_PinnedAnswer if self.pins else _unchanged,
            pin_memory=self.pins,
            # Without a generator of its own it would draw from the training process's.
            generator=self.generator or torch.Generator().manual_seed(seed),
            **loader_process_options(self.context, self.user_init),
        )
        before = set(multiprocessing.active_children())
        self._answers = start_loader(loader)
        self._children = [p for p in multiprocessing.active_children() if p not in before]

    def close(self) -> None:
        answers, self._answers = self._answers, None
        self._prefetched.clear()
        self.feed = _SpanSampler(self.processes)
        if answers is None:
            return
        # Dropping the iterator would do, but only once the last traceback that holds it is gone.
        stop_loader_processes(answers)
        del answers
        for child in self._children:
            child.join(timeout=1.0)
            if child.is_alive():
                child.kill()
                child.join()
        self._children = []


def loader_process_options(
    context: str | None, user_init: Callable[[int], None] | None
) -> dict[str, Any]:
    """Return the DataLoader arguments that tie its processes to this one."""
    context = context or _default_context()
    on_main = threading.current_thread() is threading.main_thread()
    setup = LoaderProcessSetup(
        parent=os.getpid(),
        # The parent-death signal follows the forking thread, so only the main thread can use it.
        dies_with_parent=context == "fork" and on_main,
        inherits=context == "fork",
        user=user_init,
    )
    return {"multiprocessing_context": context, "worker_init_fn": setup}


def start_loader(loader: Iterable[Any]) -> Iterator[Any]:
    """Start a DataLoader's processes and return its iterator."""
    with ignoring_warnings(".*multi-threaded.*fork"):
        # Python warns about forking with threads. The loader needs none of them and exits
        # without interpreter cleanup.
        return iter(loader)


def _default_context() -> str:
    return "fork" if sys.platform.startswith("linux") else multiprocessing.get_start_method()


def pin_if_possible(batch: object) -> object:
    """Pin a batch. One with a tensor that is on a GPU or expanded stays as it is."""
    if torch.accelerator.is_available():
        with suppress(RuntimeError):
            return cast("object", pin_batch(batch))
    return batch


class _PinnedAnswer:
    """A loader process's answer, which the DataLoader's pinning thread unwraps."""

    def __init__(self, answer: Any) -> None:
        self._request, self._batch = answer

    def pin_memory(self) -> tuple[Request, object]:
        return self._request, pin_if_possible(self._batch)

    def __iter__(self) -> Iterator[object]:
        """On some accelerators, a DataLoader does not pin."""
        return iter((self._request, self._batch))


def _unchanged(answer: object) -> object:
    return answer
