"""Make the collectives of ``accelerate.utils`` follow an accelerator's fleet.

They read Accelerate's shared state, which sees one process, and would return their argument.
"""

from __future__ import annotations

import sys
import threading
import weakref
from collections.abc import Callable
from functools import wraps
from types import ModuleType
from typing import Any

import accelerate.utils
from accelerate.utils import recursively_apply

from shoal.integrations.accelerate_collectives import FleetAccelerator

# Accelerate's and Transformers' own calls are written for the one process that they see.
_UNCHANGED = ("accelerate.", "transformers.")

_current = threading.local()


def _receive(accelerator: FleetAccelerator, value: Any, source: int) -> Any:
    """Return the value of the rank ``source``, or of the first one if that is idle or lost."""
    values = dict(accelerator._gather_values((accelerator.rank, value)))
    return values.get(source, next(iter(values.values()), value))


def _broadcast(accelerator: FleetAccelerator, tensor: Any, from_process: int = 0) -> Any:
    def copy(own: Any) -> Any:
        own.detach().copy_(_receive(accelerator, own.detach(), from_process))
        return own

    return recursively_apply(copy, tensor, error_on_other_type=True)


def _broadcast_object_list(
    accelerator: FleetAccelerator, object_list: list[Any], from_process: int = 0
) -> list[Any]:
    object_list[:] = _receive(accelerator, list(object_list), from_process)
    return object_list


def _gather_object(accelerator: FleetAccelerator, object: Any) -> Any:
    return [item for part in accelerator._gather_values(object) for item in part]


def _reduce(
    accelerator: FleetAccelerator, tensor: Any, reduction: str = "mean", scale: float = 1.0
) -> Any:
    return accelerator.reduce(tensor, reduction, scale)


def _replace(name: str, collective: Callable[..., Any]) -> tuple[int, Callable[..., Any]]:
    """Return the identity of Accelerate's function, and the function that takes its place."""
    original = getattr(accelerate.utils, name)

    @wraps(original)
    def call(*args: Any, **kwargs: Any) -> Any:
        accelerator = getattr(_current, "accelerator", lambda: None)()
        workers = accelerator and accelerator.workers
        if not (workers and workers.shares and workers.can_gather):
            return original(*args, **kwargs)
        return collective(accelerator, *args, **kwargs)

    return id(original), call


_REPLACEMENTS = dict(
    _replace(name, collective)
    for name, collective in {
        "broadcast": _broadcast,
        "broadcast_object_list": _broadcast_object_list,
        "gather": lambda accelerator, tensor: accelerator.gather(tensor),
        "gather_object": _gather_object,
        "pad_across_processes": FleetAccelerator.pad_across_processes,
        "reduce": _reduce,
    }.items()
)


def redirect_functions(accelerator: FleetAccelerator) -> None:
    """Send this thread's calls to ``accelerator``, also from modules that have imported them."""
    _current.accelerator = weakref.ref(accelerator)
    for module_name, module in list(sys.modules.items()):
        is_changed = module_name == "accelerate.utils" or not module_name.startswith(_UNCHANGED)
        # isinstance() would accept objects that only claim to be modules, such as cffi's.
        if is_changed and issubclass(type(module), ModuleType):
            # vars() would make a lazy module import itself.
            for name, value in list(ModuleType.__getattribute__(module, "__dict__").items()):
                if id(value) in _REPLACEMENTS:
                    setattr(module, name, _REPLACEMENTS[id(value)])
