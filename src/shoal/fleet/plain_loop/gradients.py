"""Average and store ``p.grad`` where the script runs its own backward passes."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor, nn

from shoal.fleet.step.reducer import find_sparse_weights


@torch.no_grad()
def average_gradients(model: nn.Module, average: Callable[[Tensor], Tensor]) -> None:
    """Average the gradients of the parameters that are not frozen. Missing ones count as zero."""
    trainable = [p for p in model.parameters() if p.requires_grad]
    sparse_weights = find_sparse_weights(model)
    for dtype in dict.fromkeys(p.dtype for p in trainable):
        parameters = [p for p in trainable if p.dtype == dtype]
        parts = [torch.zeros_like(p) if p.grad is None else p.grad for p in parameters]
        is_used = parts[0].new_tensor([p.grad is not None for p in parameters]).to_dense()
        flat = average(torch.cat([*(g.to_dense().flatten() for g in parts), is_used]))
        *means, usage = flat.split([*(p.numel() for p in parameters), len(parameters)])
        for parameter, mean, used in zip(parameters, means, usage.tolist(), strict=True):
            if used:
                gradient = torch.empty_like(parameter).copy_(mean.view(parameter.shape))
                parameter.grad = gradient.to_sparse(1) if parameter in sparse_weights else gradient


def list_gradients(parameters: Sequence[Tensor]) -> list[Tensor | None]:
    return [None if p.grad is None else p.grad.detach() for p in parameters]


def load_gradients(parameters: Sequence[Tensor], gradients: Sequence[Tensor | None]) -> None:
    """Give each parameter a copy with its own strides, which fused optimizers assume."""
    for parameter, saved in zip(parameters, gradients, strict=True):
        if saved is None or saved.is_sparse:
            parameter.grad = saved if saved is None else saved.to(parameter, copy=True)
        else:
            parameter.grad = torch.empty_like(parameter).copy_(saved)
