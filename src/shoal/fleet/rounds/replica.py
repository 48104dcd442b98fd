"""Put the leader's model into checkpoints and joiners' state."""

from __future__ import annotations

from shoal.distributed.base import Tree
from shoal.fleet.replica import Replica
from shoal.fleet.rounds.driver import SyncDriver
from shoal.fleet.rounds.flat import SnapshotAuxiliaryView, SnapshotWeights
from shoal.fleet.state.frozen import copy_snapshot


class RoundReplica(Replica):
    """A replica whose snapshots hold the latest leader, because this worker may be a bad one."""

    rounds: SyncDriver

    def snapshot(self, *, share_frozen: bool = False) -> dict[str, Tree]:
        """Copy the state, substituting the leader's weights and buffers if there is a leader."""
        with self.overlay.suspended():
            tree = super().snapshot(share_frozen=share_frozen)
        rounds = self.rounds
        model = self.executor.model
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
        on_host = rounds.flat.flat.device.type == "cpu"
        return tree if on_host else copy_snapshot(tree, share_frozen=share_frozen)
