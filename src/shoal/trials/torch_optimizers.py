"""Create ``torch.optim`` optimizers from a lower-case name and numeric options."""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Mapping
from functools import cache
from typing import Any, cast

import torch
from torch import Tensor

from shoal.errors import UsageError
from shoal.trials.space import cast_like

TORCH_OPTIMIZERS: Mapping[str, Any] = {
    name.lower(): cls
    for name, cls in sorted(vars(torch.optim).items())
    # LBFGS needs a closure, and SparseAdam sparse gradients.
    if inspect.isclass(cls) and name not in ("Optimizer", "LBFGS", "SparseAdam")
}


@cache
def _map_options(optimizer: str) -> dict[str, tuple[str, int | None, Any]]:
    """Map each option to its argument, its position in a tuple, and the argument's default."""
    options: dict[str, tuple[str, int | None, Any]] = {}
    for name, argument in inspect.signature(TORCH_OPTIMIZERS[optimizer]).parameters.items():
        default = argument.default
        if isinstance(default, tuple):
            stem = name if name == "eps" else name.removesuffix("s")
            options |= {
                f"{stem}{i + 1}": (name, i, default)
                for i in range(len(cast("tuple[float, ...]", default)))
            }
        elif isinstance(default, int | float) and name not in ("capturable", "differentiable"):
            options[name] = (name, None, default)
    return options


def list_options(optimizer: str) -> list[str]:
    """List an optimizer's options. Tuples are numbered: ``betas`` is ``beta1`` and ``beta2``."""
    return list(_map_options(optimizer))


def build_optimizer(
    optimizer: str, parameters: Iterable[Tensor], values: Mapping[str, float]
) -> torch.optim.Optimizer:
    """Create an optimizer for the trainable ``parameters`` with those ``values`` that it takes.

    Raises:
        UsageError: torch rejects a value or a parameter.
    """
    arguments: dict[str, Any] = {}
    for option, (name, index, default) in _map_options(optimizer).items():
        if option in values and index is not None:
            old = arguments.get(name, default)
            arguments[name] = (*old[:index], float(values[option]), *old[index + 1 :])
        elif option in values:
            arguments[name] = cast_like(default, values[option])
    try:
        return TORCH_OPTIMIZERS[optimizer]([p for p in parameters if p.requires_grad], **arguments)
    except ValueError as error:
        raise UsageError(f"Cannot create the optimizer {optimizer}: {error}") from error
