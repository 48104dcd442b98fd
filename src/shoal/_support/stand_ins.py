"""Tell the worker's entry point while the script computes with stand-ins for a sharded model's weights.

That lasts from the first such gather to the next step boundary. The fleet cannot import the launcher.
The later weights with which a worker repeats an evaluation before an epoch's batches are stand-ins too.
"""

from __future__ import annotations

from collections.abc import Callable

on_stand_ins: list[Callable[[], Callable[[], None]]] = []
"""Each function is called when such a period begins, and its result when the period ends."""
_on_end: list[Callable[[], None]] = []


def note_stand_ins() -> None:
    if not _on_end:
        _on_end.extend([begin() for begin in on_stand_ins])


def after_stand_ins(action: Callable[[], None]) -> None:
    """Call ``action`` last when the present period ends."""
    _on_end.insert(0, action)


def end_stand_ins() -> None:
    while _on_end:
        _on_end.pop()()
