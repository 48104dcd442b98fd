"""Give ``state_dict`` and ``load_state_dict`` to registered values that have neither."""

from __future__ import annotations

import copy
import dataclasses
import logging
import operator
import sys
import weakref
from argparse import Namespace
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from enum import Enum
from pathlib import PurePath
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from shoal._support.generators import GENERATORS, read_generator, write_generator
from shoal._support.trees import list_tensors
from shoal.errors import UsageError
from shoal.fleet.state.codec import (
    TYPE,
    SetupRecord,
    ValueCodec,
    decode_array,
    encode_array,
    is_data_object,
    is_marked,
    remove_mark,
)
from shoal.fleet.state.meters import MeterState, is_meter

_log = logging.getLogger(__name__)

_IMMUTABLE = (int, float, str, np.generic, type(None))

KEPT = "shoal kept"
"""The entry of a state that says how to load it. It may differ between workers."""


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


class ValueState:
    """Saves a value, and loads it into the objects that the script already has, so that aliases stay valid.

    An item that training has *replaced* is replaced in the loading process too. Writing into the old item
    would change whatever else it belongs to, such as the model or the data. So a state lists the items
    that are still those from the start of training. Without that list, all are written in place.

    Args:
        device: this worker's.
    """

    def __init__(
        self, value: Any = None, *, is_training: bool = True, device: torch.device | None = None
    ) -> None:
        self._codec = ValueCodec(marks_devices=True, device=device, setup=SetupRecord())
        self._originals: dict[str, Callable[[Any], bool]] | None = None
        if is_training:
            self._originals = {path: _remember(item) for path, item in _list_mutable(value).items()}

    def encode(self, value: Any, name: str) -> Any:
        if isinstance(value, torch.Generator):
            return value.get_state()
        if isinstance(value, GENERATORS):
            return read_generator(value)
        if isinstance(value, np.ndarray) and not value.dtype.hasobject:
            return encode_array(value)
        # The container itself stays, so its class is not stored.
        if isinstance(value, dict):
            value = dict(value)
        elif isinstance(value, list | deque):
            value = list(value)
        return self._codec.encode(value, name)

    def list_kept(self, value: Any) -> list[str]:
        """Return the paths of the items that training has not replaced."""
        found = _list_mutable(value)
        if (originals := self._originals) is None:
            return list(found)
        return [path for path, item in found.items() if path in originals and originals[path](item)]

    def save(self, value: Any, name: str) -> dict[str, Any]:
        """Return the state, without a copy of its tensors."""
        state = {"value": self.encode(value, name)}
        if (kept := self.list_kept(value)) != list(_list_mutable(value)):
            state[KEPT] = {"paths": kept}
            if not self._codec.marks_host:
                state[KEPT]["is_on_cpu"] = all(t.is_cpu for t in list_tensors(state["value"]))
        return state

    @torch.no_grad()
    def load(self, own: Any, state: Mapping[str, Any]) -> Any:
        """Return ``own`` with the saved content, or a new value if it cannot take it."""
        saved = state["value"]
        kept = set(self.list_kept(own))
        layout = state.get(KEPT, {})
        kept &= set(layout.get("paths", kept))
        if isinstance(own, torch.Generator):
            own.set_state(saved)
        elif isinstance(own, GENERATORS):
            write_generator(own, saved)
        elif isinstance(own, np.ndarray) and not own.dtype.hasobject:
            array = decode_array(saved)
            if "" not in kept or own.shape != array.shape:
                return array.copy()
            own[...] = array
        else:
            codec = dataclasses.replace(self._codec, filled=_list_filled(own, kept))
            value = codec.decode(saved, lambda: own)
            return _load(own, value, "", kept, self._guess_device(own, state))
        return own

    @torch.no_grad()
    def fill(self, own: Any, value: Any, kept: Iterable[str]) -> Any:
        """As :meth:`load`, for a decoded value and the result of :meth:`list_kept` where it was read."""
        return _load(own, value, "", {"", *set(kept).intersection(self.list_kept(own))}, None)

    def _guess_device(self, own: Any, state: Mapping[str, Any]) -> torch.device | None:
        """Return the device for the new tensors of a state without marks, or None if it has marks."""
        if _has_marks(state["value"]):
            return None
        if tensors := list_tensors(own):
            return tensors[0].device
        return None if state.get(KEPT, {}).get("is_on_cpu") else self._codec.device


