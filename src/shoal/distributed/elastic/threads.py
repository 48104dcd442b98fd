"""Background threads that call native code and must finish before the interpreter exits."""

from __future__ import annotations

import atexit
import threading
import weakref
from collections.abc import Callable
from time import monotonic

EXIT_SECONDS = 2.0

_threads: weakref.WeakSet[threading.Thread] = weakref.WeakSet()


def start(target: Callable[[], object], name: str) -> threading.Thread:
    """Run ``target`` in a daemon thread that is joined at exit for up to ``EXIT_SECONDS``.

    A daemon thread that returns from C++ during interpreter shutdown aborts the process, so a
    finished worker would appear to have crashed.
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
