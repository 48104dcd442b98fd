"""A ``torch.distributed`` backend whose every collective is an all-gather among :class:`Peers`."""

# torch passes these methods their arguments by position, and its stubs add convenience overloads.
# pyright: reportIncompatibleMethodOverride=false, reportAssignmentType=false

from __future__ import annotations

import pickle
from collections.abc import Callable, Sequence
from functools import reduce
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from shoal._support.torch_internals import (
    create_work_from_future,
    is_group_registered,
    list_composable_modules,
    name_of_group,
)
from shoal._support.trees import read_bytes
from shoal.data.sampler_shares import has_unequal_shares
from shoal.errors import UsageError
from shoal.fleet.default_group.peers import Peers, warn_about_missing
from shoal.fleet.script.caller import find_caller
from shoal.fleet.state.side_effects import check_collective
from shoal.fleet.step.collectives import INLINE_BYTES, SUM_DTYPES

BACKEND = "shoal"
_OPERATORS: dict[str, Callable[[Tensor, Tensor], Tensor]] = {
    "SUM": torch.add,
    "AVG": torch.add,
    "PRODUCT": torch.mul,
    "MIN": torch.minimum,
    "MAX": torch.maximum,
    "BAND": torch.bitwise_and,
    "BOR": torch.bitwise_or,
    "BXOR": torch.bitwise_xor,
}