def _has_marks(state: Any) -> bool:
    """Look only outside objects, since every codec marks the tensors inside them."""
    if type(state) is dict:
        if state.get(TYPE) == "nn_parameter":
            return _has_marks(state["value"])
        if is_marked(state) or state.get(TYPE) in ("object", "pickle", "subclass"):
            return is_marked(state)
        state = list(state.values())
    return isinstance(state, list | tuple) and any(map(_has_marks, state))


def _list_filled(own: Any, kept: set[str]) -> set[int]:
    """Return the ids of the tensors that are written in place wherever they occur."""
    tensors = {path: item for path, item in _list_mutable(own).items() if isinstance(item, Tensor)}
    replaced = {id(tensor) for path, tensor in tensors.items() if path not in kept}
    return {id(tensor) for tensor in tensors.values() if _is_writable(tensor)} - replaced


def _is_writable(tensor: Tensor) -> bool:
    return tensor.layout == torch.strided and 0 not in tensor.stride()


def _remember(item: Any) -> Callable[[Any], bool]:
    """Return a test for being ``item``, which does not keep it alive.

    If an id is reused, the old item had no alias left. But the memory that a view showed may still be in use.
    A parameter gets no weak reference, because ``torch.utils.swap_tensors`` would refuse it.
    """
    if type(item) is Tensor or (isinstance(item, np.ndarray) and item.base is not None):
        reference = weakref.ref(item)
        return lambda other: other is reference()
    key = id(item)
    return lambda other: id(other) == key


def _list_mutable(value: Any, path: str = "", parents: tuple[int, ...] = ()) -> dict[str, Any]:
    """Return a value and the containers and tensors in it, by path."""
    if isinstance(value, _IMMUTABLE):
        return {}
    found = {path: value}
    items = vars(value) if _is_mutable_object(value) else value
    if isinstance(items, dict | list | tuple | deque) and id(value) not in parents:
        for key, item in items.items() if isinstance(items, dict) else enumerate(items):
            if not isinstance(item, _IMMUTABLE):
                found |= _list_mutable(item, f"{path}/{key}", (*parents, id(value)))
    return found


def _is_mutable_object(value: Any) -> bool:
    """Whether an object can be loaded through its ``__dict__``."""
    kind = type(value)
    if not kind.__dictoffset__ or isinstance(value, Tensor) or not is_data_object(value):
        return False
    is_frozen = dataclasses.is_dataclass(kind) and value.__dataclass_params__.frozen
    return not (is_frozen or getattr(kind, "__slots__", ()))


@torch.no_grad()
def load_in_place(own: Any, saved: Any) -> Any:
    """Return ``own`` with the content of ``saved``, or a new value if it cannot take that."""
    return _load(own, saved, "", set(_list_mutable(own)), None)


def _load(own: Any, saved: Any, path: str, kept: set[str], device: torch.device | None) -> Any:
    """Load a decoded state. Its tensors and arrays are copied, because it may be loaded again.

    Args:
        device: for new tensors. With None, each stays where it was decoded.
    """
    if saved is own:
        return own
    if isinstance(saved, Tensor):
        fits = isinstance(own, Tensor) and (own.shape, own.dtype) == (saved.shape, saved.dtype)
        if fits and path in kept and own.layout == saved.layout and _is_writable(own):
            return own.copy_(saved)
        new = saved.to(own.device if fits and device is not None else device, copy=True)
        return nn.Parameter(new, saved.requires_grad) if type(saved) is nn.Parameter else new
    is_kept = path in kept
    if isinstance(saved, np.ndarray):
        fits = isinstance(own, np.ndarray) and (own.shape, own.dtype) == (saved.shape, saved.dtype)
        if not (fits and is_kept and own.flags.writeable):
            return saved.copy()
        own[...] = saved
        return own
    if isinstance(saved, GENERATORS) and isinstance(own, type(saved)) and is_kept:
        write_generator(own, read_generator(saved))
        return own
    if isinstance(saved, set) and isinstance(own, set) and is_kept:
        own.clear()
        own.update(saved)
        return own
    if is_kept and type(own) is type(saved) and _is_mutable_object(own):
        _load(vars(own), vars(saved), path, kept, device)
        return own
    if isinstance(saved, dict | list | tuple | deque):
        return _load_items(own, saved, path, kept, device)
    return saved


