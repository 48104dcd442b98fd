"""``--replica-size`` selects Lightning's ``ModelParallelStrategy``, and shards the module with FSDP2."""

from __future__ import annotations

import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.checkpoint.filesystem import FileSystemReader
from torch.distributed.checkpoint.state_dict import (
    get_optimizer_state_dict,
    set_optimizer_state_dict,
)
from torch.distributed.checkpoint.state_dict_loader import load
from torch.distributed.checkpoint.state_dict_saver import save
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from shoal._support import file_events
from shoal._support.dtensors import is_sharded
from shoal._support.worker_env import worker_env
from shoal.errors import UsageError
from shoal.frameworks.attributes import patching
from shoal.frameworks.blocks import select_layers

_STEPS = ("training_step", "validation_step", "test_step", "predict_step")


class _Root(nn.Module):
    """FSDP gathers the weights outside the blocks for a ``forward``, which Lightning's steps need not call."""

    def __init__(self, module: nn.Module) -> None:
        super().__init__()
        self.module = module

    def forward(self, step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        return step(*args, **kwargs)


def choose_strategy(package: Any, own: Any) -> Any:
    """Return the strategy that takes the place of the script's ``own``.

    Raises:
        UsageError: That is neither DDP nor left to Lightning.
    """
    is_ddp = type(own).__name__ in ("DDPStrategy", "ShoalStrategy")
    if not (is_ddp or str(own).startswith(("auto", "ddp"))):
        raise UsageError(
            f"--replica-size selects ModelParallelStrategy, but the Trainer has the strategy {own}. "
            "Remove one of the two."
        )
    return _define_strategy(package.strategies.ModelParallelStrategy)()


@functools.cache
def _define_strategy(base: Any) -> Any:
    class ShardedStrategy(base):
        def __init__(self) -> None:
            # Its checkpoints then have the same format at any replica size, and without one.
            super().__init__(tensor_parallel_size=1, save_distributed_checkpoint=False)

        def setup_environment(self) -> None:
            self._data_parallel_size = self.world_size
            super().setup_environment()

        def setup(self, trainer: Any) -> None:
            module = self.lightning_module
            if not module.automatic_optimization:
                raise UsageError(
                    "FSDP cannot shard a module that optimizes manually. Omit --replica-size."
                )
            if not all(map(is_sharded, module.parameters())):
                self.precision_plugin.convert_module(module)
                root = _shard(module, self.device_mesh["data_parallel"], self.root_device)
                for name in _STEPS:
                    step = getattr(super(), name)
                    setattr(self, name, functools.partial(root, step))
            # Lightning expects the script to shard in this hook.
            with patching(module, configure_model=lambda: None):
                super().setup(trainer)

    return ShardedStrategy


def _shard(module: Any, all_ranks: Any, device: torch.device) -> nn.Module:
    """Shard what the script has not. If it has sharded a part, all goes over its mesh of ``all_ranks``."""
    has_own_units = any(map(is_sharded, module.parameters()))
    mesh = all_ranks
    if not has_own_units:
        shape = dist.get_world_size() // worker_env.replica_size, worker_env.replica_size
        mesh = init_device_mesh(device.type, shape, mesh_dim_names=("replicate", "shard"))
        _broadcast(module, device)
    root = _Root(module)
    for unit in [*reversed([] if has_own_units else select_layers(module, None)), root]:
        # Otherwise the root's gathered weights would take the shards' place after an evaluation.
        fully_shard(unit, mesh=mesh, reshard_after_forward=True)
    return root


@torch.no_grad()
def _broadcast(module: nn.Module, device: torch.device) -> None:
    """As under DDP, all ranks begin with rank 0's weights. The device holds one of them at a time."""
    for tensor in (*module.parameters(), *module.buffers()):
        if not tensor.is_meta:
            sent = tensor.to(device).contiguous()
            dist.broadcast(sent, 0)
            tensor.copy_(sent)


# A restart's checkpoint


def _list_shards(module: nn.Module) -> dict[str, Any]:
    return {name: each.detach() for name, each in module.named_parameters() if is_sharded(each)}


def write_shards(trainer: Any, directory: Path) -> None:
    """Write the weights and the optimizer's state, in a form that any mesh can load. Collective."""
    module, (optimizer,) = trainer.lightning_module, trainer.optimizers
    state: dict[str, Any] = {"weights": _list_shards(module)}
    if optimizer.state:  # For a new one, torch would take a step at a rate of 0, which Adam counts.
        state["optimizer"] = get_optimizer_state_dict(module, optimizer)["state"]
    save(state, checkpoint_id=directory)


def load_shards(trainer: Any, directory: Path) -> None:
    module, (optimizer,) = trainer.lightning_module, trainer.optimizers
    with file_events.unobserved():
        names = FileSystemReader(directory).read_metadata().state_dict_metadata
        stepped = {name.removeprefix("optimizer.").rpartition(".")[0] for name in names}
        state: dict[str, Any] = {"weights": _list_shards(module)}
        if not any(name.startswith("optimizer.") for name in names):
            load(state, checkpoint_id=directory)
            return
        own: Any = get_optimizer_state_dict(module, optimizer)
        state["optimizer"] = {name: each for name, each in own["state"].items() if name in stepped}
        load(state, checkpoint_id=directory)
    set_optimizer_state_dict(module, optimizer, own | {"state": state["optimizer"]})