class ElasticDefaultGroup(dist.ProcessGroup):
    """The default process group, or a subgroup. The method names and arguments are torch's. All calls block.

    Args:
        peers: Returns the workers of the next collective.
        on_read: Called with ``"rank"`` or ``"world size"`` when the script reads it.

    Attributes:
        transport: Under torchrun, the group that torch would have made the default.
        host_transport: The same, or a Gloo group if that one takes no CPU tensors.
        requested_backend: The backend that the script has asked for, which ``get_backend`` reports.
        on_shutdown: Called by ``destroy_process_group``.
        on_sum: Called before a reduction that adds.
        shard, replica_size: This worker's part of a sharded model, on a group of all workers.
    """

    def __init__(self, peers: Callable[[], Peers], on_read: Callable[[str], None]) -> None:
        super().__init__(0, 1)  # pyright: ignore[reportCallIssue, reportArgumentType]
        self.peers = peers
        self.on_read = on_read
        self.transport: dist.ProcessGroup | None = None
        self.host_transport: dist.ProcessGroup | None = None
        self.requested_backend: str | None = None
        self.on_shutdown: Callable[[], None] = lambda: None
        self.on_sum: Callable[[Peers], None] = lambda peers: None
        self.shard = 0
        self.replica_size = 1
        self._last_name = ""

    def shutdown(self) -> None:
        self._last_name = self.group_name  # torch asks for it after it has forgotten the group.
        self.on_shutdown()

    def rank(self) -> int:
        self.on_read("rank")
        return self.peers().position()[0]

    def size(self) -> int:
        self.on_read("world size")
        return self.peers().position()[1]

    getRank = rank
    getSize = size

    def getBackendName(self) -> str:
        return BACKEND

    @property
    def group_name(self) -> str:
        return self._last_name or name_of_group(self)

    @property
    def _device_types(self) -> list[torch.device]:  # pyright: ignore[reportIncompatibleVariableOverride]
        """torch's functions for sharded state dicts ask for these. The group has no backends of its own."""
        if not is_group_registered(self):  # torch 2.16 would attach a recorder to those backends.
            return []
        return [torch.device("cpu")] if self.replica_size > 1 or list_composable_modules() else []

    def barrier(self, opts: Any = None) -> Any:
        self._gather_bytes("barrier()", b"")
        return complete([])

    def monitored_barrier(self, *args: Any, **kwargs: Any) -> None:
        self.barrier()

    def allreduce(self, tensors: Any, opts: Any = None) -> Any:
        for tensor in [tensors] if isinstance(tensors, Tensor) else tensors:
            _write(tensor, self._reduce("all_reduce", tensor, opts))
        return complete(tensors)

    allreduce_coalesced = allreduce

    def reduce(self, tensors: Any, opts: Any) -> Any:
        for tensor in tensors:
            total = self._reduce("reduce", tensor, opts)
            if self._rank == opts.rootRank:
                _write(tensor, total)
        return complete(tensors)

    def broadcast(self, tensors: Any, opts: Any) -> Any:
        for tensor in tensors:
            call = f"broadcast({_describe(tensor)}, src={opts.rootRank})"
            if data := self._broadcast(call, opts.rootRank, lambda t=tensor: _to_bytes(t)):
                _write(tensor, _from_bytes(data, tensor))
        return complete(tensors)

    def allgather(self, outputs: Any, inputs: Any, opts: Any = None) -> Any:
        for slots, tensor in zip(outputs, inputs, strict=True):
            parts = self._gather("all_gather", tensor)
            for slot, part in zip(slots, parts, strict=False):
                _fit_rows(slot, part.numel(), tensor)
            self._fill(slots, parts)
        return complete(outputs)

    def all_gather_single(self, output: Tensor, tensor: Tensor, opts: Any = None) -> Any:
        parts = self._gather("all_gather_into_tensor", tensor)
        if any(part.numel() != tensor.numel() for part in parts):
            whole = torch.cat(list(parts))
            if output.numel() == len(parts) * tensor.numel() and _fit_rows(
                output, whole.numel(), tensor
            ):
                _write(output, whole)
                return complete([output])
        if output.numel():
            slots = torch.empty_like(output, memory_format=torch.contiguous_format).view(-1)
            self._fill(slots.split(max(1, tensor.numel())), parts)
            _write(output, slots)
        return complete([output])

    def all_gather_single_coalesced(self, outputs: Any, inputs: Any, opts: Any = None) -> Any:
        for output, tensor in zip(outputs, inputs, strict=True):
            self.all_gather_single(output, tensor)
        return complete(outputs)

    def gather(self, outputs: Any, inputs: Any, opts: Any) -> Any:
        parts = self._gather("gather", inputs[0])
        if outputs and outputs[0]:
            for slot, part in zip(outputs[0], parts, strict=False):
                _fit_rows(slot, part.numel(), inputs[0])
            self._fill(outputs[0], parts)
        return complete(outputs)

    def scatter(self, outputs: Any, inputs: Any, opts: Any) -> Any:
        call = f"scatter({_describe(outputs[0])}, src={opts.rootRank})"
        pieces = inputs[0] if inputs else ()
        if data := self._broadcast(call, opts.rootRank, lambda: b"".join(map(_to_bytes, pieces))):
            rows = _from_bytes(data, outputs[0]).view(-1, outputs[0].numel())
            _write(outputs[0], rows[self._rank])
        return complete(outputs)

    def reduce_scatter(self, outputs: Any, inputs: Any, opts: Any = None) -> Any:
        for output, pieces in zip(outputs, inputs, strict=True):
            self.reduce_scatter_single(output, torch.cat([p.flatten() for p in pieces]), opts)
        return complete(outputs)

    def reduce_scatter_single(self, output: Tensor, tensor: Tensor, opts: Any = None) -> Any:
        total = self._reduce("reduce_scatter", tensor, opts)
        _write(output, total.view(-1, output.numel())[self._rank])
        return complete([output])

    def reduce_scatter_single_coalesced(self, outputs: Any, inputs: Any, opts: Any = None) -> Any:
        for output, tensor in zip(outputs, inputs, strict=True):
            self.reduce_scatter_single(output, tensor, opts)
        return complete(outputs)

    def alltoall(self, outputs: Any, inputs: Any, opts: Any = None) -> Any:
        self._fill(outputs, self._all_to_all(inputs))
        return complete(outputs)

    def all_to_all_single(
        self, output: Tensor, tensor: Tensor, _sizes: Any, input_sizes: Any, opts: Any = None
    ) -> Any:
        equal = len(tensor) // self.peers().position()[1]
        _write(output, torch.cat(self._all_to_all(tensor.split(list(input_sizes) or equal))))
        return complete([output])

    # The names of these methods before torch 2.13, which its C++ code still calls.
    _allgather_base = all_gather_single
    allgather_into_tensor_coalesced = all_gather_single_coalesced
    _reduce_scatter_base = reduce_scatter_single
    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced
    alltoall_base = all_to_all_single

    def send(self, *args: Any) -> Any:
        raise UsageError(
            f"Cannot send or receive at {find_caller()}: the other rank may belong to another worker "
            "by then. Use a collective, such as torch.distributed.broadcast or all_gather."
        )

    recv = send
    recv_anysource = send

    def gather_objects(self, name: str, value: object) -> list[Any]:
        """Return every worker's ``value``, in rank order."""
        return [pickle.loads(part) for part in self._gather_bytes(name, pickle.dumps(value))]

    def broadcast_object(self, name: str, value: object, source: int) -> Any:
        """Return the ``value`` of rank ``source``, or this worker's own if that cannot be had."""
        data = self._broadcast(f"{name}(src={source})", source, lambda: pickle.dumps(value))
        # A replacement of the source gets the value that its predecessor sent.
        is_own = not data or (self._rank == source and data == pickle.dumps(value))
        return value if is_own else pickle.loads(data)

    @property
    def _rank(self) -> int:
        return self.peers().position()[0]

    def _gather_bytes(self, call: str, payload: bytes) -> list[bytes]:
        check_collective()
        try:
            return self.peers().gather(call, payload)
        except UsageError as error:
            error.args = (f"{find_caller()}: {call} failed. {error}",)
            raise

    def _gather(self, name: str, tensor: Tensor) -> list[Tensor]:
        parts = self._gather_bytes(f"{name}({_dtype_name(tensor)})", _to_bytes(tensor))
        return [_from_bytes(part, tensor) for part in parts]

    def _broadcast(self, call: str, source: int, payload: Callable[[], bytes]) -> bytes:
        """Return the source's payload. If that worker was lost, its rank's new holder sends one."""
        for _ in range(2):
            parts = self._gather_bytes(call, payload() if self._rank == source else b"")
            if data := next(filter(None, parts), b""):
                return data
        return b""

    def _reduce(self, name: str, tensor: Tensor, opts: Any) -> Tensor:
        check_collective()
        op_name = name_operator(opts)
        if op_name not in _OPERATORS:
            raise UsageError(f"Cannot reduce with {op_name}. Use one of {', '.join(_OPERATORS)}.")
        call, peers = f"{name}({_describe(tensor)}, {op_name})", self.peers()
        if op_name == "SUM":
            self.on_sum(peers)
        operator, total = _OPERATORS[op_name], None
        if operator is torch.add and tensor.dtype in SUM_DTYPES and tensor.nbytes > INLINE_BYTES:
            total = peers.sum(call, tensor)
        if total is None:
            parts = self._gather_bytes(call, _to_bytes(tensor))
            total = reduce(operator, (_from_bytes(part, tensor) for part in parts))
        return total / peers.position()[1] if op_name == "AVG" else total

    def _all_to_all(self, pieces: Sequence[Tensor]) -> list[Tensor]:
        rank = self._rank
        rows = self.gather_objects("all_to_all()", [_to_bytes(piece) for piece in pieces])
        return [_from_bytes(row[rank], pieces[0]) for row in rows]

    def _fill(self, slots: Sequence[Tensor], parts: Sequence[Tensor]) -> None:
        """Write one part into each slot."""
        if len(slots) < len(parts) or (len(slots) > len(parts) and self.peers().is_in_step):
            raise UsageError(
                f"{find_caller()}: the gather has room for {len(slots)} worker(s), but {len(parts)} take "
                "part. Call torch.distributed.get_world_size() and get_rank() at each use instead of "
                "storing them, also for a factor on the loss. If the number of workers has changed, "
                f"--workers {len(slots)}:{len(slots)} prevents that without an edit."
            )
        if len(slots) > len(parts):  # A worker was lost since the caller read the size.
            warn_about_missing("a gather", len(parts), len(slots))
        for rank, slot in enumerate(slots):
            part = parts[rank if rank < len(parts) else 0]
            if part.numel() != slot.numel():
                raise UsageError(
                    f"{find_caller()}: the gather expects {slot.numel()} elements from rank {rank}, but got "
                    f"{part.numel()}. If an epoch's last batches differ in size, pass drop_last=True."
                )
            _write(slot, part)


