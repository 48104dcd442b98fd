"""Background threads that call native code and must finish before the interpreter exits."""

from __future__ import annotations

import atexit
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from time import monotonic

from shoal._support.worker_thread import WorkerThread

EXIT_SECONDS = 2.0

_threads: weakref.WeakSet[threading.Thread] = weakref.WeakSet()


def start(target: Callable[[], object], name: str) -> threading.Thread:
    """Run ``target`` in a daemon thread that is joined at exit for up to ``EXIT_SECONDS``.

    A daemon thread that returns from C++ during interpreter shutdown aborts the process, so a
    finished worker would appear to have crashed.
    """
    thread = WorkerThread(target=target, name=name, daemon=True)
    thread.start()
    _threads.add(thread)
    return thread


def submit[T](function: Callable[[], T], name: str) -> Future[T]:
    """Call ``function`` in such a thread. An executor refuses work at exit, where a fleet may still sync."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(function())
        except BaseException as error:
            future.set_exception(error)

    start(run, name)
    return future


@atexit.register
def _await_threads() -> None:
    end = monotonic() + EXIT_SECONDS
    for thread in list(_threads):
        thread.join(max(0.0, end - monotonic()))
