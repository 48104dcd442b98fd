"""Save and load a scheduler, whose ``state_dict`` is often all of its attributes.

Those may include the script's functions, its arguments or its trainer. So functions and components stay as
the script built them. Other objects are loaded in place, and only in the attributes that have changed since
shoal first saw the scheduler: the script's arguments keep this worker's rank.
"""

from __future__ import annotations

import weakref
from collections import deque
from contextlib import suppress
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import numpy as np
from torch import Tensor, nn

from shoal._support.tensors import find_trained_device, states_equal
from shoal._support.trees import list_children, list_tensors
from shoal.errors import UsageError
from shoal.fleet.state.codec import TYPE, Components, SetupRecord, ValueCodec, node
from shoal.fleet.state.parts import Part
from shoal.fleet.state.pickles import dump_plain
from shoal.fleet.state.plain_values import load_in_place
from shoal.migrate.schedulers import fill_gaps

CODEC = ValueCodec(components=Components.REFER, marks_devices=True, copied=(Tensor, np.ndarray))
_UNCHANGED = node("unchanged", None)
_FORMAT = "shoal.format"
_NUMBERS = "numbers"
_OTHERS = "shoal.others"
_NESTED = frozenset({dict, list, tuple})
_ABSENT = object()
# By id, since a scheduler need not be hashable.
_first_states: dict[int, Any] = {}


def note_first_state(scheduler: Any) -> Any:
    """Return a scheduler's encoded state as of the first call."""
    key = id(scheduler)
    if key not in _first_states:
        # If it takes no weak reference or cannot save yet, everything counts as changed.
        with suppress(TypeError, AttributeError):
            weakref.finalize(scheduler, _first_states.pop, key, None)
            _first_states[key] = _ABSENT
            codec = _make_codec(scheduler)
            state = codec.encode(_make_stateful(scheduler).state_dict(), "scheduler")
            _first_states[key] = _copy_changes(state, _ABSENT)
    return _first_states.get(key, _ABSENT)


def _make_codec(scheduler: Any) -> ValueCodec:
    groups = getattr(getattr(scheduler, "optimizer", None), "param_groups", ())
    parameters = (p for group in groups for p in group.get("params", ()))
    return replace(CODEC, device=find_trained_device(parameters), setup=SetupRecord())


def _make_stateful(scheduler: Any) -> Any:
    return scheduler if hasattr(scheduler, "state_dict") else _Attributes(scheduler)


class SchedulerState:
    """Gives a scheduler a ``state_dict`` that returns an encoded copy."""

    def __init__(self, scheduler: Any, *, per_rank: bool = False) -> None:
        self.scheduler = scheduler
        self._stateful = _make_stateful(scheduler)
        self._codec = _make_codec(scheduler)
        # Another rank's set-up has other values, so those are state too.
        self._first = _ABSENT if per_rank else note_first_state(scheduler)

    def carried_objects(self) -> list[Any]:
        return [self._stateful]

    def state_dict(self) -> dict[str, Any]:
        encoded = self._codec.encode(self._stateful.state_dict(), "scheduler")
        state = _copy_changes(encoded, self._first)
        if (reason := _find_refusal(state)) is not None:
            raise UsageError(f"The state of the scheduler {type(self.scheduler).__name__} {reason}")
        return {**state, _FORMAT: 2} if isinstance(state, dict) else state

    def load_state_dict(self, state_dict: Any) -> None:
        """Load a state that differs. Megatron's schedulers add the loaded steps to their own."""
        if _has_only_numbers(state_dict):
            SchedulerNumbers(self.scheduler).load_state_dict(state_dict)
            return
        own = self._stateful.state_dict()
        if isinstance(state_dict, dict) and _FORMAT not in state_dict:
            self._load_unmarked(state_dict, own)
            return
        state = _fill_unchanged(state_dict, self._first)
        if not states_equal(self._codec.encode(own), state):
            saved = self._codec.decode(state, lambda: own)
            self._load(saved, own, is_placed=self._codec.marks_host)

    def _load_unmarked(self, state: Any, own: Any) -> None:
        saved = fill_gaps(CODEC.decode(state), own, CODEC.encode)
        if not states_equal(CODEC.encode(own), CODEC.encode(saved)):
            self._load(saved, own, is_placed=False)

    def _load(self, saved: Any, own: Any, *, is_placed: bool) -> None:
        attributes = getattr(self._stateful, "__dict__", {})
        shared = {k: v for k, v in attributes.items() if isinstance(v, deque | set)}
        self._stateful.load_state_dict(_reuse(own, saved, set(), is_placed))
        for name in shared.keys() & attributes.keys():  # The script may hold them too.
            attributes[name] = load_in_place(shared[name], attributes[name])


class SchedulerNumbers:
    """The numbers of an object that sets the rates, but whose whole state no step should copy."""

    def __init__(self, scheduler: Any) -> None:
        self._scheduler = scheduler
        self._attributes: dict[str, Any] = getattr(scheduler, "__dict__", {})

    def state_dict(self) -> dict[str, Any]:
        numbers = {key: v for key, v in self._attributes.items() if isinstance(v, int | float)}
        return {**CODEC.encode(numbers), _FORMAT: _NUMBERS}

    def load_state_dict(self, state_dict: Any) -> None:
        if _has_only_numbers(state_dict):
            self._attributes.update(CODEC.decode(_remove_format(state_dict)))
        else:
            SchedulerState(self._scheduler).load_state_dict(state_dict)


