"""Under ``shoal run --replica-size K``, shard a prepared model with ``fully_shard``."""

from __future__ import annotations

from typing import Any
from weakref import WeakSet, WeakValueDictionary

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from shoal._support.dtensors import is_sharded
from shoal._support.patches import Patch
from shoal._support.trees import map_tensors
from shoal._support.worker_env import worker_env
from shoal.errors import UsageError
from shoal.fleet import default_group
from shoal.fleet.default_group.torch_patches import broadcast_module
from shoal.fleet.fleet import close_fleets_of
from shoal.fleet.sharding.model import reshard_models
from shoal.fleet.state.weights import unwrap_compiled
from shoal.frameworks.blocks import LayerClasses, select_layers
from shoal.ports.accelerate.sharding.mixed_tensors import MIXED_TENSORS
from shoal.ports.accelerate.sharding.shard_saves import shard_saves
from shoal.ports.accelerate.sharding.whole_state import accept_whole_state, accept_whole_weights

_REPLACED = Patch(
    "The class of each parameter that the Accelerate port has replaced with a sharded one",
    active="Under `--replica-size`",
    purpose="It stands for the sharded parameter, so an earlier list of parameters can be clipped or frozen.",
)

sharded_by_adapter: WeakSet[nn.Module] = WeakSet()
"""The models in which the script has not called ``fully_shard`` itself."""
# The replaced parameters that the script still holds, by the id of the sharded one.
_originals: WeakValueDictionary[int, nn.Parameter] = WeakValueDictionary()


def create_mesh(device: torch.device) -> Any:
    """Return a mesh of all workers."""
    from torch.distributed.device_mesh import init_device_mesh

    default_group.install()
    close_fleets_of(None)  # An earlier Accelerator has left its fleet open.
    shape = default_group.outside_peers().position()[1], 1
    return init_device_mesh(device.type, shape, mesh_dim_names=("data_parallel", "tensor_parallel"))


def shard_model(
    model: nn.Module,
    device: torch.device,
    layers: LayerClasses,
    *,
    uses_bf16: bool,
    save_call: str,
) -> None:
    """Shard what the script has not sharded itself, and move it to ``device``. All workers must call it.

    Args:
        uses_bf16: Whether the framework runs the model under bfloat16 autocast. The blocks' weights are then
            gathered in that type, because autocast's own copies would stay until the backward pass.
        save_call: What a script that tries to save a shard should call instead.
    """
    from torch.distributed.fsdp import (
        FSDPModule,
        MixedPrecisionPolicy,
        register_fsdp_forward_method,
    )

    MIXED_TENSORS.undo()
    model = unwrap_compiled(model)
    for module in model.modules():
        if isinstance(module, FSDPModule):
            module.reshard()
    has_whole = any(p.requires_grad and not is_sharded(p) for p in model.parameters())
    if has_whole and not isinstance(model, FSDPModule):
        _check_parameters(model)
        has_own_units = any(map(is_sharded, model.parameters()))
        units = [] if has_own_units else select_layers(model, layers)
        mesh = create_mesh(device)["data_parallel"]
        world: Any = dist.group.WORLD
        broadcast_module(world, model, buffers=True)
        mixed = MixedPrecisionPolicy(
            param_dtype=torch.bfloat16,
            reduce_dtype=torch.float32,
            output_dtype=torch.float32,
            cast_forward_inputs=False,
        )
        cast = {unit for unit in units if uses_bf16 and _can_cast(unit)}
        for unit in cast:
            cast_inputs_of_norms(unit)
        for unit in [*reversed(units), model]:
            _shard_unit(unit, mesh, mixed if unit in cast else MixedPrecisionPolicy())
        if hasattr(model, "generate"):
            register_fsdp_forward_method(model, "generate")
        if not has_own_units:
            sharded_by_adapter.add(model)
            shard_saves.refuse(save_call)
    accept_whole_weights(model)


def cast_inputs_of_norms(unit: nn.Module) -> None:
    """On CPUs, autocast leaves normalization layers alone, and they refuse an input wider than their weights.

    FSDP would cast all inputs of the block. That rounds time steps, and makes a mask's lowest value -inf.
    """
    for module in unit.modules():
        # A script's own normalization layer shows only in the shape of its parameters.
        has_only_vectors = {parameter.dim() for parameter in module.parameters()} == {1}
        if has_only_vectors or isinstance(module, nn.LayerNorm):
            module.register_forward_pre_hook(_cast_first_input)


