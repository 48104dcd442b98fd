"""Threads that have their worker's GPU as their current device.

CUDA gives a new thread device 0, which is usually another worker's. Many calls open a context on the
current device, whatever their arguments, and ``ncclCommAbort`` is one. A context takes hundreds of MB.
"""

from __future__ import annotations

import sys
import threading
from contextlib import suppress

_gpu: int | None = None


def set_worker_gpu(index: int) -> None:
    """Name the GPU of each :class:`WorkerThread` that starts from now on."""
    global _gpu
    _gpu = index


class WorkerThread(threading.Thread):
    """The class of every thread that can reach a worker's tensors or communicators."""

    def run(self) -> None:
        # In a forked process, CUDA does not count as initialized.
        if _gpu is not None and (cuda := sys.modules["torch"].cuda).is_initialized():
            # A failed GPU raises again in the target, whose owner may be waiting for its outcome.
            with suppress(RuntimeError):
                cuda.set_device(_gpu)
        super().run()
