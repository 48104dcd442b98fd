"""What a newcomer receives, and a checkpoint holds, where replicas differ: the last leader's model."""

from __future__ import annotations

from shoal.distributed.base import Tree
from shoal.fleet.replica import Replica
from shoal.fleet.rounds.driver import Rounds
from shoal.fleet.rounds.flat import SnapshotAuxiliaryView, SnapshotWeights
from shoal.transfer.serialization import copy_to_host


class RoundReplica(Replica):
    """A replica whose snapshots hold the model that led when it was last looked at, where there is a leader.

    The worker that hands its state over may be a bad one.

    Attributes:
        rounds: the sync rule in this process.
    """

    rounds: Rounds

    def snapshot(self) -> dict[str, Tree]:
        """A copy of the whole state, at a meeting."""
        tree = super().snapshot()
        rounds, model = self.rounds, self.executor.model
        if rounds.led is None:
            return tree
        weights = SnapshotWeights(tree, model, rounds.flat, unknown=False)
        # In the background the next leaders' weights are received into the same memory.
        weights.write(rounds.led.row.clone().unsqueeze(0))
        weights.store()
        executor = self.executor
        beside = SnapshotAuxiliaryView(
            tree, model, rounds.flat, executor.optimizer, executor.buffers
        )
        beside.take(rounds.led.carried(beside.carried()))
        # What the leader's model put there is where that lies.
        return tree if rounds.flat.flat.device.type == "cpu" else copy_to_host(tree)
