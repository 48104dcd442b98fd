"""Report a sum or gather of the script that lacks the values of a lost worker."""

from __future__ import annotations

import logging
from collections.abc import Callable

from shoal._support.warning_log import caveats
from shoal.distributed.base import Membership
from shoal.fleet.recovery.worker_state import WorkerState
from shoal.fleet.script.caller import find_script_line
from shoal.fleet.session.steps import StepTracker

_log = logging.getLogger(__name__)

_LACKS_VALUES = "The result lacks their values, and so does any update or decision that uses it."


class PartialResults:
    """Knows whether the workers that trained the open step and epoch are all still there.

    Attributes:
        has_step_collectives: whether the script's loop body sums or gathers through ``torch.distributed``.
    """

    def __init__(self, worker_state: WorkerState, steps: StepTracker) -> None:
        self._worker_state = worker_state
        self._progress = worker_state.progress
        self._steps = steps
        self._is_epoch_partial = False
        self.has_step_collectives = False
        self._summarize_state: Callable[[], object] | None = None
        # The sums and gathers of this loop body, and of the one before.
        self._calls = 0
        self._earlier_calls = 0
        # A report that waits for the end of the body, and the state's summary at its collective.
        self._pending: tuple[str, object] | None = None
        steps.on_body_end.append(self._end_body)

    def watch(self, summarize_state: Callable[[], object]) -> None:
        """Set the function whose result differs if the script has changed the training state."""
        self._summarize_state = summarize_state

    def note_collective(self) -> None:
        if self._steps.in_step:
            self.has_step_collectives = True
            self._calls += 1

    def _end_body(self) -> None:
        self._earlier_calls, self._calls = self._calls, 0
        pending, self._pending = self._pending, None
        if pending is None or self._summarize_state is None:
            return
        problem, summary = pending
        if summary == self._summarize_state():
            caveats.info("%s The result lacks their values, so a logged mean is inexact.", problem)
        else:
            _log.warning("%s %s", problem, _LACKS_VALUES)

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
        """Warn if a sum or gather that follows a step in its loop body lacks one of that step's workers.

        Many loops sum their loss in every step, only to log it. Such a call gets no warning if the rest of
        the body leaves the state as it is. A rarer one may belong to a validation, which decides what is saved.
        """
        if not self._steps.in_step or self._steps.plan is None or self._steps.are_local:
            return
        names = self._steps.plan.membership.names
        expected = sum(share > 0 for share in self._steps.plan.all_shares)
        if present >= expected or len(self._steps.plan.membership.ranks) == len(names):
            return
        is_committed = self._steps.last is not None and self._steps.last.plan is self._steps.plan
        problem = (
            f"Only {present} of {expected} workers took part in {call} at {find_script_line()}, because "
            "the others have left or failed."
        )
        if not is_committed:
            caveats.info(
                "%s The step is retried, so a log that the script writes itself gets an extra row with "
                "that result. fleet.log() leaves that row out.",
                problem,
            )
        elif 0 < self._calls <= self._earlier_calls and self._summarize_state is not None:
            self._pending = self._pending or (problem, self._summarize_state())
        else:
            _log.warning("%s %s", problem, _LACKS_VALUES)

    def note_if_epoch_is_partial(self, call: str) -> None:
        """Tell ``shoal check`` about a sum or gather after an epoch whose totals may be gone."""
        if self._is_epoch_partial and not self._steps.in_step:
            caveats.info(
                "If %s at %s combines totals of training steps, it lacks some samples in an epoch that "
                "lost a worker or was resumed. Reduce in each step instead, before the update, and "
                "register the total.",
                call,
                find_script_line(),
            )
