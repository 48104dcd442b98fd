"""Decide when the script is about to run code whose effect is already in this worker's state.

A joiner, a resumed run and a healed worker get a state from further on in the script than they are. They
cannot skip the code in between, so they run it, and :mod:`shoal.fleet.recovery.rollback` takes its effect back.
An epoch's body has a *top* before its batches and a *rest* after them:

=========================  ===============================  =============================================
The script is at           and the loaded state is from     What is undone, and when
=========================  ===============================  =============================================
the start of a body        that body's batches or later     the top, when the batches begin
a top, or an earlier body  the batches of the peers' body   all code until then, when the batches begin
a top, or an earlier body  a collective in the peers' top   all code until then, at that collective
the end of its batches     after the end of that body       the rest, when the body ends
=========================  ===============================  =============================================
"""

from __future__ import annotations

import logging

from shoal.fleet.session import WorkerSession

_log = logging.getLogger(__name__)


class RepeatedCode:
    """Has the rollback copy the state just before such code."""

    def __init__(self, session: WorkerSession) -> None:
        self._session = session
        self._rollback = session.rollback
        self._repeats_rest_of_body = False

    def before_top(self, epoch: int) -> None:
        """Copy the state if it already includes what the top of this epoch's body is about to do."""
        session = self._session
        progress = session.progress
        worker_state = session.worker_state
        has_trained = progress.offset or progress.epoch > epoch
        has_reached_batches = worker_state.begun_epoch == epoch
        peers_wait_in_step = worker_state.expected_kind == "train"
        if has_trained or has_reached_batches or peers_wait_in_step:
            # A joiner's or a resumed run's rates have arranged their rewind already.
            has_own_rates = session.steps.last is not None or session.epochs.is_behind
            self._rollback.copy_all(with_rates_of=epoch if has_own_rates else None, is_loaded=True)

    def after_load(self) -> None:
        """Outside the batches, copy a loaded state if the script has to catch up with the peers' place."""
        session = self._session
        peers_epoch = session.progress.completed_epochs
        # This worker was healed at the top of the very epoch that its peers are in.
        is_in_same_top = session.top.epoch == peers_epoch and not self._rollback.is_pending
        if not (session.epochs.is_behind or is_in_same_top):
            return
        are_peers_in_batches = session.worker_state.begun_epoch == peers_epoch
        if are_peers_in_batches:
            self.before_top(peers_epoch)
            # The loaded state includes the other ranks' pass through that code, but not this rank's.
            if is_in_same_top or self._are_rank_changes_new:
                self._rollback.keep_rank_changes()
        elif session.top.are_peers_inside:
            self._rollback.copy_all(with_rates_of=peers_epoch, is_loaded=True)
            self._rollback.keep_rank_changes()

    @property
    def _are_rank_changes_new(self) -> bool:
        """Whether what the script does to its rank's own parts while it catches up is valid, and not a repeat.

        A rank's state that this worker has just taken over may include that code already. A worker with
        a shard runs it without the rest of its replica, so its model gives wrong results there.
        """
        session = self._session
        return session.executor.sharded is None and not session.rank_state.is_newly_taken

    def after_batches(self) -> None:
        """Copy the state of peers that have already run the rest of this epoch's body."""
        session = self._session
        epoch = session.epochs.current
        # Replicas that differ each run that code for themselves.
        if not session.has_equal_replicas or epoch is None or self._rollback.is_pending:
            return
        peers_collective = session.worker_state.expected_kind
        if peers_collective == "evaluate":
            _log.warning(
                "This worker missed the outcome of an epoch's last step, so the code up to the next "
                "evaluation takes effect twice here. A custom World needs a vote() method to prevent that."
            )
            return
        trains_later_epoch = peers_collective == "train" and session.progress.epoch > epoch
        if peers_collective == "end" or trains_later_epoch:
            self._repeats_rest_of_body = True
            # Otherwise the rates have arranged their own rewind, when they were loaded.
            rates_of = session.progress.completed_epochs if session.epochs.is_behind else None
            self._rollback.copy_all(with_rates_of=rates_of, is_loaded=True)
            self._rollback.keep_rank_changes()

    def after_body(self, *, ends_loop: bool) -> None:
        """Undo a body that the peers have run, unless the next epoch's batches will do so."""
        is_last_chance = ends_loop and self._session.epochs.is_behind and self._rollback.is_pending
        if self._repeats_rest_of_body or is_last_chance:
            self._repeats_rest_of_body = False
            self._session.top.undo()
