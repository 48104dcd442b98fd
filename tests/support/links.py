"""A fake supervisor for tests, backed by a memory-mapped file.

Usage::

    board = Board.create(tmp_path / "board", workers=4, coordinator="http://127.0.0.1:29510")
    link = BoardLink(tmp_path / "board", slot=0, name="w0")  # in any process or thread

The test uses the board to open the start barrier, request leaves, report deaths and move the
coordinator. Each value has a single writer, so no lock is needed.
"""

from __future__ import annotations

import json
import mmap
import struct
from collections.abc import Mapping
from pathlib import Path
from time import monotonic, sleep

from shoal.distributed.control.base import SupervisorClient
from shoal.distributed.control.client import ControlClient
from shoal.distributed.control.quorum import name_group_quorum
from shoal.errors import ResumableStop
from tests.support.coordinator import TOKEN

_ADDRESS_BYTES = 256
_OPEN_AT = _ADDRESS_BYTES
_SLOTS_AT = _OPEN_AT + 8
# The int64 fields of each worker's slot.
_JOIN_REQUESTS, _COMMITS, _DEAD, _LEAVE, _ARRIVED, _FIELDS = 0, 1, 2, 3, 4, 5


class Board:
    """The test's side of the fake supervisor. Opens a file made by :meth:`create`."""

    def __init__(self, path: Path | str):
        self.path = Path(path)
        with self.path.open("r+b") as file:
            self._map = mmap.mmap(file.fileno(), 0)
        self.workers = (len(self._map) - _SLOTS_AT) // (8 * _FIELDS)

    @classmethod
    def create(
        cls, path: Path | str, *, workers: int, coordinator: str, ready: bool = True
    ) -> Board:
        """Create the file with ``workers`` slots. ``ready`` opens the start barrier."""
        Path(path).write_bytes(bytes(_SLOTS_AT + 8 * _FIELDS * workers))
        board = cls(path)
        board.coordinator = coordinator
        board.ready = ready
        return board

    @property
    def coordinator(self) -> str:
        """The address of a :class:`tests.support.coordinator.Coordinator`."""
        return self._map[:_ADDRESS_BYTES].rstrip(b"\0").decode()

    @coordinator.setter
    def coordinator(self, address: str) -> None:
        self._map[:_ADDRESS_BYTES] = address.encode().ljust(_ADDRESS_BYTES, b"\0")

    @property
    def ready(self) -> bool:
        """Whether the start barrier is open."""
        return struct.unpack_from("<q", self._map, _OPEN_AT)[0] != 0

    @ready.setter
    def ready(self, value: bool) -> None:
        struct.pack_into("<q", self._map, _OPEN_AT, int(value))

    @property
    def arrived(self) -> int:
        """Number of workers that have reached the start barrier."""
        return sum(self.get(slot, _ARRIVED) for slot in range(self.workers))

    def get(self, slot: int, field: int) -> int:
        return struct.unpack_from("<q", self._map, self._at(slot, field))[0]

    def put(self, slot: int, field: int, value: int) -> None:
        struct.pack_into("<q", self._map, self._at(slot, field), value)

    def ask_to_leave(self, slot: int) -> None:
        """Request a graceful leave."""
        self.put(slot, _LEAVE, 1)

    def leave_asked(self, slot: int) -> bool:
        """Whether the worker was asked to leave."""
        return self.get(slot, _LEAVE) != 0

    def mark_dead(self, slot: int) -> None:
        """Record that a worker's process has exited."""
        self.put(slot, _DEAD, 1)

    def commits(self, slot: int) -> int:
        """Return a worker's last reported commit count, or 0."""
        return self.get(slot, _COMMITS)

    def _at(self, slot: int, field: int) -> int:
        if not 0 <= slot < self.workers:
            raise IndexError(f"Slot {slot} is out of range for {self.workers} workers.")
        return _SLOTS_AT + 8 * (_FIELDS * slot + field)


class BoardLink(SupervisorClient):
    """A worker's client of the fake supervisor.

    Args:
        slot: Must be unique, even among workers that have exited.
        patience_seconds: Timeout of :meth:`ready`.
    """

    def __init__(
        self,
        path: Path | str,
        *,
        slot: int,
        name: str = "",
        token: str = "a secret for tests",
        advertise: str = "127.0.0.1",
        patience_seconds: float = 60.0,
    ):
        self._board = Board(path)
        self._slot = slot
        self._timeout_seconds = patience_seconds
        self._events = Path(f"{path}.events.{slot}.jsonl")
        self.name = name or f"w{slot}"
        self.token = token
        self.advertise = advertise
        self.quorum = name_group_quorum(0)

    @property
    def coordinator(self) -> str:
        return self._board.coordinator

    def connect(self) -> ControlClient:
        """Return a new client of the board's coordinator."""
        return ControlClient(self.coordinator.removeprefix("http://"), TOKEN)

    def ready(self) -> None:
        """Wait at the start barrier."""
        deadline = monotonic() + self._timeout_seconds
        self._board.put(self._slot, _ARRIVED, 1)
        while not self._board.ready:
            if monotonic() > deadline:
                raise ResumableStop(
                    f"The start barrier did not open within {self._timeout_seconds:g} s."
                )
            sleep(0.002)

    def announce(self) -> None:
        """Send a join request."""
        board = self._board
        board.put(self._slot, _JOIN_REQUESTS, board.get(self._slot, _JOIN_REQUESTS) + 1)

    def joins(self) -> int:
        """Count the other workers' join requests."""
        others = (slot for slot in range(self._board.workers) if slot != self._slot)
        return sum(self._board.get(slot, _JOIN_REQUESTS) for slot in others)

    def trained(self) -> bool:
        """Whether another worker has reported commits and is not marked dead."""
        return any(
            self._board.get(slot, _COMMITS) > 0 and not self._board.get(slot, _DEAD)
            for slot in range(self._board.workers)
            if slot != self._slot
        )

    def leave_requested(self) -> bool:
        """Whether the test asked this worker to leave."""
        return self._board.leave_asked(self._slot)

    def report(self, progress: Mapping[str, float | int | str]) -> None:
        self._board.put(self._slot, _COMMITS, int(progress.get("commits", 0)))

    def event(self, row: Mapping[str, object]) -> None:
        """Append the event to ``PATH.events.SLOT.jsonl``."""
        with self._events.open("a") as file:
            file.write(json.dumps(row) + "\n")

    def close(self) -> None:
        self._board.mark_dead(self._slot)
