"""Transfers through ``/dev/shm`` between workers on one host.

Files have unguessable names and mode 0600. Their publisher removes them, or :mod:`.leftovers` does
if it is killed. There are two modes:

* :class:`SharedFile` is written once. Readers copy it and verify the checksums.
* :class:`SharedTensorPool` reuses its files, because fresh pages cost several times as much as the
  copy. Readers map them without copying or checksums. They hold a shared ``flock``, and the writer
  needs an exclusive one. Each file starts with a random generation id that is zero during a write,
  so readers reject torn or newer contents.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import mmap
import os
import secrets
import stat
import threading
import weakref
from collections.abc import Sequence
from dataclasses import dataclass
from math import prod
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from shoal._support.locks import release_lock, try_lock
from shoal.distributed.transfer.leftovers import FOLDER, PREFIX, new_name
from shoal.distributed.transfer.serialization import DTYPES, SharedLocation, TensorBytes

MODE = 0o600
_SPARE_BYTES = 2**31
_log = logging.getLogger(__name__)
# Smaller tensors transfer as fast over loopback.
MIN_SHARED_BYTES = 2**20
_HEAD_BYTES = mmap.PAGESIZE
_GENERATION_BYTES = 16
# Double buffering for a leader's weights and momentum.
_MAX_FILES = 4
_MAX_IDLE_ROUNDS = 16


class SharedFile:
    """A shared-memory copy of a snapshot. Creating it raises OSError if there is no space."""

    def __init__(self, flat: TensorBytes, token: str):
        self.location = SharedLocation(boot=boot_identity(), name=new_name(token))
        check_free_space(flat.length_bytes)
        path = FOLDER / self.location.name
        descriptor = os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY | os.O_CLOEXEC, MODE)
        # Runs once: on remove(), garbage collection or exit.
        self._finalizer = weakref.finalize(self, remove, path, os.getpid())
        try:
            # When memory runs out, write() raises an error where a mapping would raise SIGBUS.
            for piece in flat.pieces(0, flat.length_bytes):
                while piece:
                    piece = piece[os.write(descriptor, piece) :]
        except BaseException:
            self.remove()
            raise
        finally:
            os.close(descriptor)

    def remove(self) -> None:
        """Remove the file. Idempotent."""
        self._finalizer()


class SharedReader:
    """Reads a :class:`SharedFile`. Failures raise OSError."""

    def __init__(self, location: SharedLocation, length_bytes: int):
        self._descriptor = open_shared_file(location.boot, location.name, length_bytes)

    def read_into(self, flat: TensorBytes, start: int, stop: int) -> None:
        """Copy a byte range into the same range of ``flat``."""
        for piece in flat.pieces(start, stop):
            while piece:
                got = os.preadv(self._descriptor, [piece], start)
                if got <= 0:
                    raise OSError("The shared-memory file is truncated.")
                piece, start = piece[got:], start + got

    def close(self) -> None:
        os.close(self._descriptor)


def open_shared_file(boot: str, name: str, length_bytes: int) -> int:
    """Open a peer's file for reading. Raise OSError unless its host, owner and size match."""
    if boot != boot_identity() or not name.startswith(PREFIX):
        raise OSError("The shared-memory file is on another host.")
    if "/" in name or "\0" in name:
        raise OSError(f"Invalid shared-memory file name {name!r}.")
    flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC | os.O_NONBLOCK
    descriptor = os.open(FOLDER / name, flags)
    info = os.fstat(descriptor)
    is_owned = stat.S_ISREG(info.st_mode) and info.st_uid == os.geteuid()
    if not is_owned or info.st_size != length_bytes:
        os.close(descriptor)
        raise OSError(f"{name} has an unexpected type, owner or size.")
    return descriptor


