"""Drive the user's optimizer: its steps, parameter groups added later, and its state."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from shoal.errors import UsageError
from shoal.fleet.step.combined import split
from shoal.fleet.step.device import match_strides
from shoal.fleet.step.rates import LearningRates


class ManagedOptimizer:
    """Steps an optimizer, and rejects direct ``step()`` calls.

    Attributes:
        initial_groups: The number of parameter groups at ``shoal.init``.
    """

    def __init__(
        self, optimizer: torch.optim.Optimizer, parameters: Sequence[nn.Parameter]
    ) -> None:
        self._optimizer, self._parameters = optimizer, parameters
        self._indices: dict[Tensor, int] = {p: i for i, p in enumerate(parameters)}
        self.initial_groups = len(optimizer.param_groups)
        self._checked_groups = self.initial_groups
        self.rates = LearningRates(optimizer)
        self._stepping = self._needs_strides = False
        self._parts = split(optimizer)
        self._add_param_group = [part.add_param_group for part in self._parts]
        self._hooks = []
        for i, part in enumerate(self._parts):
            self._hooks.append(part.register_step_pre_hook(self._reject_direct_step))
            self._hooks.append(part.register_load_state_dict_post_hook(self.rates.ignore_reload))
            vars(part)["add_param_group"] = partial(self._add_param_group_once, i)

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
        group = self._optimizer.param_groups[0]
        return float(group["betas"][0] if "betas" in group else group.get("momentum") or 0.0)

    def step(self, factor: float, multiplier: float, *, momentum_factor: float) -> float:
        """Take one step with scaled rates and momentum, and return the first group's unscaled rate."""
        self._check_new_groups()
        if self._needs_strides:
            self._restore_strides()
        if momentum_factor != 1.0:
            for state in self._optimizer.state.values():
                if (buffer := state.get("momentum_buffer")) is not None:
                    buffer.mul_(momentum_factor)
        rates, self._stepping = self.rates.scale(factor, multiplier), True
        try:
            self._optimizer.step()
        finally:
            self._stepping = False
            self.rates.unscale(rates)
        return rates[0]

    def added_groups(self) -> list[list[int]]:
        """Return the parameter indices of each group that was added after ``shoal.init``."""
        groups = self._optimizer.param_groups[self.initial_groups : len(self.base_lrs)]
        return [[self._indices[p] for p in group["params"]] for group in groups]

    def state_dict(self) -> dict[str, Any]:
        """Return the optimizer's state dict, with sparse buffers split into dense tensors."""
        saved = self._optimizer.state_dict()
        return {**saved, "state": _pack_sparse(saved["state"])}

    def load_state_dict(self, saved: Mapping[str, Any], missing: Sequence[Sequence[int]]) -> None:
        """Load a state, after adding the groups with the parameter indices ``missing``.

        Groups that this worker has added and the state does not have yet are kept.
        """
        optimizer, count = self._optimizer, len(saved["param_groups"])
        for indices in missing:
            number = len(optimizer.param_groups)
            group = saved["param_groups"][number]
            parameters: list[Any] = [self._parameters[i] for i in indices]
            if "param_names" in group:
                parameters = list(zip(group["param_names"], parameters, strict=True))
            owner = saved["owners"][number] if len(self._parts) > 1 else 0
            self._add_param_group[owner]({**group, "params": parameters})
        groups = list(saved["param_groups"])
        if len(self.base_lrs) > count:
            groups += optimizer.state_dict()["param_groups"][count:]
        held = [part.param_groups for part in self._parts]
        state = _unpack_sparse(saved["state"])
        optimizer.load_state_dict({**saved, "state": state, "param_groups": groups})
        # Loading replaces the groups, but the script may write to ones that it already holds.
        for part, originals in zip(self._parts, held, strict=True):
            for original, loaded in zip(originals, part.param_groups, strict=True):
                original.update(loaded)
            part.param_groups = originals
        self._needs_strides = True

    def close(self) -> None:
        """Remove everything that was installed on the optimizer."""
        for hook in self._hooks:
            hook.remove()
        for part in self._parts:
            vars(part).pop("add_param_group", None)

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

    def _reject_direct_step(self, *_: Any) -> None:
        if not self._stepping:
            raise UsageError(
                "optimizer.step() was called directly, so the update would be applied twice. "
                "Call fleet.step() instead."
            )


def _pack_sparse(value: Any) -> Any:
    if isinstance(value, Tensor) and value.is_sparse:
        # Coalescing would change the rounding of later steps.
        parts = [value._indices(), value._values(), list(value.shape), value.is_coalesced()]
        return {"sparse_coo": parts}
    if isinstance(value, dict):
        return {key: _pack_sparse(item) for key, item in value.items()}
    return value


def _unpack_sparse(value: Any) -> Any:
    if not isinstance(value, dict):
        return value
    if "sparse_coo" in value:
        indices, values, shape, is_coalesced = value["sparse_coo"]
        return torch.sparse_coo_tensor(
            indices, values, shape, is_coalesced=is_coalesced, check_invariants=True
        )
    return {key: _unpack_sparse(item) for key, item in value.items()}
