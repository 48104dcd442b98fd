"""Give ``state_dict`` and ``load_state_dict`` to registered values that have neither."""

from __future__ import annotations

import dataclasses
import logging
import sys
from argparse import Namespace
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from shoal.compat.torch_internals import tree_leaves, tree_map_only

_log = logging.getLogger(__name__)


class RegisteredValue:
    """What :meth:`shoal.Fleet.register` returns for a number, a string, a tuple or None.

    Such a value cannot be changed in place, so the script reads and assigns :attr:`value` instead.
    """

    def __init__(self, name: str, state: dict[str, Any]) -> None:
        self._name = name
        self._state = state
        self._is_used = False

    @property
    def value(self) -> Any:
        """The current value. It follows the run through joins and resumes."""
        self._is_used = True
        return self._state["value"]

    @value.setter
    def value(self, value: Any) -> None:
        self._is_used = True
        self._state["value"] = value

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        # The module's globals may be cleared by now.
        if not (self._is_used or is_finalizing()):
            _log.warning(
                "The result of fleet.register(%r, ...) was never used. Keep it, and read and assign its "
                ".value: the script's own variable does not follow joins and resumes.",
                self._name,
            )


class InPlaceState:
    """Saves a dict, list, tensor, array, generator, namespace or dataclass, and restores it in place."""

    def __init__(self, target: Any) -> None:
        self._target = vars(target) if _is_record(target) else target

    def state_dict(self) -> dict[str, Any]:
        target = self._target
        if isinstance(target, torch.Generator):
            return {"value": target.get_state()}
        if isinstance(target, np.ndarray):
            return {"value": torch.from_numpy(target.copy())}
        return {"value": dict(target) if isinstance(target, dict) else target}

    @torch.no_grad()
    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        target, saved = self._target, state_dict["value"]
        if isinstance(target, torch.Generator):
            target.set_state(saved)
        elif isinstance(target, np.ndarray):
            target[...] = saved.numpy()
        elif isinstance(target, Tensor):
            target.copy_(saved)
        else:
            # The saved containers are copied, because the same state may be loaded again.
            tensors = [leaf for leaf in tree_leaves(target) if isinstance(leaf, Tensor)]
            device = tensors[0].device if tensors else None
            saved = tree_map_only(Tensor, lambda t: t.to(device, copy=True), saved)
            target.clear()
            (target.update if isinstance(target, dict) else target.extend)(saved)


def _is_record(value: object) -> bool:
    is_kind = isinstance(value, Namespace | SimpleNamespace) or dataclasses.is_dataclass(value)
    return is_kind and hasattr(value, "__dict__") and not isinstance(value, type)


def make_stateful(name: str, obj: Any) -> tuple[Any, Any]:
    """Return the object that the script keeps, and one with its ``state_dict``, if it can have one."""
    if hasattr(obj, "state_dict"):
        return obj, obj
    if obj is None or isinstance(obj, int | float | str | tuple | np.generic):
        state = {"value": obj}
        return RegisteredValue(name, state), InPlaceState(state)
    is_plain = isinstance(obj, dict | list | Tensor | np.ndarray | torch.Generator)
    return obj, InPlaceState(obj) if is_plain or _is_record(obj) else obj