def _load_items(
    own: Any, saved: Any, path: str, kept: set[str], device: torch.device | None
) -> Any:
    kind: Any = type(saved)
    if isinstance(saved, dict):
        old = own if isinstance(own, dict) else {}
        items = [_load(old.get(k), v, f"{path}/{k}", kept, device) for k, v in saved.items()]
    else:
        old = dict(enumerate(own)) if isinstance(own, list | tuple | deque) else {}
        items = [_load(old.get(i), v, f"{path}/{i}", kept, device) for i, v in enumerate(saved)]
    if isinstance(saved, tuple):
        if all(map(operator.is_, items, saved)):
            return saved
        return kind._make(items) if hasattr(kind, "_make") else kind(items)
    # The outermost container is stored without its class, so a list also fits a deque.
    fits = isinstance(own, list | deque if kind is list else kind)
    if fits and isinstance(own, deque) and isinstance(saved, deque):
        fits = own.maxlen == saved.maxlen
    target: Any = saved
    if fits and path in kept:
        target = own
    elif fits and kind in (dict, list):
        target = copy.copy(own)
    keys = list(saved)
    attributes = dict(vars(saved)) if kind.__dictoffset__ else {}
    if isinstance(saved, dict):  # An attribute that mirrors an item goes on doing so.
        loaded = zip(saved.items(), items, strict=True)
        attributes |= {k: new for (k, v), new in loaded if k in attributes and attributes[k] is v}
    target.clear()
    if isinstance(target, dict):
        for key, item in zip(keys, items, strict=True):
            target[key] = item
    else:
        target.extend(items)
    if type(target) is kind and kind.__dictoffset__:
        vars(target).update(attributes)
    return target


class InPlaceState:
    """Saves a container, tensor, array, generator, namespace or dataclass, and restores it in place."""

    def __init__(self, target: Any, name: str = "", device: torch.device | None = None) -> None:
        self._name = name
        self._device = device
        self._object = target
        self._target = vars(target) if is_record(type(target)) else target
        self._state = ValueState(is_training=False, device=device)

    def carried_objects(self) -> list[Any]:
        return [self._object]

    def begin_training(self) -> None:
        self._state = ValueState(self._target, device=self._device)

    def state_dict(self) -> dict[str, Any]:
        return self._state.save(self._target, self._name)

    @torch.no_grad()
    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        if isinstance(self._target, Tensor):
            self._target.copy_(remove_mark(state_dict["value"]))
        elif self._state.load(self._target, state_dict) is not self._target:
            raise UsageError(
                f"A registered {type(self._target).__name__} has another shape or type than in the "
                "run's state. Use the same as the run, or start a new run directory."
            )


def has_method(value: object, name: str) -> bool:
    """Ask a dict only for its class's methods, since a configuration may offer any key as an attribute."""
    return callable(getattr(type(value) if isinstance(value, dict) else value, name, None))


def is_record(kind: type) -> bool:
    """Whether instances are namespaces or dataclasses."""
    is_kind = issubclass(kind, Namespace | SimpleNamespace) or dataclasses.is_dataclass(kind)
    return is_kind and bool(kind.__dictoffset__)


def make_stateful(name: str, obj: Any, device: torch.device | None = None) -> tuple[Any, Any]:
    """Return the object that the script keeps, and one with its ``state_dict``, if it can have one."""
    if is_meter(obj):
        return obj, MeterState(obj)
    if has_method(obj, "state_dict"):
        return obj, obj
    if obj is None or isinstance(
        obj, int | float | str | tuple | np.generic | frozenset | Enum | PurePath
    ):
        state = {"value": obj}
        return RegisteredValue(name, state), InPlaceState(state, name, device)
    is_plain = isinstance(obj, (dict, list, deque, set, Tensor, np.ndarray, *GENERATORS))
    return obj, InPlaceState(obj, name, device) if is_plain or is_record(type(obj)) else obj
