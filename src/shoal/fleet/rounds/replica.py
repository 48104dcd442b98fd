"""Put the leader's model into checkpoints and joiners' state."""

from __future__ import annotations

from shoal.distributed.base import Tree
from shoal.fleet.replica import Replica
from shoal.fleet.rounds.driver import SyncDriver
from shoal.fleet.rounds.flat import SnapshotAuxiliaryView, SnapshotWeights
from shoal.transfer.serialization import copy_to_host


class RoundReplica(Replica):
    """A replica whose snapshots hold the latest leader, because this worker may be a bad one."""

    rounds: SyncDriver

    def snapshot(self) -> dict[str, Tree]:
        """Copy the state, substituting the leader's weights and buffers if there is a leader."""
        tree = super().snapshot()
        rounds, model = self.rounds, self.executor.model
        if rounds.leader_snapshot is None:
            return tree
        weights = SnapshotWeights(tree, model, rounds.flat, unknown=False)
        # Clone, because asynchronous downloads reuse the leader's buffer.
        weights.write(rounds.leader_snapshot.row.clone().unsqueeze(0))
        weights.store()
        executor = self.executor
        auxiliary = SnapshotAuxiliaryView(
            tree, model, rounds.flat, executor.optimizer, executor.buffers
        )
        auxiliary.take(rounds.leader_snapshot.auxiliary_state(auxiliary.read()))
        # The substituted tensors are still on the model's device.
        return tree if rounds.flat.flat.device.type == "cpu" else copy_to_host(tree)
