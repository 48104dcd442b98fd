"""The strategies that ``--adapt`` gives a Trainer. Outside ``fit()`` they act as the script's own would.

The workers cannot change there, so ``torch.distributed`` has fixed ranks: the starting workers before
training, and those that have finished it afterwards. A later worker gets the recorded results.
"""

from __future__ import annotations

import sys
from typing import Any

import torch
import torch.distributed as dist
from lightning_utilities.core.rank_zero import rank_zero_only
from torch import Tensor

from shoal._support.worker_env import worker_env
from shoal.fleet import default_group
from shoal.frameworks.start import count_start_workers
from shoal.integrations.lightning.collectives import is_called_by_lightning
from shoal.integrations.lightning.package import (
    DDPStrategy,
    LightningEnvironment,
    Strategy,
    Trainer,
    is_overridden,
)
from shoal.integrations.lightning.strategy import ShoalStrategy


class AdaptedStrategy(ShoalStrategy):
    """Takes the place of a single device's strategy.

    The script was not written for shares, so each worker tests and predicts the whole set. After ``fit()``,
    the script's own ranks and gathers cover the present workers.
    """

    def __init__(self) -> None:
        self._is_fitting = False
        self._has_evaluated = False
        self._present_size: int | None = None
        super().__init__()  # It reads the rank.

    @property
    def _has_peers_outside(self) -> bool:
        """Whether the script's collectives are DDP's. With groups, ranks are not those of the whole run."""
        if self._is_fitting or worker_env.has_groups or not dist.is_initialized():
            return False
        return self._present_size is not None and not self._is_evaluating

    @property
    def _is_alone(self) -> bool:
        """Whether this worker is rank 0 of 1, as each of torchrun's is with a Trainer for one device.

        After ``fit()`` the worker keeps its rank outside the evaluation, so that only one saves the model.
        """
        if self._is_fitting or self._divides_data:
            return False
        return self._is_evaluating or (self._has_evaluated and self.fleet is None)

    def _read_rank(self) -> int:
        return 0 if self._is_alone else super()._read_rank()

    def _count_workers(self) -> int:
        if self._is_alone:
            return 1
        if self._has_peers_outside and self._present_size is not None:
            return self._present_size
        return super()._count_workers()

    def connect(self, model: Any) -> None:
        """This is the first call of ``fit()``, ``test()`` and their like."""
        super().connect(model)
        if model._trainer is not None and (call := model.trainer.state.fn) is not None:
            self._is_fitting = call == "fit"
            self._has_evaluated |= not self._is_fitting

    def teardown(self) -> None:
        super().teardown()
        was_fitting, self._is_fitting = self._is_fitting, False
        if was_fitting and sys.exception() is None:
            self._take_present_position()

    def _take_present_position(self) -> None:
        if dist.is_initialized() and not worker_env.has_groups:
            self.global_rank, self._present_size = default_group.read_position()
            vars(rank_zero_only)["rank"] = self._rank

    def reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        if self._has_peers_outside and (self._divides_data or not is_called_by_lightning()):
            return DDPStrategy.reduce(self, tensor, group, reduce_op)  # pyright: ignore[reportArgumentType]
        return super().reduce(tensor, group, reduce_op)

    def all_gather(self, tensor: Tensor, group: Any = None, sync_grads: bool = False) -> Tensor:
        if self._has_peers_outside:
            return DDPStrategy.all_gather(self, tensor, group, sync_grads)  # pyright: ignore[reportArgumentType]
        return super().all_gather(tensor, group, sync_grads)

    def reduce_boolean_decision(self, decision: bool, all: bool = True) -> bool:
        if self._has_peers_outside and (self._divides_data or not is_called_by_lightning()):
            votes = torch.tensor(int(decision), device=self.root_device)
            dist.all_reduce(votes)
            return int(votes) == self.world_size if all else bool(votes)
        return super().reduce_boolean_decision(decision, all)

    @property
    def _is_pickled_as_plain(self) -> bool:
        return True


class _UnwrappedDDPStrategy(DDPStrategy):
    """DDP's strategy without its processes, its process group and its wrapper of the model."""

    setup_environment = Strategy.setup_environment
    setup = Strategy.setup
    teardown = Strategy.teardown
    _setup_model = Strategy._setup_model  # pyright: ignore[reportAssignmentType]

    @property
    def node_rank(self) -> int:
        return 0

    def set_world_ranks(self) -> None:
        """Do nothing: the launcher has assigned them."""

    def _configure_launcher(self) -> None:
        """Do nothing: the launcher has started the workers."""


