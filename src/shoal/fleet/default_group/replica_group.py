"""The process group behind FSDP's mesh. Its ranks are the shards, and the workers behind them change.

In a step or an evaluation, a collective belongs to the open exchange. Between steps it is an exchange of its
own, which is repeated until it succeeds. Outside a fleet it passes through the supervisor, which
records the result for later workers.
"""

# pyright: reportIncompatibleMethodOverride=false, reportAssignmentType=false

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from shoal._support.torch_internals import premul_factor_of
from shoal.errors import ShoalError
from shoal.fleet.default_group.backend import ElasticDefaultGroup, complete, name_operator
from shoal.fleet.default_group.peers import FleetPeers, Peers
from shoal.fleet.script.caller import find_caller
from shoal.fleet.sharding.model import ShardedModel

_log = logging.getLogger(__name__)


class ReplicaPeers:
    """The workers of this worker's replica."""

    is_in_step = True  # As in a step, their number cannot change during a call.

    def __init__(self, find_all: Callable[[], Peers], shard: int, replica_size: int) -> None:
        self._find_all = find_all
        self._shard = shard
        self._replica_size = replica_size

    def position(self) -> tuple[int, int]:
        return self._shard, self._replica_size

    @property
    def has_left(self) -> bool:
        """Whether the replica has left the run, so that no vote follows its collectives."""
        peers = self._find_all()
        return isinstance(peers, FleetPeers) and peers.session.has_left_with_replica

    def run(self, call: str, collective: Callable[[ShardedModel], object]) -> bool:
        """Run ``collective`` in an exchange, perhaps several times. Return False if it needs none."""
        if self._replica_size == 1:
            return False
        peers = self._find_all()
        if not isinstance(peers, FleetPeers) or (model := peers.session.executor.sharded) is None:
            return False
        if model.is_evaluating or peers.is_in_step:
            collective(model)
            return True

        def run_in_exchange() -> None:
            with model.evaluating():
                collective(model)

        if peers.is_reduction_of_failed_step(call):
            with model.alone():
                collective(model)
        elif not peers.run_exchange(call, run_in_exchange):
            if peers.session.member.has_left:
                raise ShoalError(
                    f"{find_caller()}: this worker has left the run without its replica, so it cannot use "
                    "the sharded model. Call fleet.stop() instead of leaving the loop on some workers."
                )
            _warn_about_missing_replica(find_caller())
            with model.alone():
                collective(model)
        return True

    def gather(self, call: str, payload: bytes) -> list[bytes]:
        if self._replica_size == 1:
            return [payload]
        attempts: list[list[bytes]] = []
        if self.run(call, lambda model: attempts.append(_gather_bytes(model, payload))):
            return attempts[-1]
        peers = self._find_all()
        if isinstance(peers, FleetPeers):  # This worker passes through a fleet that has finished.
            _warn_about_missing_replica(find_caller())
            return [b"\xff" * len(payload)] * self._replica_size
        parts = peers.gather(call, payload)
        rank = peers.position()[0]
        first = rank - rank % self._replica_size
        # Another worker's payload stands in for that of a lost one, so check whose they are.
        shards = peers.gather("a check of the shards", str(self._shard).encode())
        if shards[first : first + self._replica_size] != [
            b"%d" % n for n in range(self._replica_size)
        ]:
            raise ShoalError(f"{find_caller()}: a worker of this replica was lost before {call}.")
        return parts[first : first + self._replica_size]

    def sum(self, call: str, tensor: Tensor) -> None:
        return None


def _warn_about_missing_replica(place: str) -> None:
    _log.warning(
        "This worker has just joined, and its replica is past the code at %s. The weights that it "
        "gathers there are NaN, and the files that it writes are taken back. Evaluate and save the "
        "model after a step or an epoch, not before one.",
        place,
    )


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
        self._all_gather(output, tensor, confirm=self._replica.has_left)
        return complete([output])

    def all_gather_single_coalesced(self, outputs: Any, inputs: Any, opts: Any = None) -> Any:
        """``full_tensor()`` arrives here. The script may save its result before the next vote."""
        for output, tensor in zip(outputs, inputs, strict=True):
            self._all_gather(output, tensor, confirm=True)
        return complete(outputs)

    def _all_gather(self, output: Tensor, tensor: Tensor, *, confirm: bool) -> None:
        own = tensor.detach().contiguous()

        def gather(model: ShardedModel) -> None:
            model.all_gather(output.data, own)
            if confirm:
                model.confirm(output)

        if not self._replica.run(f"a gather of {output.numel()} sharded values", gather):
            super().all_gather_single(output, tensor)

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
    allgather_into_tensor_coalesced = all_gather_single_coalesced
    _reduce_scatter_base = reduce_scatter_single
