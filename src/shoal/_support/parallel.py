"""Run blocking calls, such as transfers and checksums, side by side."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress

from shoal._support.worker_thread import WorkerThread


def map_in_threads[T, R](function: Callable[[T], R], items: Iterable[T], threads: int) -> list[R]:
    """Return the results in order. After an error, let the running calls end and raise it.

    The caller is one of the ``threads``. Unlike a ``ThreadPoolExecutor``, this works in an ``atexit``
    handler, and an interrupt does not wait for calls that may take minutes.
    """
    waiting = deque(enumerate(items))
    results: dict[int, R] = {}
    errors: dict[int, Exception] = {}

    def work() -> None:
        while not errors:
            try:
                index, item = waiting.popleft()
            except IndexError:
                return
            try:
                results[index] = function(item)
            except Exception as error:
                errors[index] = error

    count = len(waiting)
    helpers: list[threading.Thread] = []
    try:
        with suppress(RuntimeError):  # Python may refuse new threads while it exits.
            for _ in range(min(threads, count) - 1):
                helper = WorkerThread(target=work, name="shoal-parallel", daemon=True)
                helper.start()
                helpers.append(helper)
        work()
    finally:
        waiting.clear()
    for helper in helpers:
        helper.join()
    if errors:
        raise errors[min(errors)]
    return [results[index] for index in range(count)]
