"""Leave after a ``break`` or an exception inside a local step.

An exception is the likely cause, and the next sync point may be far away. So the worker goes there only
when the script calls the fleet again, and a failing process exits at once. If the script does neither, a
thread disconnects the worker once its peers have waited for ``LEAVE_TIMEOUT_SECONDS``.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from typing import cast

from shoal._support.worker_thread import WorkerThread
from shoal.distributed.base import SyncPointWorld
from shoal.errors import ShoalError
from shoal.fleet.session import Lifecycle, WorkerSession

_log = logging.getLogger(__name__)

LEAVE_TIMEOUT_SECONDS = 10.0


class DeferredLeave:
    """Calls ``leave``, which waits for a sync point, at the script's next call."""

    def __init__(self, session: WorkerSession, leave: Callable[[], None]) -> None:
        self._session = session
        self._leave = leave
        self._lock = threading.Lock()

    def start(self) -> None:
        self._session.recorder.phase("user")
        self._session.member.leave_at_next_call(self._complete)
        WorkerThread(target=self._watch_peers, name="shoal-leave", daemon=True).start()

    def cancel(self) -> None:
        """Leave without the sync point, if the script has not called the fleet again."""
        with self._lock:
            if self._is_pending:
                self._session.member.end_membership()

    @property
    def _is_pending(self) -> bool:
        return self._session.member.lifecycle is Lifecycle.LEAVE_AT_NEXT_CALL

    def _complete(self) -> None:
        with self._lock:
            if not self._is_pending:
                return
            try:
                self._leave()
            except ShoalError as error:
                self._session.member.end_membership()
                _log.warning("%s", error)

    def _watch_peers(self) -> None:
        """Disconnect if a deferred leave keeps the peers waiting."""
        world = cast(SyncPointWorld, self._session.world)
        waiting_since = None
        while True:
            with self._lock:
                if not self._is_pending:
                    return
                now = time.monotonic()
                waiting_since = (waiting_since or now) if world.is_awaited() else None
                if waiting_since is not None and now - waiting_since >= LEAVE_TIMEOUT_SECONDS:
                    self._session.member.drop_out()
                    _log.warning(
                        "This worker broke out of fleet.batches() and has not called the fleet since. "
                        "The other workers waited %g s and continue without it.",
                        LEAVE_TIMEOUT_SECONDS,
                    )
            time.sleep(min(0.5, LEAVE_TIMEOUT_SECONDS))
