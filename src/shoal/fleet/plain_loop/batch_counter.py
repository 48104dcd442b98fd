"""Keep an ``enumerate`` over the batches right through a join, a resume and a retried step, or warn.

Scripts decide from that number when to update, what the learning rate is, and when to call a collective. It
would restart in a new process, and count a retried batch twice. ``batches.index`` has neither fault.

The count of the uninterrupted run is known if the ``enumerate`` gets one item for each batch, and, in a new
process, if it starts at 0 or 1. Only then is a correction silent. Otherwise it rests on an assumption, which a
warning states. Replacing the built-in would affect all libraries, so this runs only after an interruption.
"""

from __future__ import annotations

import ctypes
import enum
import gc
import inspect
import itertools
import logging
from collections.abc import Iterator
from types import FrameType, GeneratorType
from typing import Any

from shoal._support.heap import list_instances
from shoal._support.patches import Patch
from shoal.fleet.script.caller import find_caller

_log = logging.getLogger(__name__)

ENUMERATE = Patch(
    "The count of an `enumerate` object that draws from the batches, found by a search of the heap",
    active="from a join, a resume or a repeated batch to the end of that `enumerate`",
    purpose="The script's batch number stays that of an uninterrupted run, or there is a warning.",
)

_PROBE = 123_456_789
_COUNTERS = (itertools.count, type(iter(range(0))))


class _Path(enum.IntEnum):
    """How an iterator gets the batch that is being drawn."""

    NONE = 0
    """It is not waiting for that batch."""
    ONE_TO_ONE = 1
    """Through shoal, ``zip``, ``map`` and tqdm only, so it has one item for each batch."""
    UNKNOWN = 2
    """Through code that may skip, group or prefetch batches, or chain epochs."""


class BatchCounter:
    """Compares the batches that the script has drawn from one fleet with the run's position."""

    def __init__(self) -> None:
        self._loops = 0
        self._last_step: int | None = None
        # The ids of the iterators that were waiting when this process got its first epoch.
        self._chained: set[int] = set()
        # These describe the current call of `fleet.batches` or `fleet.steps`.
        self._next: int | None = None
        self._spans_epochs = False
        self._may_be_counted = True
        self._trains_each_batch = False

    def note_training(self, *, trains_each_batch: bool) -> None:
        """Say whether each batch so far has had one backward pass, in a loop over ``fleet.epochs``.

        No code between the loop and the fleet has then skipped, grouped or prefetched a batch.
        """
        self._trains_each_batch = trains_each_batch

    def begin_loop(self) -> None:
        """Note a call of ``fleet.epochs`` or ``fleet.steps``."""
        self._loops += 1

    def begin_epoch(self, step: int) -> None:
        """Call this before yielding an epoch to the script."""
        if step and self._last_step is None and self._loops == 1 and not self._chained:
            self._chained = {id(each) for each, _ in self._list_waiting()}

    def begin_batches(self, *, spans_epochs: bool) -> None:
        self._next = None
        self._spans_epochs = spans_epochs
        self._may_be_counted = True

    def count(
        self, step: int, index: int, *, in_epoch: int | None, in_run: int | None, is_plain: bool
    ) -> bool:
        """Call this before yielding micro-batch ``index`` of ``step``.

        Args:
            in_epoch: the batch's number in its epoch, or None if that is not known.
            in_run: its number in the run, or None.

        Returns:
            False if a count of the draws is wrong, and no ``enumerate`` was corrected.
        """
        number = in_run if self._spans_epochs else in_epoch
        expected = self._next
        last_step = self._last_step
        self._next = (number or 0) + 1
        self._last_step = step
        if last_step is None:
            is_interrupted = step > 0
        elif is_plain:  # Its number also stays the same for the micro-batches of one step.
            is_interrupted = number != (expected or 0)
        elif expected is None:
            is_interrupted = bool(number) and not self._spans_epochs
        else:
            is_interrupted = index == 0 and step != last_step + 1
        if not is_interrupted:
            return True
        waiting = self._list_waiting() if self._may_be_counted else []
        self._may_be_counted = bool(waiting)
        is_corrected = False
        for iterator, path in waiting:
            target = in_run if last_step is None and id(iterator) in self._chained else number
            is_corrected |= self._correct(iterator, path, target, expected, is_plain=is_plain)
        return is_corrected or number == (expected or 0)

    def count_locally(self, step: int, *, in_epoch: int | None) -> bool:
        """As :meth:`count`, under a sync rule. Only a process's first batch follows an interruption."""
        if self._last_step is not None:
            return True
        return self.count(step, 0, in_epoch=in_epoch, in_run=None, is_plain=False)

    def _correct(
        self, iterator: Any, path: _Path, number: int | None, expected: int | None, is_plain: bool
    ) -> bool:
        """Move one iterator's count from ``expected``, which is None if it is new, to ``number``."""
        if self._trains_each_batch and id(iterator) not in self._chained:
            path = _Path.ONE_TO_ONE
        if number == (expected or 0) and path is _Path.ONE_TO_ONE:
            return True
        if type(iterator) is zip:
            self._warn("Unlike enumerate, a counter in zip() cannot be corrected")
            return False
        count = _find_count(iterator)
        is_new = expected is None
        # Only a plain loop's count goes on from one fleet.steps() to the next.
        is_later_loop = is_new and self._spans_epochs and self._loops > 1 and not is_plain
        if count is None or number is None or is_later_loop:
            self._warn("shoal does not know the count of enumerate() here, and left it unchanged")
            return False
        start = count.value
        # At batch 1, a start of 1 may be a step counter too.
        if is_new and (start not in (0, 1) or start == number == 1):
            if not is_plain:
                self._warn(f"enumerate() goes on from its start of {start}, unchanged")
                return False
            self._warn(
                f"shoal added {number} to enumerate()'s start of {start}, which is wrong if that "
                "start already counts those batches"
            )
        elif path is _Path.UNKNOWN:
            covers_run = self._spans_epochs or id(iterator) in self._chained
            scope = " of the run" if covers_run else " of one epoch"
            self._warn(
                "shoal set the count of enumerate(), assuming that the code between it and the fleet "
                f"yields one item for each batch{scope if is_new else ''}"
            )
        count.value += number - (expected or 0)
        return True

    def _warn(self, problem: str) -> None:
        _log.warning(
            "The loop at %s counts its batches, and has joined, resumed, or repeated or missed a "
            "step. %s. Keep `batches = fleet.batches(loader)` and read batches.index instead, or "
            "fleet.step_count for the whole run.",
            find_caller(),
            problem,
        )

    def _list_waiting(self) -> list[tuple[Any, _Path]]:
        """Return the ``enumerate`` objects, and the ``zip`` objects with a counter, that led to this call."""
        stack = _Stack()
        paths = ((each, stack.trace(each)) for each in self._list_counting())
        return [(each, path) for each, path in paths if path]

    def _list_counting(self) -> list[Any]:
        # This object is older than the loop, so gc.freeze() cannot have hidden the loop without it.
        kinds = {enumerate, zip, BatchCounter}
        found = list_instances(kinds)
        if self not in found:
            gc.unfreeze()
            found = list_instances(kinds)
            gc.freeze()
        return [
            each
            for each in found
            if type(each) is enumerate
            or (type(each) is zip and any(type(s) in _COUNTERS for s in _list_sources(each)))
        ]


