"""Drive the user's optimizer: its steps, parameter groups added later, and its state."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial
from itertools import compress
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from shoal._support.patches import Patch, Undo
from shoal._support.tensors import find_trained_device, match_strides
from shoal._support.torch_internals import is_creating_optimizer_state
from shoal._support.trees import list_tensors
from shoal._support.warning_log import ignoring_warnings
from shoal.errors import UsageError
from shoal.fleet.optim.combined import list_wrapped, split
from shoal.fleet.optim.paged import keeping_pages
from shoal.fleet.optim.rates import LearningRates, write_rate
from shoal.fleet.state import side_effects
from shoal.fleet.state.attributes import ChangedAttributes, list_tensor_attributes, load_tensors
from shoal.fleet.state.codec import ValueCodec, is_plain
from shoal.scaling.base import optimizer_kind

OPTIMIZER_HOOKS = Patch(
    "The optimizer's `add_param_group`, and hooks before its `step` and around its `load_state_dict`",
    active="from `shoal.init` to `fleet.close()`",
    purpose="A direct step is refused, a repeated line adds its group once, and loaded state keeps its dtypes.",
)

_NAMES = "parameter_names"
_SCALED_RATES = "_shoal_scaled_rates"
"""Notes on an optimizer which rates still include a closed fleet's schedule, for the next fleet."""
_ATTRIBUTES = "changed_attributes"
_TENSORS = "tensor_attributes"
_REMOVED = "removed_parameters"
_LAYER_STATES = "layer_states"
_STEP_HOOKS = "_optimizer_step_pre_hooks"
_OWN_LAYOUT = "own_layout"
"""Holds a state dict that does not have torch's layout."""


