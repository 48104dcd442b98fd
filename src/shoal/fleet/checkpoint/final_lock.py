"""Let the other workers stand in for one that is killed while it writes the results of a run.

The writer creates and locks a file before the final barrier, and removes it once the results exist. After the
barrier, the workers that see the file wait for its lock. If the file is still there then, its writer has died.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

# Without file locks, nobody stands in.
_NO_LOCKS = (ImportError, OSError)


class FinalWriteLock:
    """The lock in a directory of checkpoints."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / ".final.lock"
        self._file: BinaryIO | None = None

    def acquire(self) -> None:
        """Announce the write. This does not wait, because the holder may be waiting for this worker."""
        if self._file is None:
            with suppress(*_NO_LOCKS):
                self._path.parent.mkdir(parents=True, exist_ok=True)
                self._file = _open_locked(self._path, "ab", waits=False)

    def release(self) -> None:
        """Say that the write has ended, or is another worker's task after all."""
        if self._file is not None:
            with suppress(OSError):
                self._path.unlink()
            self._file.close()
            self._file = None

    @contextmanager
    def awaiting_writer(self) -> Iterator[bool]:
        """Wait for the writer, and yield whether it has died. This worker is then the next one."""
        is_abandoned = False
        with suppress(*_NO_LOCKS):
            os.listdir(self._path.parent)  # makes NFS revalidate its cache
            self._file = _open_locked(self._path, "r+b", waits=True)
            is_abandoned = self._path.name in os.listdir(self._path.parent)
        try:
            yield is_abandoned
        finally:
            self.release()


def _open_locked(path: Path, mode: str, *, waits: bool) -> BinaryIO:
    import fcntl

    file: BinaryIO = path.open(mode)  # pyright: ignore[reportAssignmentType]
    try:
        # Unlike flock, this does not pass to a DataLoader's forked processes, which can outlive the worker.
        fcntl.lockf(file, fcntl.LOCK_EX | (0 if waits else fcntl.LOCK_NB))
    except BaseException:
        file.close()
        raise
    return file
