"""Make the collectives of ``accelerate.utils`` cover the workers.

They read Accelerate's shared state, which sees one process, and would return their argument. A script may
have imported them under any name, so each function object gets another body.
"""

from __future__ import annotations

import inspect
import threading
import weakref
from collections.abc import Callable
from functools import partial
from types import FunctionType
from typing import Any

import accelerate.accelerator
import accelerate.data_loader
import accelerate.utils
import torch
from accelerate.utils import recursively_apply

from shoal._support.patches import Patch, list_active
from shoal.integrations.accelerate_collectives import Collectives

_FUNCTIONS = Patch(
    "The collectives of `accelerate.utils`, such as `gather_object` and `broadcast`",
    active="From the import of the Accelerate or Trainer adapter on",
    purpose="Accelerate's shared state sees one process, so they would return their argument.",
)
_current = threading.local()


def _receive(peers: Collectives, value: Any, source: int) -> Any:
    """Return the value of the rank ``source``, or of the first one if that is idle or lost."""
    values = dict(peers.gather_values((peers.rank, value), "broadcast()"))
    return values.get(source, next(iter(values.values()), value))


def _broadcast(peers: Collectives, tensor: Any, from_process: int = 0) -> Any:
    def copy(own: Any) -> Any:
        own.detach().copy_(_receive(peers, own.detach(), from_process))
        return own

    return recursively_apply(copy, tensor, error_on_other_type=True)


def _broadcast_object_list(
    peers: Collectives, object_list: list[Any], from_process: int = 0
) -> list[Any]:
    object_list[:] = _receive(peers, list(object_list), from_process)
    return object_list


def _gather_object(peers: Collectives, object: Any) -> Any:
    return [item for part in peers.gather_values(object, "gather()") for item in part]


def _reduce(peers: Collectives, tensor: Any, reduction: str = "mean", scale: float = 1.0) -> Any:
    return peers.reduce(tensor, reduction, scale)


def _synchronize_rng_state(peers: Collectives, rng_type: Any, generator: Any = None) -> None:
    kind = getattr(rng_type, "value", rng_type)
    if kind == "generator":
        generator.set_state(_receive(peers, generator.get_state(), 0))
    else:
        module: Any = torch if kind == "torch" else torch.get_device_module(kind)
        module.set_rng_state(_receive(peers, module.get_rng_state(), 0))


_COLLECTIVES: dict[str, Callable[..., Any]] = {
    "broadcast": _broadcast,
    "broadcast_object_list": _broadcast_object_list,
    "gather": lambda peers, tensor: peers.gather(tensor),
    "gather_object": _gather_object,
    "pad_across_processes": Collectives.pad_across_processes,
    "reduce": _reduce,
    "synchronize_rng_state": _synchronize_rng_state,
    "wait_for_everyone": lambda peers: peers.wait_for_everyone(),
}


def _call(collective: Any, original: Any, *args: Any, **kwargs: Any) -> Any:
    peers = getattr(_current, "peers", lambda: None)() or Collectives()
    return collective(peers, *args, **kwargs) if peers.has_peers else original(*args, **kwargs)


def _forward(*args: Any, shoal_call: Any, **kwargs: Any) -> Any:
    # This code runs with Accelerate's globals, so it gets its target as a default argument.
    return shoal_call(*args, **kwargs)


def _set_body(function: Any, code: Any, defaults: Any, keyword_defaults: Any) -> None:
    function.__code__ = code
    function.__defaults__ = defaults
    function.__kwdefaults__ = keyword_defaults


def redirect_functions(peers: Collectives | None = None) -> None:
    """Send this thread's calls to ``peers``, or to the workers that the run started with."""
    if peers is not None:
        _current.peers = weakref.ref(peers)
    if _FUNCTIONS in list_active():
        return
    for name, collective in _COLLECTIVES.items():
        function = inspect.unwrap(getattr(accelerate.utils, name))
        body = function.__code__, function.__defaults__, function.__kwdefaults__
        original = FunctionType(function.__code__, function.__globals__)
        _set_body(original, *body)
        _FUNCTIONS.track(partial(_set_body, function, *body))
        call = partial(_call, collective, original)
        _set_body(function, _forward.__code__, None, {"shoal_call": call})
        # Accelerate's own calls are written for the one process that it sees.
        for module in (accelerate.accelerator, accelerate.data_loader):
            if hasattr(module, name):
                _FUNCTIONS.set(module, name, original)
    _FUNCTIONS.set(accelerate.data_loader, "synchronize_rng_states", lambda *_, **__: None)
    _FUNCTIONS.set(accelerate.accelerator, "pad_across_processes", lambda tensor, **_: tensor)
