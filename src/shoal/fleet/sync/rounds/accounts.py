"""Keep the sample ledger in step with the replicas, under synchronous and background rounds alike.

When replicas count as merged depends on the rule:

- An averaging rule merges them in a round or a push. Until then a worker's samples exist only in its own
  weights, so they become free again if it dies, leaves or is missing from a checkpoint.
- A leader never receives its followers' updates. Under such a rule, and under one without rounds, a
  sample is used once the worker that trained it has reported it to its peers.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from shoal.data.coverage import EMPTY, Coverage
from shoal.data.ledger import SampleLedger
from shoal.fleet.recorder import RunRecorder
from shoal.fleet.state.progress import TrainingProgress
from shoal.fleet.sync.rounds.driver import SyncDriver
from shoal.fleet.sync.rounds.exchange import FleetExchange
from shoal.fleet.sync.rounds.messages import Quorum


class SampleAccounts:
    """One worker's copy of the ledger, which is None until the length of an epoch is known."""

    def __init__(
        self, rounds: SyncDriver, progress: TrainingProgress, recorder: RunRecorder
    ) -> None:
        self._rounds = rounds
        self._progress = progress
        self._recorder = recorder
        self.ledger: SampleLedger | None = None
        self._logged_discards = 0

    def state_dict(self) -> dict[str, Any]:
        """Return the ledger. The driver stores the coverage with the weights."""
        return {"ledger": self.ledger and self.ledger.state_dict()}

    def load_state_dict(self, values: Mapping[str, Any]) -> None:
        self.ledger = values["ledger"] and SampleLedger.from_state(values["ledger"])
        self._logged_discards = self.ledger.discarded - self.ledger.late.size if self.ledger else 0

    def reconcile(
        self,
        quorum: Quorum,
        exchange: FleetExchange,
        *,
        shared: Coverage = EMPTY,
        rereads: bool = False,
    ) -> SampleLedger | None:
        """Update the ledger from the reports, which ends all leases.

        Args:
            shared: Positions that survive any departure: those of a round or a step inside this sync
                point, or of the parameter server.
            rereads: Whether samples of ended epochs can still be trained.
        """
        rounds = self._rounds
        samples = self._progress.samples
        if samples is None:
            return None
        if self.ledger is None:  # fleet.epochs(start=) may have skipped the first epochs
            self.ledger = SampleLedger(samples)
            while self.ledger.epoch < self._progress.epoch:
                self.ledger.skip_rest()
        ledger = self.ledger
        if not quorum.known:  # all have loaded the same checkpoint, or none
            surviving = rounds.coverage | rounds.server_state.coverage
        elif rounds.averages and quorum.staying and not quorum.joiners:
            surviving = Coverage.union(exchange.reports[name].held for name in quorum.staying)
        else:  # a joiner may have copied a worker that leaves
            surviving = exchange.coverage
        reports = quorum.known.values()
        drawn = Coverage.union(one.drawn for one in reports)
        returned = Coverage.union(one.returned for one in reports)
        ledger.reconcile(surviving | shared, abandoned=drawn - returned, rereads=rereads)
        return ledger

    def publish(self, *, is_writer: bool, is_due: bool) -> None:
        """Copy the ledger's counts to the progress and the log. The totals are logged if ``is_due``."""
        ledger = self.ledger
        progress = self._progress
        assert ledger is not None
        # Positions that are written off fill the gaps in the coverage, which keeps reports short.
        filled = ledger.written_off if self._rounds.averages else ledger.accounted
        self._rounds.coverage |= filled - ledger.late
        progress.cursor = ledger.cursor
        progress.skipped = ledger.skipped
        discarded = ledger.discarded - ledger.late.size
        lost = discarded - self._logged_discards
        self._logged_discards = discarded
        if is_writer and ledger.cursor:
            self._recorder.account(
                step=progress.step,
                used=ledger.used,
                discarded=discarded,
                lost=lost,
                is_due=is_due or not progress.offset,
            )
