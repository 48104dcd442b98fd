"""Carry what training changes in plain attributes, such as an EMA's ``updates``.

``state_dict`` leaves them out, and DDP never needs to copy them. A joiner, an idle worker or a resumed
run would count from the start. Attributes that do not change stay as the script built them.

A module's numbers are left out once it has replaced a tensor that ``state_dict`` does not hold, because
one such as ``max_seq_len_cached`` describes that tensor. ``shoal check`` reports them.
"""

# The attributes of the user's objects are untyped.
# pyright: reportUnknownVariableType=false, reportUnknownMemberType=false, reportUnknownArgumentType=false

from __future__ import annotations

import weakref
from collections.abc import Callable, Container, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from shoal._support.generators import GENERATORS, GLOBAL_GENERATORS, read_generator, write_generator
from shoal._support.torch_internals import non_persistent_names, own_buffers
from shoal._support.trees import checksum, list_tensors
from shoal.fleet.script.stack import MODULE_INTERNALS

Values = dict[str, Any]


class ChangedAttributes:
    """Tracks the numbers, generators and modes of several objects, by the objects' names."""

    def __init__(self) -> None:
        self._owners: dict[str, object] = {}
        self._initial: dict[str, Values] = {}
        self._initial_draws: dict[str, dict[str, int]] = {}
        self._initial_modes: dict[str, bool] = {}
        self._initial_tensors: dict[int, list[tuple[weakref.ref[Tensor], torch.Size]]] = {}
        self._loaded: dict[str, Values] = {}
        self._modes: dict[str, bool] | None = None
        self._modes_epoch = 0

    def watch(self, name: str, owner: object, *, saved: Container[str] = ()) -> None:
        """Track ``owner`` from its present values on, except for attributes that are ``saved`` anyway."""
        self._owners[name] = owner
        own = getattr(owner, "__dict__", None)
        scopes = [] if own is None else [*map(vars, reversed(type(owner).__mro__)), own]
        self._initial[name] = {
            key: value
            for scope in scopes
            for key, value in scope.items()
            if _is_number(value) and key not in saved and key.lstrip("_") not in saved
        }
        self._initial_draws[name] = {
            key: checksum(read_generator(generator))
            for key, generator in _list_generators(owner).items()
        }
        if isinstance(owner, nn.Module):
            self._initial_modes[name] = owner.training
            tensors = list_unsaved_tensors(owner)
            self._initial_tensors[id(owner)] = [(weakref.ref(t), t.shape) for t in tensors]
        self._apply(name)

    def watch_model(self, model: nn.Module) -> None:
        for name, module in model.named_modules():
            self.watch(f"model.{name}", module)

    def record_modes(self, epoch: int) -> None:
        """Note which modules have switched between ``train()`` and ``eval()``, once per epoch.

        Call it as the batches begin. At other times the script may be in the middle of an evaluation.
        """
        if self._modes is None or epoch != self._modes_epoch:
            self._modes_epoch = epoch
            self._modes = {
                name: not initial
                for name, initial in self._initial_modes.items()
                if getattr(self._owners[name], "training", initial) != initial
            }

    def carries(self, owner: object, key: str) -> bool:
        """Whether :meth:`state_dict` holds this attribute of an object when it changes."""
        names = [name for name, each in self._owners.items() if each is owner]
        if not names:  # such as a part of one rank, or a submodule of a registered module
            return False
        is_counted = _is_number(vars(owner).get(key)) and not self._has_replaced_tensor(owner)
        return any(
            key in self._initial_draws[name] or (is_counted and key in self._initial[name])
            for name in names
        )

    def _has_replaced_tensor(self, owner: object) -> bool:
        if not isinstance(owner, nn.Module):
            return False
        initial = [(id(tensor()), shape) for tensor, shape in self._initial_tensors[id(owner)]]
        return initial != [(id(tensor), tensor.shape) for tensor in list_unsaved_tensors(owner)]

    def copy_numbers(self) -> dict[str, tuple[Any, ...]]:
        """Return the watched numbers, changed or not. This is quick enough for every step."""
        return {
            name: tuple(map(vars(self._owners[name]).get, initial))
            for name, initial in self._initial.items()
            if initial
        }

    def restore_numbers(self, copied: Mapping[str, tuple[Any, ...]]) -> None:
        """Undo the changes since :meth:`copy_numbers`."""
        for name, values in copied.items():
            owner = self._owners[name]
            if self._has_replaced_tensor(owner):
                continue
            for key, value in zip(self._initial[name], values, strict=True):
                if value is None:  # It was still the attribute of the class.
                    value = getattr(type(owner), key, None)
                if _is_number(value) and _is_number(vars(owner).get(key)):
                    vars(owner)[key] = value

    def state_dict(self) -> dict[str, Values]:
        state = dict(self._loaded)
        for name, owner in self._owners.items():
            carried = state.pop(name, {})
            changed: Values = {
                key: value
                for key, initial in self._initial[name].items()
                if _is_number(value := vars(owner).get(key))
                if value != initial or key in carried
            }
            if changed and self._has_replaced_tensor(owner):
                changed = {}
            for key, initial in self._initial_draws[name].items():
                if isinstance(generator := vars(owner).get(key), GENERATORS):
                    changed[key] = [initial, read_generator(generator)]
            mode = carried.get("training") if self._modes is None else self._modes.get(name)
            if mode is not None:
                changed["training"] = mode
            if changed:
                state[name] = changed
        return state

    def load_state_dict(self, state: Mapping[str, Values]) -> None:
        """Load the values now, or for an object that is not watched yet, when it is."""
        self._loaded = dict(state)
        for name in self._owners:
            self._apply(name)

    def _apply(self, name: str) -> None:
        owner = self._owners[name]
        for key, value in self._loaded.get(name, {}).items():
            if isinstance(value, list):
                # A generator that the script seeded per worker has to stay different.
                if self._initial_draws[name].get(key) == value[0]:
                    write_generator(vars(owner)[key], value[1])
            elif key in self._initial[name]:
                vars(owner)[key] = value
            elif key == "training" and isinstance(owner, nn.Module) and self._modes is None:
                owner.training = value  # a worker that has trained has made the switch itself


