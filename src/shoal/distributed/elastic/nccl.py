"""Reductions of CUDA tensors: NCCL beside Gloo.

NCCL moves the tensors, while the backward pass goes on; Gloo's connections, which every group has, tell who
is alive: NCCL itself may not notice a peer that died. A reduction has ended when the GPU has passed it; until
then the host looks from time to time, so that it can give up. Aborting the communicator ends its kernels with
arbitrary contents, hence a reduction of an aborted communicator always counts as failed.

Limits: not run on a GPU by this project's own tests, which check the waiting with stand-ins for
reduction and communicator. Two workers need two GPUs; NCCL refuses to share one.
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Callable, Sequence
from datetime import timedelta
from time import monotonic, sleep
from typing import Any, Protocol

import torch
import torch.distributed
from torch import Tensor
from torch._C import _distributed_c10d as dist

from shoal.distributed.elastic import threads
from shoal.errors import UsageError

_log = logging.getLogger(__name__)
_PAUSE_SECONDS = 20e-6
_LONGEST_PAUSE_SECONDS = 1e-3
_CONNECT_SECONDS = 120.0
_POLL_SECONDS = 0.05


class NcclWork(Protocol):
    """What is used of torch's handle of a reduction."""

    def is_completed(self) -> bool:
        """Whether the GPU has passed it, or it has failed."""
        ...

    def wait(self) -> object:
        """Raise what went wrong; let the current stream see the sum."""
        ...


def is_wanted(device: torch.device) -> bool:
    """Whether tensors on ``device`` are reduced by NCCL; without it Gloo copies them to the host."""
    return device.type == "cuda" and torch.distributed.is_nccl_available()


def connect(
    store: dist.Store,
    names: Sequence[str],
    rank: int,
    device: torch.device,
    is_lost: Callable[[], bool],
) -> NcclCommunicator:
    """Connect the members' GPUs; all members are here and call this.

    Args:
        store: where they meet; the same prefix on all of them, never used before.
        names: of the members, in rank order.
        rank: this worker's.
        device: this worker's GPU.
        is_lost: whether a member is gone; asked all the time.

    Raises:
        RuntimeError: it did not succeed.
        UsageError: this worker shares its GPU with one before it.
    """
    _check_gpus(store, names, rank, device)
    # With it torch starts no watchdog, which would end the process for a lost peer. A handle's ``wait`` blocks
    # then, so it is called when there is nothing left to wait for.
    os.environ["TORCH_NCCL_BLOCKING_WAIT"] = "1"
    options = dist.ProcessGroupNCCL.Options()
    options._timeout = timedelta(seconds=_CONNECT_SECONDS)
    # NCCL looks for its networks before the first member says there where the others meet it.
    store.set_timeout(options._timeout)
    # As torch has it by default: communicators that do not block have failed or hung in several versions.
    options.config.blocking = 1
    engine = NcclCommunicator(dist.ProcessGroupNCCL(store, rank, len(names), options), device)
    failure: list[Exception] = []
    done = threading.Event()

    def initialize() -> None:
        try:
            engine.initialize(len(names))
        except Exception as error:
            failure.append(error)
        done.set()

    # NCCL waits for a member that dies meanwhile; this worker need not.
    threads.start(initialize, "shoal-nccl")
    deadline = monotonic() + _CONNECT_SECONDS
    while not done.wait(_POLL_SECONDS):
        if is_lost() or monotonic() >= deadline:
            threads.start(engine.abort, "shoal-bury")
            raise RuntimeError("a member was lost meanwhile, or the time limit has passed")
    if failure:
        threads.start(engine.abort, "shoal-bury")
        raise RuntimeError(str(failure[0])) from failure[0]
    return engine


