"""The parts of a strategy's reductions and gathers among a fleet's workers."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from shoal.integrations.lightning.package import PACKAGE
from shoal.integrations.shared.workers import Workers

REDUCTIONS: dict[str, Callable[[Tensor], Tensor]] = {
    "sum": lambda rows: rows.sum(0),
    "mean": lambda rows: rows.sum(0) / len(rows),
    "avg": lambda rows: rows.sum(0) / len(rows),
    "min": lambda rows: rows.amin(0),
    "max": lambda rows: rows.amax(0),
    "product": lambda rows: rows.prod(0),
}


class AllGather(torch.autograd.Function):
    """Stack the workers' tensors. Those of different lengths come as one row, without padding."""

    @staticmethod
    def forward(ctx: Any, tensor: Tensor, workers: Workers) -> Tensor:
        names, parts = zip(*workers.gather((workers.name, tensor.detach())), strict=True)
        ctx.workers = workers
        ctx.shape = tensor.shape
        ctx.start = sum(part.numel() for part in parts[: names.index(workers.name)])
        is_even = all(part.shape == tensor.shape for part in parts)
        return (torch.stack(parts) if is_even else torch.cat(parts)[None]).to(tensor.device)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None]:
        total = torch.stack(ctx.workers.gather(gradients[0].flatten())).sum(0)
        own = total[ctx.start : ctx.start + math.prod(ctx.shape)]
        return own.view(ctx.shape).to(gradients[0].device), None


def is_called_by_lightning() -> bool:
    """Whether Lightning called the method that asks. A joiner does not make the same calls as its peers.

    Lightning and the script call the same methods with the same arguments, so only the caller tells them
    apart. Any other code counts as the script, whose calls warn or fail if a worker is missing.
    """
    frame = sys._getframe(1)
    method = frame.f_code.co_name
    while frame.f_code.co_name == method and frame.f_back:  # a subclass's override
        frame = frame.f_back
    return str(frame.f_globals.get("__name__")).startswith(f"{PACKAGE}.")
