"""Report a sum or gather of the script that lacks the values of a lost worker."""

from __future__ import annotations

import logging

from shoal._support.warning_log import caveats
from shoal.distributed.base import Membership
from shoal.fleet.recovery.worker_state import WorkerState
from shoal.fleet.script.advice import advise, is_adapted
from shoal.fleet.script.caller import find_script_line
from shoal.fleet.session.steps import StepTracker

_log = logging.getLogger(__name__)


def report_between_steps(message: str, *values: object) -> None:
    """Report a collective outside a step that has lacked a worker.

    A trainer's loop makes its updates inside steps, so there this affects a row of the tool's log.
    """
    (caveats.info if is_adapted() else _log.warning)(message, *values)


class PartialResults:
    """Knows whether the workers that trained the open step and epoch are all still there."""

    def __init__(self, worker_state: WorkerState, steps: StepTracker) -> None:
        self._worker_state = worker_state
        self._progress = worker_state.progress
        self._steps = steps
        self._is_epoch_partial = False

    def note_lost_workers(self, previous: Membership | None, membership: Membership) -> None:
        progress = self._progress
        has_trained = progress.offset or progress.epoch > progress.completed_epochs
        if previous is None:
            is_partial = self._worker_state.is_resumed and has_trained
        else:
            is_lost = not set(previous.names) <= set(membership.names)
            is_partial = is_lost and (has_trained or self._steps.are_local)
        if is_partial:
            self._is_epoch_partial = True

    def start_batches(self) -> None:
        """Note that this worker has joined an epoch's steps."""
        if not self._progress.offset:
            self._is_epoch_partial = False

    def warn_if_step_is_partial(self, call: str, present: int) -> None:
        """Warn if a sum or gather that follows a step in its loop body lacks one of that step's workers."""
        if not self._steps.in_step or self._steps.plan is None or self._steps.are_local:
            return
        names = self._steps.plan.membership.names
        expected = sum(share > 0 for share in self._steps.plan.all_shares)
        if present >= expected or len(self._steps.plan.membership.ranks) == len(names):
            return
        is_committed = self._steps.last is not None and self._steps.last.plan is self._steps.plan
        report_between_steps(
            "Only %d of %d workers took part in %s at %s, because the others have left or failed. %s",
            present,
            expected,
            call,
            find_script_line(),
            "The result lacks their values, and so does any update or logged mean that uses it."
            if is_committed
            else "The step is retried, so a log that the script writes itself gets an extra row with "
            f"that result.{advise('fleet.log() leaves that row out.', '')}",
        )

    def note_if_epoch_is_partial(self, call: str) -> None:
        """Tell ``shoal check`` about a sum or gather after an epoch whose totals may be gone."""
        if self._is_epoch_partial and not self._steps.in_step:
            caveats.info(
                "If %s at %s combines totals of training steps, it lacks some samples in an epoch that "
                "lost a worker or was resumed.%s",
                call,
                find_script_line(),
                advise("Reduce in each step instead, before the update, and register the total."),
            )