class ManagedOptimizer:
    """Steps an optimizer, and rejects direct ``step()`` calls.

    Attributes:
        initial_groups: The number of parameter groups at ``shoal.init``.
        allows_step: Asked about a direct ``step()``, with whether it has a closure.
        names: The name of each parameter. While it is empty, a state is matched by position.
    """

    def __init__(
        self, optimizer: torch.optim.Optimizer, parameters: Sequence[nn.Parameter]
    ) -> None:
        self._optimizer, self._parameters = optimizer, parameters
        self._indices: dict[Tensor, int] = {p: i for i, p in enumerate(parameters)}
        self.names: dict[Tensor, str] = {}
        self.allows_step: Callable[[bool], bool] = lambda has_closure: False
        self.initial_groups = len(optimizer.param_groups)
        self._checked_groups = self.initial_groups
        self._parts = split(optimizer)
        for part in self._parts:
            for group, shown, base in vars(part).pop(_SCALED_RATES, ()):
                if float(group["lr"]) == shown:
                    write_rate(group, base)
        self.rates = LearningRates(optimizer)
        self._stepping = self._needs_strides = False
        self._add_param_group = [part.add_param_group for part in self._parts]
        self._layers = list_wrapped(self._parts)
        self._codec = ValueCodec(has_references=False, parameters=parameters, has_pickles=False)
        self._initial_parameters = [p for g in optimizer.param_groups for p in g["params"]]
        # Frozen tensors outside the model, as `load_state_dict(assign=True)` leaves, by a name for each.
        self._unused: dict[Tensor, str] = {
            p: f"frozen tensor {i}"
            for i, p in enumerate(self._initial_parameters)
            if not p.requires_grad and p not in self._indices
        }
        self._attributes = ChangedAttributes()
        reverts: list[Callable[[], object]] = []
        for number, layer in enumerate(self._layers):
            self._attributes.watch(str(number), layer)
            if has_step_hooks(layer):
                reverts.append(layer.register_step_pre_hook(self._reject_direct_step).remove)
            if _has_load_hooks(layer):
                hook = layer.register_load_state_dict_post_hook(self.rates.ignore_reload)
                reverts.append(hook.remove)
        for i, part in enumerate(self._parts):
            vars(part)["add_param_group"] = partial(self._add_param_group_once, i)
            reverts.append(partial(vars(part).pop, "add_param_group", None))
        self._undo: list[Undo] = [OPTIMIZER_HOOKS.track(revert) for revert in reverts]

    @property
    def base_lrs(self) -> list[float]:
        """The initial learning rate of each parameter group."""
        self._check_new_groups()
        return self.rates.base

    def _check_new_groups(self) -> None:
        for group in self._optimizer.param_groups[self._checked_groups :]:
            if any(p not in self._indices for p in group["params"]):
                raise UsageError(
                    "The new parameter group has tensors that were not parameters of the model at "
                    "shoal.init, so they would not be synchronized. Add them to the model before "
                    "shoal.init, and keep them frozen until they should train."
                )
            self._checked_groups += 1

    @property
    def momentum(self) -> float:
        """The momentum, or Adam's first beta, of the first parameter group."""
        return read_momentum(self._optimizer)

    def step(
        self,
        factor: float,
        multiplier: float,
        *,
        momentum_factor: float,
        run: Callable[[], object] | None = None,
    ) -> float:
        """Take one step with scaled rates and momentum, and return the first group's unscaled rate.

        Args:
            run: the script's own call of ``step``.
        """
        self._check_new_groups()
        if any(p.grad is not None and p not in self.names for p in self._unused):
            raise UsageError(
                "The optimizer holds a tensor that is no parameter of the model, and that was frozen at "
                "shoal.init. It now has a gradient, which would not be reduced. Add it to the model "
                "before shoal.init."
            )
        if self._needs_strides:
            self._restore_strides()
        scale_momentum(self._optimizer, momentum_factor)
        rates, self._stepping = self.rates.scale(factor, multiplier), True
        try:
            (run or self._optimizer.step)()
        finally:
            self._stepping = False
            self.rates.unscale(rates)
        return rates[0]

    def is_stepping(self, optimizer: torch.optim.Optimizer) -> bool:
        """Whether :meth:`step` is running, and has set the rates of this optimizer."""
        return self._stepping and optimizer in self._layers

    def undo_at_close(self, undo: Undo) -> None:
        self._undo.append(undo)

    def added_groups(self) -> list[list[int]]:
        """Return the parameter indices of each group that was added after ``shoal.init``."""
        groups = self._optimizer.param_groups[self.initial_groups : len(self.base_lrs)]
        return [[self._indices[p] for p in group["params"]] for group in groups]

    def describe(self, sizes: list[int] | None = None) -> str:
        """Return the optimizer's kind and group sizes, such as ``heavy_ball [2, 2]``."""
        sizes = sizes or [len(group["params"]) for group in self._optimizer.param_groups]
        return f"{'+'.join(map(optimizer_kind, self._parts))} {sizes}"

    def save(self) -> dict[str, Any]:
        """Return its entries of a worker's state. The rates are a part of their own."""
        return {
            "optimizer_kind": self.describe(),
            "optimizer": self.state_dict(),
            "added_groups": self.added_groups(),
            "base_lrs": list(self.base_lrs),
        }

    def state_dict(self) -> dict[str, Any]:
        """Return the optimizer's state dict in torch's layout, packed, with its parameters' names.

        Raises:
            UsageError: It holds something that cannot be stored.
        """
        saved = self._standard_state_dict()
        groups = [self._pack_settings(group) for group in saved["param_groups"]]
        entries = {**saved, "param_groups": None}
        if isinstance(saved.get("state"), Mapping):  # Checkpoints look its items up by number.
            entries["state"] = dict(saved["state"])
        packed = self._codec.encode(entries, "optimizer")
        packed |= {"param_groups": groups, _NAMES: self._group_names()}
        return packed | self._list_omitted(saved)

    def _list_omitted(self, saved: Mapping[str, Any]) -> dict[str, Any]:
        """Return the state that the optimizer's own ``state_dict`` does not describe."""
        tensors = map(list_tensor_attributes, self._layers)
        held = {p for group in self._optimizer.param_groups for p in group["params"]}
        omitted = {
            _ATTRIBUTES: self._attributes.state_dict(),
            _TENSORS: {number: found for number, found in enumerate(tensors) if found},
            _LAYER_STATES: self._save_layer_states(saved),
            _REMOVED: [
                self._name(p) for p in self._initial_parameters if self.names and p not in held
            ],
        }
        return {key: value for key, value in omitted.items() if value}

    def _save_layer_states(self, saved: Mapping[str, Any]) -> dict[int, Any]:
        """Return each ``state`` of a wrapper or a wrapped optimizer that ``saved`` does not hold.

        SAM's ``state_dict`` omits its base optimizer's moments, and some Lookaheads omit their slow weights.
        """
        if len(self._layers) == len(self._parts):
            return {}
        held = set(map(id, list_tensors(saved)))
        states = {}
        for number, layer in enumerate(self._layers):
            own = vars(layer).get("state", {})
            by_index = {i: own[p] for i, p in enumerate(self._parameters) if p in own}
            tensors = set(map(id, list_tensors(by_index)))
            # An empty state is saved too, so that a first step can be undone.
            if "state" in vars(layer) and held.isdisjoint(tensors):
                states[number] = replace(self._codec, marks_devices=True).encode(
                    by_index, "optimizer"
                )
                held |= tensors
        return states

    def _load_layer_states(self, states: Mapping[int, Any]) -> None:
        for number, layer in enumerate(self._layers):
            if number in states:
                by_index = self._codec.decode(states[number])
                for parameter in self._parameters:
                    layer.state.pop(parameter, None)
                layer.state.update({self._parameters[i]: value for i, value in by_index.items()})

    def match_removals(self, saved: Mapping[str, Any]) -> None:
        """Take out the parameters that the run has taken out of its groups, as some freezing code does."""
        removed = set(saved.get(_REMOVED, ()))
        if removed:
            for group in self._optimizer.param_groups:
                is_kept = [
                    self.names.get(p, self._unused.get(p)) not in removed for p in group["params"]
                ]
                for parameter in set(group["params"]) - set(compress(group["params"], is_kept)):
                    self._optimizer.state.pop(parameter, None)
                for key in {"params", "param_names"} & group.keys():
                    group[key] = list(compress(group[key], is_kept))

    def fill_omitted_state(self, saved: dict[str, Any]) -> None:
        """Make a worker keep its own moments when it loads ``saved``, if that has none."""
        if not saved["state"] and saved.get(_NAMES) == self._group_names():
            saved["state"] = self.state_dict()["state"]
            saved.pop(_LAYER_STATES, None)

    def state_by_name(self) -> dict[str, Any]:
        """Return :meth:`state_dict` in a form that does not depend on the order of the parameters."""
        saved = self.state_dict()
        state, names = saved.pop("state"), saved.pop(_NAMES)
        for group, group_names in zip(saved["param_groups"], names, strict=False):
            group.pop("param_names", None)
            for name, number in zip(group_names, group.pop("params"), strict=False):
                state[name] = state.pop(number, {})
        return state | saved

    def _standard_state_dict(self) -> dict[str, Any]:
        with side_effects.saving():
            saved = self._optimizer.state_dict()
        if isinstance(saved, Mapping) and {"state", "param_groups"} <= saved.keys():
            return saved
        groups = torch.optim.Optimizer.state_dict(self._layers[-1])["param_groups"]
        return {"state": {}, "param_groups": groups, _OWN_LAYOUT: saved}

    def _pack_settings(self, group: Mapping[str, Any]) -> dict[str, Any]:
        """Leave out settings such as functions, which stay as the script built them."""
        packed = {}
        for key, value in group.items():
            with suppress(UsageError):
                packed[key] = value if isinstance(value, np.floating) else self._codec.encode(value)
        return packed

    def _group_names(self) -> list[list[str]]:
        self._check_new_groups()
        groups = self._optimizer.param_groups if self.names else ()
        return [[self._name(p) for p in group["params"]] for group in groups]

    def _name(self, parameter: Tensor) -> str:
        return self.names[parameter] if parameter in self.names else self._unused[parameter]

    def load_state_dict(
        self,
        saved: Mapping[str, Any],
        missing: Sequence[Sequence[int]],
        *,
        keep_dtypes: bool = True,
    ) -> None:
        """Load a state, after adding the groups with the parameter indices ``missing``.

        Groups that this worker has added and the state does not have yet are kept.

        Args:
            keep_dtypes: If False, tensors take their parameter's dtype, as in torch.
        """
        optimizer = self._optimizer
        own_keys = (_ATTRIBUTES, _TENSORS, _REMOVED, _LAYER_STATES)
        entries = {k: v for k, v in saved.items() if k not in own_keys}
        state = self._codec.decode(entries)
        groups, names = state["param_groups"], state.pop(_NAMES)
        for indices in missing:
            number = len(optimizer.param_groups)
            parameters: list[Any] = [self._parameters[i] for i in indices]
            if "param_names" in groups[number]:
                parameters = list(zip(groups[number]["param_names"], parameters, strict=True))
            owner = state["owners"][number] if len(self._parts) > 1 else 0
            self._add_param_group[owner]({**groups[number], "params": parameters})
        if _OWN_LAYOUT in state and names != self._group_names()[: len(names)]:
            raise UsageError(
                "The optimizer holds its parameters in another order than in the run's state, whose "
                "layout shoal cannot reorder. Build it from a list, such as model.parameters()."
            )
        self._match_by_name(groups, names)
        for group, own in zip(groups, optimizer.param_groups, strict=False):
            group |= {k: v for k, v in own.items() if k not in group and not is_plain(v)}
            if "param_names" in own:
                group["param_names"] = own["param_names"]
        if len(self.base_lrs) > len(groups):
            groups += self._standard_state_dict()["param_groups"][len(groups) :]
        with ExitStack() as stack:
            if keep_dtypes:  # torch 2.16 warns of the casts that are undone here.
                stack.enter_context(ignoring_warnings("Optimizer.load_state_dict currently casts"))
            for layer in self._layers:
                stack.enter_context(keeping_pages(layer, OPTIMIZER_HOOKS))
                stack.enter_context(_loading(layer, keep_dtypes=keep_dtypes))
            optimizer.load_state_dict(state.get(_OWN_LAYOUT, state))
        self._load_layer_states(saved.get(_LAYER_STATES, {}))
        self._attributes.load_state_dict(saved.get(_ATTRIBUTES, {}))
        for number, layer in enumerate(self._layers):
            for key, value in saved.get(_TENSORS, {}).get(number, {}).items():
                own = vars(layer).get(key)
                vars(layer)[key] = load_tensors(own, value, find_trained_device(self._parameters))
        self._needs_strides = True

    def _match_by_name(self, groups: list[dict[str, Any]], names: list[list[str]]) -> None:
        """Reorder the saved parameter numbers, which torch pairs with its parameters by position."""
        numbers = {
            name: number
            for group, group_names in zip(groups, names, strict=False)
            for name, number in zip(group_names, group["params"], strict=False)
        }
        for group, own in zip(groups[: len(names)], self._group_names(), strict=False):
            if unknown := [name for name in own if name not in numbers]:
                raise UsageError(
                    f"The optimizer holds {unknown[0]} here, but not in the run's state. Give it the "
                    "same parameters as in the run, or start a new run directory."
                )
            group["params"] = [numbers[name] for name in own]

    def close(self) -> None:
        """Remove everything that was installed on the optimizer."""
        for undo in self._undo:
            undo()
        if scaled := self.rates.list_scaled():
            vars(self._parts[0])[_SCALED_RATES] = scaled

    def _restore_strides(self) -> None:
        """Undo the contiguous layout of a loaded state, once the model's memory format is final."""
        self._needs_strides = False
        for parameter in self._parameters:
            state = self._optimizer.state.get(parameter, {})
            for key, value in state.items():
                if isinstance(value, Tensor):
                    state[key] = match_strides(value, parameter)

    def _add_param_group_once(self, owner: int, param_group: dict[str, Any]) -> None:
        # A retried step, a joiner or a resumed run can reach the user's call with the group in place.
        given = param_group["params"]
        if not isinstance(given, set):
            given = param_group["params"] = [given] if isinstance(given, Tensor) else list(given)
            indices = [self._indices.get(p[1] if isinstance(p, tuple) else p) for p in given]
            if indices in self.added_groups():
                return
        self._add_param_group[owner](param_group)

    def _reject_direct_step(self, _: object, args: Any, kwargs: Any) -> None:
        has_closure = any(map(callable, [*args, *kwargs.values()]))
        if not (self._stepping or self.allows_step(has_closure) or is_creating_optimizer_state()):
            raise UsageError(
                "optimizer.step() was called directly, but no plain loss.backward() came before it. "
                "Call fleet.step() after fleet.backward(loss), or optimizer.step() after loss.backward()."
            )


