"""Keep a bfloat16 wire from rounding weights.

bfloat16 has 8 significant bits, so it would drop every update below 0.2 to 0.4 % of a weight, which is
the usual size in fine-tuning. Rules therefore send the difference from weights that all workers hold.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Literal

import torch
from torch import Tensor

from shoal.sync.base import Exchange

Wire = Literal["full", "bf16"]


def is_rounding(exchange: Exchange) -> bool:
    """Return whether the exchange rounds its messages."""
    return getattr(exchange, "wire", "full") != "full"


@contextmanager
def sending_changes(exchange: Exchange, reference: Tensor | None) -> Iterator[None]:
    """Within this block, ``mean``, ``from_workers`` and ``send`` round only differences from ``reference``.

    Args:
        reference: ``[1, d]`` weights that are equal on all workers. With None, nothing is rounded.

    Example:
        >>> from shoal.sync.stacked import Stacked
        >>> exchange, x = Stacked(2, wire="bf16"), torch.full((2, 1), 1 + 2**-12)
        >>> with sending_changes(exchange, torch.ones(1, 1)):
        ...     exchange.mean(x).item() == 1 + 2**-12
        True
    """
    if not is_rounding(exchange) or (reference is not None and reference.dtype == torch.bfloat16):
        yield
        return
    rounding: Any = exchange
    before = rounding.wire, rounding.reference
    rounding.wire = "full" if reference is None else rounding.wire
    rounding.reference = reference
    try:
        yield
    finally:
        rounding.wire, rounding.reference = before


def average_weights(x: Tensor, exchange: Exchange, reference: Tensor | None = None) -> Tensor:
    """Return the ``[1, d]`` mean of all workers' weights, sent as in :func:`sending_changes`."""
    with sending_changes(exchange, reference):
        return exchange.mean(x)


def find_origin(x: Tensor, exchange: Exchange) -> Tensor | None:
    """Return a fixed reference for a rule whose workers share no later weights, if the wire needs one."""
    return average_weights(x, exchange).clone() if is_rounding(exchange) else None


def resolve_rounding(received: Tensor, own: Tensor, reference: Tensor | None) -> Tensor:
    """Return the weights nearest to ``own`` that a peer may have had, if ``received`` has arrived.

    Far from a fixed ``reference``, the rounding can exceed a round's updates. A worker that moved toward
    the rounded weights would then undo its own.
    """
    if reference is None:
        return received
    error = (received - reference).abs_().mul_(torch.finfo(torch.bfloat16).eps / 2)
    nearest = own.clamp(received - error, received + error)
    return torch.where(nearest.isnan(), received, nearest)
