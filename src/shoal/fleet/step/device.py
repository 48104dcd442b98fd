"""Moving batches to the fleet's device, whatever the collate function returned."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import nn

from shoal.errors import UsageError


def to_device(value: Any, device: torch.device) -> Any:
    """``value`` with every tensor in it on ``device``.

    Batches of a class of their own (packed sequences, tokens, graphs) say themselves how, by ``to(device)``;
    other things are left as they are.
    """
    if device.type == "cpu":
        return value
    if isinstance(value, torch.Tensor):
        return value.to(device, non_blocking=True)
    if callable(own := getattr(value, "to", None)):
        return own(device)
    if isinstance(value, Mapping):
        return {key: to_device(item, device) for key, item in value.items()}
    if isinstance(value, tuple) and hasattr(value, "_fields"):
        return type(value)(*(to_device(item, device) for item in value))
    if isinstance(value, list | tuple):
        return type(value)(to_device(item, device) for item in value)
    return value


"""Mixed precision: the model's forward pass runs under autocast, everything else in float32."""


PRECISIONS = ("fp32", "bf16")


def check_precision(precision: str) -> None:
    """Raise UsageError unless ``precision`` is ``"fp32"`` or ``"bf16"``."""
    if precision not in PRECISIONS:
        raise UsageError(
            f"precision = {precision!r}; known are {', '.join(PRECISIONS)}; float16 is refused because "
            "it needs a loss scale that every worker would have to agree on: use bf16"
        )


def install_autocast(model: nn.Module, precision: str, device_type: str) -> None:
    """Run ``model``'s forward under bfloat16 autocast and hand its outputs back in float32.

    Parameters, gradients and the reduction stay in float32, so workers agree as they do without it.
    """
    if precision == "fp32":
        return
    running: list[torch.autocast] = []

    def enter(module: nn.Module, args: Any) -> None:
        context = torch.autocast(device_type, dtype=torch.bfloat16)
        context.__enter__()
        running.append(context)

    def leave(module: nn.Module, args: Any, output: Any) -> Any:
        if running:
            running.pop().__exit__(None, None, None)
        return _float32(output)

    model.register_forward_pre_hook(enter)
    model.register_forward_hook(leave, always_call=True)


def _float32(value: Any) -> Any:
    if isinstance(value, torch.Tensor):
        return value.float() if value.dtype == torch.bfloat16 else value
    if isinstance(value, tuple) and hasattr(value, "_fields"):
        return type(value)(*(_float32(item) for item in value))
    if isinstance(value, list | tuple):
        return type(value)(_float32(item) for item in value)
    if isinstance(value, dict):
        return {key: _float32(item) for key, item in value.items()}
    return value


"""First times, taken before a worker joins: a whole fleet would wait for them in its first step."""


def warm_up(device: torch.device) -> None:
    """Run one tiny step: autograd's threads, kernels and the optimizer's code are loaded after it.

    Touches nothing of the user's: a model of its own, no random numbers, no gradient mode.
    """
    with torch.enable_grad():
        weight = nn.Parameter(torch.ones(4, 4, device=device))
        hidden = torch.relu(torch.ones(2, 4, device=device) @ weight)
        loss = nn.functional.cross_entropy(hidden, torch.zeros(2, dtype=torch.long, device=device))
        loss.backward()
        torch.optim.SGD([weight], lr=0.0, momentum=0.9).step()
        float(loss.detach())
