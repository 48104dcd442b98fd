"""Warn about a loop that trains nothing, or that this worker leaves before its peers."""

from __future__ import annotations

import logging
import math

from shoal.fleet.sequence import FinishedWorld
from shoal.fleet.session import WorkerSession

_log = logging.getLogger(__name__)


class LoopWarnings:
    """The two flags get their warning when the fleet closes, unless an exception turns out to be the cause."""

    def __init__(self, session: WorkerSession) -> None:
        self._session = session
        self.has_left_peers = False
        self.has_left_repeated_top = False

    def warn_if_nothing_is_left(self, total: float) -> None:
        progress = self._session.progress
        if progress.completed_epochs >= total:
            _log.warning(
                "The run has already trained %d epochs, so this loop trains nothing. fleet.epochs() "
                "takes the total of the whole run: pass a larger number to continue.",
                progress.completed_epochs,
            )
        if progress.step >= (self._session.length.max_steps or math.inf):
            _log.warning(
                "The run has already made %d steps, so this loop trains nothing. Its limit counts the "
                "steps of the whole run: use one loop for all epochs, or pass a larger number.",
                progress.step,
            )

    def warn_about_early_exit(self) -> None:
        if self.has_left_repeated_top:
            _log.warning(
                "This worker left the loop at step %d, while it repeated the code before an epoch's "
                "batches after a join or resume. The run had gone on from there, so this is too early. "
                "Call fleet.stop() without `break`, or decide after the batches.",
                self._session.progress.step,
            )
        if self.has_left_peers:
            self.warn_about_break()

    def warn_about_break(self) -> None:
        if isinstance(self._session.world, FinishedWorld):  # The others have trained those epochs.
            return
        _log.warning(
            "This worker left the training loop at step %d, so shoal skips its remaining epochs. "
            "Instead of `break`, call fleet.stop() to end the run on all workers, or pass limit_steps= "
            "to fleet.batches() for shorter epochs.",
            self._session.progress.step,
        )
