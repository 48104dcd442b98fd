"""The snapshots that a weight server offers."""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import Enum

from shoal.distributed.transfer.serialization import SnapshotManifest, TensorBytes
from shoal.distributed.transfer.shm import SharedFile, SharedTensorHandle
from shoal.errors import UsageError

_log = logging.getLogger(__name__)
# This many removed keys are remembered, so that clients can be told why they are gone.
_MAX_TOMBSTONES = 1024


class MissingSnapshot(Enum):
    """Why there is no snapshot under a key."""

    UNKNOWN = "no such snapshot"
    SUPERSEDED = "no longer served"
    FAILED = "the relay failed"


class Snapshot:
    """Immutable bytes under a key, possibly still downloading.

    Args:
        make: Builds the manifest, bytes and shared file on first use.
        handle: Set if the snapshot is a single tensor that local peers can map.
        missing: The blocks that are still downloading. Call :meth:`arrived` for each.
    """

    def __init__(
        self,
        key: str,
        make: Callable[[], tuple[SnapshotManifest, TensorBytes, SharedFile | None]],
        handle: SharedTensorHandle | None = None,
        missing: set[int] | None = None,
    ) -> None:
        self.key = key
        self.make = make
        self.handle = handle
        self.missing: set[int] = set() if missing is None else missing

        self._making = threading.Lock()
        self._manifest: SnapshotManifest | None = None
        self.flat = TensorBytes([])
        self._file: SharedFile | None = None
        self._changed = threading.Condition()
        self._failed = False
        self._served = True

    def arrived(self, block: int) -> None:
        """Mark a block as verified."""
        with self._changed:
            self.missing.discard(block)
            self._changed.notify_all()

    def fail(self) -> None:
        """Tell waiting readers that no more blocks will arrive."""
        with self._changed:
            self._failed = True
            self._changed.notify_all()

    def wait(self, block: int, seconds: float) -> bool:
        """Wait for a block. Return False on timeout or failure."""
        with self._changed:
            self._changed.wait_for(lambda: self._failed or block not in self.missing, seconds)
            return block not in self.missing

    def drop(self) -> None:
        """Stop serving it. Transfers in progress finish."""
        # Avoid the build lock, so that the publisher never waits for a reader.
        with self._changed:
            self._served = False
            file, self._file = self._file, None
        if file is not None:
            file.remove()

    def prepare(self) -> SnapshotManifest:
        """Build the snapshot if necessary, and return its manifest. ``flat`` then has its bytes."""
        with self._making:
            if self._manifest is None:
                self._manifest, self.flat, file = self.make()
                with self._changed:
                    if self._served:
                        self._file, file = file, None
                if file is not None:
                    file.remove()
            return self._manifest


class SnapshotStore:
    """Snapshots by key. Published and relayed snapshots are evicted separately."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._snapshots: dict[str, Snapshot] = {}
        self._own: deque[str] = deque()
        self._relayed: deque[str] = deque()
        self._gone: dict[str, MissingSnapshot] = {}
        self._making: set[str] = set()
        self._closed = False

    def find_latest(self, prefix: str = "") -> str | None:
        """Return the newest published key that begins with ``prefix`` and is still served."""
        with self._changed:
            return next((key for key in reversed(self._own) if key.startswith(prefix)), None)

    def put(self, snapshot: Snapshot, *, own: bool, keep: int) -> None:
        """Add a snapshot, and evict all but the last ``keep`` of its kind."""
        if keep < 1:
            raise UsageError(f"keep must be at least 1, got {keep}.")
        with self._changed:
            if snapshot.key in self._snapshots:
                raise UsageError(
                    f"Snapshot {snapshot.key!r} is already being served. Use a new key or withdraw "
                    "it first."
                )
            if self._closed:
                raise UsageError(f"Cannot publish {snapshot.key!r}: the server is closed.")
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

    def remove(self, key: str, why: MissingSnapshot = MissingSnapshot.SUPERSEDED) -> None:
        """Remove ``key``, if present, and record the reason for clients."""
        with self._changed:
            snapshot = self._forget(key, why) if key in self._snapshots else None
            if snapshot is None and why is MissingSnapshot.FAILED:
                self._remember(key, why)
            self._changed.notify_all()
        if snapshot is not None:
            snapshot.drop()

    def expect(self, key: str) -> None:
        """Forget an earlier removal, so that clients wait for ``key`` again."""
        with self._changed:
            self._gone.pop(key, None)

    @contextmanager
    def preparing(self, key: str) -> Iterator[None]:
        """Make clients wait without a timeout while ``key`` is being copied."""
        with self._changed:
            self._making.add(key)
        try:
            yield
        finally:
            with self._changed:
                self._making.discard(key)
                self._changed.notify_all()

    def serves(self, key: str) -> bool:
        with self._changed:
            return key in self._snapshots

    def find(self, key: str, seconds: float) -> Snapshot | MissingSnapshot:
        """Wait for a snapshot, unless it is known to be gone."""

        def is_known() -> bool:
            return self._closed or key in self._snapshots or key in self._gone

        with self._changed:
            self._changed.wait_for(is_known, seconds)
            self._changed.wait_for(lambda: is_known() or key not in self._making)
            return self._snapshots.get(key) or self._gone.get(key, MissingSnapshot.UNKNOWN)

    def close(self) -> None:
        """Remove all snapshots and wake waiting clients."""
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
