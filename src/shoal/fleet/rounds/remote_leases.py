"""Lease samples from the supervisor, so that asynchronous workers need not wait for each other."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Any, Protocol, TypeVar

from shoal.data.allocator import LostPolicy
from shoal.data.leases import advance_checkpoint
from shoal.errors import ResumableStop
from shoal.fleet.progress import TrainingProgress
from shoal.fleet.recorder import RunRecorder
from shoal.fleet.rounds.async_leader import StatusStore
from shoal.fleet.rounds.leases import PeriodicLeaseClient, WorkerLease, plan_leases
from shoal.fleet.rounds.sync_point import read_int
from shoal.fleet.step.local import LocalStepExecutor
from shoal.fleet.step.plan import Batching

T = TypeVar("T")

_LEASED_PERIODS = 2


class LeaseStore(StatusStore, Protocol):
    """The coordination store's lease operations; see :class:`~shoal.data.leases.LeaseTable`."""

    def lease(self, epoch: int, samples: int, count: int, *, again: bool = False) -> Future[Any]:
        """Request up to ``count`` positions."""
        ...

    def drew(self, drawn: int) -> None:
        """Report the total drawn, without blocking."""
        ...

    def settle(self, drawn: int) -> Future[None]:
        """Commit the first ``drawn`` samples."""
        ...

    def account(self) -> Future[Any]:
        """Request the global sample counts."""
        ...

    def mark(self) -> Future[dict[str, object]]:
        """Request a lease checkpoint."""
        ...

    def restore(self, mark: Any) -> Future[bool]:
        """Load a lease checkpoint."""
        ...