class AdaptedDDPStrategy(AdaptedStrategy, _UnwrappedDDPStrategy):  # pyright: ignore[reportIncompatibleVariableOverride, reportIncompatibleMethodOverride]
    """Takes the place of DDP. ``validate``, ``test`` and ``predict`` run Lightning's own code for it."""

    strategy_name = "ddp"

    @property
    def _divides_data(self) -> bool:
        # A sharded model needs the same passes on all workers, and predictions are not padded.
        module = self.lightning_module
        # Lightning calls this hook, in which a script may shard its model, after the set-up.
        may_shard = worker_env.is_sharded_run and is_overridden("configure_model", module)
        return not (self._is_fitting or worker_env.has_groups or may_shard or self._is_sharded)

    @property
    def _has_peers_outside(self) -> bool:
        return self._divides_data and dist.is_initialized()

    @property
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        return {"num_replicas": self.world_size, "rank": self.global_rank}

    def list_devices(self) -> None:
        """Give the Trainer one device for each of DDP's processes on a node. Scripts count them."""
        count, kind = max(1, count_start_workers() // self.num_nodes), self.root_device.type
        indices = range(count) if kind == "cuda" else [None] * count
        self.parallel_devices = [torch.device(kind, index) for index in indices]  # pyright: ignore

    def setup_environment(self) -> None:
        super().setup_environment()
        assert self.lightning_module is not None
        if self._divides_data:
            self._take_present_position()
        else:  # Lightning adds its sampler for any subclass of DDPStrategy.
            connector = self.lightning_module.trainer._data_connector
            self._patch(connector, _requires_distributed_sampler=lambda _: False)

    def setup(self, trainer: Trainer) -> None:
        super().setup(trainer)
        if self._divides_data:
            default_group.broadcast_weights(trainer.lightning_module)

    def teardown(self) -> None:
        has_shares = self._has_peers_outside
        super().teardown()
        assert self.lightning_module is not None
        call = self.lightning_module.trainer.state.fn
        # A validation may precede the training, which can go on without that worker.
        if has_shares and call in ("test", "predict") and sys.exception() is None:
            self._check_all_shares(f"trainer.{call.value}()")  # pyright: ignore

    def _check_all_shares(self, call: str) -> None:
        """Raise if a worker was lost in this call. Outside training, its samples are not reassigned."""
        ranks: list[Any] = [None] * self.world_size
        dist.all_gather_object(ranks, self.global_rank)
        if len(set(ranks)) < self.world_size:
            raise RuntimeError(
                f"Only {len(set(ranks))} of {self.world_size} workers have finished {call}, so its "
                "results lack the others' samples. Repeat the command, with --resume if the run has "
                "trained. It then runs only the script's end again."
            )

    def barrier(self, name: str | None = None, *args: Any, **kwargs: Any) -> None:
        if self._has_peers_outside:
            dist.barrier()
        else:
            super().barrier(name, *args, **kwargs)

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        if self._has_peers_outside:
            return DDPStrategy.broadcast(self, obj, src)
        return super().broadcast(obj, src)

    def _create_plain(self) -> Strategy:
        environment = LightningEnvironment()
        return DDPStrategy(parallel_devices=[self.root_device], cluster_environment=environment)


def adapt_strategy(given: Any, *, has_several_devices: bool, syncs_norm: bool, nodes: int) -> Any:
    """Return the strategy that ``--adapt`` uses in place of ``auto``, DDP or the script's ShoalStrategy.

    Args:
        has_several_devices: whether the Trainer's arguments ask for them, so that ``auto`` means DDP.
    """
    strategy: Any = given
    if not isinstance(given, ShoalStrategy):
        is_named = not isinstance(given, str) or given.lower() != "auto"
        has_ranks = is_named or (has_several_devices and count_start_workers() > 1)
        strategy = AdaptedDDPStrategy() if has_ranks else AdaptedStrategy()
        strategy._replaces_ddp = is_named
    if syncs_norm:
        strategy._options.setdefault("batch_norm", "sync")
    # The script's number of nodes only divides the workers, for `trainer.num_devices`.
    strategy.num_nodes = nodes if nodes and count_start_workers() % nodes == 0 else 1
    return strategy
