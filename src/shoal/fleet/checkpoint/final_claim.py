"""Let another worker write a run's final files if the primary is killed while it writes them.

The writer creates a marker directory before the final barrier. It updates the marker's modification time while
it writes, and then removes it. After the barrier, workers on the same file system wait for the removal. If the
modification time stops changing, one of them writes the files instead.

The updates start only after the barrier, so a writer that is blocked in it cannot keep the others waiting.
"""

from __future__ import annotations

import os
import shutil
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from shoal._support.worker_thread import WorkerThread
from shoal.fleet.checkpoint.checkpointer import await_claim

_TOUCH_SECONDS = 0.5


class FinalClaim:
    """The marker, in the checkpoint directory. If it cannot be created, no other worker takes over."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / ".final.part"

    def announce(self) -> None:
        with suppress(OSError):
            self._path.mkdir(parents=True, exist_ok=True)

    @contextmanager
    def holding(self) -> Iterator[None]:
        """Enclose the write."""
        has_ended = threading.Event()

        def touch() -> None:
            while not has_ended.wait(_TOUCH_SECONDS):
                with suppress(OSError):
                    os.utime(self._path)

        with suppress(RuntimeError):  # Python may refuse new threads while it exits.
            WorkerThread(target=touch, name="shoal-final-claim", daemon=True).start()
        try:
            yield
        finally:
            has_ended.set()
            shutil.rmtree(self._path, ignore_errors=True)

    def wait_or_take_over(self) -> bool:
        """Wait for the writer. Return True if it has stalled, and this worker is the next one."""
        with suppress(OSError):  # The claim is gone, or this machine has another directory.
            while self._path.name in os.listdir(self._path.parent):
                touched_ns = await_claim(self._path)
                with suppress(FileExistsError):  # Another worker has seen the same stall first.
                    (self._path / f"after-{touched_ns}").mkdir()
                    return True
        return False