def rename_parameters(saved: Mapping[str, Any], rename: Callable[[str], str]) -> dict[str, Any]:
    """Return a result of :meth:`ManagedOptimizer.state_dict` with other names for the parameters."""
    return {
        **saved,
        _NAMES: [list(map(rename, group)) for group in saved.get(_NAMES, ())],
        _REMOVED: list(map(rename, saved.get(_REMOVED, ()))),
    }


def has_step_hooks(optimizer: torch.optim.Optimizer) -> bool:
    """A wrapper that skips ``Optimizer.__init__`` has no table of hooks, or one that torch cannot add to."""
    return isinstance(vars(optimizer).get(_STEP_HOOKS), OrderedDict)


def _has_load_hooks(optimizer: torch.optim.Optimizer) -> bool:
    return isinstance(vars(optimizer).get("_optimizer_load_state_dict_post_hooks"), OrderedDict)


@contextmanager
def _loading(optimizer: torch.optim.Optimizer, *, keep_dtypes: bool) -> Iterator[None]:
    """Make a ``load_state_dict`` in this context free the old state first, and load exact values.

    Loading replaces the groups and the state, but the script or a wrapper may hold the old objects.
    So those objects receive the loaded values and stay in place.
    """
    attributes, saved = vars(optimizer), {}
    groups, state = attributes.get("param_groups"), attributes.get("state")

    def free_state(_: object, state_dict: dict[str, Any]) -> None:
        for group, own in zip(state_dict["param_groups"], optimizer.param_groups, strict=False):
            for number, parameter in zip(group["params"], own["params"], strict=False):
                if number in state_dict["state"]:
                    saved[parameter] = state_dict["state"][number]
        optimizer.state.clear()
        # torch passes a generator to each container's class, which a named tuple does not take.
        state_dict["state"] = {
            key: _remove_field_names(values) if isinstance(key, int) else values
            for key, values in state_dict["state"].items()
        }

    def undo_casts(_: object) -> None:
        for parameter, values in saved.items():
            if parameter in optimizer.state:
                loaded = _restore_field_names(optimizer.state[parameter], values)
                optimizer.state[parameter] = _undo_cast(loaded, values) if keep_dtypes else loaded

    with ExitStack() as hooks:
        if _has_load_hooks(optimizer):
            hooks.enter_context(optimizer.register_load_state_dict_pre_hook(free_state))
            hooks.enter_context(
                optimizer.register_load_state_dict_post_hook(undo_casts, prepend=True)
            )
        yield
    if groups is not None:
        for original, loaded in zip(groups, optimizer.param_groups, strict=True):
            original.update(loaded)
        attributes["param_groups"] = groups
    if state is not None and optimizer.state is not state:
        state.clear()
        state.update(optimizer.state)
        attributes["state"] = state


