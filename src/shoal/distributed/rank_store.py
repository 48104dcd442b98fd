"""Keep copies of the state that belongs to one rank, so that it outlives its worker.

A worker *publishes* a record of its rank's state at each step boundary. That sends it to one peer and waits
for nothing, so it adds no collective to a step. A worker that needs the other ranks' states, for a checkpoint
or after a change of membership, *collects* the records that the members hold.

This module has the bookkeeping, and the store of a world without peers. Worlds add the transport.
"""

from __future__ import annotations

import json
import struct
import threading
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import NamedTuple

_LENGTHS = struct.Struct("<IQQ")
# A lost worker's last record is compared with a peer's from the same place, which may be several back.
_KEPT_RECORDS = 8
_KEPT_WHOLE = 3
BATCHES_END = 2
"""The place after an epoch's last step. Its record is kept until the next step, for a checkpoint."""


class Stamp(NamedTuple):
    """A place in the run. ``place`` orders those between two commits."""

    commits: int
    step: int
    place: int


@dataclass(frozen=True)
class RankRecord:
    """One rank's state at one place.

    Attributes:
        completed_epochs: those whose loop body had ended.
        comparable_as: equal for the records whose shared values must be equal, or ``""``.
        declared: the parts that belong to the rank. Empty in an old record that is kept for comparison.
        compared: the parts that belong to it only where ranks differ.
    """

    rank: int
    stamp: Stamp
    completed_epochs: int
    comparable_as: str
    declared: bytes
    compared: bytes

    def encode(self) -> bytes:
        head = json.dumps([self.rank, self.stamp, self.completed_epochs, self.comparable_as])
        pieces = head.encode(), self.declared, self.compared
        return b"".join((_LENGTHS.pack(*map(len, pieces)), *pieces))


def take_records(buffer: bytearray) -> list[RankRecord]:
    """Remove the complete records from the start of ``buffer``, and return them."""
    records: list[RankRecord] = []
    while len(buffer) >= _LENGTHS.size:
        head_bytes, declared_bytes, compared_bytes = _LENGTHS.unpack_from(buffer)
        head_end = _LENGTHS.size + head_bytes
        declared_end = head_end + declared_bytes
        end = declared_end + compared_bytes
        if len(buffer) < end:
            break
        rank, stamp, epochs, comparable_as = json.loads(buffer[_LENGTHS.size : head_end])
        declared = bytes(buffer[head_end:declared_end])
        compared = bytes(buffer[declared_end:end])
        records.append(RankRecord(rank, Stamp(*stamp), epochs, comparable_as, declared, compared))
        del buffer[:end]
    return records


class RankStore:
    """The latest records of this worker, and of the peers whose copies it keeps. Thread-safe.

    Attributes:
        is_in_use: whether any worker is known to have state of its rank.
        reached: how far this worker has come. None while it will publish nothing more without its peers.
    """

    def __init__(self) -> None:
        self.is_in_use = False
        self.reached: Stamp | None = None
        self._lock = threading.RLock()
        self._records: dict[int, list[RankRecord]] = {}
        self._at_batches_end: dict[int, RankRecord] = {}
        # Each rank's last record before its latest step, which a catch-up may undo.
        self._before_step: dict[int, RankRecord] = {}

    def add(self, records: Iterable[RankRecord]) -> None:
        with self._lock:
            for record in records:
                self.is_in_use = True
                history = self._records.setdefault(record.rank, [])
                if history and history[-1].stamp.step < record.stamp.step and history[-1].declared:
                    self._before_step[record.rank] = history[-1]
                history.append(record)
                if len(history) > _KEPT_WHOLE:
                    history[-_KEPT_WHOLE - 1] = replace(history[-_KEPT_WHOLE - 1], declared=b"")
                del history[:-_KEPT_RECORDS]
                self._keep_batches_end(record)

    def _keep_batches_end(self, record: RankRecord) -> None:
        kept = self._at_batches_end.get(record.rank)
        if record.stamp.place == BATCHES_END and record.declared:
            self._at_batches_end[record.rank] = record
        elif kept is not None and kept.stamp.step < record.stamp.step:
            del self._at_batches_end[record.rank]

    def list_records(self) -> list[RankRecord]:
        """Return the records, each rank's from old to new."""
        with self._lock:
            latest = [record for history in self._records.values() for record in history]
            kept = [*self._before_step.values(), *self._at_batches_end.values()]
            older = [record for record in kept if record not in latest]
            return older + latest

    def discard_after(self, commits: int) -> None:
        """Forget the records of a lost worker that had committed a step which the others now retry."""
        self._retain(lambda stamp: stamp.commits <= commits)

    def discard_after_step(self, step: int) -> None:
        """Forget the records of a step that the run has undone."""
        self._retain(lambda stamp: stamp.step <= step)

    def _retain(self, is_valid: Callable[[Stamp], bool]) -> None:
        with self._lock:
            for history in self._records.values():
                history[:] = [record for record in history if is_valid(record.stamp)]
            for kept in self._before_step, self._at_batches_end:
                for rank in [rank for rank, record in kept.items() if not is_valid(record.stamp)]:
                    del kept[rank]

    def check_use(self) -> bool:
        """Return ``is_in_use``, after asking the peers if they do not tell this worker themselves."""
        return self.is_in_use

    def set_reached(self, stamp: Stamp | None) -> None:
        self.reached = stamp

    def has_reached(self, stamp: Stamp | None) -> bool:
        """Whether this worker has published all that it will up to ``stamp``."""
        reached = self.reached
        return stamp is None or reached is None or reached >= stamp

    def publish(self, record: RankRecord) -> None:
        """Keep a record of this worker, and send it to the peer that keeps its copy."""
        self.add([record])

    def hand_over(self, *, to_all: bool) -> None:
        """Make sure that rank 0, or all peers, have this worker's records before it goes."""

    def collect(self, stamp: Stamp | None, patience_seconds: float) -> list[RankRecord]:
        """Return the records of all workers, once each has reached ``stamp``, is gone or took too long."""
        return self.list_records()
