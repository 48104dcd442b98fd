"""Weights that the workers of a host read where their publisher wrote them: one copy for all of them.

The publisher keeps a few files in ``/dev/shm``, named and removed as those of :mod:`.shared`, and writes one
copy after the other into them: fresh memory costs several times what the copying does. Whoever reads a file
holds a shared lock on it (``flock``). The publisher writes under an exclusive one, which it gets only while
nobody reads. The kernel drops the locks of a process that dies.

A file begins with the edition that it holds: random, and zero while one is being written. A reader knows from
the publisher which edition it wants and takes no other, neither a torn one nor a later one.

There are no checksums: it is the memory of one machine, like that in which the weights are trained.
"""

from __future__ import annotations

import fcntl
import logging
import mmap
import os
import secrets
import threading
import weakref
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from math import prod
from typing import Any

import numpy as np
import torch
from torch import Tensor

from shoal.transfer.leftovers import FOLDER, new_name
from shoal.transfer.serialization import DTYPES
from shoal.transfer.shared import MODE, boot_identity, check_room, opened, remove

_log = logging.getLogger(__name__)

LENT_FROM_BYTES = 2**20
"""Smaller tensors come as quickly over the loopback."""

_HEAD_BYTES = mmap.PAGESIZE
_EDITION_BYTES = 16
# One is read until the next one is there, and a leader's momentum may go with its weights.
_FILES = 4
_IDLE_TURNS = 16


@dataclass(frozen=True, kw_only=True)
class Lent:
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
    edition: str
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
    def from_json(document: Any) -> Lent:
        """The inverse.

        Raises:
            ValueError, KeyError, TypeError: it is malformed.
        """
        found = Lent(**document)
        texts = (found.boot, found.name, found.edition)
        if not all(type(text) is str for text in texts) or found.dtype not in DTYPES:
            raise ValueError("lent memory")
        if not all(type(size) is int and size >= 0 for size in found.shape):
            raise ValueError("sizes of lent memory")
        return found


class Lender:
    """The files of one process.

    Args:
        token: the run's.
    """

    def __init__(self, token: str) -> None:
        self._token = token
        self._files: list[_File] = []
        self._lock = threading.Lock()
        self._is_told = False

    def lend(self, tensor: Tensor) -> tuple[Lent, Tensor] | None:
        """Write a copy for others to read; it stays until nobody holds a tensor over it.

        Returns:
            Where it is, and such a tensor; None if there is no shared memory, or not enough.
        """
        with self._lock:
            try:
                file = self._free(_HEAD_BYTES + tensor.numel() * tensor.element_size())
                lent = file.write(tensor)
                return lent, borrow(lent)
            except OSError as error:
                level = logging.DEBUG if self._is_told else logging.WARNING
                _log.log(level, "shared memory is not used for weights (%s)", error)
                self._is_told = True
                return None

    def turn(self) -> None:
        """A round is over: give back what has been of no use for many of them."""
        with self._lock:
            for file in self._files:
                file.idle_turns += 1
            self._keep([file for file in self._files if file.idle_turns <= _IDLE_TURNS])

    def close(self) -> None:
        """Remove the files; who reads one goes on."""
        with self._lock:
            self._keep([])

    def _free(self, length_bytes: int) -> _File:
        """A file of this length that nobody reads, locked."""
        for file in self._files:
            if file.length_bytes == length_bytes and file.lock():
                return file
        self._keep(self._files[-(_FILES - 1) :])
        file = _File(new_name(self._token), length_bytes)
        self._files.append(file)
        file.lock()
        return file

    def _keep(self, files: list[_File]) -> None:
        for file in self._files:
            if file not in files:
                file.close()
        self._files = files


class _File:
    """One file, mapped by its owner."""

    def __init__(self, name: str, length_bytes: int) -> None:
        self.name, self.length_bytes = name, length_bytes
        self.idle_turns = 0
        check_room(length_bytes)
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

    def write(self, tensor: Tensor) -> Lent:
        """Copy a tensor into the locked file, and unlock it."""
        self.idle_turns = 0
        try:
            self._memory[:_EDITION_BYTES] = bytes(_EDITION_BYTES)
            into = torch.from_numpy(np.frombuffer(self._memory, np.uint8, offset=_HEAD_BYTES))
            with torch.no_grad():
                into.view(tensor.dtype).view(tensor.shape).copy_(tensor)
            edition = secrets.token_bytes(_EDITION_BYTES)
            self._memory[:_EDITION_BYTES] = edition
        finally:
            fcntl.flock(self._descriptor, fcntl.LOCK_UN)
        return Lent(
            boot=boot_identity(),
            name=self.name,
            edition=edition.hex(),
            dtype=str(tensor.dtype).removeprefix("torch."),
            shape=tuple(tensor.shape),
        )

    def close(self) -> None:
        """Remove the file."""
        self._finalizer()
        os.close(self._descriptor)


def borrow(lent: Lent) -> Tensor:
    """A tensor over the memory of whoever lends it, of this process or another.

    It stays as it is for as long as this tensor, or a view of it, lives. Write nothing into it: the lender and
    others would not see it, but this process.

    Raises:
        OSError: it is on another host, gone, not this user's, or holds something else by now.
    """
    length = _HEAD_BYTES + lent.length_bytes
    descriptor = opened(lent.boot, lent.name, length)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        if os.pread(descriptor, _EDITION_BYTES, 0).hex() != lent.edition:
            raise OSError(f"{lent.name} holds other weights by now")
        # Private, so that torch may take it for writable; no page of it is copied unless somebody writes.
        memory = mmap.mmap(
            descriptor, length, flags=mmap.MAP_PRIVATE, prot=mmap.PROT_READ | mmap.PROT_WRITE
        )
    except BaseException:
        os.close(descriptor)
        raise
    array = np.frombuffer(memory, np.uint8, offset=_HEAD_BYTES)
    weakref.finalize(array, _let_go, descriptor, os.getpid()).atexit = False
    return torch.from_numpy(array).view(DTYPES[lent.dtype]).view(tuple(lent.shape))


def _let_go(descriptor: int, owner: int) -> None:
    # Forked children have the same lock: it would outlive this reader until they end, were it only closed.
    # They themselves are not to drop it.
    if os.getpid() == owner:
        fcntl.flock(descriptor, fcntl.LOCK_UN)
        os.close(descriptor)
