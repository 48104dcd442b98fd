"""The process group behind FSDP's mesh. Its ranks are the shards, and the workers behind them change.

In a step or an evaluation, a collective belongs to the open exchange. Between steps it is an exchange of its
own, which is repeated until it succeeds. Outside a fleet it passes through the default group.
"""

# pyright: reportIncompatibleMethodOverride=false, reportAssignmentType=false

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from shoal._support.torch_internals import premul_factor_of
from shoal.errors import ShoalError
from shoal.fleet.default_group.backend import ElasticDefaultGroup, complete, name_operator
from shoal.fleet.default_group.peers import FleetPeers, Peers
from shoal.fleet.script.caller import find_caller
from shoal.fleet.step.sharded import ShardedModel


class ReplicaPeers:
    """The workers of this worker's replica."""

    is_in_step = True  # Their number never changes.

    def __init__(self, find_all: Callable[[], Peers], shard: int, replica_size: int) -> None:
        self._find_all = find_all
        self._shard = shard
        self._replica_size = replica_size

    def position(self) -> tuple[int, int]:
        return self._shard, self._replica_size

    def run(self, call: str, collective: Callable[[ShardedModel], object]) -> bool:
        """Run ``collective`` in an exchange, perhaps several times. Return False outside a fleet."""
        peers = self._find_all()
        if not isinstance(peers, FleetPeers) or (model := peers.session.executor.sharded) is None:
            return False
        if model.is_evaluating or peers.is_in_step:
            collective(model)
            return True

        def run_in_exchange() -> None:
            with model.evaluating():
                collective(model)

        if not peers.run_exchange(call, run_in_exchange):
            raise ShoalError(f"{find_caller()}: this worker has no replica for {call}.")
        return True

    def gather(self, call: str, payload: bytes) -> list[bytes]:
        attempts: list[list[bytes]] = []
        if self.run(call, lambda model: attempts.append(_gather_bytes(model, payload))):
            return attempts[-1]
        peers = self._find_all()
        first = peers.position()[0] - self._shard
        return peers.gather(call, payload)[first : first + self._replica_size]

    def sum(self, call: str, tensor: Tensor) -> None:
        return None


def _gather_bytes(model: ShardedModel, payload: bytes) -> list[bytes]:
    lengths = torch.empty(model.replica_size, dtype=torch.int64, device="cpu")
    model.all_gather(lengths, lengths.new_tensor([len(payload)]))
    own = bytearray(payload).ljust(max(1, int(lengths.max())), b"\0")
    table = lengths.new_empty(model.replica_size, len(own), dtype=torch.uint8)
    model.all_gather(table, torch.frombuffer(own, dtype=torch.uint8))
    return [row[:n].tobytes() for row, n in zip(table.numpy(), lengths.tolist(), strict=True)]


class ReplicaGroup(ElasticDefaultGroup):
    """As the default group, except that FSDP's two large collectives do not pass through bytes."""

    def __init__(self, peers: ReplicaPeers) -> None:
        super().__init__(lambda: peers, lambda _what: None)
        self._replica = peers

    def all_gather_single(self, output: Tensor, tensor: Tensor, opts: Any = None) -> Any:
        call = f"a gather of {output.numel()} sharded values"
        own = tensor.detach().contiguous()
        if not self._replica.run(call, lambda model: model.all_gather(output.data, own)):
            return super().all_gather_single(output, tensor, opts)
        return complete([output])

    def reduce_scatter_single(self, output: Tensor, tensor: Tensor, opts: Any = None) -> Any:
        operator = name_operator(opts)
        if operator not in ("SUM", "AVG", "PREMUL_SUM"):
            return super().reduce_scatter_single(output, tensor, opts)
        call = f"a sum of {tensor.numel()} sharded values"
        own = tensor.detach().contiguous()
        if not self._replica.run(call, lambda model: model.reduce_scatter(output.data, own)):
            super().reduce_scatter_single(output, tensor)
        if operator == "AVG":
            output.data.div_(self.size())
        elif operator == "PREMUL_SUM":
            output.data.mul_(premul_factor_of(opts.reduceOp))
        return complete([output])

    _allgather_base = all_gather_single
    _reduce_scatter_base = reduce_scatter_single
