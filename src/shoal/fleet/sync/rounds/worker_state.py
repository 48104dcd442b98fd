"""Put the leader's model or the center into checkpoints and joiners' state."""

from __future__ import annotations

from typing import Any

from shoal.distributed.base import Tree
from shoal.fleet.checkpoint.frozen import copy_snapshot
from shoal.fleet.recovery.worker_state import WorkerState
from shoal.fleet.sync.rounds.driver import SyncDriver
from shoal.fleet.sync.rounds.flat import SnapshotAuxiliaryView, SnapshotWeights, list_state_keys

STATE_KEY = "shoal.sync"
"""The registered name of the strategy, whose state holds the driver's under ``"rounds"``."""


class RoundWorkerState(WorkerState):
    """A state whose snapshots hold the latest leader, because this worker may be a bad one."""

    rounds: SyncDriver

    @property
    def _sends_own_weights(self) -> bool:
        return False

    def snapshot(self, *, share_frozen: bool = False) -> dict[str, Tree]:
        """Copy the state, substituting the leader's weights and buffers if there is a leader."""
        with self.overlay.suspended():
            tree: dict[str, Any] = super().snapshot(share_frozen=share_frozen)
        rounds = self.rounds
        model = self.executor.model
        join = rounds.center_join
        is_for_joiner = self.announced_kind == "train" and not share_frozen
        if join and is_for_joiner and rounds.steps and join.serves_center(rounds.local_center):
            keys = list_state_keys(model, rounds.flat)
            if all(keys):  # A module's own state_dict may hide a parameter.
                driver = tree["extra"][STATE_KEY]["rounds"]
                join.omit_from(tree, driver, keys, self.executor.optimizer)
        if rounds.leader.snapshot is None:
            return tree
        weights = SnapshotWeights(tree, model, rounds.flat, unknown=False)
        # Clone, because asynchronous downloads reuse the leader's buffer.
        weights.write(rounds.leader.snapshot.row.clone().unsqueeze(0))
        weights.store()
        executor = self.executor
        auxiliary = SnapshotAuxiliaryView(
            tree, model, rounds.flat, executor.optimizer, executor.buffers
        )
        auxiliary.take(rounds.leader.snapshot.auxiliary_state(auxiliary.read()))
        # The substituted tensors are still on the model's device.
        on_host = rounds.flat.flat.device.type == "cpu"
        return tree if on_host else copy_snapshot(tree, share_frozen=share_frozen)

    def restore(self, tree: dict[str, Any]) -> None:
        """Load a peer's snapshot, which may leave it to this worker to get the center."""
        if "center_join" in tree:
            rounds = tree["extra"][STATE_KEY]["rounds"]
            self.rounds.take_settings(rounds)
            assert self.rounds.center_join is not None
            self.rounds.center_join.restore_omitted(tree, rounds)
            self.executor.managed_optimizer.fill_omitted_state(tree["optimizer"])
        super().restore(tree)
