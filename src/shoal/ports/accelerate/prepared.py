"""The objects that the script has passed to its ``Accelerator``."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any
from weakref import WeakSet

from torch import nn
from torch.optim import Optimizer

from shoal._support.patches import Patch
from shoal._support.worker_env import worker_env
from shoal.ports.accelerate.collectives import FleetAccelerator
from shoal.ports.accelerate.sharding.model import (
    shard_model,
    shard_optimizer,
)

_ZERO_GRAD = Patch(
    "`torch.nn.Module.zero_grad`",
    active="From the first use of an `Accelerator`'s fleet on",
    purpose="Notes `set_to_none=False`, since the fleet clears the gradients before that call.",
)
_SAVE_CALL = (
    "accelerator.save(state, path), or model.save_pretrained(directory, "
    "is_main_process=accelerator.is_main_process, state_dict=accelerator.get_state_dict(model))"
)
_plain_zero_grad = nn.Module.zero_grad
_keeping_zeros: WeakSet[nn.Module] = WeakSet()


def _zero_grad(module: nn.Module, set_to_none: bool = True) -> None:
    (_keeping_zeros.discard if set_to_none else _keeping_zeros.add)(module)
    _plain_zero_grad(module, set_to_none)


def watch_zero_grad() -> None:
    if nn.Module.zero_grad is not _zero_grad:
        _ZERO_GRAD.set(nn.Module, "zero_grad", _zero_grad)


@dataclass
class Prepared:
    """What the script has passed to ``prepare`` and ``register_for_checkpointing``."""

    models: list[Any] = field(default_factory=list)
    optimizers: list[Any] = field(default_factory=list)
    schedulers: list[Any] = field(default_factory=list)
    custom: list[Any] = field(default_factory=list)

    @property
    def keeps_zeros(self) -> bool:
        """Whether the script's ``zero_grad``, of an optimizer or of a model, leaves zeros."""
        by_model = any(model in _keeping_zeros for model in self.models)
        return by_model or any(optimizer.keeps_zeros for optimizer in self.optimizers)

    def shard_trained_models(self, accelerator: FleetAccelerator, layers: Any, *new: Any) -> None:
        """Under ``--replica-size``, shard the models that an optimizer trains. ``new`` has further objects."""
        if not worker_env.is_sharded_run:
            return
        objects = [*self.models, *self.optimizers, *new]
        optimizers = [one for one in objects if isinstance(one, Optimizer)]
        trained = {p for one in optimizers for group in one.param_groups for p in group["params"]}
        for model in objects:
            if isinstance(model, nn.Module) and not trained.isdisjoint(model.parameters()):
                shard_model(
                    model,
                    accelerator.device,
                    layers,
                    uses_bf16=accelerator.mixed_precision == "bf16",
                    save_call=_SAVE_CALL,
                )
        for optimizer in optimizers:
            shard_optimizer(optimizer)
