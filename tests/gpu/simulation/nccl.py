"""A ``ProcessGroupNCCL`` over Gloo on loopback, with the habits of NCCL that shoal has to handle.

It never reports a dead peer: the reduction stays incomplete. Connecting blocks until all members have
arrived. An abort leaves garbage in the tensors of unfinished reductions.
"""

from __future__ import annotations

import time
from datetime import timedelta
from types import SimpleNamespace
from typing import Any, ClassVar

import torch
from torch import Tensor
from torch._C import _distributed_c10d as dist

from tests.gpu.simulation.device import host_view, is_on_device, state


class Work:
    """A reduction whose result reaches the tensor when the host sees it complete."""

    def __init__(self, gloo: Any, tensor: Tensor, options: Any) -> None:
        self._tensor = tensor
        self._sum = host_view(tensor).clone()
        self._work = gloo.allreduce([self._sum], options)
        self.is_done = False

    def is_completed(self) -> bool:
        if state.error:
            raise RuntimeError(state.error)
        if not self.is_done and self._work.is_completed():
            try:
                self._work.wait()
            except RuntimeError:
                return False
            host_view(self._tensor).copy_(self._sum)
            self.is_done = True
        return self.is_done

    def wait(self) -> None:
        while not self.is_completed():
            time.sleep(0.001)

    def abort(self) -> None:
        if not self.is_done:
            self.is_done = True
            host_view(self._tensor).fill_(113)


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
        self._works: list[Work] = []

    def eager_connect_single_device(self, device: torch.device) -> None:
        options = dist.ProcessGroupGloo._Options()
        options._threads = 1
        options._timeout = timedelta(seconds=120)
        options._devices = [dist.ProcessGroupGloo.create_device(hostname="127.0.0.1")]
        self._gloo = dist.ProcessGroupGloo(self._store, self._rank, self._size, options)
        self._kept.append(self._gloo)

    def allreduce(self, tensors: list[Tensor], options: Any) -> Work:
        (tensor,) = tensors
        if not (is_on_device(tensor) and tensor.is_contiguous()):
            raise ValueError("Tensors must be CUDA and dense")
        work = Work(self._gloo, tensor, options)
        self._works = [*(other for other in self._works if not other.is_done), work]
        return work

    def abort(self) -> None:
        for work in self._works:
            work.abort()


def install() -> None:
    """Make NCCL available to shoal. ``torch.distributed.init_process_group`` does not get it."""
    dist.ProcessGroupNCCL = dist.ProcessGroupNCCL2 = ProcessGroupNCCL
    torch.distributed.is_nccl_available = lambda: True
