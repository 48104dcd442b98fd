"""Keep a large checkpoint from disturbing training.

Its memory is faulted in early, or replaced by a file when memory is short, and its CPU use is limited.
"""

from __future__ import annotations

import logging
import mmap
import os
import tempfile
import threading
import time
import weakref
from collections import defaultdict
from collections.abc import Hashable, Iterable
from contextlib import suppress
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from shoal._support.limits import available_memory_bytes
from shoal._support.staged_pages import track_staged_pages
from shoal._support.trees import read_bytes
from shoal.distributed.transfer.serialization import copy_tensor_to_host

_log = logging.getLogger(__name__)
LARGE_TENSOR_BYTES = 2**18
LARGE_STATE_BYTES = 2**26
"""A smaller state is copied and written at once."""
CPU_SHARE = 0.25
_MIN_WORK_SECONDS = 0.005
MEMORY_SHARE = 0.5
"""A copy that would take more of the available memory goes to a file."""


class CpuThrottle:
    """Limits one new thread to ``CPU_SHARE`` of a core, unless the process trains on a GPU.

    A lower priority would not do: it cannot be raised again, and the thread may hold the GIL.

    Args:
        spent_seconds: Earlier work that the first pause makes up for.

    Attributes:
        lifted: Set this to end the limit, before waiting for the thread.
    """

    def __init__(self, spent_seconds: float = 0.0) -> None:
        self.lifted = threading.Event()
        self._counted_seconds = -spent_seconds

    def pause(self) -> None:
        """Sleep in proportion to the thread's CPU time since the last pause."""
        if self.lifted.is_set():
            return
        seconds = time.thread_time() - self._counted_seconds
        if seconds >= _MIN_WORK_SECONDS and not torch.cuda.is_initialized():
            self._counted_seconds += seconds
            self.lifted.wait(seconds * (1 / CPU_SHARE - 1))


class StagingBuffers:
    """Host memory for one copy of ``tensors``, which a thread allocates and touches.

    Page faults cost several times as much as the copy itself. Each buffer is its own mapping, so it
    returns to the operating system when its tensor is freed.
    """

    def __init__(self, tensors: Iterable[Tensor] = ()) -> None:
        sizes = _list_sizes(tensors)
        self._free: defaultdict[int, list[mmap.mmap]] = defaultdict(list)
        self._copies: dict[Hashable, Tensor] = {}
        self._throttle = CpuThrottle()
        self._thread: threading.Thread | None = None
        if sum(sizes.values()) >= LARGE_STATE_BYTES:
            self._thread = threading.Thread(
                target=self._allocate, args=(sizes.values(),), name="shoal-staging", daemon=True
            )
            self._thread.start()

    @property
    def is_ready(self) -> bool:
        return self._thread is None or not self._thread.is_alive()

    def copy(self, tensor: Tensor) -> Tensor:
        """Return a contiguous host copy, in a buffer if one fits. Large tied tensors share one copy."""
        if not _is_large(tensor):
            return copy_tensor_to_host(tensor)
        if self._thread is not None:
            self._throttle.lifted.set()
            self._thread.join()
        if (key := _identify(tensor)) not in self._copies:
            if free := self._free[tensor.nbytes]:
                flat = torch.frombuffer(free.pop(), dtype=tensor.dtype)
                self._copies[key] = flat.view(tensor.shape).copy_(tensor)
            else:
                self._copies[key] = copy_tensor_to_host(tensor)
        return self._copies[key]

    def _allocate(self, sizes: Iterable[int]) -> None:
        with suppress(OSError):  # copy() allocates whatever is missing.
            for size in sizes:
                buffer = mmap.mmap(-1, size, access=mmap.ACCESS_COPY)
                with suppress(AttributeError, OSError):  # Not every kernel has huge pages.
                    buffer.madvise(mmap.MADV_HUGEPAGE)
                # NumPy releases the GIL and, unlike torch, starts no threads.
                pages = np.frombuffer(buffer, np.uint8)[:: mmap.PAGESIZE]
                for start in range(0, len(pages), 2048):
                    pages[start : start + 2048] = 0
                    self._throttle.pause()
                self._free[size].append(buffer)


class StagingFile:
    """An unnamed file for one copy of tensors. The kernel can write its pages out and reuse them.

    Filling it blocks training longer than a copy to memory does.
    """

    is_ready = True

    def __init__(self, directory: Path, length_bytes: int) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=directory) as file:
            file.truncate(length_bytes)
            self._memory = mmap.mmap(file.fileno(), length_bytes)
            self._descriptor = os.dup(file.fileno())
        weakref.finalize(self, os.close, self._descriptor)
        track_staged_pages(self._memory)
        self._used_bytes = 0
        self._copies: dict[Hashable, Tensor] = {}

    def copy(self, tensor: Tensor) -> Tensor:
        """Return a contiguous host copy, in the file if it has room. Large tied tensors share one copy."""
        if not _is_large(tensor):
            return copy_tensor_to_host(tensor)
        if (key := _identify(tensor)) not in self._copies:
            try:
                self._copies[key] = self._append(tensor)
            except OSError:
                self._copies[key] = copy_tensor_to_host(tensor)
        return self._copies[key]

    def _append(self, tensor: Tensor) -> Tensor:
        start = self._used_bytes
        stop = start + tensor.nbytes
        if stop > len(self._memory):
            raise OSError("The state has grown.")
        # On a full disk, write() raises an error where the mapping would raise SIGBUS.
        rest = read_bytes(tensor.cpu().resolve_neg())
        while rest:
            rest = rest[os.pwrite(self._descriptor, rest, stop - len(rest)) :]
        self._used_bytes = _round_to_pages(stop)
        flat = torch.frombuffer(
            self._memory, dtype=tensor.dtype, count=tensor.numel(), offset=start
        )
        return flat.view(tensor.shape)


def open_staging_file(
    tensors: Iterable[Tensor], directory: Path | None, *, is_required: bool = False
) -> StagingFile | None:
    """Return a file in ``directory`` for a copy of ``tensors``, if memory is short and it can be made.

    Args:
        is_required: whether a large state gets one however much memory is available.
    """
    length_bytes = sum(map(_round_to_pages, _list_sizes(tensors).values()))
    if directory is None or length_bytes < LARGE_STATE_BYTES:
        return None
    if not is_required and length_bytes <= MEMORY_SHARE * available_memory_bytes():
        return None
    try:
        return StagingFile(directory, length_bytes)
    except OSError as error:
        _log.warning("Memory is short, but the state cannot be staged in a file: %s", error)
        return None


def _list_sizes(tensors: Iterable[Tensor]) -> dict[Hashable, int]:
    return {_identify(t): t.nbytes for t in tensors if _is_large(t)}


def _round_to_pages(length_bytes: int) -> int:
    return length_bytes + -length_bytes % mmap.PAGESIZE


def _is_large(tensor: Tensor) -> bool:
    is_plain = type(tensor) is Tensor and tensor.layout == torch.strided and not tensor.is_quantized
    return is_plain and tensor.nbytes >= LARGE_TENSOR_BYTES


def _identify(tensor: Tensor) -> Hashable:
    return tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()
