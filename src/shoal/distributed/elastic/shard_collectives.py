"""The collectives that a sharded run adds to an exchange. :mod:`.replicas` has the terms.

A worker can take part in an exchange without using the model, as when it announces a leave or a stop. Its
replica would wait for its forward pass. A replica's first collective in every exchange is therefore the
*opening*, in which any of its workers can cancel the others.

Every exchange ends with a :mod:`.vote`. All three groups of a membership fail together, so a worker that
has seen any failure never votes.
"""

from __future__ import annotations

from typing import Protocol

import torch
from torch import Tensor

from shoal.distributed.base import Work
from shoal.distributed.elastic.operations import ExchangeOperations
from shoal.distributed.elastic.process_group import ElasticProcessGroup, Wait
from shoal.distributed.elastic.rendezvous import Rendezvous
from shoal.errors import ShoalError, UsageError


class Exchange(Protocol):
    """The world's open exchange."""

    def all_reduce(self, tensor: Tensor) -> Work: ...

    def vote(self, terms: Tensor | None = None) -> bool: ...

    def fail_exchange(self, reason: str) -> object: ...


class ShardCollectives:
    """One worker's end.

    A replica's ``Work`` means less than other work: after its ``wait``, the caller's current stream may use
    the result. The host need not have waited, and only a successful :meth:`vote` shows that it was right.

    Attributes:
        shard: The shard that this worker holds.
        is_cancelled: Whether a worker of the replica does not use the model in this exchange.
    """

    def __init__(
        self, exchange: Exchange, operations: ExchangeOperations, rendezvous: Rendezvous
    ) -> None:
        self._exchange = exchange
        self._operations = operations
        self._rendezvous = rendezvous
        self.shard = rendezvous.shard
        self.replica_size = rendezvous.replica_size
        self.is_opened = False
        self.is_cancelled = False

    @property
    def is_spare(self) -> bool:
        return self._rendezvous.is_spare

    @property
    def has_lost_shard(self) -> bool:
        """Whether this worker has left only because the last holder of another shard did."""
        return self._rendezvous.has_lost_shard

    def end_exchange(self) -> None:
        self.is_opened = False
        self.is_cancelled = False

    def open(self, *, is_step: bool, cancel: bool = False) -> None:
        """Take part in the opening, once per exchange, or raise ``ExchangeFailed``."""
        if self.is_opened:
            return
        self.is_opened = True
        # The size tells the world's guard that one worker evaluates while another trains.
        flag = torch.full((1 if is_step else 2,), int(cancel), device="cpu")
        self.sum_in_replica(flag).wait()
        self.is_cancelled = bool(flag[0])

    def all_gather(self, output: Tensor, tensor: Tensor) -> Work:
        """Start to concatenate the replica's tensors in ``output``, of which ``tensor`` may be a part."""
        return self._operations.start(
            lambda group, seconds: _replica_of(group).all_gather(output, tensor, seconds), tensor
        )

    def reduce_scatter(self, output: Tensor, tensor: Tensor) -> Work:
        """Start to sum this worker's part of the replica's tensors into ``output``."""
        return self._operations.start(
            lambda group, seconds: _replica_of(group).reduce_scatter(output, tensor, seconds),
            tensor,
        )

    def sum_in_replica(self, tensor: Tensor) -> Work:
        """Start an in-place sum over the replica."""
        return self._operations.start(
            lambda group, seconds: _replica_of(group).all_reduce(tensor, seconds), tensor
        )

    def sum_among_holders(self, tensor: Tensor) -> Work:
        """Start an in-place sum over the holders of this worker's shard."""

        def start(group: ElasticProcessGroup, seconds: float) -> Wait:
            if group.holders is None:
                return lambda: None
            return group.holders.all_reduce(tensor, seconds)

        return self._operations.start(start, tensor)

    def fail(self, reason: str) -> None:
        """Fail the exchange for all members."""
        self._exchange.fail_exchange(reason)

    def confirm(self) -> Work:
        """Start to wait on the host until the results of the GPU's queued collectives are known to be right."""
        nothing = torch.zeros(1, dtype=torch.int64, device="cpu")
        return self._operations.start(ElasticProcessGroup.confirm_subgroups, nothing)

    def vote(self, passes: int = 0) -> None:
        """Take part in the world's vote, and check on the way that the shards belong together.

        Args:
            passes: A 32-bit checksum of the model's passes, which must be equal within each replica.
        """
        rendezvous = self._rendezvous
        assert rendezvous.holder is not None and rendezvous.membership is not None
        history = int(rendezvous.holder.position().lineage[:8], 16)
        # The terms of a replica add up to zero if its workers agree.
        replica = rendezvous.membership.ranks[0] // self.replica_size
        term = passes * (replica + 1)
        weight = 1 if self.shard else 1 - self.replica_size
        total = torch.tensor([history, weight * term], device="cpu")
        self.confirm().wait()
        if not self._exchange.vote(total):
            return
        if total[1]:
            raise UsageError(
                "The workers of a replica ran different layers of the sharded model, or got gradients for "
                "different parameters, so FSDP mixed them up. The step was not committed. Draw random "
                "branches on the CPU, with one seed on all workers. For branches that depend on the data, "
                "shard only the enclosing module, and call its set_reduce_scatter_unused_params(True)."
            )
        if int(total[0]) != history * rendezvous.membership.workers:
            raise ShoalError(
                "The shards of the model have different histories. Resume the run from its checkpoint."
            )


class SingleShardCollectives(ShardCollectives):
    """Under ``--replica-size 1``, no worker waits for another's passes, and any can heal any other.

    So there is no opening, and only the exchanges of an unsharded run have a vote.
    """

    def open(self, *, is_step: bool, cancel: bool = False) -> None:
        pass

    def vote(self, passes: int = 0) -> None:
        self._exchange.vote()

    def sum_among_holders(self, tensor: Tensor) -> Work:
        return self._exchange.all_reduce(tensor)


def _replica_of(group: ElasticProcessGroup) -> ElasticProcessGroup:
    assert group.replica is not None, "a sharded replica has at least two workers"
    return group.replica
