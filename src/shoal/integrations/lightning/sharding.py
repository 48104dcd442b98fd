"""Shard a ``LightningModule``, whose steps are methods other than ``forward``."""

from __future__ import annotations

import importlib
from collections.abc import Callable
from types import MethodType
from typing import Any

import torch

from shoal._support.torch_internals import list_hooks_without_fsdp
from shoal.integrations.base import overriding, refuse
from shoal.integrations.lightning.package import PACKAGE, callbacks


def materialize(module: Any, device: torch.device) -> None:
    """Initialize what ``configure_model`` left on the meta device, as ``ModelParallelStrategy`` does."""
    if any(tensor.is_meta for tensor in (*module.parameters(), *module.buffers())):
        strategy = importlib.import_module(f"{PACKAGE}.strategies.model_parallel")
        strategy._materialize_distributed_module(module, device)


def run_as_forward(module: Any, step: Callable[[], Any]) -> Any:
    """Run a step with the module's own weights gathered, if FSDP manages any."""
    from torch.distributed.fsdp import FSDPModule, register_fsdp_forward_method

    def run(_: Any) -> Any:
        # A call of `self(x)` in the step would free the weights in the middle of the backward pass.
        with overriding(module, **list_hooks_without_fsdp(module)):
            return step()

    if not issubclass(type(module), FSDPModule):
        return step()
    with overriding(module, shoal_step=MethodType(run, module)):
        register_fsdp_forward_method(module, "shoal_step")
        return module.shoal_step()


def check_sharded_options(trainer: Any) -> None:
    savers = trainer.checkpoint_callbacks
    refuse(
        {
            "manual optimization with --replica-size": (
                not trainer.lightning_module.automatic_optimization,
                "Use automatic optimization, or run the script unedited.",
            ),
            "WeightAveraging with --replica-size": (
                any(isinstance(one, callbacks.WeightAveraging) for one in trainer.callbacks),
                "FSDP cannot copy a module. Average the checkpoints after training.",
            ),
            "save_on_exception with --replica-size": (
                any(getattr(saver, "save_on_exception", False) for saver in savers),
                "A failing worker cannot gather the model. Continue with `shoal run --resume`.",
            ),
        }
    )