def _is_named_tuple(value: object) -> bool:
    return isinstance(value, tuple) and hasattr(value, "_fields")


def _remove_field_names(value: Any) -> Any:
    """Return ``value`` with plain tuples in place of named ones."""
    if not _holds_named_tuple(value):
        return value
    if isinstance(value, dict):
        return {key: _remove_field_names(item) for key, item in value.items()}
    kind: Any = tuple if _is_named_tuple(value) else type(value)
    return kind(map(_remove_field_names, value))


def _holds_named_tuple(value: Any) -> bool:
    items = value.values() if isinstance(value, dict) else value
    is_container = isinstance(value, dict | list | tuple | deque)
    return _is_named_tuple(value) or (is_container and any(map(_holds_named_tuple, items)))


def _restore_field_names(loaded: Any, saved: Any) -> Any:
    """Invert :func:`_remove_field_names`, except where the optimizer has converted its state."""
    if not _holds_named_tuple(saved):
        return loaded
    if isinstance(saved, dict) and isinstance(loaded, dict):
        return {key: _restore_field_names(item, saved.get(key)) for key, item in loaded.items()}
    if isinstance(loaded, list | tuple | deque) and len(loaded) == len(saved):
        items = map(_restore_field_names, loaded, saved)
        named: Any = saved
        return named._make(items) if _is_named_tuple(saved) else type(loaded)(items)
    return loaded


