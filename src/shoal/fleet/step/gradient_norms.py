"""Norms of dense and sparse gradients."""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import Tensor


def select_values(gradient: Tensor) -> Tensor:
    """Return a dense tensor with the same norm."""
    return gradient.coalesce().values() if gradient.is_sparse else gradient


def list_norms(gradients: Iterable[Tensor]) -> list[Tensor]:
    """Return each gradient's norm on its device. In float64, a finite gradient has a finite norm."""
    return [torch.linalg.vector_norm(select_values(g), dtype=torch.float64) for g in gradients]


def measure_squared_norm(gradients: Iterable[Tensor]) -> float:
    """Return the squared norm of all together. On a GPU, the host waits once."""
    norms = list_norms(gradients)
    return sum(norm**2 for norm in torch.stack(norms).tolist()) if norms else 0.0
