"""Sum CPU tensors within each machine first, so that they cross the link between machines once.

Each machine's first member sums the machine's total with those of the other machines, and passes the result
back. All members get the same bits. A thread does this chunk by chunk, so the link is busy during the sums
within a machine, and during the rest of the backward pass.

A member waits only for its own machine, or for the other machines' first members. It still learns of every
failure, because a member whose sum fails closes all its connections.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from queue import SimpleQueue

import torch
from torch import Tensor

from shoal.distributed.elastic import threads
from shoal.distributed.transfer.shared_sums import Group

CHUNK_BYTES = 2**21
MIN_BYTES = 2**18
"""For a smaller tensor, the further round trips cost more than the bytes."""


class TwoLevelSums:
    """One member's end. Members must start the same sums in the same order.

    Args:
        machine: This machine's members, if there are several.
        between: The first member of each machine, if this is one of them.
        abort: Closes all connections of the membership, from any thread.
    """

    def __init__(
        self, machine: Group | None, between: Group | None, abort: Callable[[], None]
    ) -> None:
        self._machine = machine
        self._between = between
        self._abort = abort
        self._failure: Exception | None = None
        self._queue: SimpleQueue[tuple[Tensor, float, Future[None]] | None] = SimpleQueue()
        self._thread = threads.start(self._run, "shoal-two-level-sums")

    @staticmethod
    def accepts(tensor: Tensor) -> bool:
        return tensor.is_cpu and tensor.is_contiguous() and tensor.nbytes >= MIN_BYTES

    def all_reduce(self, tensor: Tensor, limit_seconds: float) -> Callable[[], None]:
        """Start an in-place sum, and return a function that waits for it or raises RuntimeError."""
        result: Future[None] = Future()
        # Like Gloo's threads, this one must not advance the version that autograd checks.
        self._queue.put((tensor.data.view(-1), limit_seconds, result))
        return result.result

    def close(self) -> None:
        """Wait until no sum writes to its tensor, which a retry may reuse. Close the connections first."""
        self._failure = self._failure or RuntimeError("the process group is closed")
        self._queue.put(None)
        self._thread.join()

    def _run(self) -> None:
        with (
            torch.inference_mode()
        ):  # The tensors of an evaluation can be written only in this mode.
            while task := self._queue.get():
                self._complete(*task)
                del task  # An idle thread keeps no tensor alive.

    def _complete(self, flat: Tensor, limit_seconds: float, result: Future[None]) -> None:
        if self._failure is None:
            try:
                self._sum(flat, limit_seconds)
            except Exception as error:
                self._failure = error
                self._abort()
            else:
                result.set_result(None)
                return
        result.set_exception(self._failure)

    def _sum(self, flat: Tensor, limit_seconds: float) -> None:
        chunks = flat.split(CHUNK_BYTES // flat.itemsize)
        waits = []
        for chunk in chunks:
            self._sum_within_machine(chunk, limit_seconds)
            if self._between is not None:
                waits.append(self._between.all_reduce(chunk, limit_seconds))
        for index, chunk in enumerate(chunks):
            if self._between is not None:
                waits[index]()
            else:
                chunk.zero_()  # The next sum is then a broadcast from the machine's first member.
            self._sum_within_machine(chunk, limit_seconds)

    def _sum_within_machine(self, chunk: Tensor, limit_seconds: float) -> None:
        if self._machine is not None:
            self._machine.all_reduce(chunk, limit_seconds)()
