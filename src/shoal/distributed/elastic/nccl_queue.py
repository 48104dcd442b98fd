"""The NCCL communicators of a sharded membership: all members, the replica and the shard's holders.

Kernels of two communicators can deadlock if two GPUs run them in different orders (NVIDIA/nccl#195). So all
of them run on one CUDA stream, in the order of the host's calls. They overlap with computation, and FSDP
prefetches as usual, but they do not overlap with each other.

The host does not wait for a gather or a reduce-scatter, so a step may compute with what an aborted kernel
has left. It never commits: the worker that aborted enters no confirmation, which precedes every vote.
The script would see that garbage, for example as a NaN loss, and may exit on it. So a sum with a known
result follows each of these collectives, and the device replaces their output with zeros if that sum is wrong.

Limits: tested on a stand-in for CUDA and NCCL, and on one shared GPU, but not on several.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from time import monotonic
from typing import Any

import torch
from torch import Tensor

from shoal._support.tensors import byte_view
from shoal._support.torch_internals import all_gather_of, reduce_scatter_of
from shoal._support.torch_internals import c10d as dist
from shoal.distributed.elastic import threads
from shoal.distributed.elastic.nccl import (
    NO_TIMEOUT,
    CallGuard,
    NcclCommunicator,
    NcclReduction,
    exit_if_stuck,
    record_end,
)


@dataclass(slots=True)
class _QueuedKernel:
    """The end of a kernel, as a ``Work``."""

    event: Any
    device: torch.device

    def is_completed(self) -> bool:
        return self.event.query()

    def wait(self) -> None:
        """Order the current stream after the kernel. The host does not wait."""
        torch.cuda.current_stream(self.device).wait_event(self.event)


class KernelQueue:
    """The stream of a membership's communicators, which are aborted together."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._stream = torch.cuda.Stream(device, priority=-1)
        self._communicators: list[NcclCommunicator] = []
        self._limit_seconds = 0.0
        self._abort_lock = threading.Lock()
        self._guard = CallGuard()

    def add(self, communicator: NcclCommunicator) -> QueuedCommunicator:
        self._communicators.append(communicator)
        return QueuedCommunicator(communicator.backend, self)

    def launch(
        self,
        start: Callable[[], object],
        limit_seconds: float,
        kept: Tensor | None = None,
    ) -> NcclReduction:
        """Queue a collective after the work of the current stream.

        Args:
            kept: The collective's tensor, if the current stream goes on without it. Otherwise that stream
                waits, so the caller can free the tensors as after a kernel of its own.
        """
        self._limit_seconds = limit_seconds
        self._stream.wait_stream(torch.cuda.current_stream(self._device))
        with self._guard.calling(), torch.cuda.stream(self._stream):
            start()
        end = record_end(self._stream)
        kernel: Any = _QueuedKernel(end, self._device)
        if kept is None:
            kernel.wait()
        return NcclReduction(kernel, end, self._guard, monotonic() + limit_seconds, kept)

    def abort(self) -> None:
        """Fail all collectives and wait for their kernels to stop. Thread-safe and idempotent.

        An abort can wait for the whole device, and so for another communicator's kernel
        (pytorch/pytorch#119797). Each one therefore has a thread.
        """
        with exit_if_stuck(self._device, self._limit_seconds):
            self._guard.close()  # This waits for an abort that torch has begun by itself.
        with self._abort_lock:
            communicators, self._communicators = self._communicators, []
            if not communicators:
                return
            with exit_if_stuck(self._device, self._limit_seconds):
                aborting: list[threading.Thread] = []
                for communicator in communicators:
                    try:
                        aborting.append(threads.start(communicator.abort, "shoal-abort-nccl"))
                    except RuntimeError:  # Python cannot start threads during shutdown.
                        communicator.abort()
                for thread in aborting:
                    thread.join()
                torch.cuda.synchronize(self._device)


def _set_queued(options: Any) -> Any:
    options.asyncOp = False  # torch then uses the current stream, and keeps no tensor alive.
    options.timeout = NO_TIMEOUT
    return options


class QueuedCommunicator:
    """One communicator of a :class:`KernelQueue`. Its reductions are sums."""

    def __init__(self, backend: Any, queue: KernelQueue) -> None:
        self._backend = backend
        self._queue = queue
        self._checks = 0
        self._last_check: Tensor | None = None

    def all_reduce(self, tensor: Tensor, limit_seconds: float) -> NcclReduction:
        return self._queue.launch(partial(self._start_sum, tensor), limit_seconds, kept=tensor)

    def all_gather(self, output: Tensor, tensor: Tensor, limit_seconds: float) -> NcclReduction:
        """Queue it. :meth:`zero_if_aborted` follows."""
        options = _set_queued(dist.AllgatherOptions())
        start = partial(all_gather_of(self._backend), output, tensor, options)
        return self._launch_with_check(start, output.device, limit_seconds)

    def reduce_scatter(self, output: Tensor, tensor: Tensor, limit_seconds: float) -> NcclReduction:
        """Queue it. :meth:`zero_if_aborted` follows."""
        options = _set_queued(dist.ReduceScatterOptions())
        start = partial(reduce_scatter_of(self._backend), output, tensor, options)
        return self._launch_with_check(start, output.device, limit_seconds)

    def zero_if_aborted(self, output: Tensor) -> None:
        """Queue zeros for the last collective's output, in case any member has aborted that."""
        assert self._last_check is not None
        data = byte_view(output)
        if data.numel() % 8 == 0 and data.storage_offset() % 8 == 0:
            data = data.view(torch.int64)  # The kernel's time depends on the number of elements.
        data.masked_fill_(self._last_check != self._checks * self._backend.size(), 0)

    def abort(self) -> None:
        self._queue.abort()

    def _start_sum(self, tensor: Tensor) -> None:
        self._backend.allreduce([tensor], _set_queued(dist.AllreduceOptions()))

    def _launch_with_check(
        self, start: Callable[[], object], device: torch.device, limit_seconds: float
    ) -> NcclReduction:
        # An aborted kernel may read what NCCL's buffers still hold, so no two checks have the same terms.
        self._checks += 1
        check = self._last_check = torch.full((1,), self._checks, device=device)

        def start_both() -> None:
            start()
            self._start_sum(check)

        return self._queue.launch(start_both, limit_seconds)