def name_operator(opts: Any) -> str:
    """Return the name of a reduction's operator, such as ``"SUM"``."""
    op = getattr(opts, "reduceOp", opts) or dist.ReduceOp.SUM
    return getattr(op, "op", op).name


def complete(result: Any) -> Any:
    """Return the ``Work`` of a collective that has ended."""
    future: torch.futures.Future[Any] = torch.futures.Future()
    future.set_result(result)
    return create_work_from_future(future)


def _dtype_name(tensor: Tensor) -> str:
    return str(tensor.dtype).removeprefix("torch.")


def _describe(tensor: Tensor) -> str:
    return f"{_dtype_name(tensor)}[{tensor.numel()}]"


def _fit_rows(output: Tensor, elements: int, own: Tensor) -> bool:
    """Resize a gather's output if shoal has given the workers unequal shares, and return whether it fits.

    The script has sized it for equal ones. A view is left alone, since its base would not get the values.
    """
    row = own[0].numel() if own.dim() and len(own) else 0
    is_whole = output.dim() == own.dim() and output.untyped_storage().nbytes() == output.nbytes
    if (
        output.numel() != elements
        and has_unequal_shares()
        and is_whole
        and row
        and not elements % row
    ):
        output.data = output.new_empty((elements // row, *own.shape[1:]))
    return output.numel() == elements


def _to_bytes(tensor: Tensor) -> bytes:
    return read_bytes(tensor).tobytes()


def _from_bytes(data: bytes, like: Tensor) -> Tensor:
    if not data:
        return torch.empty(0, dtype=like.dtype)
    return torch.frombuffer(bytearray(data), dtype=like.dtype)


def _write(tensor: Tensor, flat: Tensor) -> None:
    # As in torch's backends, autograd does not see the write.
    tensor.data.copy_(flat.view(tensor.shape))
