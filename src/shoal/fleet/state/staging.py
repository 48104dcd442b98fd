"""Where the copy of a large state goes, for a checkpoint, a joiner or an undo.

:class:`Staging` holds the policy. All workers of a machine may copy at once, so it counts a copy for each.

- If memory is short, the copy goes to a file, whose pages the kernel can write out and reuse.
- Otherwise a device's state goes to host memory, which training leaves unused.
- A state that is in host memory already would double there. It goes to a file for as long as the page cache
  takes it without waiting for the disk, and the rest goes to memory. The copy for an undo stays in memory,
  because it may be made several times in each step.
"""

from __future__ import annotations

import logging
import mmap
import os
import shutil
import tempfile
import threading
import time
import weakref
from collections import defaultdict
from collections.abc import Hashable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from shoal._support.limits import available_memory_bytes
from shoal._support.progress import note_progress
from shoal._support.staged_pages import track_staged_pages
from shoal._support.trees import read_bytes
from shoal._support.worker_thread import WorkerThread
from shoal.distributed.transfer.serialization import (
    build_state,
    copy_tensor_to_host,
    copy_to_host,
    split_state,
)

_log = logging.getLogger(__name__)
LARGE_TENSOR_BYTES = 2**18
LARGE_STATE_BYTES = 2**26
"""A smaller state is copied and written at once."""
CPU_SHARE = 0.25
_MIN_WORK_SECONDS = 0.005
MEMORY_SHARE = 0.5
"""Memory is short if a machine's copies would take more of what is available."""
# A write that takes this many times its CPU time has waited for the disk, even on a busy machine.
_WAITING_FACTOR = 8
_MAX_WAIT_SECONDS = 0.5
_WRITE_BYTES = 2**26


class CpuThrottle:
    """Limits one new thread to ``CPU_SHARE`` of a core, unless the process trains on a GPU.

    A lower priority would not do: it cannot be raised again, and the thread may hold the GIL.

    Args:
        spent_seconds: Earlier work that the first pause makes up for.

    Attributes:
        lifted: Set this to end the limit, before waiting for the thread.
        paused_seconds: How long the thread has slept.
    """

    def __init__(self, spent_seconds: float = 0.0) -> None:
        self.lifted = threading.Event()
        self.paused_seconds = 0.0
        self._counted_seconds = -spent_seconds

    def pause(self) -> None:
        """Sleep in proportion to the thread's CPU time since the last pause."""
        if self.lifted.is_set():
            return
        seconds = time.thread_time() - self._counted_seconds
        if seconds >= _MIN_WORK_SECONDS and not torch.cuda.is_initialized():
            self._counted_seconds += seconds
            started_at = time.monotonic()
            self.lifted.wait(seconds * (1 / CPU_SHARE - 1))
            self.paused_seconds += time.monotonic() - started_at


class StagingBuffers:
    """Host memory for one copy of ``tensors``, which a thread allocates and touches.

    Page faults cost several times as much as the copy itself. Each buffer is its own mapping, so it
    returns to the operating system when its tensor is freed.
    """

    def __init__(self, tensors: Iterable[Tensor] = ()) -> None:
        sizes = _list_sizes(tensors)
        self._free: defaultdict[int, list[mmap.mmap]] = defaultdict(list)
        self._throttle = CpuThrottle()
        self._thread: threading.Thread | None = None
        if sum(sizes.values()) >= LARGE_STATE_BYTES:
            self._thread = WorkerThread(
                target=self._allocate, args=(sizes.values(),), name="shoal-staging", daemon=True
            )
            self._thread.start()

    @property
    def is_ready(self) -> bool:
        return self._thread is None or not self._thread.is_alive()

    def copy(self, tensor: Tensor) -> Tensor:
        """Return a contiguous host copy, in a buffer if one fits."""
        if self._thread is not None:
            self._throttle.lifted.set()
            self._thread.join()
        if free := self._free[tensor.nbytes]:
            return torch.frombuffer(free.pop(), dtype=tensor.dtype).view(tensor.shape).copy_(tensor)
        return copy_tensor_to_host(tensor)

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
    """An unnamed file for one copy of tensors.

    Attributes:
        waited_seconds: About how long the latest writes have waited for the disk.
    """

    def __init__(self, directory: Path, length_bytes: int) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=directory) as file:
            file.truncate(length_bytes)
            self._memory = mmap.mmap(file.fileno(), length_bytes)
            self._descriptor = os.dup(file.fileno())
        weakref.finalize(self, os.close, self._descriptor)
        track_staged_pages(self._memory)
        self._used_bytes = 0
        self.waited_seconds = 0.0

    def copy(self, tensor: Tensor) -> Tensor:
        """Return a contiguous copy in the file, or raise ``OSError``."""
        start = self._used_bytes
        stop = start + tensor.nbytes
        if stop > len(self._memory):
            raise OSError("The state has grown.")
        # On a full disk, write() raises an error where the mapping would raise SIGBUS.
        rest = read_bytes(tensor.cpu().resolve_neg())
        while rest:
            started_at = time.monotonic()
            cpu_before = time.thread_time()
            rest = rest[os.pwrite(self._descriptor, rest[:_WRITE_BYTES], stop - len(rest)) :]
            expected_at = started_at + _WAITING_FACTOR * (time.thread_time() - cpu_before)
            self.waited_seconds = max(0.0, self.waited_seconds + time.monotonic() - expected_at)
            note_progress()
        self._used_bytes = _round_to_pages(stop)
        flat = torch.frombuffer(
            self._memory, dtype=tensor.dtype, count=tensor.numel(), offset=start
        )
        return flat.view(tensor.shape)


