"""The :class:`~shoal.distributed.rank_store.RankStore` of a fixed-size world.

No worker is ever replaced, so only checkpoints read the records. They go through the process group's
key-value store, in which each rank overwrites a few slots in turn.
"""

from __future__ import annotations

import json
from time import monotonic, sleep

from shoal._support.torch_internals import c10d
from shoal.distributed.rank_store import RankRecord, RankStore, Stamp, take_records

_SLOTS = 4
_CHUNK_BYTES = 2**22  # TCPStore refuses values of 8 MB.
_POLL_SECONDS = 0.002


class StaticRankStore(RankStore):
    """``store`` must have a prefix that only this fleet uses."""

    def __init__(self, store: c10d.Store, rank: int, size: int) -> None:
        super().__init__()
        self._store = store
        self._rank = rank
        self._size = size
        self._published = 0
        # The key and the number of chunks of each record in the store, from old to new.
        self._slots: list[tuple[str, int]] = []

    def set_reached(self, stamp: Stamp | None) -> None:
        super().set_reached(stamp)
        if self._slots:
            self._store.set(f"{self._rank}", json.dumps([stamp, self._slots]))

    def publish(self, record: RankRecord) -> None:
        super().publish(record)
        if not self._published:
            self._store.set("in use", "yes")
        data = record.encode()
        key = f"{self._rank}/{self._published % (_SLOTS + 1)}"
        starts = range(0, len(data), _CHUNK_BYTES)
        for number, start in enumerate(starts):
            self._store.set(f"{key}/{number}", data[start : start + _CHUNK_BYTES])  # pyright: ignore[reportArgumentType]
        self._published += 1
        self._slots = [*self._slots, (key, len(starts))][-_SLOTS:]

    def check_use(self) -> bool:
        return self.is_in_use or self._store.check(["in use"])

    def collect(self, stamp: Stamp | None, patience_seconds: float) -> list[RankRecord]:
        deadline = monotonic() + patience_seconds
        others = (rank for rank in range(self._size) if rank != self._rank)
        records = [record for rank in others for record in self._fetch(rank, stamp, deadline)]
        return records + self.list_records()

    def _fetch(self, rank: int, stamp: Stamp | None, deadline: float) -> list[RankRecord]:
        if not self._store.check([f"{rank}"]):
            return []
        while True:
            reached, slots = json.loads(self._store.get(f"{rank}"))
            if stamp is None or reached is None or Stamp(*reached) >= stamp:
                break
            if monotonic() > deadline:
                break
            sleep(_POLL_SECONDS)
        keys = (f"{key}/{number}" for key, chunks in slots for number in range(chunks))
        return take_records(bytearray().join(map(self._store.get, keys)))
