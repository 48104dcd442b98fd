"""Drive the user's optimizer: learning rates, parameter groups added later, and its state."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from shoal.errors import UsageError
from shoal.fleet.step.device import match_strides


class ManagedOptimizer:
    """Steps an optimizer, and rejects direct ``step()`` calls and outside learning-rate changes.

    Attributes:
        initial_groups: The number of parameter groups at ``shoal.init``.

    Raises:
        UsageError: The optimizer has a torch learning-rate scheduler.
    """

    def __init__(
        self, optimizer: torch.optim.Optimizer, parameters: Sequence[nn.Parameter]
    ) -> None:
        if any("initial_lr" in group for group in optimizer.param_groups):
            raise UsageError(
                "The optimizer has a torch lr scheduler attached, but shoal sets the learning rate. "
                "Remove the scheduler and pass schedule= with one from shoal.schedules."
            )
        self._optimizer, self._parameters = optimizer, parameters
        self._indices: dict[Tensor, int] = {p: i for i, p in enumerate(parameters)}
        self.initial_groups = len(optimizer.param_groups)
        self._base_lrs, self._expected_lrs = self._current_lrs(), self._current_lrs()
        self._stepping = self._needs_strides = False
        self._hook = optimizer.register_step_pre_hook(self._reject_direct_step)
        self._add_param_group = optimizer.add_param_group
        vars(optimizer)["add_param_group"] = self._add_param_group_once

    @property
    def base_lrs(self) -> list[float]:
        """The learning rate of each parameter group before scheduling and scaling."""
        for group in self._optimizer.param_groups[len(self._base_lrs) :]:
            if any(p not in self._indices for p in group["params"]):
                raise UsageError(
                    "The new parameter group has tensors that were not parameters of the model at "
                    "shoal.init, so they would not be synchronized. Add them to the model before "
                    "shoal.init, and keep them frozen until they should train."
                )
            self._base_lrs.append(float(group["lr"]))
            self._expected_lrs.append(float(group["lr"]))
        return self._base_lrs

    @property
    def momentum(self) -> float:
        """The momentum, or Adam's first beta, of the first parameter group."""
        group = self._optimizer.param_groups[0]
        return float(group["betas"][0] if "betas" in group else group.get("momentum", 0.0))

    def step(self, lrs: list[float], *, momentum_factor: float) -> None:
        """Rescale the momentum buffers and take one step with learning rates ``lrs``."""
        current = self._current_lrs()
        if current != self._expected_lrs and any(
            abs(found - expected) > 1e-12 + 1e-6 * abs(expected)
            for found, expected in zip(current, self._expected_lrs, strict=True)
        ):
            raise UsageError(
                f"The learning rate is {current}, but shoal had set {self._expected_lrs}. Remove "
                "the code that changes it, and pass schedule= or scaling= to shoal.init."
            )
        if self._needs_strides:
            self._restore_strides()
        if momentum_factor != 1.0:
            for state in self._optimizer.state.values():
                if (buffer := state.get("momentum_buffer")) is not None:
                    buffer.mul_(momentum_factor)
        for group, lr in zip(self._optimizer.param_groups, lrs, strict=True):
            if isinstance(group["lr"], Tensor):
                group["lr"].fill_(lr)
            else:
                group["lr"] = lr
        self._expected_lrs, self._stepping = list(lrs), True
        try:
            self._optimizer.step()
        finally:
            self._stepping = False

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
            group = saved["param_groups"][len(optimizer.param_groups)]
            parameters: list[Any] = [self._parameters[i] for i in indices]
            if "param_names" in group:
                parameters = list(zip(group["param_names"], parameters, strict=True))
            self._add_param_group({**group, "params": parameters})
        newer = optimizer.param_groups[count : len(self.base_lrs)]
        del optimizer.param_groups[count:]
        try:
            optimizer.load_state_dict({**saved, "state": _unpack_sparse(saved["state"])})
        finally:
            optimizer.param_groups.extend(newer)
        self._expected_lrs = self._current_lrs()
        self._needs_strides = True

    def close(self) -> None:
        """Remove everything that was installed on the optimizer."""
        self._hook.remove()
        vars(self._optimizer).pop("add_param_group", None)

    def _restore_strides(self) -> None:
        """Undo the contiguous layout of a loaded state, once the model's memory format is final."""
        self._needs_strides = False
        for parameter in self._parameters:
            state = self._optimizer.state.get(parameter, {})
            for key, value in state.items():
                if isinstance(value, Tensor):
                    state[key] = match_strides(value, parameter)

    def _add_param_group_once(self, param_group: dict[str, Any]) -> None:
        # A retried step, a joiner or a resumed run can reach the user's call with the group in place.
        given = param_group["params"]
        if not isinstance(given, set):
            given = param_group["params"] = [given] if isinstance(given, Tensor) else list(given)
            indices = [self._indices.get(p[1] if isinstance(p, tuple) else p) for p in given]
            if indices in self.added_groups():
                return
        self._add_param_group(param_group)

    def _reject_direct_step(self, *_: Any) -> None:
        if not self._stepping:
            raise UsageError(
                "optimizer.step() was called directly, so the update would be applied twice. "
                "Call fleet.step() instead."
            )

    def _current_lrs(self) -> list[float]:
        return [float(group["lr"]) for group in self._optimizer.param_groups]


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