def _undo_cast(loaded: Any, saved: Any) -> Any:
    """Undo what torch does to a state: it casts every tensor, and rebuilds every iterable."""
    if isinstance(saved, Tensor) and isinstance(loaded, Tensor):
        return loaded if loaded.dtype == saved.dtype else saved.to(loaded.device)
    if type(saved) is not type(loaded):  # the optimizer has converted it
        return loaded
    if isinstance(saved, dict):
        return {k: _undo_cast(v, saved[k]) if k in saved else v for k, v in loaded.items()}
    if isinstance(saved, list | tuple | deque) and len(saved) == len(loaded):
        items = list(map(_undo_cast, loaded, saved))
        if isinstance(saved, deque):
            return deque(items, saved.maxlen)
        return getattr(type(saved), "_make", type(saved))(items)
    return saved if isinstance(saved, str) else loaded


def scale_momentum(optimizer: torch.optim.Optimizer, factor: float) -> None:
    if factor != 1.0:
        for state in optimizer.state.values():
            if (buffer := state.get("momentum_buffer")) is not None:
                buffer.mul_(factor)


def read_momentum(optimizer: torch.optim.Optimizer) -> float:
    """Return the first group's coefficient, or 0 if it has none."""
    group = optimizer.param_groups[0]
    return float(group["betas"][0] if "betas" in group else group.get("momentum") or 0.0)
