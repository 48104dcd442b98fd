"""Note where the script reads its start-up rank and size, and warn when one of them is false."""

from __future__ import annotations

import logging
import os
from types import FrameType
from typing import Any

from shoal._support.patches import Patch, Undo
from shoal.fleet.script.caller import describe_frame, list_frames
from shoal.fleet.session import WorkerSession

_log = logging.getLogger(__name__)

ENVIRONMENT = Patch(
    "`RANK` and `WORLD_SIZE` in `os.environ`, and its `__getitem__`",
    active="under `shoal run`, from `shoal.init_process_group()` to `destroy_process_group()`",
    purpose="DDP scripts read these variables, and a warning names the line when one no longer holds.",
)

_VARIABLES = {"RANK": "rank", "WORLD_SIZE": "world size"}
_GETTERS = ("get_rank", "get_world_size", "rank", "size")
_NOT_THE_SCRIPT = ("os", "collections", "_collections_abc", "torch", "shoal")


class StartupReads:
    """The values that the script may have stored.

    Attributes:
        places: For each ``"rank"`` or ``"world size"`` and line, the ids of the objects whose constructor
            read it there. None stands for any other code.
    """

    def __init__(self, rank: int = 0, size: int = 1) -> None:
        self._values = {"rank": rank, "world size": size}
        self.places: dict[tuple[str, str], set[int | None]] = {}
        self._reported: set[str] = set()
        self._has_become_rank_zero = False

    def record_call(self, what: str) -> None:
        """Note a read through ``torch.distributed``, unless a collective needed it for itself."""
        *_, called, frame = list_frames()
        if called.f_code.co_name == "__init__":
            self._record(what, frame, called)
        elif called.f_code.co_name in _GETTERS:
            while frame.f_code.co_name in _GETTERS and frame.f_back:  # the script's own wrappers
                frame = frame.f_back
            self._record(what, frame, frame)

    def export(self) -> list[Undo]:
        """Set ``RANK`` and ``WORLD_SIZE``, and note the lines that read them."""
        read = type(os.environ).__getitem__

        def read_and_record(environment: Any, name: str) -> str:
            if name in _VARIABLES:
                self._record_variable(_VARIABLES[name])
            return read(environment, name)

        os.environ.update({name: str(self._values[what]) for name, what in _VARIABLES.items()})
        return [
            ENVIRONMENT.track(lambda: [os.environ.pop(name, None) for name in _VARIABLES]),
            ENVIRONMENT.set(type(os.environ), "__getitem__", read_and_record),
        ]

    def _record_variable(self, what: str) -> None:
        *_, called, frame = list_frames()
        while frame.f_code.co_name in ("get", "getenv") and frame.f_back:
            frame = frame.f_back
        # Leave out a copy of the environment, a test for the name, and reads by torch and shoal.
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if called.f_code.co_name == "read_and_record" and package not in _NOT_THE_SCRIPT:
            self._record(what, frame, frame)

    def _record(self, what: str, line: FrameType, reader: FrameType) -> None:
        owner = id(reader.f_locals.get("self")) if reader.f_code.co_name == "__init__" else None
        self.places.setdefault((what, describe_frame(line)), set()).add(owner)

    def check(self, session: WorkerSession) -> None:
        """Warn once about each value that differs from the fleet's."""
        membership = session.membership
        if membership is None or session.source is None or session.has_left:
            return
        for what, now in ("rank", membership.ranks[0]), ("world size", membership.workers):
            is_new_rank_zero = now == 0 and not self._has_become_rank_zero
            if now == self._values[what] or (what in self._reported and not is_new_rank_zero):
                continue
            # shoal splits the order of the training sampler itself.
            settings = session.source.reader.settings
            harmless = set() if settings.worker_data == "shard" else {id(settings.sampler)}
            lines = [
                line
                for (kind, line), owners in self.places.items()
                if kind == what and owners != harmless
            ]
            if lines and is_new_rank_zero and (link := getattr(session.world, "link", None)):
                self._has_become_rank_zero = link.needs_rank_zero = True
            if lines and what not in self._reported:
                self._reported.add(what)
                _log.warning(
                    "The %s is now %d, but the script read %d before training, at %s. What it computed "
                    "from that keeps the old value, and a validation sampler covers other samples. Call "
                    "torch.distributed.get_%s() at each use and validate with fleet.evaluate, or fix "
                    "the size with --workers N:N, or on several machines with --nnodes N.",
                    what,
                    now,
                    self._values[what],
                    ", ".join(lines),
                    what.replace(" ", "_"),
                )