def rename_attributes(
    state: Mapping[str, Values], rename: Callable[[str], str]
) -> dict[str, Values]:
    """Return a state of ``ChangedAttributes`` with other names for the model's submodules."""
    renamed = {}
    for name, values in state.items():
        owner, _, module = name.partition(".")
        renamed[f"model.{rename(module)}" if owner == "model" else name] = values
    return renamed


def list_tensor_attributes(optimizer: Optimizer) -> Values:
    """Return the tensors that an optimizer keeps outside its ``state``, such as Ranger's slow weights."""
    shared = {p.data_ptr() for g in optimizer.param_groups for p in g["params"] if _is_dense(p)}

    def holds_only_tensors(value: object) -> bool:
        if type(value) is dict and all(isinstance(key, str | int) for key in value):
            value = list(value.values())
        if isinstance(value, list | tuple):
            return (
                type(value) in (list, tuple) and bool(value) and all(map(holds_only_tensors, value))
            )
        return type(value) is Tensor and _is_dense(value) and value.data_ptr() not in shared

    skipped = ("defaults", "grad_scale", "found_inf")  # A GradScaler sets two for one fused step.
    return {k: v for k, v in vars(optimizer).items() if k not in skipped and holds_only_tensors(v)}


@torch.no_grad()
def load_tensors(own: Any, saved: Any, device: torch.device) -> Any:
    """Return ``saved`` in the tensors of ``own``. Where those are missing, make new ones on ``device``."""
    if isinstance(saved, Tensor):
        if isinstance(own, Tensor) and (own.shape, own.dtype) == (saved.shape, saved.dtype):
            return own.copy_(saved)
        return saved.to(device, copy=True)
    if isinstance(saved, dict):
        old = own if isinstance(own, dict) else {}
        return {key: load_tensors(old.get(key), value, device) for key, value in saved.items()}
    old = dict(enumerate(own)) if isinstance(own, list | tuple) else {}
    return type(saved)(load_tensors(old.get(i), value, device) for i, value in enumerate(saved))


def _is_dense(tensor: Tensor) -> bool:
    return type(tensor) in (Tensor, nn.Parameter) and tensor.layout == torch.strided


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool)


def list_unsaved_tensors(module: nn.Module) -> list[Tensor]:
    """Return a module's own tensors that ``state_dict`` leaves out, other than activations."""
    attributes = (value for key, value in vars(module).items() if key not in MODULE_INTERNALS)
    plain = [value for value in attributes if isinstance(value, Tensor | list | tuple | dict)]
    buffers = [own_buffers(module)[name] for name in sorted(non_persistent_names(module))]
    tensors = list_tensors([plain, buffers]) if plain or buffers else ()
    return [t for t in tensors if not t.requires_grad and _is_dense(t)]


def _list_generators(owner: object) -> Values:
    """Leave out the global generators and those that may shuffle data, which shoal advances itself."""
    if not isinstance(owner, nn.Module | Optimizer) or hasattr(type(owner), "train_dataloader"):
        return {}
    return {
        key: value
        for key, value in vars(owner).items()
        if type(value) in GENERATORS and value not in GLOBAL_GENERATORS
    }