class RemoteLeaseClient:
    """One worker's client of the supervisor's lease table.

    Attributes:
        accounted: The last known global count of used and discarded samples.
        unshared: Samples whose updates only this worker holds until the next sync point.
        stay: The workers that continued after the last sync point.
    """

    def __init__(
        self,
        board: LeaseStore,
        name: str,
        accounts: PeriodicLeaseClient,
        executor: LocalStepExecutor,
        progress: TrainingProgress,
        recorder: RunRecorder,
        *,
        period: int,
        lost: LostPolicy,
        patience_seconds: float,
    ) -> None:
        self._board, self._name = board, name
        self._accounts, self._executor = accounts, executor
        self._progress, self._recorder = progress, recorder
        self._period, self._again = period, lost == "again"
        self._timeout_seconds = patience_seconds
        self.accounted = self.unshared = self._discarded = 0
        self.stay: Sequence[str] = ()
        self._drawn = 0
        self._last = (0, 0)
        self._coming: Future[Any] | None = None
        self._counting: Future[Any] | None = None
        self._marking: Future[dict[str, object]] | None = None
        self._mark: dict[str, Any] = {}
        self._to_restore = False

    def checkpoint(self) -> dict[str, Any]:
        """Return the latest lease checkpoint received, which is initially empty."""
        return {str(key): value for key, value in self._mark.items()}

    def restore(self, mark: dict[str, Any]) -> None:
        """Keep a lease checkpoint to send to the supervisor before the next sync point."""
        self._mark, self._to_restore = dict(mark), True

    @property
    def checkpointed_samples(self) -> int:
        """Samples used or discarded according to the lease checkpoint."""
        return read_int(self._mark, "used") + read_int(self._mark, "discarded")

    def fetch_checkpoint(self) -> None:
        """Wait for the current lease state, for a final checkpoint."""
        if not self._to_restore:
            self._mark, self._marking = (
                dict(wait_for_reply(self._board.mark(), self._timeout_seconds)),
                None,
            )

    def refresh_checkpoint(self) -> bool:
        """Collect the requested lease checkpoint and request another. Return whether one exists."""
        marking = self._marking
        if marking is not None and marking.done() and marking.exception() is None:
            self._mark = dict(marking.result())
        self._marking = self._board.mark()
        return bool(self._mark)

    def record_drawn(self, samples: int) -> None:
        """Report the samples of a completed step."""
        self._drawn += samples
        self._board.drew(self._drawn)
        # Learning rate schedules follow the global sample count, not this worker's.
        if self._counting is not None and self._counting.done():
            counting, self._counting = self._counting, None
            if counting.exception() is None:
                self._executor.clock.correct(counting.result().drawn)

    def commit_durable(self, count_durable: Callable[[int], int]) -> None:
        """Commit the samples whose updates would survive this worker's failure, without blocking."""
        self._board.settle(count_durable(self._drawn))
        self._counting = self._board.account()

    def commit(self) -> None:
        """Commit all drawn samples and wait for the acknowledgment."""
        wait_for_reply(self._board.settle(self._drawn), self._timeout_seconds)

    def commit_shared(self) -> None:
        """Commit all drawn samples after a sync point has shared their updates."""
        self._board.settle(self._drawn)
        self.unshared = 0

    def commit_and_refresh(self, count_durable: Callable[[int], int], *, is_writer: bool) -> None:
        """Commit the samples that are safe and fetch the global counts, before a sync point.

        This worker can still fail while it waits for the others, so unshared updates stay uncommitted.
        """
        progress = self._progress
        if self._to_restore and progress.samples:
            mark = advance_checkpoint(self._mark, epoch=progress.epoch, samples=progress.samples)
            # The supervisor ignores this unless its table is fresh.
            wait_for_reply(self._board.restore(mark), self._timeout_seconds)
            self._to_restore = False
        settled = count_durable(self._drawn)
        self.unshared = self._drawn - settled
        wait_for_reply(self._board.settle(settled), self._timeout_seconds)
        account = wait_for_reply(self._board.account(), self._timeout_seconds)
        self.accounted = account.used + account.discarded
        lost, self._discarded = account.discarded - self._discarded, account.discarded
        if is_writer:
            self._recorder.account(
                step=progress.step,
                used=account.used + self.unshared,
                discarded=account.discarded,
                lost=max(0, lost),
                is_due=True,
            )

    def begin_period(self, stay: Sequence[str], *, token: str, nominal: int) -> None:
        """Adopt the membership and global batch of a completed sync point."""
        self.stay, self._accounts.nominal, self._counting = stay, nominal, None
        self._executor.clock.restart(token, nominal)

    def prefetch(self, batching: Batching) -> None:
        """Request the next lease when at most one period of the current one remains."""
        lease = self._accounts.lease
        left = 0 if lease is None else lease.steps - lease.done
        if left <= self._period and self._coming is None:
            self._ask(batching)

    def take(self, batching: Batching) -> None:
        """Switch to the next lease if the current one is spent. It is empty at the end of an epoch."""
        if self._accounts.lease is not None and not self._accounts.lease.is_over:
            return
        if self._coming is None:
            self._ask(batching)
        assert self._coming is not None
        got, self._coming = wait_for_reply(self._coming, self._timeout_seconds), None
        size = self._size_here(batching)
        self._last = (got.epoch, max(got.stop, self._last[1] if self._last[0] == got.epoch else 0))
        self._executor.effective_batch = size
        if got.epoch != self._progress.epoch:
            spans = []
        else:
            first = got.epoch * batching.samples
            spans = [(first + got.start, first + got.stop)] if got.stop > got.start else []
        steps = -(-(got.stop - got.start) // size) if spans else 0
        self._accounts.lease = WorkerLease(
            spans, size=size, micro_batch=batching.micro_batch, steps=steps
        )

    def _ask(self, batching: Batching) -> None:
        size = self._size_here(batching)
        # Shrink leases near the end of an epoch to avoid stragglers. Lease whole steps, because a tiny
        # batch would move the weights as far as a full one.
        epoch, stop = self._last
        left = batching.samples - stop if epoch == self._progress.epoch else batching.samples
        steps = left // (2 * max(1, len(self.stay)) * size)
        count = size * min(_LEASED_PERIODS * self._period, max(1, steps))
        self._coming = self._board.lease(
            self._progress.epoch, batching.samples, count, again=self._again
        )

    def _size_here(self, batching: Batching) -> int:
        nominal = self._accounts.nominal
        plan = plan_leases(
            nominal,
            steps=1,
            global_batch=nominal,
            micro_batch=batching.micro_batch,
            workers=max(1, len(self.stay)),
        )
        return max(1, plan.sizes[self.stay.index(self._name)] if self._name in self.stay else 1)


def wait_for_reply(asked: Future[T], patience_seconds: float) -> T:
    """Wait for the supervisor's reply, raising ResumableStop on timeout."""
    try:
        return asked.result(patience_seconds)
    except TimeoutError:
        raise ResumableStop(
            f"The run's control endpoint did not answer for {patience_seconds:g} s. The run can be "
            "resumed."
        ) from None
