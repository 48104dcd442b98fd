"""One worker's accounts where the run's board keeps the leases of all, and workers need not meet for them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Any, Protocol, TypeVar

from shoal.data.allocator import LostPolicy
from shoal.data.leases import advance_checkpoint
from shoal.errors import ResumableStop
from shoal.fleet.progress import TrainingProgress
from shoal.fleet.recorder import RunRecorder
from shoal.fleet.rounds.accounts import Accounts
from shoal.fleet.rounds.pool import Lease, portions
from shoal.fleet.rounds.snapshots import RowBoard
from shoal.fleet.rounds.sync_point import whole
from shoal.fleet.step.local import LocalStepExecutor
from shoal.fleet.step.plan import Batching

T = TypeVar("T")

# A lease holds this many opportunities' worth of steps; the next is asked for when one is left.
_LEASED_PERIODS = 2


class LeaseBoard(RowBoard, Protocol):
    """The board, and the leases that the run's control endpoint keeps."""

    def lease(self, epoch: int, samples: int, count: int, *, again: bool = False) -> Future[Any]:
        """At most ``count`` free positions; ``again``: what is lost with this worker is leased again."""
        ...

    def drew(self, drawn: int) -> None:
        """So many samples drawn since the first lease. Returns at once."""
        ...

    def settle(self, drawn: int) -> Future[None]:
        """The first ``drawn`` are used."""
        ...

    def account(self) -> Future[Any]:
        """What became of all samples drawn."""
        ...

    def mark(self) -> Future[dict[str, object]]:
        """What a checkpoint keeps of the leases."""
        ...

    def restore(self, mark: Any) -> Future[bool]:
        """Let the leases begin there."""
        ...


