"""Keep ``enumerate`` over a plain loop's batches true through a join, a resume and a retried step.

Scripts decide from that number when to update, what the learning rate is, and when to call a collective. It
would restart at 0 in a new process, and count a retried batch twice. The loop often reaches the batches through
a progress bar or a logger, so every ``enumerate`` that is waiting for the batch gets the correction.

Replacing the built-in would affect all libraries. This runs only when the number is wrong.
"""

from __future__ import annotations

import ctypes
import gc
import inspect
from itertools import compress, repeat
from operator import is_
from types import FrameType, GeneratorType
from typing import Any

from shoal._support.patches import Patch
from shoal.errors import UsageError

ENUMERATE = Patch(
    "The count of an `enumerate` object that draws from a plain loop's batches",
    active="from a join, a resume or a repeated batch to the end of that `enumerate`",
    purpose="The script's batch number stays that of an uninterrupted run.",
)

_PROBE = 123_456_789


class BatchCounter:
    """Compares the batches that one loop has drawn with the run's position."""

    def __init__(self) -> None:
        self._next = 0

    def count(self, number: int | None) -> bool:
        """Call this before yielding a batch, with its true number, or None to correct nothing.

        Returns:
            False if a count of the draws is wrong, and no ``enumerate`` was there to correct.
        """
        error = 0 if number is None else number - self._next
        waiting = _list_waiting() if error else []
        for numbered in waiting:
            _count_of(numbered).value += error
        self._next += error + 1
        return bool(waiting) or not error


def _list_waiting() -> list[enumerate[Any]]:
    """Return the ``enumerate`` objects whose ``__next__`` has led to this call."""
    frames: list[FrameType] = []
    frame = inspect.currentframe()
    while frame is not None and (frame := frame.f_back) is not None:
        frames.append(frame)
    methods = (f for f in frames if f.f_code.co_name == "__next__" and f.f_code.co_argcount)
    running = {id(f.f_locals.get(f.f_code.co_varnames[0])) for f in methods}

    def is_running(source: Any) -> bool:
        kind = type(source)
        if kind is GeneratorType:
            return source.gi_frame in frames
        if kind in (enumerate, zip, map, filter) or kind.__module__ == "itertools":
            # These hold their iterators directly, or in a tuple.
            parts = [p if type(p) is tuple else (p,) for p in gc.get_referents(source)]
            return any(is_running(each) for part in parts for each in part)
        return id(source) in running

    # Filter in C, so that no other thread runs while this list holds its unfinished tuples.
    objects = gc.get_objects()
    objects = list(compress(objects, map(is_, map(type, objects), repeat(enumerate))))
    return list(filter(is_running, objects))


def _count_of(numbered: enumerate[Any]) -> ctypes.c_ssize_t:
    """Return the object's first field, which Python has no way to set. It is read after the item arrives."""
    probe = enumerate((), _PROBE)
    field, known = (
        ctypes.c_ssize_t.from_address(id(each) + object.__basicsize__) for each in (numbered, probe)
    )
    if known.value != _PROBE:
        raise UsageError(
            "shoal cannot continue the count of enumerate() on this Python. Remove it, and read the "
            "batch's number from the `index` of fleet.batches(loader)."
        )
    return field
