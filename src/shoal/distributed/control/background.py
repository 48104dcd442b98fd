"""A thread that keeps calling the supervisor, so that its owner never waits for the network."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass

from shoal.distributed.control.client import ControlClient

RETRY_SECONDS = 0.1
CLOSE_SECONDS = 5.0

_log = logging.getLogger(__name__)


@dataclass
class BackgroundCaller:
    """Repeats ``step`` until it is closed, and retries it after any error.

    Args:
        step: Returns the seconds until its next run, or None to wait for :meth:`wake`.
        flush: Delivers what is left at :meth:`close`. Without it, a call in progress is interrupted.
    """

    client: ControlClient
    step: Callable[[ControlClient], float | None]
    flush: Callable[[ControlClient], None] | None = None

    def __post_init__(self) -> None:
        self._wake = threading.Event()
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="shoal-calls", daemon=True)
        self._thread.start()

    def wake(self) -> None:
        self._wake.set()

    def close(self) -> None:
        """Stop, within ``CLOSE_SECONDS``. Idempotent."""
        self._closed.set()
        self._wake.set()
        if self.flush is None:
            self.client.interrupt()
        self._thread.join(CLOSE_SECONDS)

    def _run(self) -> None:
        while not self._closed.is_set():
            try:
                self._wake.wait(self.step(self.client))
                self._wake.clear()
            except Exception:  # the owner depends on this thread, whatever the reply was
                _log.debug("A call to the supervisor failed.", exc_info=True)
                self._closed.wait(RETRY_SECONDS)
        deadline = time.monotonic() + CLOSE_SECONDS
        while self.flush is not None and time.monotonic() < deadline:
            try:
                self.flush(self.client)
                break
            except ConnectionRefusedError:  # the supervisor is gone
                break
            except Exception:
                time.sleep(RETRY_SECONDS)
        self.client.close()
