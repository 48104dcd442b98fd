"""A snapshot's bytes in shared memory, for workers of the same host.

The publisher writes them into a file of ``/dev/shm`` with a name nobody can guess and mode 0600, and
removes it when the snapshot is no longer served; if it was killed, others do (:mod:`.leftovers`). Readers that
have a file open keep its bytes.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
import weakref
from pathlib import Path

from shoal.transfer.leftovers import FOLDER, PREFIX, new_name
from shoal.transfer.wire import Flat, Place

MODE = 0o600
_SPARE_BYTES = 2**31


class SharedFile:
    """One snapshot's bytes in shared memory, until it is removed or this process exits.

    Args:
        flat: the bytes.
        token: the run's token.

    Raises:
        OSError: there is no shared memory here, or not enough.
    """

    def __init__(self, flat: Flat, token: str):
        self.place = Place(boot=boot_identity(), name=new_name(token))
        check_room(flat.length_bytes)
        path = FOLDER / self.place.name
        descriptor = os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY | os.O_CLOEXEC, MODE)
        # Called once: at remove(), when this object is gone, or when the interpreter ends.
        self._finalizer = weakref.finalize(self, remove, path, os.getpid())
        try:
            # Written, not mapped: where memory is short this is an error and no SIGBUS.
            for piece in flat.pieces(0, flat.length_bytes):
                while piece:
                    piece = piece[os.write(descriptor, piece) :]
        except BaseException:
            self.remove()
            raise
        finally:
            os.close(descriptor)

    def remove(self) -> None:
        """Remove the file. Harmless when repeated."""
        self._finalizer()


class SharedReader:
    """Reads another process's :class:`SharedFile`; a context manager.

    Args:
        place: where the publisher says it is.
        length_bytes: how long it has to be.

    Raises:
        OSError: it is on another host, gone, not this user's, or of another length.
    """

    def __init__(self, place: Place, length_bytes: int):
        self._descriptor = opened(place.boot, place.name, length_bytes)

    def read_into(self, flat: Flat, start: int, stop: int) -> None:
        """Copy the bytes from ``start`` up to ``stop`` into the same place of ``flat``.

        Raises:
            OSError: the file ends earlier.
        """
        for piece in flat.pieces(start, stop):
            while piece:
                got = os.preadv(self._descriptor, [piece], start)
                if got <= 0:
                    raise OSError("a snapshot's shared memory was cut off")
                piece, start = piece[got:], start + got

    def __enter__(self) -> SharedReader:
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self._descriptor)


def opened(boot: str, name: str, length_bytes: int) -> int:
    """Open a file of shared memory that another process has announced, for reading.

    Args:
        boot: identity of the kernel that it lies under.
        name: of the file.
        length_bytes: how long it has to be.

    Returns:
        Its descriptor.

    Raises:
        OSError: it is on another host, gone, not this user's, or of another length.
    """
    if boot != boot_identity() or not name.startswith(PREFIX):
        raise OSError("the snapshot's shared memory is that of another host")
    if "/" in name or "\0" in name:
        raise OSError(f"{name!r} is no name of shared memory")
    flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC | os.O_NONBLOCK
    descriptor = os.open(FOLDER / name, flags)
    about = os.fstat(descriptor)
    is_owned = stat.S_ISREG(about.st_mode) and about.st_uid == os.geteuid()
    if not is_owned or about.st_size != length_bytes:
        os.close(descriptor)
        raise OSError(f"{name} is not what its publisher announced")
    return descriptor


def check_room(length_bytes: int) -> None:
    """Make sure that a new file leaves room for others: 2 GiB, or half of a smaller memory.

    A DataLoader's workers hand their batches over there, and die where it is full. A container has 64 MB of it.

    Raises:
        OSError: it does not, or there is no shared memory.
    """
    there = os.statvfs(FOLDER)
    spare = min(_SPARE_BYTES, there.f_blocks * there.f_frsize // 2)
    is_limited = there.f_blocks > 0
    if is_limited and there.f_bavail * there.f_frsize - length_bytes < spare:
        raise OSError(errno.ENOSPC, f"{length_bytes} bytes more would leave too little to others")


def boot_identity() -> str:
    """Identity of this machine's running kernel, ``""`` where it has none."""
    with contextlib.suppress(OSError):
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return ""


def remove(path: Path, owner: int) -> None:
    """Remove a file of this process."""
    # A forked child inherits the finalizer, not the file.
    if os.getpid() == owner:
        with contextlib.suppress(OSError):
            os.unlink(path)
