"""Advisory file locks, which the kernel releases when their holder dies.

Some NFS and Lustre mounts have none. ``filelock`` has neither shared locks nor locks on an open file.
"""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any

File = int | IO[Any]


def acquire_lock(file: File, *, shared: bool = False, required: bool = True) -> None:
    """Wait for the lock of an open file.

    Raises:
        OSError: There are no locks, and one is ``required``. Otherwise the caller goes on without.
    """
    try:
        fcntl = _import_fcntl()
        fcntl.flock(file, fcntl.LOCK_SH if shared else fcntl.LOCK_EX)
    except OSError:
        if required:
            raise


def try_lock(file: File, *, shared: bool = False) -> bool:
    """Take the lock of an open file, or return False if another holder is in the way.

    Raises:
        OSError: There are no locks, so nobody can tell.
    """
    fcntl = _import_fcntl()
    try:
        fcntl.flock(file, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def release_lock(file: File) -> None:
    """Release it for all processes that share the descriptor. Closing it would leave the lock to forks."""
    fcntl = _import_fcntl()
    fcntl.flock(file, fcntl.LOCK_UN)


@contextlib.contextmanager
def holding_lock(path: Path, *, required: bool = True) -> Iterator[None]:
    """Take turns with other processes through the file at ``path``, which is created if it is missing."""
    with path.open("a") as file:
        acquire_lock(file, required=required)
        yield


def _import_fcntl() -> Any:
    try:
        import fcntl
    except ImportError:  # Windows
        raise OSError(errno.ENOLCK, "File locks are not supported on this platform") from None
    return fcntl
