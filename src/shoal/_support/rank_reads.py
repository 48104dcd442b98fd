"""Note the lines at which a script reads ``RANK`` and ``WORLD_SIZE``. They only serve a warning."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, KeysView
from contextlib import ExitStack
from types import CodeType, FrameType
from typing import Any

from shoal._support.patches import Patch, Undo

VARIABLES = {"RANK": "rank", "WORLD_SIZE": "world size"}
MAYBE_RANK = "maybe the rank"
"""Marks a read of ``LOCAL_RANK``, also in a copy of the environment. Either may supply the rank."""
# A copy of the environment and a test for a name come from the first three. Adapters correct the rest.
_NOT_THE_SCRIPT = (
    *("os", "collections", "_collections_abc", "torch", "shoal"),
    *("accelerate", "transformers", "lightning", "lightning_fabric", "pytorch_lightning"),
)
_SHOAL_DIRECTORY = os.path.dirname(os.path.dirname(__file__)) + os.sep
_READS = Patch(
    "`os.environ.__getitem__` and `keys`",
    active="under `shoal run`, until the script first calls shoal or creates a process group, and from "
    "`shoal.init_process_group()` to `destroy_process_group()`",
    purpose="A warning names the line that read `RANK` or `WORLD_SIZE` when the value no longer holds.",
)

Places = dict[tuple[str, str], set[int | None]]
"""For each ``"rank"`` or ``"world size"`` and line, the ids of the objects whose constructor read it there.

None stands for any other code.
"""

early_reads: Places = {}
"""The reads before the script's first call of shoal."""


def add_read(places: Places, what: str, line: FrameType, reader: FrameType) -> None:
    owner = id(reader.f_locals.get("self")) if reader.f_code.co_name == "__init__" else None
    place = f"{line.f_code.co_filename}:{line.f_lineno}"
    places.setdefault((what, place), set()).add(owner)


def _name_package(frame: FrameType) -> str:
    if frame.f_code.co_filename.startswith(_SHOAL_DIRECTORY):
        return "shoal"  # A worker's entry point runs as ``__main__``.
    return frame.f_globals.get("__name__", "").partition(".")[0]


def _add_local_rank_read(places: Places, frame: FrameType, *, is_copy: bool) -> None:
    while _name_package(frame) in sys.stdlib_module_names and frame.f_back:
        is_copy = True
        frame = frame.f_back
    if is_copy and f"-packages{os.sep}" in frame.f_code.co_filename:
        return  # Libraries such as tqdm search all variables for their own.
    is_getter = frame.f_code.co_name == "get_node_local_rank"
    if is_getter or _name_package(frame) not in ("torch", "shoal"):
        add_read(places, MAYBE_RANK, frame, frame)


def watch_reads(places: Places) -> Undo:
    """Add the script's reads to ``places`` until the result is called."""
    read: Callable[[Any, str], str] = type(os.environ).__getitem__
    list_names: Callable[[Any], KeysView[str]] = type(os.environ).keys
    # `dict(os.environ)` and `{**os.environ}` list the names and read them all in one instruction.
    copies: set[tuple[CodeType, int]] = set()

    def list_and_record(environment: Any) -> KeysView[str]:
        frame = sys._getframe(1)
        copies.add((frame.f_code, frame.f_lasti))
        return list_names(environment)

    def read_and_record(environment: Any, name: str) -> str:
        if name in VARIABLES or name == "LOCAL_RANK":
            frame = sys._getframe(1)
            while frame.f_code.co_name in ("get", "getenv") and frame.f_back:
                frame = frame.f_back
            is_copy = (frame.f_code, frame.f_lasti) in copies
            if name == "LOCAL_RANK":
                _add_local_rank_read(places, frame, is_copy=is_copy)
            elif _name_package(frame) not in _NOT_THE_SCRIPT and not is_copy:
                add_read(places, VARIABLES[name], frame, frame)
        return read(environment, name)

    patches = ExitStack()
    patches.callback(_READS.set(type(os.environ), "keys", list_and_record))
    patches.callback(_READS.set(type(os.environ), "__getitem__", read_and_record))
    return patches.close
