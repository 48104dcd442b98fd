"""A ``ProcessGroupNCCL`` over Gloo on loopback, with the habits of NCCL that shoal has to handle.

It never reports a dead peer: the reduction stays incomplete. Connecting blocks until all members have
arrived. An abort leaves garbage in the tensors of unfinished reductions. As from torch 2.15, the backend
connects when it is created, and a collective fails after its own timeout, or else after the backend's.

A collective with ``asyncOp=False`` is only queued on the current stream, after the earlier ones. The host
blocks later, at the first kernel that has to wait for it. An abort waits for all such collectives.
"""

from __future__ import annotations

import math
import threading
import time
from datetime import timedelta
from types import SimpleNamespace
from typing import Any, ClassVar

import torch
from torch import Tensor
from torch._C import _distributed_c10d as dist

from tests.gpu.simulation.cuda import follow
from tests.gpu.simulation.device import NAME, host_view, is_on_device, state, view_memory


class Work:
    """A reduction whose result reaches the tensor when the host sees it complete."""

    def __init__(self, work: Any, result: Tensor, tensor: Tensor) -> None:
        self._tensor = tensor
        self._result = result
        self._work = work
        self._lock = threading.Lock()
        self.is_done = False
        self.deadline = math.inf

    def is_completed(self) -> bool:
        if state.error:
            raise RuntimeError(state.error)
        if not self.is_done and time.monotonic() > self.deadline:
            raise RuntimeError("torch's own timeout of the collective has passed")
        with self._lock:
            if not self.is_done and self._work.is_completed():
                try:
                    self._work.wait()
                except RuntimeError:
                    return False
                view_memory(self._tensor).copy_(self._result.view(self._tensor.shape))
                self.is_done = True
        return self.is_done

    def wait(self) -> None:
        while not self.is_completed():
            time.sleep(0.001)

    def get_future(self) -> Any:
        """Its ``wait`` makes the current stream wait, and not the host."""
        return SimpleNamespace(wait=lambda: follow(self))

    def abort(self) -> None:
        with self._lock:
            if not self.is_done:
                garbage = view_memory(self._tensor).view(-1).fill_(113)
                if garbage.is_floating_point():
                    garbage[::2] = math.nan
                self.is_done = True


class ProcessGroupNCCL:
    """The methods that shoal calls."""

    # Gloo's destructor would wait for the reductions of dead peers.
    _kept: ClassVar[list[Any]] = []

    class Options:
        def __init__(self) -> None:
            self.config = SimpleNamespace()
            self._timeout = None

    def __init__(self, store: Any, rank: int, size: int, options: Any) -> None:
        self._store = dist.PrefixStore("simulated", store)
        self._rank = rank
        self._size = size
        self._timeout = options._timeout
        self._works: list[Work] = []
        self._is_aborted = False

    def eager_connect_single_device(self, device: torch.device) -> None:
        options = dist.ProcessGroupGloo._Options()
        options._threads = 1
        options._timeout = timedelta(seconds=120)
        options._devices = [dist.ProcessGroupGloo.create_device(hostname="127.0.0.1")]
        self._gloo = dist.ProcessGroupGloo(self._store, self._rank, self._size, options)
        self._kept.append(self._gloo)

    def size(self) -> int:
        return self._size

    def allreduce(self, tensors: list[Tensor], options: Any) -> Work | None:
        (tensor,) = tensors
        total = _read(tensor)
        return self._start(Work(self._gloo.allreduce([total]), total, tensor), options)

    def _allgather_base(self, output: Tensor, tensor: Tensor, options: Any) -> Work | None:
        rows = _read(output).view(self._size, -1)
        work = self._gloo.allgather([list(rows)], [_read(tensor).view(-1)])
        return self._start(Work(work, rows, output), options)

    def _reduce_scatter_base(self, output: Tensor, tensor: Tensor, options: Any) -> Work | None:
        rows = _read(tensor).view(self._size, -1)
        return self._start(Work(self._gloo.allreduce([rows]), rows[self._rank], output), options)

    def _start(self, work: Work, options: Any) -> Work | None:
        self._works = [*(other for other in self._works if not other.is_done), work]
        timeout = options.timeout if options.timeout > timedelta() else self._timeout
        work.deadline = time.monotonic() + timeout.total_seconds()
        if self._is_aborted:
            work.abort()
        if options.asyncOp:
            return work
        state.queued = [*(other for other in state.queued if not other.is_done), work]
        return None

    def abort(self) -> None:
        self._is_aborted = True
        for work in self._works:
            work.abort()
        for work in state.queued:
            work.wait()


class ProcessGroupNCCL2(ProcessGroupNCCL):
    def __init__(self, store: Any, rank: int, size: int, options: Any, device_id: Any = None):
        super().__init__(store, rank, size, options)
        self._device = device_id or torch.device("cuda", rank % torch.cuda.device_count())
        super().eager_connect_single_device(self._device)

    def eager_connect_single_device(self, device: torch.device) -> None:
        if device != self._device:
            raise RuntimeError(f"The backend is bound to {self._device}, but got {device}.")

    def shutdown(self) -> None:
        assert self._is_aborted, "This would wait for the peers."


def _read(tensor: Tensor) -> Tensor:
    if not (is_on_device(tensor) and tensor.is_contiguous()):
        raise ValueError("Tensors must be CUDA and dense")
    return host_view(tensor).clone()


def install() -> None:
    """Make NCCL available to shoal. ``torch.distributed.init_process_group`` does not get it."""
    dist.ProcessGroupNCCL = dist.ProcessGroupNCCL2 = ProcessGroupNCCL2
    torch.distributed.is_nccl_available = lambda: True
    # A framework creates a default group if the script has not yet imported its adapter.
    torch.distributed.Backend.default_device_backend_map[NAME] = "gloo"
