"""The snapshots a worker serves, whole or still arriving."""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import Enum

from shoal.errors import UsageError
from shoal.transfer.serialization import SnapshotManifest, TensorBytes
from shoal.transfer.shm import SharedFile, SharedTensorHandle

_log = logging.getLogger(__name__)
# Names of snapshots served no more are remembered, so that who asks hears why; not without end.
_MAX_TOMBSTONES = 1024


class MissingSnapshot(Enum):
    """Why there is no snapshot under a key."""

    UNKNOWN = "no such snapshot"
    SUPERSEDED = "no longer served"
    FAILED = "it did not arrive here"


class Snapshot:
    """Some bytes under a key; they never change, and all of them or only some are here.

    Args:
        key: its name.
        make: gives description, bytes and shared file; called once, when somebody asks.
        lent: where others on this host may read it as it lies; it is one tensor.
    """

    def __init__(
        self,
        key: str,
        make: Callable[[], tuple[SnapshotManifest, TensorBytes, SharedFile | None]],
        handle: SharedTensorHandle | None = None,
    ):
        self.key, self.handle = key, handle
        self._make = make
        self._making = threading.Lock()
        self._made: tuple[SnapshotManifest, TensorBytes] | None = None
        self._file: SharedFile | None = None
        self._changed = threading.Condition()
        self._missing: set[int] = set()
        self._failed = False
        self._served = True
        self._senders = 0

    @staticmethod
    def arriving(manifest: SnapshotManifest, flat: TensorBytes) -> Snapshot:
        """A snapshot of which no block is here yet; ``flat`` is where they will be."""
        snapshot = Snapshot(manifest.key, lambda: (manifest, flat, None))
        snapshot._missing.update(range(manifest.blocks))
        return snapshot

    def prepare(self) -> SnapshotManifest:
        """Convert, compute checksums and share, unless that is done; the description."""
        return self._ready()[0]

    @property
    def flat(self) -> TensorBytes:
        """The bytes."""
        return self._ready()[1]

    @property
    def in_use(self) -> bool:
        """Whether its tensors must still be left alone: it is served, or being sent."""
        with self._changed:
            return self._served or self._senders > 0

    def arrived(self, block: int) -> None:
        """A block is here and verified."""
        with self._changed:
            self._missing.discard(block)
            self._changed.notify_all()

    def fail(self) -> None:
        """The rest will not come: who waits for it is told."""
        with self._changed:
            self._failed = True
            self._changed.notify_all()

    def wait(self, block: int, seconds: float) -> bool:
        """Wait for a block; False when it did not come in time, or will not come."""
        with self._changed:
            self._changed.wait_for(lambda: self._failed or block not in self._missing, seconds)
            return block not in self._missing

    @contextmanager
    def sending(self) -> Iterator[None]:
        """For as long as its bytes are read."""
        with self._changed:
            self._senders += 1
        try:
            yield
        finally:
            with self._changed:
                self._senders -= 1

    def drop(self) -> None:
        """It is served no more; a transfer under way goes on."""
        # Not under the lock of the making: a publisher does not wait for a reader's preparations.
        with self._changed:
            self._served = False
            file, self._file = self._file, None
        if file is not None:
            file.remove()

    def _ready(self) -> tuple[SnapshotManifest, TensorBytes]:
        with self._making:
            if self._made is None:
                manifest, flat, file = self._make()
                self._made = manifest, flat
                with self._changed:
                    if self._served:
                        self._file, file = file, None
                if file is not None:
                    file.remove()
            return self._made


class SnapshotStore:
    """Snapshots by key. Own ones and those passed on for others are counted apart."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._snapshots: dict[str, Snapshot] = {}
        self._own: deque[str] = deque()
        self._relayed: deque[str] = deque()
        self._gone: dict[str, MissingSnapshot] = {}
        self._making: set[str] = set()
        self._closed = False

    @property
    def latest(self) -> str | None:
        """Key of the own snapshot put here last, if it is still served."""
        with self._changed:
            return self._own[-1] if self._own else None

    def put(self, snapshot: Snapshot, *, own: bool, keep: int) -> None:
        """Serve a snapshot, and of its kind no more than the last ``keep``.

        Raises:
            UsageError: the key is taken, or ``keep`` < 1.
        """
        if keep < 1:
            raise UsageError(f"keep = {keep}; at least the snapshot itself is kept: 1 or more")
        with self._changed:
            if snapshot.key in self._snapshots:
                raise UsageError(
                    f"key = {snapshot.key!r} is being served; a snapshot never changes: publish "
                    "under a new key, or withdraw this one first"
                )
            if self._closed:
                raise UsageError(f"key = {snapshot.key!r}: this server is closed")
            line = self._own if own else self._relayed
            line.append(snapshot.key)
            self._snapshots[snapshot.key] = snapshot
            self._gone.pop(snapshot.key, None)
            dropped = [
                self._forget(line[0], MissingSnapshot.SUPERSEDED) for _ in range(len(line) - keep)
            ]
            self._changed.notify_all()
        for old in dropped:
            old.drop()

    def take_down(self, key: str, why: MissingSnapshot = MissingSnapshot.SUPERSEDED) -> None:
        """Serve ``key`` no more, and say why to those who ask; harmless if it is not here."""
        with self._changed:
            snapshot = self._forget(key, why) if key in self._snapshots else None
            if snapshot is None and why is MissingSnapshot.FAILED:
                self._remember(key, why)
            self._changed.notify_all()
        if snapshot is not None:
            snapshot.drop()

    def expect(self, key: str) -> None:
        """``key`` will come (again): who asks for it waits."""
        with self._changed:
            self._gone.pop(key, None)

    @contextmanager
    def making(self, key: str) -> Iterator[None]:
        """While what ``key`` will name is being copied: who asks for it waits, however large it is."""
        with self._changed:
            self._making.add(key)
        try:
            yield
        finally:
            with self._changed:
                self._making.discard(key)
                self._changed.notify_all()

    def serves(self, key: str) -> bool:
        """Whether there is a snapshot under ``key``, whole or arriving."""
        with self._changed:
            return key in self._snapshots

    def find(self, key: str, seconds: float) -> Snapshot | MissingSnapshot:
        """The snapshot under ``key``; waits for it, unless it is known not to come."""

        def is_known() -> bool:
            return self._closed or key in self._snapshots or key in self._gone

        with self._changed:
            self._changed.wait_for(is_known, seconds)
            self._changed.wait_for(lambda: is_known() or key not in self._making)
            return self._snapshots.get(key) or self._gone.get(key, MissingSnapshot.UNKNOWN)

    def close(self) -> None:
        """Serve nothing any more; nobody waits."""
        with self._changed:
            self._closed = True
            snapshots = list(self._snapshots.values())
            for snapshot in snapshots:
                self._forget(snapshot.key, MissingSnapshot.SUPERSEDED)
            self._changed.notify_all()
        for snapshot in snapshots:
            snapshot.fail()
            snapshot.drop()

    def _forget(self, key: str, why: MissingSnapshot) -> Snapshot:
        for line in (self._own, self._relayed):
            if key in line:
                line.remove(key)
        self._remember(key, why)
        return self._snapshots.pop(key)

    def _remember(self, key: str, why: MissingSnapshot) -> None:
        self._gone[key] = why
        while len(self._gone) > _MAX_TOMBSTONES:
            del self._gone[next(iter(self._gone))]
