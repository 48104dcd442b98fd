"""Give the script the output model that it asks for, where the workers' replicas differ."""

from __future__ import annotations

import logging
from collections.abc import Callable

from torch import nn

from shoal.distributed.base import Membership
from shoal.fleet.session import Lifecycle
from shoal.fleet.strategies.pace import WorkerParts
from shoal.fleet.strategies.sync_points import SyncPoints
from shoal.fleet.sync.rounds.attempt import SyncAttempt
from shoal.fleet.sync.rounds.messages import WorkerReport
from shoal.fleet.sync.rounds.output_model import WHICH, OutputModelCache, Which

_log = logging.getLogger(__name__)


class OutputRequests:
    """Exchanges output models at sync points of their own, and shows one in a plain loop's module.

    Args:
        join: Returns the last known membership. The first use joins the fleet.
        between_steps: Returns an output model for a request from inside the loop body.
    """

    def __init__(
        self,
        parts: WorkerParts,
        cache: OutputModelCache,
        sync_points: SyncPoints,
        *,
        join: Callable[[], Membership],
        between_steps: Callable[[Which], nn.Module],
    ) -> None:
        self._session = parts.session
        self._rounds = parts.rounds
        self._updates = parts.updates
        self._cache = cache
        self._sync_points = sync_points
        self._join = join
        self._between_steps = between_steps
        self._has_used_center = False
        self._has_shown_output = False  # since the last step
        parts.rounds.trains_on = self._trains_on

    def find_model(self, which: Which | None, *, exchange: bool) -> nn.Module:
        """See :meth:`~shoal.fleet.strategies.base.SyncStrategy.output_model`."""
        session = self._session
        if which is None and self._rounds.default_output == "center" and not self._has_used_center:
            self._has_used_center = True
            _log.warning(
                "During training, evaluations and saves use the center, which lags behind the workers. "
                "The final model is their mean, which fleet.evaluate(which='mean') sends at any time. "
                "Give early stopping more patience.",
            )
        if not exchange:
            is_alone = session.member.has_left or self._join().workers == 1
            return self._cache.for_save(which, is_alone=is_alone)
        session.member.complete_leave()
        wanted: Which = which or self._rounds.default_output
        if wanted == "own" or session.progress.step == 0:
            return self._cache.own_model()
        if session.steps.in_step:
            return self._between_steps(wanted)
        is_past = session.worker_state.expected_kind in ("train", "evaluate", "end")
        if not (session.is_detached or is_past):
            with session.worker_state.overlay.suspended():
                self.exchange(wanted)
            if self._has_shown_output:
                self._rounds.flat.release()
        return self._cache.current_model(wanted)

    def exchange(self, which: Which) -> None:
        """Run a sync point that only exchanges the models that its members ask for."""

        def exchange_all(attempt: SyncAttempt) -> bool:
            # The default model differs on a worker that alone has asked to stop.
            asked = {report.evaluates for report in attempt.quorum.reports.values()}
            wanted: list[Which] = [one for one in WHICH if one in asked]
            return self._cache.exchange_models(wanted, attempt.exchange)

        if self._sync_points.run("output", exchange_all, WorkerReport(evaluates=which)):
            self._sync_points.commit()
            self._sync_points.end()

    def end_batches(self) -> None:
        """Show a plain loop the output model, until its next batch or sync point."""
        member = self._session.member
        rounds = self._rounds
        if not self._updates.is_plain or member.has_left:
            return
        are_replicas_equal = rounds.reduces and not rounds.auxiliary.has_norm
        if not (are_replicas_equal or member.is_alone):
            self.find_model(rounds.default_output, exchange=True)
        self.show(is_final=False)
        self._has_shown_output = True

    def begin_step(self) -> None:
        if self._has_shown_output:  # The script has not asked for that copy of its weights.
            self._has_shown_output = False
            self._cache.forget()

    def show(self, *, is_final: bool) -> None:
        """Load the output model into the user's module."""
        self._cache.show(is_final=is_final)
        if self._updates.is_plain:  # Its own saves may refuse parameters that share one storage.
            self._rounds.flat.release()

    def _trains_on(self) -> bool:
        session = self._session
        length = session.length
        is_active = session.member.lifecycle is Lifecycle.ACTIVE
        if not is_active or session.progress.stopped or length.wants_stop:
            return False
        if length.max_epochs is not None:
            return session.progress.epoch < length.max_epochs
        return bool(length.max_steps or length.max_samples) or not session.epochs.is_over
