"""Run a sync rule in threads that each see only their own row, as real workers do.

One ``Stacked`` exchange computes the collectives. A rule whose result here differs from its stacked
result has read another worker's row. Parameter server requests run in rank order.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from concurrent import futures
from functools import partial
from typing import Any, cast

import torch
from torch import Tensor

from shoal.distributed.elastic import threads
from shoal.sync.stacked import Stacked

PATIENCE_SECONDS = 20.0
"""Timeout that catches workers calling different collectives."""


class _SharedState:
    def __init__(self, workers: int) -> None:
        self.stacked = Stacked(workers)
        self.given: list[Any] = [None] * workers
        self.answer: Any = None
        self.turn = 0
        self.barrier = threading.Barrier(workers)
        self.changed = threading.Condition()


class OneRow:
    """The :class:`shoal.sync.Exchange` of one worker thread."""

    is_together = True

    def __init__(self, meeting: _SharedState, rank: int) -> None:
        self._shared, self._rank = meeting, rank
        self._stacked = meeting.stacked
        self._server_calls: set[str] = set()
        self.ranks = (rank,)
        self.workers = meeting.stacked.workers
        self.members = meeting.stacked.members
        self.group_of = meeting.stacked.group_of

    def mean(self, x: Tensor, *, weights: Tensor | None = None) -> Tensor:
        def of_all(given: list[tuple[Tensor, Tensor | None]]) -> Tensor:
            shares = [share for _, share in given if share is not None]
            together = torch.cat([row for row, _ in given])
            return self._stacked.mean(together, weights=torch.cat(shares) if shares else None)

        return self._collective((x, weights), of_all)

    def largest(self, x: Tensor) -> Tensor:
        return self._on_rows(self._stacked.largest, x)

    def gather(self, messages: Tensor) -> Tensor:
        return self._on_rows(self._stacked.gather, messages)

    def scores(self, own: Sequence[float]) -> list[float]:
        (score,) = own
        return self._collective(score, self._stacked.scores)

    def from_workers(self, x: Tensor, sources: Sequence[int]) -> Tensor:
        return self._on_rows(self._stacked.from_workers, x, sources)[[self._rank]]

    def send(self, x: Tensor, targets: Sequence[int]) -> Tensor:
        return self._on_rows(self._stacked.send, x, targets)[[self._rank]]

    def place(self, value: Tensor) -> None:
        self._collective(value, lambda given: self._stacked.place(given[0]))

    def fetch(self, row: int) -> Tensor:
        return self._in_turn("fetch", lambda: self._stacked.fetch(self._rank))

    def push(self, row: int, change: Tensor) -> None:
        self._in_turn("push", lambda: self._stacked.push(self._rank, change))

    def _on_rows(self, operation: Callable[..., Tensor], row: Tensor, *arguments: object) -> Tensor:
        """Apply an operation of the stacked exchange to all workers' rows."""
        return self._collective(row, lambda given: operation(torch.cat(given), *arguments))

    def _collective[T](self, given: object, compute: Callable[[Any], T]) -> T:
        shared = self._shared
        shared.given[self._rank] = given
        if shared.barrier.wait(PATIENCE_SECONDS) == 0:
            shared.answer = compute(list(shared.given))
        shared.barrier.wait(PATIENCE_SECONDS)
        answer = shared.answer
        shared.barrier.wait(PATIENCE_SECONDS)
        return _own_copy(answer)

    def _in_turn[T](self, what: str, act: Callable[[], T]) -> T:
        """Let each rank in turn do one fetch and one push, in either order."""
        shared = self._shared
        with shared.changed:
            if not shared.changed.wait_for(lambda: shared.turn == self._rank, PATIENCE_SECONDS):
                raise threading.BrokenBarrierError
            answer = act()
            self._server_calls.add(what)
            if len(self._server_calls) == 2:
                self._server_calls.clear()
                shared.turn = (shared.turn + 1) % self.workers
                shared.changed.notify_all()
        return _own_copy(answer)


def _own_copy[T](answer: T) -> T:
    return cast(T, answer.clone()) if isinstance(answer, Tensor) else answer


def in_lockstep[T](workers: int, work: Callable[[OneRow], T]) -> list[T]:
    """Run ``work`` in one thread per worker. Return results by rank, or raise a worker's error."""
    shared = _SharedState(workers)

    def run(rank: int) -> T:
        try:
            return work(OneRow(shared, rank))
        except Exception:
            shared.barrier.abort()
            raise

    return run_in_threads(workers, run)


def run_in_threads[T](workers: int, work: Callable[[int], T]) -> list[T]:
    """Return ``work(rank)`` of each thread, or raise the first error that is not a broken barrier."""
    results = [threads.submit(partial(work, rank), "shoal-check") for rank in range(workers)]
    ended = futures.as_completed(results, 10 * PATIENCE_SECONDS)
    if errors := [error for result in ended if (error := result.exception())]:
        raise min(errors, key=lambda error: isinstance(error, threading.BrokenBarrierError))
    return [result.result() for result in results]
