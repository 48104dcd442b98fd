"""A snapshot's bytes in shared memory, for workers of the same host.

The publisher writes them into a file of ``/dev/shm`` with a name nobody can guess and mode 0600, and
removes it when the snapshot is no longer served; if it was killed, others do (:mod:`.leftovers`). Readers that
have a file open keep its bytes.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import logging
import mmap
import os
import secrets
import stat
import threading
import weakref
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from math import prod
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from shoal.transfer.leftovers import FOLDER, PREFIX, new_name
from shoal.transfer.serialization import DTYPES, SharedLocation, TensorBytes

MODE = 0o600
_SPARE_BYTES = 2**31
_log = logging.getLogger(__name__)
# Smaller tensors transfer as fast over loopback.
MIN_SHARED_BYTES = 2**20
_HEAD_BYTES = mmap.PAGESIZE
_GENERATION_BYTES = 16
# One is read until the next one is there, and a leader's momentum may go with its weights.
_MAX_FILES = 4
_MAX_IDLE_ROUNDS = 16


class SharedFile:
    """One snapshot's bytes in shared memory, until it is removed or this process exits.

    Args:
        flat: the bytes.
        token: the run's token.

    Raises:
        OSError: there is no shared memory here, or not enough.
    """

    def __init__(self, flat: TensorBytes, token: str):
        self.location = SharedLocation(boot=boot_identity(), name=new_name(token))
        check_free_space(flat.length_bytes)
        path = FOLDER / self.location.name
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

    def __init__(self, location: SharedLocation, length_bytes: int):
        self._descriptor = open_shared_file(location.boot, location.name, length_bytes)

    def read_into(self, flat: TensorBytes, start: int, stop: int) -> None:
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


def open_shared_file(boot: str, name: str, length_bytes: int) -> int:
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
    info = os.fstat(descriptor)
    is_owned = stat.S_ISREG(info.st_mode) and info.st_uid == os.geteuid()
    if not is_owned or info.st_size != length_bytes:
        os.close(descriptor)
        raise OSError(f"{name} is not what its publisher announced")
    return descriptor


def check_free_space(length_bytes: int) -> None:
    """Make sure that a new file leaves room for others: 2 GiB, or half of a smaller memory.

    A DataLoader's workers hand their batches over there, and die where it is full. A container has 64 MB of it.

    Raises:
        OSError: it does not, or there is no shared memory.
    """
    usage = os.statvfs(FOLDER)
    spare = min(_SPARE_BYTES, usage.f_blocks * usage.f_frsize // 2)
    is_limited = usage.f_blocks > 0
    if is_limited and usage.f_bavail * usage.f_frsize - length_bytes < spare:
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


@dataclass(frozen=True, kw_only=True)
class SharedTensorHandle:
    """Where a tensor lies.

    Args:
        boot: identity of the machine's running kernel.
        name: of the file.
        edition: what the file holds as long as it is this tensor.
        dtype: of the tensor, without ``torch.``.
        shape: its sizes.
    """

    boot: str
    name: str
    generation: str
    dtype: str
    shape: Sequence[int]

    @property
    def length_bytes(self) -> int:
        """Of the tensor."""
        return prod(self.shape) * DTYPES[self.dtype].itemsize

    def to_json(self) -> dict[str, Any]:
        """What travels."""
        return asdict(self)

    @staticmethod
    def from_json(document: Any) -> SharedTensorHandle:
        """The inverse.

        Raises:
            ValueError, KeyError, TypeError: it is malformed.
        """
        found = SharedTensorHandle(**document)
        texts = (found.boot, found.name, found.generation)
        if not all(type(text) is str for text in texts) or found.dtype not in DTYPES:
            raise ValueError("lent memory")
        if not all(type(size) is int and size >= 0 for size in found.shape):
            raise ValueError("sizes of lent memory")
        return found


class SharedTensorPool:
    """The files of one process.

    Args:
        token: the run's.
    """

    def __init__(self, token: str) -> None:
        self._token = token
        self._files: list[_PoolFile] = []
        self._lock = threading.Lock()
        self._warned = False

    def lend(self, tensor: Tensor) -> tuple[SharedTensorHandle, Tensor] | None:
        """Write a copy for others to read; it stays until nobody holds a tensor over it.

        Returns:
            Where it is, and such a tensor; None if there is no shared memory, or not enough.
        """
        with self._lock:
            try:
                file = self._free(_HEAD_BYTES + tensor.numel() * tensor.element_size())
                handle = file.write(tensor)
                return handle, map_shared_tensor(handle)
            except OSError as error:
                level = logging.DEBUG if self._warned else logging.WARNING
                _log.log(level, "shared memory is not used for weights (%s)", error)
                self._warned = True
                return None

    def turn(self) -> None:
        """A round is over: give back what has been of no use for many of them."""
        with self._lock:
            for file in self._files:
                file.idle_rounds += 1
            self._keep([file for file in self._files if file.idle_rounds <= _MAX_IDLE_ROUNDS])

    def close(self) -> None:
        """Remove the files; who reads one goes on."""
        with self._lock:
            self._keep([])

    def _free(self, length_bytes: int) -> _PoolFile:
        """A file of this length that nobody reads, locked."""
        for file in self._files:
            if file.length_bytes == length_bytes and file.lock():
                return file
        self._keep(self._files[-(_MAX_FILES - 1) :])
        file = _PoolFile(new_name(self._token), length_bytes)
        self._files.append(file)
        file.lock()
        return file

    def _keep(self, files: list[_PoolFile]) -> None:
        for file in self._files:
            if file not in files:
                file.close()
        self._files = files


class _PoolFile:
    """One file, mapped by its owner."""

    def __init__(self, name: str, length_bytes: int) -> None:
        self.name, self.length_bytes = name, length_bytes
        self.idle_rounds = 0
        check_free_space(length_bytes)
        path = FOLDER / name
        flags = os.O_CREAT | os.O_EXCL | os.O_RDWR | os.O_CLOEXEC
        self._descriptor = os.open(path, flags, MODE)
        # Called once: at close(), when this object is gone, or when the interpreter ends.
        self._finalizer = weakref.finalize(self, remove, path, os.getpid())
        try:
            # Where memory is short this is an error here, and no SIGBUS later.
            os.posix_fallocate(self._descriptor, 0, length_bytes)
            self._memory = mmap.mmap(self._descriptor, length_bytes)
        except BaseException:
            self.close()
            raise

    def lock(self) -> bool:
        """Lock it against readers; False if there are some."""
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True

    def write(self, tensor: Tensor) -> SharedTensorHandle:
        """Copy a tensor into the locked file, and unlock it."""
        self.idle_rounds = 0
        try:
            self._memory[:_GENERATION_BYTES] = bytes(_GENERATION_BYTES)
            into = torch.from_numpy(np.frombuffer(self._memory, np.uint8, offset=_HEAD_BYTES))
            with torch.no_grad():
                into.view(tensor.dtype).view(tensor.shape).copy_(tensor)
            generation = secrets.token_bytes(_GENERATION_BYTES)
            self._memory[:_GENERATION_BYTES] = generation
        finally:
            fcntl.flock(self._descriptor, fcntl.LOCK_UN)
        return SharedTensorHandle(
            boot=boot_identity(),
            name=self.name,
            generation=generation.hex(),
            dtype=str(tensor.dtype).removeprefix("torch."),
            shape=tuple(tensor.shape),
        )

    def close(self) -> None:
        """Remove the file."""
        self._finalizer()
        os.close(self._descriptor)


def map_shared_tensor(handle: SharedTensorHandle) -> Tensor:
    """A tensor over the memory of whoever lends it, of this process or another.

    It stays as it is for as long as this tensor, or a view of it, lives. Write nothing into it: the lender and
    others would not see it, but this process.

    Raises:
        OSError: it is on another host, gone, not this user's, or holds something else by now.
    """
    length = _HEAD_BYTES + handle.length_bytes
    descriptor = open_shared_file(handle.boot, handle.name, length)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        if os.pread(descriptor, _GENERATION_BYTES, 0).hex() != handle.generation:
            raise OSError(f"{handle.name} holds other weights by now")
        # Private, so that torch may take it for writable; no page of it is copied unless somebody writes.
        memory = mmap.mmap(
            descriptor, length, flags=mmap.MAP_PRIVATE, prot=mmap.PROT_READ | mmap.PROT_WRITE
        )
    except BaseException:
        os.close(descriptor)
        raise
    array = np.frombuffer(memory, np.uint8, offset=_HEAD_BYTES)
    weakref.finalize(array, _unlock, descriptor, os.getpid()).atexit = False
    return torch.from_numpy(array).view(DTYPES[handle.dtype]).view(tuple(handle.shape))


def _unlock(descriptor: int, owner: int) -> None:
    # Forked children have the same lock: it would outlive this reader until they end, were it only closed.
    # They themselves are not to drop it.
    if os.getpid() == owner:
        fcntl.flock(descriptor, fcntl.LOCK_UN)
        os.close(descriptor)
