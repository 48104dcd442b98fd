"""Undo a batch whose step has failed, or which another micro-batch of its step follows.

The script cannot know that, so it runs the rest of its loop body. Its ``optimizer.step()`` then does nothing,
and the state is restored after the body. Only such a batch needs a copy of the state.
"""

from __future__ import annotations

import inspect
import logging
import signal
import threading
import traceback
from functools import partial
from types import CodeType

from torch import Tensor

from shoal.fleet.plain_loop.state import PlainState

_log = logging.getLogger(__name__)


class BatchUndo:
    """Takes the copy for the batch that the script holds, and restores it.

    Attributes:
        has_ignored_stop: whether the script has called ``fleet.stop()`` in this batch, and that will be undone.
    """

    def __init__(self, state: PlainState) -> None:
        self._state = state
        self._session = state.session
        self._undone_step: int | None = None
        self._thread = threading.get_ident()
        self.has_ignored_stop = False

    def begin_batch(self) -> None:
        self._undone_step = None
        self._thread = threading.get_ident()
        self.has_ignored_stop = False

    @property
    def is_due(self) -> bool:
        """A worker that is healed in the loop body has its peers' committed step from then on."""
        has_step = self._state.loop.step is not None
        return has_step and self._undone_step == self._session.progress.step

    @property
    def covers_caller(self) -> bool:
        """Whether the calling code will be undone and run again. A thread or a signal handler will not."""
        return self.is_due and threading.get_ident() == self._thread and not _is_in_signal_handler()

    def accept_stop(self) -> None:
        """The script has left its loop after an ignored stop, so no later pass can decide it."""
        if self.has_ignored_stop and self.is_due:
            self._session.length.request_stop()
            _log.warning(
                "The script called fleet.stop() and left its loop in a pass that precedes the step's update. "
                "If the model decided that, the run may end earlier than on more workers. Remove the `break`, "
                "which fleet.stop() does not need."
            )
        self.has_ignored_stop = False

    def prepare(self, gradients: list[Tensor | None], *, may_peers_retry: bool = False) -> None:
        """Arrange to undo the rest of the loop body, which sees ``gradients``.

        Args:
            may_peers_retry: whether they may be repeating the step in place, and so not run that code.
        """
        executor = self._state.executor
        if self.is_due:  # Keep the batch's first copy, which holds less of the body's effects.
            self._state.set_gradients(gradients)
        else:
            self._undone_step = self._session.progress.step
            self.copy_state(gradients)
        executor.other_modules.fill_missing()
        # A peer that has ended an accumulation early is past its loop body too.
        self._session.steps.continue_failed(
            is_alone=may_peers_retry or executor.plain.was_ended_early
        )

    def copy_state(self, gradients: list[Tensor | None]) -> None:
        """Copy the state with the gradients before this batch, and leave the script ``gradients``."""
        self._state.executor.reducer.put_back()
        self._session.rollback.copy_all(with_rates_of=self._session.progress.completed_epochs)
        self._state.set_gradients(gradients)

    def restore(self) -> None:
        self._session.rollback.undo_repeat()
        self._state.executor.rates.rewind(self._session.progress.completed_epochs)

    def publish_before_commit(self) -> None:
        """Send the rank's own state for the case that the peers commit alone. An undone batch has none."""
        if self._state.open_step is not None and not self.is_due:
            self._session.rank_state.publish_before_commit()

    def warn_about_repeat(self, place: str) -> None:
        """Call it if a step has failed when code without a copy had already run."""
        step = self._session.progress.step
        _log.warning("Step %d failed late, so the code %s runs twice for its batch.", step, place)


def _is_in_signal_handler() -> bool:
    handlers = {_find_code(signal.getsignal(number)) for number in signal.valid_signals()}
    return any(
        frame.f_code in handlers for frame, _ in traceback.walk_stack(inspect.currentframe())
    )


def _find_code(handler: object) -> CodeType | None:
    while isinstance(handler, partial):
        handler = handler.func
    if callable(handler) and not inspect.isroutine(handler):
        handler = type(handler).__call__
    return getattr(handler, "__code__", None)