def _find_refusal(state: Any) -> str | None:
    """Return why another worker could not load a changed value in ``state``, if there is one."""
    if type(state) is dict and state.get(TYPE) == "refused":
        return state["reason"]
    if type(state) not in _NESTED:
        return None
    children = state.values() if type(state) is dict else state
    return next(filter(None, map(_find_refusal, children)), None)


def _has_only_numbers(state: Any) -> bool:
    return isinstance(state, dict) and state.get(_FORMAT) == _NUMBERS


def _remove_format(state: dict[str, Any]) -> dict[str, Any]:
    return {key: item for key, item in state.items() if key != _FORMAT}


def mark_complete(encoded: Part, raw: Part) -> Part:
    """Mark the state of an ordinary part that has a scheduler's members. One without a mark may have gaps."""

    def save() -> Any:
        state = encoded.save()
        return {**state, _FORMAT: 2} if isinstance(state, dict) else state

    def load(state: Any) -> None:
        if not isinstance(state, dict):
            encoded.load(state)
        elif _FORMAT in state:
            encoded.load(_remove_format(state))
        else:
            saved = ValueCodec(copied=(np.ndarray,)).decode(state)
            raw.load(fill_gaps(saved, raw.save(), CODEC.encode))

    return replace(encoded, save=save, load=load)


class _Attributes:
    """The state of a scheduler that has no ``state_dict``."""

    def __init__(self, scheduler: object) -> None:
        self._attributes: dict[str, Any] = getattr(scheduler, "__dict__", {})

    def state_dict(self) -> dict[str, Any]:
        numbers = {key: v for key, v in self._attributes.items() if isinstance(v, int | float)}
        others = {
            key: SimpleNamespace(value=value)
            for key, value in self._attributes.items()
            if key not in numbers and key != "optimizer" and not _holds_parameters(value)
        }
        return {**numbers, _OTHERS: others}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        others = state_dict.pop(_OTHERS, {})
        self._attributes.update(state_dict, **{k: v.value for k, v in others.items() if v})


def _holds_parameters(value: object) -> bool:
    if dump_plain(value) is not None:  # much faster for a long list
        return False
    return any(isinstance(t, nn.Parameter) or t.requires_grad for t in list_tensors(value))


def _copy_changes(state: Any, first: Any, *, is_field: bool = False) -> Any:
    """Copy a state without the arrays, pickles and objects' attributes that are as in ``first``."""
    kind = state.get(TYPE) if type(state) is dict else None
    if (is_field or kind in ("array", "pickle", "path", "refused")) and states_equal(state, first):
        return _UNCHANGED
    if type(state) not in _NESTED:
        return state.detach().clone() if isinstance(state, Tensor) else state
    if type(state) is not dict:
        old = dict(enumerate(first)) if type(first) is type(state) else {}
        return type(state)(_copy_changes(v, old.get(i, _ABSENT)) for i, v in enumerate(state))
    old = first if type(first) is dict else {}
    if kind == "object" and type(state["value"]) is type(old.get("value")) is dict:
        fields = {
            name: _copy_changes(item, old["value"].get(name, _ABSENT), is_field=True)
            for name, item in state["value"].items()
        }
        return {**state, "value": fields}
    return {
        key: item if isinstance(item, int | float) else _copy_changes(item, old.get(key, _ABSENT))
        for key, item in state.items()
    }


def _fill_unchanged(state: Any, first: Any) -> Any:
    """Invert :func:`_copy_changes` with this worker's first state."""
    if type(state) not in _NESTED:
        return state
    old = dict(list_children(first) or ())
    if type(state) is not dict:
        return type(state)(_fill_unchanged(item, old.get(i)) for i, item in enumerate(state))
    if state.get(TYPE) == "unchanged":
        return first
    # An attribute that only this worker's set-up has made stays.
    filled = {k: _fill_unchanged(item, old.get(k)) for k, item in state.items() if k != _FORMAT}
    if state.get(TYPE) == "object" and type(filled["value"]) is type(old.get("value")) is dict:
        filled["value"] = old["value"] | filled["value"]
    return filled


def _reuse(own: Any, saved: Any, used: set[int], is_placed: bool) -> Any:
    """Return ``saved`` in new containers, with the objects of ``own``.

    Args:
        is_placed: whether its tensors are on their devices. If not, they go to those of ``own``.
    """
    if isinstance(saved, Tensor):
        return saved.to(own.device) if isinstance(own, Tensor) and not is_placed else saved
    if saved is own or isinstance(saved, deque | set) or id(own) in used:
        return saved
    # Reading the items of another mapping, such as a configuration, can raise.
    old = dict(list_children(own) or ()) if isinstance(own, dict | list | tuple) else {}
    if type(saved) is tuple:
        return tuple(_reuse(old.get(i), item, used, is_placed) for i, item in enumerate(saved))
    if isinstance(saved, dict | list):
        for key, item in list(list_children(saved) or ()):
            saved[key] = _reuse(old.get(key), item, used, is_placed)
        return saved
    used.add(id(own))
    return load_in_place(own, saved)
