"""Shard a ``LightningModule``, whose steps are methods other than ``forward``."""

from __future__ import annotations

import importlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import MethodType
from typing import Any

import torch
from torch import nn

from shoal._support.dtensors import is_sharded, local_part
from shoal._support.patches import Patch
from shoal._support.torch_internals import (
    forward_pre_hooks_of,
    list_fsdp_groups,
    list_hooks_without_fsdp,
    pair_gathered,
)
from shoal.frameworks.attributes import patching
from shoal.integrations.lightning.package import PACKAGE, callbacks
from shoal.integrations.lightning.refusals import refuse
from shoal.integrations.sharding.whole_state import select_part

_PART_HOOKS = Patch(
    "Forward hooks on the layers of a `LightningModule` that are outside its sharded blocks",
    active="Under `--replica-size`",
    purpose="They gather the weights when a hook of the script calls such a layer.",
)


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
        with patching(module, **list_hooks_without_fsdp(module)), _keeping_writes(module):
            return step()

    if not issubclass(type(module), FSDPModule):
        return step()
    with patching(module, shoal_step=MethodType(run, module)):
        register_fsdp_forward_method(module, "shoal_step")
        return module.shoal_step()


@contextmanager
def _keeping_writes(module: Any) -> Iterator[None]:
    """Copy what a step writes to the gathered weights, such as a teacher's average, to their shards."""
    pairs = [pair for group in list_fsdp_groups(module) for pair in pair_gathered(group)]
    # Version counters would miss a write through `.data`.
    earlier = [select_part(copy.data, shard).clone() for shard, copy in pairs]
    yield
    for (shard, copy), before in zip(pairs, earlier, strict=True):
        if copy.untyped_storage().nbytes():  # state_dict() frees it.
            now = select_part(copy.data, shard)
            own = local_part(shard).data
            is_changed = (now != before) & ~before.isnan()  # A joiner may have gathered NaN.
            own.copy_(torch.where(is_changed.to(own.device), now.to(own), own))


class _RootGather:
    """The forward hooks of one layer whose weights belong to the root."""

    def __init__(self, root: Any) -> None:
        self._root = root
        self._has_gathered = False

    def before(self, layer: nn.Module, _args: Any) -> None:
        if any(map(is_sharded, layer.parameters(recurse=False))):
            self._has_gathered = True
            self._root.unshard()

    def after(self, *_: Any) -> None:
        if self._has_gathered:
            self._has_gathered = False
            self._root.reshard()


def make_layers_callable(root: nn.Module) -> None:
    """Let the script call any part of a sharded module outside its steps. Idempotent."""
    from torch.distributed.fsdp import FSDPModule

    layers = list(root.children()) if isinstance(root, FSDPModule) else []
    while layers:
        layer = layers.pop()
        if isinstance(layer, FSDPModule):
            continue
        layers += layer.children()
        owners = (getattr(hook, "__self__", None) for hook in forward_pre_hooks_of(layer).values())
        if list(layer.parameters(recurse=False)) and _RootGather not in map(type, owners):
            hooks = _RootGather(root)
            _PART_HOOKS.track(layer.register_forward_pre_hook(hooks.before, prepend=True).remove)
            _PART_HOOKS.track(layer.register_forward_hook(hooks.after, always_call=True).remove)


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
