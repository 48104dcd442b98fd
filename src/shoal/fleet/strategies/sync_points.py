"""Open a sync point, and start it again whenever a peer fails.

A sync point starts with a quorum that all-gathers each worker's ``WorkerReport`` and ``ReplicaReport``
(:mod:`shoal.fleet.sync.rounds.messages`). All later decisions follow from those, so only tensors travel after
them. If a peer dies:

1. *Before the quorum*, it is not a member. The ledger frees the samples that only its weights had.
2. *During the exchange*, the others get ``ExchangeFailed`` and start again with new reports. A round that
   had completed stays in their weights and in their coverage, and in their lineage if it moved a center.
3. *During the commit*, nothing fails, because the commit does not communicate. A worker that alone saw
   the exchange fail has not committed, so its lineage differs and the next quorum heals it.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from typing import cast

from shoal.data.coverage import EMPTY
from shoal.distributed.base import Membership, SyncPointWorld
from shoal.errors import ExchangeFailed, ShoalError
from shoal.fleet.session import Collective, Lifecycle, WorkerSession
from shoal.fleet.strategies.catch_up import CatchUp
from shoal.fleet.strategies.pace import Pace
from shoal.fleet.sync.rounds.accumulation import UpdateCounter
from shoal.fleet.sync.rounds.attempt import SyncAttempt
from shoal.fleet.sync.rounds.driver import SyncDriver
from shoal.fleet.sync.rounds.messages import Quorum, WorkerReport

NO_REQUEST = WorkerReport()
"""A *request* holds the fields of a report with which a worker asks for something, such as a stop."""


class SyncPoints:
    """One worker's side of the sync points.

    Attributes:
        quorum: The latest one.
        epoch: The fleet's, when the latest sync point began.
        attempt: The latest one that got as far as its exchange.
    """

    quorum: Quorum
    attempt: SyncAttempt

    def __init__(
        self,
        session: WorkerSession,
        rounds: SyncDriver,
        *,
        pace: Pace,
        updates: UpdateCounter,
        catch_up: CatchUp,
    ) -> None:
        self._session = session
        self._progress = session.progress
        self._world = cast(SyncPointWorld, session.world)
        self._rounds = rounds
        self._pace = pace
        self._updates = updates
        self._catch_up = catch_up
        self.epoch = 0
        self._finite_losses: set[bool] = set()
        self._has_compared_data = False

    def note_loss(self, loss: float) -> None:
        """The next report says whether any loss since :meth:`forget_losses` was finite."""
        self._finite_losses.add(math.isfinite(loss))

    def forget_losses(self) -> None:
        self._finite_losses = set()

    def run[T](
        self,
        kind: Collective,
        act: Callable[[SyncAttempt], T],
        request: WorkerReport = NO_REQUEST,
        *,
        binds: bool = False,
    ) -> T | None:
        """Open a sync point and return ``act(attempt)``. The caller commits it, and then calls :meth:`end`.

        The result is None if the peers have moved on and healed this worker into their collective,
        which stays open. ``binds`` checks the data against the state that healing may have loaded.
        """
        session = self._session
        session.worker_state.overlay.remove()  # A sync point works on the replicas.
        while True:
            attempt = None
            try:
                self.open(kind, request)
                self.epoch = self._progress.epoch
                if session.worker_state.expected_kind not in ("", "open", kind):
                    return None
                if binds:
                    session.length.bind_source()
                session.enter_collective()
                attempt = self.attempt = self._begin_attempt()
                return act(attempt)
            except ExchangeFailed:
                if attempt is not None and attempt.has_run_round and self._rounds.has_shared_state:
                    # A peer may have failed before the round. This makes the next quorum heal it.
                    self.commit()
                self._world.finish_step(None)

    def open(self, kind: Collective, request: WorkerReport = NO_REQUEST) -> Membership:
        """Wait for the quorum, which may heal this worker."""
        session = self._session
        is_evaluating = kind == "output" or bool(request.evaluates)
        while True:
            with session.waiting_for_quorum(kind, is_boundary=not is_evaluating):
                if self._rounds.center_join is not None and self._progress.commits < 0:
                    self._rounds.center_join.prefetch()
                sync_point = self._world.start_sync_point(
                    self._report(kind, request), shrink_only=is_evaluating
                )
            self.quorum = Quorum(sync_point, self._progress.lineage)
            session.set_membership(sync_point.membership)
            if session.worker_state.expected_kind != "catch_up":
                return sync_point.membership
            # Healed by peers that are in a catch-up. They give it up and come to a sync point.
            self._world.finish_step(None)
            session.worker_state.forget_expected()

    def commit(self) -> None:
        """Add the open sync point to the lineage."""
        self._progress.commit(token=self.quorum.membership.token)

    def end(self) -> None:
        self._world.finish_sync_point()
        self._session.exit_collective()

    def _report(self, kind: Collective, request: WorkerReport) -> dict[str, object]:
        """Return this worker's encoded reports."""
        session = self._session
        progress = self._progress
        source = session.epochs.source
        is_leaving = session.member.lifecycle is Lifecycle.LEAVING
        self._pace.prepare_report(kind, is_scheduled=request == NO_REQUEST and not is_leaving)
        label, checksum = source.reader.checksum if source else ("", 0)
        # The leases that are open at the end of a run belong to an epoch that never starts.
        drawn, returned = self._pace.list_drawn() if kind == "train" else (EMPTY, EMPTY)
        # The run's first sync point can open before the script has passed its data, so the next
        # one compares it too. A worker that comes later compares its data with the state it loads.
        compares_data = not (self._has_compared_data or progress.completed_epochs)
        report = replace(
            request,
            kind="open" if is_leaving else kind,  # a leaving worker joins any kind of sync point
            lineage=progress.lineage,
            step=progress.step,
            in_step=session.steps.in_step,
            is_leaving=is_leaving,
            checkpoint_due=session.saver.is_checkpoint_due,
            diverged=self._finite_losses == {False},
            is_stale=self._catch_up.is_stale,
            has_loop_state=session.worker_state.has_loop_state or self._rounds.reduces,
            accumulation=self._updates.length if self._updates.is_plain else 0,
            data_label=label if checksum else "",
            data_checksum=checksum,
            data_fingerprint=source.check.own if source and compares_data else "",
            drawn=drawn | self._rounds.dropped,
            returned=returned,
        )
        replica = self._rounds.report(
            has_ended=self._pace.has_trained_last_samples,
            ends_run=bool(report.stop) or session.length.wants_stop,
        )
        return replica.encode() | report.encode() | self._pace.report().encode()

    def _begin_attempt(self) -> SyncAttempt:
        """Check the reports and admit the joiners, now that all members have arrived."""
        quorum = self.quorum
        key = f"{quorum.membership.token}.{self._progress.commits}"
        quorum.check(step=self._progress.step)
        self._has_compared_data |= quorum.reports[quorum.me].step > 0
        exchange = self._rounds.exchange(quorum.sync_point, quorum.joiners, key)
        self._rounds.admit(exchange, quorum.joiners, is_new=quorum.me in quorum.joiners)
        self._updates.agree(one.accumulation for one in quorum.known.values())
        is_leaving = self._session.member.lifecycle is Lifecycle.LEAVING
        if is_leaving and any(one.kind == "output" for one in quorum.known.values()):
            raise ShoalError("This worker left the loop while the others evaluate. Disconnecting.")
        return SyncAttempt(quorum, exchange, merged=self._pace.on_quorum(exchange))
