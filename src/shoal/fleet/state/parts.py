"""The list of parts: all of a run's state other than its progress, model and optimizer.

A part is a save and a load function. Checkpoints, joins and retried steps all go through this one list.
"""

from __future__ import annotations

import enum
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from typing import Any, Protocol

import numpy as np
import torch
from torch import nn

from shoal._support import dtensors
from shoal._support.tensors import states_equal
from shoal.errors import UsageError
from shoal.fleet.state import side_effects
from shoal.fleet.state.codec import SetupRecord, ValueCodec, remove_mark
from shoal.fleet.state.weights import load_module_state
from shoal.fleet.state.wrapper_names import match_wrappers


class Stateful(Protocol):
    """An object that :meth:`Fleet.register` accepts."""

    def state_dict(self) -> dict[str, Any]:
        """Return the values to carry. They keep their types."""
        ...

    def load_state_dict(self, state_dict: dict[str, Any]) -> object:
        """Load the result of :meth:`state_dict`."""
        ...


class Ownership(enum.Enum):
    """Whose value a new worker gets."""

    SHARED = enum.auto()
    """Any worker's, since all have the same."""
    RANK = enum.auto()
    """That of the last worker with its rank. See :mod:`shoal.fleet.recovery.rank_state`."""
    RANK_IF_DIFFERENT = enum.auto()
    """As ``RANK``, but only for the keys of a dict in which ranks differ. A shared part has the others.

    While ``save`` returns None, the rank's last record stays valid.
    """


class Origin(enum.Enum):
    """Who has put a part on the list."""

    SCRIPT = enum.auto()
    """The script or an adapter."""
    MODEL = enum.auto()
    """shoal, for what the model's and the optimizer's ``state_dict`` omit. Such parts are loaded last."""
    PROTOCOL = enum.auto()
    """shoal, for its own bookkeeping, which the script cannot change."""


@dataclass(frozen=True, eq=False)
class Part:
    """One entry of the run's state.

    Attributes:
        save: returns tensors and plain values in lists, tuples and dicts. It need not copy them.
        load: loads such a state into the objects that exist, so that aliases stay true.
        is_compared: whether the replica check expects a shared part to be equal on all workers.
        is_undone: whether :class:`~shoal.fleet.recovery.rollback.Rollback` restores it after repeated code.
        is_copied_each_step: whether that includes what a failed step did before its backward pass.
        keeps_initial: whether each starting worker keeps its own value, instead of getting the first one's.
        runs_hooks: whether ``save`` runs a framework's checkpoint hooks, and is called only when it must be.
        list_objects: returns the script's objects that it covers.
        read_hook_results: runs the script's save hooks and returns the values that they store.
        isolating: encloses a call of such an object's ``state_dict`` that only this worker makes.
        on_unequal: replaces the replica check's warning. It gets the entry that differs.
        source: the registered object, if there is one.
        inspect: returns what ``shoal check`` compares, if ``save`` does more than read the state.
    """

    name: str
    save: Callable[[], Any]
    load: Callable[[Any], object]
    ownership: Ownership = Ownership.SHARED
    origin: Origin = Origin.SCRIPT
    is_compared: bool = True
    is_undone: bool = True
    is_copied_each_step: bool = True
    runs_hooks: bool = False
    list_objects: Callable[[], Iterable[object]] = tuple
    read_hook_results: Callable[[], Any] | None = None
    isolating: Callable[[], AbstractContextManager[object]] = nullcontext
    on_unequal: Callable[[str], None] | None = None
    source: object = None
    inspect: Callable[[], Any] | None = None
    keeps_initial: bool = False

    @classmethod
    def from_object(cls, name: str, obj: Any, **options: Any) -> Part:
        """Make the part of a :class:`Stateful`. It may set ``differs_by_worker`` and ``carried_objects``."""
        runs_hooks = bool(_read_option(obj, "runs_hooks", False))
        list_carried = _read_option(obj, "carried_objects", tuple)
        defaults: dict[str, Any] = {
            "is_compared": not _read_option(obj, "differs_by_worker", False),
            "is_copied_each_step": not runs_hooks,
            "runs_hooks": runs_hooks,
            "list_objects": lambda: [obj, *list_carried()],
            "source": obj,
        }
        if runs_hooks:
            defaults["read_hook_results"] = _read_option(obj, "read_hook_results", None)
            defaults["isolating"] = _read_option(obj, "isolating", nullcontext)

        # The methods are looked up at each call, because a script may replace them.
        def save() -> Any:
            with side_effects.saving():
                return obj.state_dict()

        def load(state: Any) -> None:
            if isinstance(obj, nn.Module):
                state = match_wrappers(state, save())
            with side_effects.loading():
                if isinstance(obj, nn.Module):
                    load_module_state(obj, state)
                else:
                    obj.load_state_dict(state)

        return cls(name, save=save, load=load, **(defaults | options))

    def encoded(self, live: list[Any], device: torch.device) -> Part:
        """Return a part that can hold any values. References to the ``live`` objects stay references."""
        codec = ValueCodec(
            live=live, marks_devices=True, device=device, copied=(np.ndarray,), setup=SetupRecord()
        )
        source = self.source
        # Such a module copies what it loads, so its weights need no second copy on a GPU.
        is_plain_module = (
            isinstance(source, nn.Module) and type(source).state_dict is nn.Module.state_dict
        )

        def save() -> Any:
            state = self.save()
            if isinstance(self.source, nn.Module) and type(state) is OrderedDict:
                state = dict(state)  # Checkpoints take its keys for the names of its tensors.
            state = codec.encode(state, self.name)
            if is_plain_module:
                return {k: v if _is_extra_state(k) else remove_mark(v) for k, v in state.items()}
            return state

        def read_own() -> Any:
            own = self.save()
            return {k: v for k, v in own.items() if _is_extra_state(k)} if is_plain_module else own

        def load(state: Any) -> None:
            self.load(codec.decode(state, read_own))

        return replace(self, save=save, load=load)

    @property
    def is_shared(self) -> bool:
        return self.ownership is Ownership.SHARED

    def load_if_different(self, state: Any) -> None:
        """Load a state unless it is the present one. Loading twice changes some objects, as in Megatron."""
        state = dtensors.unpack(state)
        if not states_equal(self.save(), state):
            self.load(state)


