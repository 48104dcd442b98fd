"""Lease samples through the supervisor, so that background workers need not wait for each other.

At a sync point all workers derive the same list of free samples. The supervisor holds only a counter
into that list, and a lease is what one increment passes over. The next sync point starts a new list and
a new counter. If a worker dies, its leases stay untrained until then; the ledger then frees what the
surviving weights lack. The supervisor's state is never checkpointed.

Invariant: the counter only grows between two sync points, so no two leases of one list overlap.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass
from typing import Protocol, TypeVar

from shoal.data.coverage import EMPTY, Coverage
from shoal.data.order import MAX_SAMPLES
from shoal.data.spans import Span
from shoal.distributed.control.failover import check_supervisor
from shoal.errors import ResumableStop
from shoal.fleet.rounds.leases import WorkerLease

T = TypeVar("T")

_LEASED_PERIODS = 2
_CHECK_SECONDS = 0.25


class ReservationCounter(Protocol):
    """The supervisor's counter for the samples between two sync points."""

    def reserve(self, count: int) -> Future[int | None]:
        """Add ``count`` and return the previous value, or None if the fleet has a newer counter."""
        ...


@dataclass(frozen=True)
class FreeList:
    """The samples to train before the next sync point: ``positions``, or a batch sampler's ``batches``."""

    positions: Coverage = EMPTY
    batches: Sequence[Span] = ()
    epoch_size: int = MAX_SAMPLES

    def __len__(self) -> int:
        return len(self.batches) or self.positions.size

    def lease(self, first: int, count: int, *, size: int, micro_batch: int) -> WorkerLease:
        """Return ``count`` items from index ``first`` on, in steps of ``size`` items."""
        steps = -(-max(0, min(count, len(self) - first)) // size)
        if self.batches:
            spans = self.batches[first : first + count]
            return WorkerLease(spans, size=size, micro_batch=None, steps=steps)
        spans = self.positions.slice(first, first + count).split_epochs(self.epoch_size)
        return WorkerLease(spans, size=size, micro_batch=micro_batch, steps=steps)


class RemoteLeases:
    """One worker's leases between two sync points.

    Args:
        size: This worker's items per step.
        period: Its steps between rounds.
    """

    def __init__(
        self,
        counter: ReservationCounter,
        free: FreeList,
        *,
        size: int,
        micro_batch: int,
        workers: int,
        period: int,
        timeout_seconds: float,
    ) -> None:
        self._counter = counter
        self._free = free
        self._size = size
        self._micro_batch = micro_batch
        self._workers = workers
        self._period = period
        self._timeout_seconds = timeout_seconds
        self._remaining = len(free)  # an upper bound
        self._request: tuple[Future[int | None], int] | None = None

    def prefetch(self, lease: WorkerLease) -> None:
        """Request the next lease when at most one period of the current one remains."""
        if lease.steps - lease.done <= self._period and self._remaining:
            self._request = self._request or self._reserve()

    def take(self) -> WorkerLease:
        """Wait for the next lease. It is empty once the list is used up."""
        if not self._remaining:
            return WorkerLease.empty()
        reply, count = self._request or self._reserve()
        self._request = None
        first = wait_for_reply(reply, self._timeout_seconds)
        if first is None:  # the peers have had a sync point without this worker
            first = len(self._free)
        self._remaining = max(0, len(self._free) - first - count)
        return self._free.lease(first, count, size=self._size, micro_batch=self._micro_batch)

    def _reserve(self) -> tuple[Future[int | None], int]:
        # Shrink leases near the end of the list to avoid stragglers. Lease whole steps, because a tiny
        # batch would move the weights as far as a full one.
        steps = self._remaining // (2 * self._workers * self._size)
        count = self._size * min(_LEASED_PERIODS * self._period, max(1, steps))
        return self._counter.reserve(count), count


def wait_for_reply(asked: Future[T], timeout_seconds: float) -> T:
    """Wait for the supervisor's reply, raising ResumableStop on timeout or if it is lost."""
    deadline = time.monotonic() + timeout_seconds
    while (left := deadline - time.monotonic()) > 0:
        with suppress(TimeoutError):
            return asked.result(min(left, _CHECK_SECONDS))
        check_supervisor()
    raise ResumableStop(
        f"The run's control endpoint did not answer for {timeout_seconds:g} s. The run can be "
        "resumed."
    )
