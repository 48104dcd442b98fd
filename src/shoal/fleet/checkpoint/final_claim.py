"""Let another worker stand in for one that is killed while it writes the results of a run.

The writer creates a directory before the final barrier, touches it while it writes, and then removes it. After
the barrier, the workers that see the directory wait for that. If nobody touches it, one of them takes over.

The directory is not touched before the barrier. So no worker waits for long for a writer that waits for it.
"""

from __future__ import annotations

import os
import shutil
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from shoal.fleet.checkpoint.checkpointer import await_claim

_TOUCH_SECONDS = 0.5


class FinalClaim:
    """The claim in a directory of checkpoints. If the disk refuses it, nobody stands in."""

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
            threading.Thread(target=touch, name="shoal-final-claim", daemon=True).start()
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