def _is_extra_state(key: object) -> bool:
    return str(key).endswith("_extra_state")


def _read_option(obj: object, name: str, default: Any) -> Any:
    """Read an optional attribute. A dict that offers its items as attributes raises KeyError."""
    try:
        value = getattr(obj, name, default)
    except KeyError:
        return default
    return default if value is None else value


class PartList:
    """The parts, in the order in which they were added.

    Attributes:
        unclaimed: the run's states of parts that this worker has not added yet. They are passed on.
        on_added: called with each new part, after it has loaded the shared state.
    """

    def __init__(self) -> None:
        self._parts: dict[str, Part] = {}
        self.unclaimed: dict[str, Any] = {}
        self._are_initial = False
        self.on_added: list[Callable[[Part], None]] = []

    def __iter__(self) -> Iterator[Part]:
        return iter(list(self._parts.values()))

    def __contains__(self, name: str) -> bool:
        return name in self._parts

    def check_name(self, name: str) -> None:
        if not isinstance(name, str):
            raise UsageError(
                f"Expected a name as the first argument of register(), got {type(name).__name__}. "
                'For example: fleet.register("ema", ema).'
            )
        if name in self._parts:
            raise UsageError(f"Cannot register {name!r}: the name is taken. Choose another.")

    def add(self, part: Part) -> None:
        """Add a part, and give it the run's state if that has arrived already."""
        self.check_name(part.name)
        self._parts[part.name] = part
        self._claim(part)
        for callback in self.on_added:
            callback(part)

    def list_shared(self, *origins: Origin) -> list[Part]:
        """Return the shared parts of each origin in turn."""
        return [p for origin in origins for p in self if p.is_shared and p.origin is origin]

    def list_objects(self) -> list[object]:
        """Return the script's objects that the parts cover."""
        return [each for part in self for each in part.list_objects()]

    def load(self, states: Mapping[str, Any], *, are_initial: bool = False) -> None:
        """Load a checkpoint's or a peer's states, and keep those that have no part yet.

        Args:
            are_initial: whether they hold only what a worker's set-up has made.
        """
        self._are_initial = are_initial
        self.unclaimed = dict(states)
        for part in sorted(self, key=lambda part: part.origin is Origin.MODEL):
            self._claim(part)

    def _claim(self, part: Part) -> None:
        if part.name in self.unclaimed:
            state = self.unclaimed.pop(part.name)
            if not (self._are_initial and part.keeps_initial):
                part.load(state)


def save_parts(parts: Iterable[Part]) -> dict[str, Any]:
    """Return the states by name, without a copy."""
    return {part.name: part.save() for part in parts}
