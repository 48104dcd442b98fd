"""What a step asks of the replica that its worker belongs to.

A replica is one whole copy of the model. :class:`WholeModel` answers for a worker that holds all of it, and
:class:`~shoal.fleet.sharding.model.ShardedModel` for one that holds a shard. So the step itself has no
branches for sharding.
"""

from __future__ import annotations

from collections.abc import Set
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING

from torch import Tensor

from shoal.distributed.base import World

if TYPE_CHECKING:
    from shoal.fleet.sharding.model import ShardedModel


class WholeModel:
    """A replica of one worker, which has nothing to coordinate. ``ShardedModel`` documents the members."""

    replica_size = 1
    needs_every_pass = False
    fills_unused = False
    used_parameters: Set[Tensor] = frozenset()

    def __init__(self, world: World) -> None:
        self._world = world

    def begin_step(self) -> None:
        pass

    def fill_unused(self, is_wanted: bool) -> None:
        pass

    def backward_pass(self, workers: int, *, is_muted: bool) -> AbstractContextManager[None]:
        return nullcontext()

    def end_backward(self, *, abort: bool) -> None:
        pass

    def vote(self, *, can_commit: bool) -> None:
        self._world.vote()

    def updating(self) -> AbstractContextManager[None]:
        return nullcontext()

    def reshard(self) -> None:
        pass

    def close(self) -> None:
        pass


type Replica = WholeModel | ShardedModel