def check_free_space(length_bytes: int) -> None:
    """Raise OSError unless a new file leaves 2 GiB free, or half of a smaller ``/dev/shm``.

    DataLoader workers crash when it is full, and containers have only 64 MB by default.
    """
    if not FOLDER.is_dir():
        raise FileNotFoundError(f"{FOLDER} does not exist")
    usage = os.statvfs(FOLDER)
    spare = min(_SPARE_BYTES, usage.f_blocks * usage.f_frsize // 2)
    is_limited = usage.f_blocks > 0
    if is_limited and usage.f_bavail * usage.f_frsize - length_bytes < spare:
        raise OSError(errno.ENOSPC, f"allocating {length_bytes} bytes would leave too little free")


def boot_identity() -> str:
    """Return the kernel's boot id, or "" if it has none."""
    with contextlib.suppress(OSError):
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return ""


def remove(path: Path, owner: int) -> None:
    """Remove a file if this process owns it."""
    # A forked child inherits the finalizer, not the file.
    if os.getpid() == owner:
        with contextlib.suppress(OSError):
            os.unlink(path)


@dataclass(frozen=True, kw_only=True)
class SharedTensorHandle:
    """Identifies one generation of a file in a :class:`SharedTensorPool`."""

    boot: str
    name: str
    generation: str
    dtype: str
    shape: Sequence[int]

    @property
    def length_bytes(self) -> int:
        return prod(self.shape) * DTYPES[self.dtype].itemsize

    @staticmethod
    def from_json(document: Any) -> SharedTensorHandle:
        """Parse a handle. Malformed input raises ValueError, KeyError or TypeError."""
        found = SharedTensorHandle(**document)
        texts = (found.boot, found.name, found.generation)
        if not all(type(text) is str for text in texts) or found.dtype not in DTYPES:
            raise ValueError("Malformed shared tensor handle.")
        if not all(type(size) is int and size >= 0 for size in found.shape):
            raise ValueError("Malformed shared tensor shape.")
        return found


class SharedTensorPool:
    """Reusable shared-memory files that peers map without copying."""

    def __init__(self, token: str) -> None:
        self._token = token
        self._files: list[_PoolFile] = []
        self._lock = threading.Lock()

    def share(self, tensor: Tensor) -> tuple[SharedTensorHandle, Tensor] | None:
        """Copy a tensor into the pool. Return its handle and a mapping, or None without space.

        The copy is not overwritten while any mapping of it is alive.
        """
        with self._lock:
            try:
                file = self._free(_HEAD_BYTES + tensor.numel() * tensor.element_size())
                handle = file.write(tensor)
                return handle, map_shared_tensor(handle)
            except OSError as error:
                _log.warning(
                    "Shared memory is unavailable (%s). Sending weights over the network.",
                    error,
                )
                return None

    def turn(self) -> None:
        """Count a sync round, and release files that have long been unused."""
        with self._lock:
            for file in self._files:
                file.idle_rounds += 1
            self._keep([file for file in self._files if file.idle_rounds <= _MAX_IDLE_ROUNDS])

    def close(self) -> None:
        """Remove the files. Existing mappings stay valid."""
        with self._lock:
            self._keep([])

    def _free(self, length_bytes: int) -> _PoolFile:
        """Find or create a file without readers, and lock it."""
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
    def __init__(self, name: str, length_bytes: int) -> None:
        self.name, self.length_bytes = name, length_bytes
        self.idle_rounds = 0
        check_free_space(length_bytes)
        path = FOLDER / name
        flags = os.O_CREAT | os.O_EXCL | os.O_RDWR | os.O_CLOEXEC
        self._descriptor = os.open(path, flags, MODE)
        # Runs once: on close(), garbage collection or exit.
        self._finalizer = weakref.finalize(self, remove, path, os.getpid())
        try:
            # Reserve the pages now, to get an error instead of a later SIGBUS.
            os.posix_fallocate(self._descriptor, 0, length_bytes)
            self._memory = mmap.mmap(self._descriptor, length_bytes)
        except BaseException:
            self.close()
            raise

    def lock(self) -> bool:
        """Take the exclusive lock. Return False if the file has readers."""
        return try_lock(self._descriptor)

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
            release_lock(self._descriptor)
        return SharedTensorHandle(
            boot=boot_identity(),
            name=self.name,
            generation=generation.hex(),
            dtype=str(tensor.dtype).removeprefix("torch."),
            shape=tuple(tensor.shape),
        )

    def close(self) -> None:
        self._finalizer()
        os.close(self._descriptor)


def map_shared_tensor(handle: SharedTensorHandle) -> Tensor:
    """Map a pooled tensor. It stays unchanged while the result or any view of it is alive.

    Raises:
        OSError: The file is remote, missing, owned by another user or overwritten.
    """
    length = _HEAD_BYTES + handle.length_bytes
    descriptor = open_shared_file(handle.boot, handle.name, length)
    try:
        if not try_lock(descriptor, shared=True):
            raise BlockingIOError(f"{handle.name} is being overwritten.")
        if os.pread(descriptor, _GENERATION_BYTES, 0).hex() != handle.generation:
            raise OSError(f"{handle.name} has been overwritten.")
        # torch needs writable memory. A private mapping copies a page only if it is written.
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
    # Forked children share the lock, so closing is not enough and only the owner may unlock.
    if os.getpid() == owner:
        release_lock(descriptor)
        os.close(descriptor)