class Staging:
    """Room for one copy of ``tensors``: in memory, or in a file in ``directory``."""

    def __init__(
        self, tensors: Iterable[Tensor], directory: Path | None, *, is_undo: bool = False
    ) -> None:
        tensors = list(filter(_is_large, tensors))
        self._is_undo = is_undo
        self._copies: dict[Hashable, Tensor] = {}
        self._is_memory_short = False
        self._file = None if directory is None else self._open_file(tensors, directory)
        self._buffers = StagingBuffers(() if self._file else tensors)

    def _open_file(self, tensors: list[Tensor], directory: Path) -> StagingFile | None:
        length_bytes = sum(map(_round_to_pages, _list_sizes(tensors).values()))
        if length_bytes < LARGE_STATE_BYTES:
            return None
        machine_bytes = length_bytes * int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
        self._is_memory_short = machine_bytes > MEMORY_SHARE * available_memory_bytes()
        prefers_file = not self._is_undo and all(tensor.is_cpu for tensor in tensors)
        try:
            # A file that is optional leaves room for a checkpoint.
            is_preferred = prefers_file and free_disk_bytes(directory) > 2 * machine_bytes
            if self._is_memory_short or is_preferred:
                return StagingFile(directory, length_bytes)
        except OSError as error:
            if self._is_memory_short:
                _log.warning("Memory is short, but the state cannot be staged in a file: %s", error)
        return None

    @property
    def is_ready(self) -> bool:
        """Whether the memory has been allocated, so that the copy pauses training the least."""
        return self._buffers.is_ready

    def copy(self, tensor: Tensor) -> Tensor:
        """Return a contiguous host copy. Large tied tensors share one."""
        if not _is_large(tensor):
            return copy_tensor_to_host(tensor)
        if (key := _identify(tensor)) not in self._copies:
            self._copies[key] = self._copy_large(tensor)
            note_progress()
        return self._copies[key]

    def _copy_large(self, tensor: Tensor) -> Tensor:
        file = self._file
        if file and (self._is_memory_short or file.waited_seconds < _MAX_WAIT_SECONDS):
            with suppress(OSError):
                return file.copy(tensor)
        return self._buffers.copy(tensor)


def stage(
    state: Any,
    directory: Path | None,
    *,
    share_host: bool = False,
    share_gpu: bool = False,
    is_undo: bool = False,
) -> Any:
    """Deep-copy a state to the host. Pass the result through :func:`unstage` before training with it.

    Args:
        share_host: refer to large tensors that are on the host already, instead of copying them.
        share_gpu: do the same for those on a GPU, which any thread and stream may then read.
    """

    def is_shared(tensor: Tensor) -> bool:
        is_in_place = (share_host and tensor.is_cpu) or (share_gpu and tensor.is_cuda)
        return is_in_place and _is_large(tensor)

    skeleton, tensors = split_state(state)
    for device in {t.device for t in tensors.values() if t.is_cuda and is_shared(t)}:
        torch.cuda.current_stream(device).synchronize()  # NCCL's may wait for a dead peer.
    copied = {name: tensor for name, tensor in tensors.items() if not is_shared(tensor)}
    staging = Staging(copied.values(), directory, is_undo=is_undo)
    tensors |= {name: staging.copy(tensor) for name, tensor in copied.items()}
    return build_state(skeleton, lambda name, *_: tensors[name])


def unstage(state: Any) -> Any:
    """Move a state's staged tensors to ordinary memory, for an object that may keep what it loads."""
    return copy_to_host(state, copy=lambda t: t if t.untyped_storage().resizable() else t.clone())


def free_disk_bytes(directory: Path) -> int:
    """Return the free space for a directory, which need not exist yet."""
    places = (directory, *directory.absolute().parents)
    return shutil.disk_usage(next(filter(Path.exists, places))).free


def _list_sizes(tensors: Iterable[Tensor]) -> dict[Hashable, int]:
    return {_identify(t): t.nbytes for t in tensors if _is_large(t)}


def _round_to_pages(length_bytes: int) -> int:
    return length_bytes + -length_bytes % mmap.PAGESIZE


def _is_large(tensor: Tensor) -> bool:
    is_plain = type(tensor) is Tensor and tensor.layout == torch.strided and not tensor.is_quantized
    return is_plain and tensor.nbytes >= LARGE_TENSOR_BYTES


def _identify(tensor: Tensor) -> Hashable:
    return tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()
