"""Tell schedulers from trainers and optimizers' wrappers, which also have ``step`` and ``optimizer``.

The schedulers of torch, timm, Megatron and scripts share no base class. What sets them apart is that their
state holds no weights and no moments, so that every step can copy it.
"""

from __future__ import annotations

import enum
import functools
import weakref
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from shoal._support.classes import is_instance
from shoal._support.dtensors import is_sharded
from shoal._support.tensors import is_dense
from shoal.fleet.state import side_effects


class SchedulerRole(enum.Enum):
    """What an unregistered object is taken for."""

    SCHEDULER = enum.auto()
    POSSIBLE = enum.auto()
    """Its numbers are carried if the script writes rates, and the optimizer has no other scheduler."""
    NONE = enum.auto()


# By id, since a scheduler need not be hashable.
_roles: dict[int, SchedulerRole] = {}


def has_scheduler_members(obj: Any) -> bool:
    return _may_be_scheduler(type(obj)) and hasattr(obj, "optimizer")


@functools.lru_cache(maxsize=1024)
def _may_be_scheduler(kind: type) -> bool:
    has_step = any(callable(vars(base).get("step")) for base in kind.__mro__)
    if not has_step or issubclass(kind, Optimizer | nn.Module):
        return False
    is_own = any(base.__module__.startswith("shoal.fleet.") for base in kind.__mro__)
    return issubclass(kind, LRScheduler) or not is_own


def is_scheduler(obj: Any) -> bool:
    """Whether an object with a ``state_dict``, which this may call, is a scheduler."""
    return has_scheduler_members(obj) and (isinstance(obj, LRScheduler) or not _saves_weights(obj))


def find_role(obj: Any) -> SchedulerRole:
    """Classify an object that has a scheduler's members. Only the first call may read its state."""
    key = id(obj)
    if key not in _roles:
        with suppress(TypeError):  # The finder holds only weak references.
            weakref.finalize(obj, _roles.pop, key, None)
            _roles[key] = _classify(obj)
    return _roles.get(key, SchedulerRole.NONE)


def _classify(obj: Any) -> SchedulerRole:
    if isinstance(obj, LRScheduler):
        return SchedulerRole.SCHEDULER
    held = _list_held(obj)
    has_module = any(isinstance(each, nn.Module) for each in held)
    if has_module and any(is_instance(each, "shoal.fleet.fleet", "Fleet") for each in held):
        return SchedulerRole.NONE
    # With a module it may be a trainer, whose numbers, such as its rank, must stay this worker's.
    # Only the name tells the two apart, and a scheduler that is left out would silently start again.
    is_named = any("Scheduler" in base.__name__ for base in type(obj).__mro__)
    otherwise = SchedulerRole.NONE if has_module and not is_named else SchedulerRole.POSSIBLE
    if not hasattr(obj, "state_dict"):
        return otherwise if has_module else SchedulerRole.SCHEDULER
    # One worker may search alone, and gathering a sharded state needs all.
    may_gather = (has_module or hasattr(obj, "zero_grad")) and _is_split(obj.optimizer)
    if may_gather:
        return otherwise
    try:
        with side_effects.refusing_collectives():
            if hasattr(obj, "load_state_dict") and not _saves_weights(obj):
                return SchedulerRole.SCHEDULER
    except Exception:  # The script may not expect a call yet, and its code can raise anything.
        return otherwise
    return SchedulerRole.NONE if has_module else SchedulerRole.POSSIBLE


def _is_split(optimizer: Any) -> bool:
    is_zero = hasattr(optimizer, "consolidate_state_dict")
    return is_zero or any(map(is_sharded, _list_parameters(optimizer)))


def _saves_weights(obj: Any) -> bool:
    """Whether its state holds an optimizer's state, a parameter, or copies of all parameters."""
    with side_effects.saving():
        values = _list_nested([obj.state_dict()])
    if any(isinstance(each, dict) and {"state", "param_groups"} <= each.keys() for each in values):
        return True
    tensors = [each for each in values if isinstance(each, Tensor)]
    shapes = {tensor.shape for tensor in tensors}
    addresses = {tensor.data_ptr() for tensor in tensors if is_dense(tensor) and tensor.numel()}
    models = [list(each.parameters()) for each in _list_held(obj) if isinstance(each, nn.Module)]
    return any(
        all(p.shape in shapes for p in parameters)
        or any(is_dense(p) and p.data_ptr() in addresses for p in parameters)
        for parameters in (_list_parameters(obj.optimizer), *models)
        if parameters
    )


def _list_parameters(optimizer: Any) -> list[Tensor]:
    return [p for group in getattr(optimizer, "param_groups", ()) for p in group["params"]]


def _list_held(obj: Any) -> list[Any]:
    return _list_nested(getattr(obj, "__dict__", {}).values())


def _list_nested(roots: Iterable[Any]) -> list[Any]:
    """Return ``roots`` and all that their dicts, lists and tuples hold."""
    found = list(roots)
    entered: set[int] = set()
    for value in found:  # grows during the loop
        if isinstance(value, dict | list | tuple) and id(value) not in entered:
            entered.add(id(value))
            found.extend(dict.values(value) if isinstance(value, dict) else value)
    return found