def _cast_first_input(_module: nn.Module, args: tuple[Any, ...]) -> tuple[Any, ...]:
    if args and isinstance(args[0], torch.Tensor) and args[0].dtype == torch.float32:
        return args[0].bfloat16(), *args[1:]
    return args


def _can_cast(unit: nn.Module) -> bool:
    """FSDP does not cast buffers, and BatchNorm refuses bfloat16 weights with float32 statistics."""
    has_statistics = any(getattr(each, "track_running_stats", False) for each in unit.modules())
    return not has_statistics and all(p.dtype == torch.float32 for p in unit.parameters())


def end_evaluation() -> None:
    """Show the script its parameters again, and not the copies that the last pass has gathered."""
    if worker_env.is_sharded_run:
        reshard_models()


def _check_parameters(model: nn.Module) -> None:
    for name, parameter in model.named_parameters():
        if parameter.is_meta or nn.parameter.is_lazy(parameter):
            raise UsageError(
                f"Cannot shard the parameter {name}, which has no values yet. Initialize it first, or "
                "call fully_shard in the script."
            )
        if not parameter.dim():
            raise UsageError(
                f"FSDP cannot shard the scalar parameter {name}. Give it the shape (1,)."
            )


class _ReplacedParameter(nn.Parameter):
    """A parameter that FSDP has replaced. The script may still use a list of them that it made earlier."""

    sharded: nn.Parameter
    has_values: bool

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        # An attribute arrives as a method of its descriptor.
        name = getattr(getattr(func, "__self__", None) or func, "__name__", "")
        is_forwarded = name in ("grad", "requires_grad", "requires_grad_")

        def replace(tensor: Any) -> Any:
            if not isinstance(tensor, cls):
                return tensor
            is_current = tensor.has_values and not tensor.sharded.requires_grad
            return tensor if is_current and not is_forwarded else tensor.sharded

        args, kwargs = map_tensors(replace, (args, kwargs or {}))
        return nn.Parameter.__torch_function__(func, types, args, kwargs)


def _shard_unit(unit: nn.Module, mesh: Any, policy: Any) -> None:
    from torch.distributed.fsdp import fully_shard

    originals: dict[str, Any] = {
        name: p for name, p in unit.named_parameters() if not is_sharded(p)
    }
    fully_shard(unit, mesh=mesh, mp_policy=policy)
    for name, sharded in unit.named_parameters():
        if (original := originals.get(name)) is not None:
            mark_replaced(original, sharded)


def mark_replaced(original: Any, sharded: nn.Parameter) -> None:
    """Free a whole parameter, and let it stand for the sharded one."""
    original.has_values = not original.requires_grad  # Another model may share a frozen one.
    if not original.has_values:
        original.data = original.new_empty(0)
    _originals.pop(id(vars(original).get("sharded")), None)
    original.sharded = sharded
    _originals[id(sharded)] = original
    _REPLACED.set(original, "__class__", _ReplacedParameter)


def revive_original(sharded: nn.Parameter, value: torch.Tensor) -> nn.Parameter:
    """Return a parameter with the whole ``value``: the script's own, if it still holds that."""
    original: Any = _originals.pop(id(sharded), None)
    if original is None:
        return nn.Parameter(value, sharded.requires_grad)
    _REPLACED.set(original, "__class__", nn.Parameter)
    del original.sharded, original.has_values
    original.data = value
    return original.requires_grad_(sharded.requires_grad)


def shard_optimizer(optimizer: Optimizer) -> None:
    """Give an optimizer the sharded parameters, if it was created before :func:`shard_model`."""
    for group in optimizer.param_groups:
        for index, parameter in enumerate(group["params"]):
            if type(parameter) is _ReplacedParameter:
                group["params"][index] = parameter.sharded
                if parameter in optimizer.state:
                    optimizer.state[parameter.sharded] = optimizer.state.pop(parameter)
    accept_whole_state(optimizer)
