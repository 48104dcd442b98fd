"""Threads beside the training that are inside torch's own code, which must not be there when Python ends."""

from __future__ import annotations

import atexit
import threading
import weakref
from collections.abc import Callable
from time import monotonic

EXIT_SECONDS = 2.0

_threads: weakref.WeakSet[threading.Thread] = weakref.WeakSet()


def start(target: Callable[[], object], name: str) -> threading.Thread:
    """Run ``target`` in a daemon thread that the end of the process waits for, for a short time.

    A daemon thread that comes back from C++ once the interpreter ends is unwound, and C++ aborts the process
    for that: a worker that has done all its work would count as crashed. One that is stuck there does not
    come back, and holds nobody up for longer than ``EXIT_SECONDS``.
    """
    thread = threading.Thread(target=target, name=name, daemon=True)
    thread.start()
    _threads.add(thread)
    return thread


@atexit.register
def _await_threads() -> None:
    end = monotonic() + EXIT_SECONDS
    for thread in list(_threads):
        thread.join(max(0.0, end - monotonic()))
