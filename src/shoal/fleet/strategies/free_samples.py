"""Find out at a sync point which samples are left to train, and end the epoch if none is."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict
from typing import Any

from shoal.data.coverage import EMPTY
from shoal.data.ledger import SampleLedger
from shoal.data.spans import LostPolicy
from shoal.errors import UsageError
from shoal.fleet.batches.source import BatchSource
from shoal.fleet.session import Lifecycle, WorkerSession
from shoal.fleet.sync.rounds.accounts import SampleAccounts
from shoal.fleet.sync.rounds.attempt import SyncAttempt
from shoal.fleet.sync.rounds.driver import SyncDriver
from shoal.fleet.sync.rounds.leases import LeaseSplit, ShardAssignment, split_free


class FreeSamples:
    """The ledger, and under ``shards="fixed"`` who holds which shard. All workers have the same.

    Args:
        lost: What happens to the samples that a failed worker drew since its last sync point.
    """

    def __init__(self, session: WorkerSession, rounds: SyncDriver, *, lost: LostPolicy) -> None:
        self._session = session
        self._rounds = rounds
        self.accounts = SampleAccounts(rounds, session.progress, session.recorder)
        self.shards = ShardAssignment() if rounds.shards == "fixed" else None
        self.discards_lost = lost == "discard"

    @property
    def source(self) -> BatchSource:
        assert self._session.epochs.source is not None
        return self._session.epochs.source

    @property
    def ledger(self) -> SampleLedger:
        """It exists from the first sync point that has had data."""
        assert self.accounts.ledger is not None
        return self.accounts.ledger

    def state_dict(self) -> dict[str, Any]:
        return {**self.accounts.state_dict(), "parts": self.shards and asdict(self.shards)}

    def load_state_dict(self, values: Mapping[str, Any]) -> None:
        parts = values["parts"]
        if (parts is None) != (self.shards is None):
            there = "shared" if parts is None else "fixed"
            raise UsageError(
                f"The run was started with shards={there!r}, not {self._rounds.shards!r}. Switching would "
                f"repeat some samples and skip others. Pass shards={there!r}."
            )
        self.accounts.load_state_dict(values)
        self.shards = parts and ShardAssignment(parts["count"], dict(parts["held"]))

    @property
    def can_train_late(self) -> bool:
        """Whether samples that are lost after their epoch's end are trained in a later epoch."""
        is_ruled_out = self.source.ends_early or self.discards_lost or self.shards
        return self.source.reader.rereads and not is_ruled_out

    def commit(self, attempt: SyncAttempt, *, rereads: bool) -> None:
        """Reconcile the ledger with the sync point's reports, and publish it."""
        quorum = attempt.quorum
        ledger = self.accounts.reconcile(
            quorum, attempt.exchange, shared=attempt.merged, rereads=rereads
        )
        if ledger is None:
            return
        self._rounds.dropped = EMPTY
        if self.shards is not None and quorum.staying:
            source = self._session.epochs.source
            self.shards.assign(quorum.staying)
            self.shards.end_epoch_if_finished(ledger, source.multiple if source else 1)
        self._publish()

    def advance_epoch(self, epoch: int, workers: int, count_steps: Callable[[int], int]) -> bool:
        """End the epoch if its data is used up. Return whether samples may be leased now.

        Args:
            epoch: The fleet's, when the sync point began.
            count_steps: Counts the steps that ``limit_steps`` still allows each of that many workers.
        """
        session = self._session
        progress = session.progress
        source = self.source
        ledger = self.ledger
        if source.ends_early and session.member.lifecycle is Lifecycle.LEAVING:
            return False  # the data may be why this worker leaves
        if source.ends_early and progress.offset:
            is_done = not count_steps(workers) or source.is_exhausted(workers)
            source.reader.release(ledger.accounted.prefix % ledger.samples)
            if source.reader.settings.is_stream:
                ledger.closed = ledger.accounted.prefix
            if is_done:
                ledger.skip_rest()
                self._publish()
        is_over = progress.epoch != epoch
        if is_over:
            session.length.end_epoch()
        if not source.ends_early:
            return True
        if is_over or progress.stopped:
            return False  # the next epoch's data is not read before the script asks for it
        if source.is_exhausted(1):
            raise source.empty_error()
        session.length.update_total(workers)
        return True

    def split(self, names: Sequence[str], *, steps: int) -> LeaseSplit:
        """Give each of these workers up to ``steps`` steps."""
        source = self.source
        ledger = self.ledger
        steps = min(steps, source.steps_left)
        if self.shards is None:
            return split_free(source, ledger.late | ledger.free, steps=steps, workers=len(names))
        return self.shards.split(
            names, ledger, source.batching, steps=steps, multiple=source.multiple
        )

    def ends_run(self, split: LeaseSplit, workers: int) -> bool:
        """Return whether the run has no step left after these leases."""
        session = self._session
        source = self.source
        if session.progress.epoch + 1 != session.length.max_epochs:
            return False
        if source.ends_early:
            is_at_limit = split.steps >= source.steps_left
            return is_at_limit or source.is_exhausted(workers, after=split.positions.size)
        return ((self.ledger.late | self.ledger.free) - split.positions).size < source.multiple

    def _publish(self) -> None:
        member = self._session.member
        is_ending = member.lifecycle in (Lifecycle.FINISHED, Lifecycle.LEAVING)
        self.accounts.publish(is_writer=member.is_writer, is_due=is_ending)