def _check_gpus(store: dist.Store, names: Sequence[str], rank: int, device: torch.device) -> None:
    """Make sure that every member has a GPU of its own; the first who has one keeps it."""
    store.set(f"gpu/{rank}", str(torch.cuda.get_device_properties(device).uuid))
    found = [store.get(f"gpu/{other}") for other in range(len(names))]
    first = found.index(found[rank])
    if first != rank:
        raise UsageError(
            f"device = {device}; {names[first]} trains on the same GPU, which NCCL does not let them share; "
            "leave device out, so that each worker takes one of its own, or start fewer workers here"
        )
    if len(set(found)) < len(found):
        raise RuntimeError("two other members have one GPU")


class NcclCommunicator:
    """A communicator of all members.

    Args:
        engine: torch's process group.
        device: this worker's GPU.

    Attributes:
        aborted: whether its reductions count as failed.
    """

    def __init__(self, engine: Any, device: torch.device):
        self._engine, self._device = engine, device
        # Each holds its tensor: memory that a kernel writes to is not free.
        self._in_flight: list[NcclWork] = []
        self._abort_lock = threading.Lock()
        self._destroyed = False
        self.aborted = False

    def initialize(self, size: int) -> None:
        """Connect, and add up to ``size`` with the others: whatever is wrong shows here, not in a step.

        Raises:
            RuntimeError: something is.
        """
        self._engine.eager_connect_single_device(self._device)
        count = torch.ones(1, device=self._device)
        self._reduce(count).wait()
        if float(count) != size:
            raise RuntimeError(f"the sum of {size} ones is {float(count)}")

    def all_reduce(self, tensor: Tensor, limit_seconds: float) -> NcclReduction:
        """Start to sum ``tensor``, in place, after what the current stream has been given so far."""
        self._in_flight = [work for work in self._in_flight if not work.is_completed()]
        work = self._reduce(tensor)
        self._in_flight.append(work)
        return NcclReduction(work, lambda: self.aborted, monotonic() + limit_seconds)

    def _reduce(self, tensor: Tensor) -> NcclWork:
        options = dist.AllreduceOptions()
        options.reduceOp = dist.ReduceOp.SUM  # pyright: ignore - stubs lack it
        return self._engine.allreduce([tensor], options)

    @property
    def is_busy(self) -> bool:
        """Whether its kernels may still write somewhere."""
        return self._abort_lock.locked() or any(not work.is_completed() for work in self._in_flight)

    def abort(self) -> None:
        """End all reductions, which count as failed, and wait until none writes anywhere any more.

        May be called from any thread, and again.
        """
        self.aborted = True
        with self._abort_lock:
            if self._destroyed:
                return
            self._destroyed = True
            was_busy = any(not work.is_completed() for work in self._in_flight)
            try:
                self._engine.abort()
                if was_busy:
                    torch.cuda.synchronize(self._device)
            except RuntimeError as error:
                _log.warning("NCCL's communicator could not be ended: %s", error)
            self._in_flight = []


class NcclReduction:
    """One reduction on the GPU.

    Args:
        work: torch's handle.
        aborted: whether its communicator was aborted.
        deadline: when it has failed (``time.monotonic``).
    """

    __slots__ = ("_aborted", "_deadline", "_work")

    def __init__(self, work: NcclWork, aborted: Callable[[], bool], deadline: float):
        self._work = work
        self._aborted = aborted
        self._deadline = deadline

    def wait(self, timeout: timedelta) -> None:
        """Wait until the GPU has passed the reduction.

        Raises:
            RuntimeError: it failed or was aborted, or its time limit or ``timeout`` has passed.
        """
        until = min(monotonic() + timeout.total_seconds(), self._deadline)
        pause = _PAUSE_SECONDS
        while not (self._aborted() or self._work.is_completed()):
            if monotonic() >= until:
                raise RuntimeError("a reduction on the GPU did not end in time")
            sleep(pause)
            pause = min(1.5 * pause, _LONGEST_PAUSE_SECONDS)
        if self._aborted():
            raise RuntimeError("the communicator was aborted")
        self._work.wait()

    def is_completed(self) -> bool:
        """Whether it has ended, well or badly."""
        return self._aborted() or self._work.is_completed() or monotonic() >= self._deadline