class BoardAccounts:
    """This worker's leases from the board, and what is known there of all workers' samples.

    Args:
        board: of the run.
        name: this worker's.
        accounts: is given the present lease.
        stepper: makes this worker's steps.
        progress: the fleet's.
        recorder: is told what became of samples.
        period: steps from one opportunity to the next.
        lost: what becomes of samples that a lost worker drew since its last round.
        patience_seconds: how long the control endpoint may take to answer.

    Attributes:
        accounted: samples that are used or discarded, of all workers, as last heard.
        unshared: samples of steps that are with this worker alone until all have met; used then.
        stay: names of those that went on after the last meeting.
    """

    def __init__(
        self,
        board: LeaseBoard,
        name: str,
        accounts: Accounts,
        stepper: LocalStepExecutor,
        progress: TrainingProgress,
        recorder: RunRecorder,
        *,
        period: int,
        lost: LostPolicy,
        patience_seconds: float,
    ) -> None:
        self._board, self._name = board, name
        self._accounts, self._stepper = accounts, stepper
        self._progress, self._recorder = progress, recorder
        self._period, self._again = period, lost == "again"
        self._patience = patience_seconds
        self.accounted = self.unshared = self._discarded = 0
        self.stay: Sequence[str] = ()
        self._drawn = 0
        self._last = (0, 0)
        self._coming: Future[Any] | None = None
        self._counting: Future[Any] | None = None
        self._marking: Future[dict[str, object]] | None = None
        self._mark: dict[str, Any] = {}
        self._to_restore = False

    # -- the state ------------------------------------------------------------------------------------

    def mark(self) -> dict[str, Any]:
        """What a checkpoint keeps of the leases, as last heard; empty before that."""
        # A JSON-able document as a state holds it: tuples are lists there.
        return {str(key): value for key, value in self._mark.items()}

    def restore(self, mark: dict[str, Any]) -> None:
        """Let the leases begin there, if nobody has any yet."""
        self._mark, self._to_restore = dict(mark), True

    @property
    def marked(self) -> int:
        """Samples that were accounted for in the mark: after a resume nobody has been told of them yet."""
        return whole(self._mark, "used") + whole(self._mark, "discarded")

    def renew_mark(self) -> bool:
        """Take over the mark that was asked for last, and ask for the next; whether there is one."""
        marking = self._marking
        if marking is not None and marking.done() and marking.exception() is None:
            self._mark = dict(marking.result())
        self._marking = self._board.mark()
        return bool(self._mark)

    # -- the account ----------------------------------------------------------------------------------

    def drew(self, samples: int) -> None:
        """This worker has made a step."""
        self._drawn += samples
        self._board.drew(self._drawn)
        # Schedules go by the samples of all workers, however quick this one is.
        if self._counting is not None and self._counting.done():
            counting, self._counting = self._counting, None
            if counting.exception() is None:
                self._stepper.clock.heard(counting.result().drawn)

    def use(self, outlived: Callable[[int], int]) -> None:
        """What this worker has drawn is used, as far as it would outlive it; how far all are is asked for.

        Args:
            outlived: of so many samples drawn, those whose steps are not lost with this worker.
        """
        self._board.settle(outlived(self._drawn))
        self._counting = self._board.account()

    def settle(self) -> None:
        """What this worker has drawn is used, and the board knows."""
        answer(self._board.settle(self._drawn), self._patience)

    def shared(self) -> None:
        """All have met, and have what this worker has trained: it is used."""
        self._board.settle(self._drawn)
        self.unshared = 0

    def settle_all(self, outlived: Callable[[int], int], *, speaks: bool) -> None:
        """Before a meeting: settle, and hear how far all have come.

        Args:
            outlived: as for :meth:`use`: this worker may be lost while it waits for the others.
            speaks: whether this worker writes it down.
        """
        progress = self._progress
        if self._to_restore and progress.samples:
            mark = advance_checkpoint(self._mark, epoch=progress.epoch, samples=progress.samples)
            # Only the first is heard, and nobody once something was leased.
            answer(self._board.restore(mark), self._patience)
            self._to_restore = False
        settled = outlived(self._drawn)
        self.unshared = self._drawn - settled
        answer(self._board.settle(settled), self._patience)
        account = answer(self._board.account(), self._patience)
        self.accounted = account.used + account.discarded
        lost, self._discarded = account.discarded - self._discarded, account.discarded
        if speaks:
            self._recorder.account(
                step=progress.step,
                used=account.used + self.unshared,
                discarded=account.discarded,
                lost=max(0, lost),
                is_due=True,
            )

    # -- leases ---------------------------------------------------------------------------------------

    def met(self, stay: Sequence[str], *, token: str, nominal: int) -> None:
        """A meeting is over: ``nominal`` samples are a step of all that stay."""
        self.stay, self._accounts.nominal, self._counting = stay, nominal, None
        self._stepper.clock.met(token, nominal)

    def look_ahead(self, cut: Batching) -> None:
        """Ask for the next lease when the present one holds no more than one opportunity's steps."""
        lease = self._accounts.lease
        left = 0 if lease is None else lease.steps - lease.done
        if left <= self._period and self._coming is None:
            self._ask(cut)

    def take(self, cut: Batching) -> None:
        """Go on with the lease that was asked for; one without positions if there are none left."""
        if self._accounts.lease is not None and not self._accounts.lease.is_over:
            return
        if self._coming is None:
            self._ask(cut)
        assert self._coming is not None
        got, self._coming = answer(self._coming, self._patience), None
        size = self._size_here(cut)
        self._last = (got.epoch, max(got.stop, self._last[1] if self._last[0] == got.epoch else 0))
        self._stepper.own_batch = size
        if got.epoch != self._progress.epoch:
            spans = []
        else:
            first = got.epoch * cut.samples
            spans = [(first + got.start, first + got.stop)] if got.stop > got.start else []
        steps = -(-(got.stop - got.start) // size) if spans else 0
        self._accounts.lease = Lease(spans, size=size, micro_batch=cut.micro_batch, steps=steps)

    def _ask(self, cut: Batching) -> None:
        size = self._size_here(cut)
        # Toward the end of an epoch leases get small, so that nobody holds the last one for long. They hold
        # whole steps: one of few samples would move the weights as far as any other.
        epoch, stop = self._last
        left = cut.samples - stop if epoch == self._progress.epoch else cut.samples
        steps = left // (2 * max(1, len(self.stay)) * size)
        count = size * min(_LEASED_PERIODS * self._period, max(1, steps))
        self._coming = self._board.lease(
            self._progress.epoch, cut.samples, count, again=self._again
        )

    def _size_here(self, cut: Batching) -> int:
        """Samples of this worker's full step."""
        nominal = self._accounts.nominal
        dealt = portions(
            nominal,
            steps=1,
            global_batch=nominal,
            micro_batch=cut.micro_batch,
            workers=max(1, len(self.stay)),
        )
        return max(1, dealt.sizes[self.stay.index(self._name)] if self._name in self.stay else 1)


def answer(asked: Future[T], patience_seconds: float) -> T:
    """What the run's control endpoint says to a question.

    Raises:
        ResumableStop: nothing, for as long as a worker waits for others.
    """
    try:
        return asked.result(patience_seconds)
    except TimeoutError:
        raise ResumableStop(
            f"the run's control endpoint did not answer for {patience_seconds:g} s; the run can be resumed"
        ) from None
