"""Load a converted state's weights, optimizers, schedulers and loss scale."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import Tensor, nn
from torch.distributed.tensor import DTensor, distribute_tensor

from shoal._support import dtensors
from shoal._support.tensors import states_equal
from shoal.errors import UsageError
from shoal.fleet.checkpoint.base_weights import fill_base_weights
from shoal.fleet.optim.combined import unwrap_optimizer
from shoal.fleet.optim.optimizer import ManagedOptimizer, rename_parameters
from shoal.fleet.state import weights
from shoal.fleet.state.model import ModelState, rename_model_entries
from shoal.fleet.state.scheduler_state import SchedulerState
from shoal.fleet.state.wrapper_names import WrapperNames
from shoal.fleet.step.loss_scale import LossScale
from shoal.fleet.step.other_modules import load_gradients
from shoal.migrate.trainers import Weights


def load_model_and_optimizers(
    stored: Weights,
    model: nn.Module,
    optimizers: Sequence[Any],
    schedulers: Sequence[Any],
    scaler: Any,
) -> None:
    """Load them on every rank. A sharded model takes its part of each tensor.

    Raises:
        UsageError: The script has another model, frozen base or optimizer than the run.
    """
    model = weights.unwrap_compiled(model)
    state = fill_base_weights(dtensors.unpack(stored.state), model)
    if names := WrapperNames(state["model"], model.state_dict()):
        state |= rename_model_entries(state, names)
        state["optimizer"] = rename_parameters(state["optimizer"], names.rename)
    _load_weights(state, model)

    optimizers = list(map(unwrap_optimizer, optimizers))
    if stored.manual is not None:
        updates = dtensors.unpack(stored.manual)
        for part, saved in zip([*optimizers, scaler], updates["parts"], strict=False):
            part.load_state_dict(saved)
        load_gradients(list(model.parameters()), updates["gradients"])
    else:
        _load_optimizer(state, model, optimizers)
        if scaler is not None and scaler.is_enabled() and state.get("loss_scale"):
            LossScale(**state["loss_scale"]).write_to(scaler)
    for index, scheduler in enumerate(schedulers):
        if (saved := stored.schedulers.get(index)) is not None:
            SchedulerState(scheduler).load_state_dict(saved)


def _load_weights(state: dict[str, Any], model: nn.Module) -> None:
    """A frozen weight that is not written to stays out of later checkpoints."""
    model_state = ModelState(model, list(model.parameters()), list)
    model_state.match(state)
    own = model.state_dict()
    changed = {
        name: shard_like(value, own[name])
        for name, value in state["model"].items()
        if isinstance(own[name], DTensor) or not _is_equal(own[name], value)
    }
    model.load_state_dict(changed, strict=False)
    weights.load_masked(model, state.get("masked", {}))
    model_state.resume_trainable(state)


def _is_equal(own: Any, value: Any) -> bool:
    if isinstance(own, Tensor) and isinstance(value, Tensor):
        return own.data_ptr() == value.data_ptr() or weights.has_values(own, value)
    return states_equal(own, value)


def _load_optimizer(state: dict[str, Any], model: nn.Module, optimizers: Sequence[Any]) -> None:
    if len(optimizers) != 1:
        raise UsageError(
            f"The run has trained with one optimizer, and the script now has {len(optimizers)}. Use the "
            "same as the run, or start a new run in another --run-dir."
        )
    (optimizer,) = optimizers
    missing = len(state["optimizer"]["param_groups"]) - len(optimizer.param_groups)
    added = state.get("added_groups", [])[-missing:] if missing > 0 else []
    managed = ManagedOptimizer(optimizer, list(model.parameters()))
    try:
        managed.names = weights.name_parameters(model)
        managed.match_removals(state["optimizer"])
        managed.load_state_dict(state["optimizer"], added)
    except (ValueError, KeyError) as error:
        raise UsageError(f"The optimizer cannot load the run's state: {error}") from error
    finally:
        managed.close()
    for parameter, moments in optimizer.state.items():
        if isinstance(parameter, DTensor):
            moments.update({name: shard_like(each, parameter) for name, each in moments.items()})


def shard_like(value: Any, own: Any) -> Any:
    """Return this rank's part of a whole tensor if ``own`` is sharded, and any other value as it is."""
    is_whole = type(value) is Tensor and isinstance(own, DTensor) and value.shape == own.shape
    if not is_whole:
        return value
    return distribute_tensor(value, own.device_mesh, own.placements, src_data_rank=None)