class _Stack:
    """The running generators and ``__next__`` methods of this thread."""

    def __init__(self) -> None:
        # The paths of the generators' frames and of the methods' objects, by id.
        self._paths: dict[int, _Path] = {}
        path = _Path.ONE_TO_ONE
        frame = inspect.currentframe()
        while frame is not None and (frame := frame.f_back) is not None:
            if not _passes_each_batch(frame):
                path = _Path.UNKNOWN
            self._paths[id(frame)] = path
            if frame.f_code.co_name == "__next__" and frame.f_code.co_argcount:
                self._paths[id(frame.f_locals.get(frame.f_code.co_varnames[0]))] = path

    def trace(self, iterator: Any) -> _Path:
        kind = type(iterator)
        if kind is GeneratorType:
            is_running = iterator.gi_running
            return self._paths.get(id(iterator.gi_frame), _Path.NONE) if is_running else _Path.NONE
        if kind not in (enumerate, zip, map, filter) and kind.__module__ != "itertools":
            return self._paths.get(id(iterator), _Path.NONE)
        path = max(map(self.trace, _list_sources(iterator)), default=_Path.NONE)
        return _Path.UNKNOWN if path and kind not in (enumerate, zip, map) else path


def _passes_each_batch(frame: FrameType) -> bool:
    """Whether a frame is the fleet's own, or a progress bar's."""
    module = str(frame.f_globals.get("__name__"))
    return module.startswith(("shoal.fleet.", "tqdm."))


def _list_sources(iterator: Any) -> Iterator[Any]:
    """Yield what a built-in iterator holds, directly or in a tuple."""
    for part in gc.get_referents(iterator):
        yield from part if type(part) is tuple else (part,)


def _find_count(numbered: enumerate[Any]) -> ctypes.c_ssize_t | None:
    """Return the object's first field, which Python has no way to set. It is read after the item arrives."""
    probe = enumerate((), _PROBE)
    field, known = (
        ctypes.c_ssize_t.from_address(id(each) + object.__basicsize__) for each in (numbered, probe)
    )
    return field if known.value == _PROBE else None
