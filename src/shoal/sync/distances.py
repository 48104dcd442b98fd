"""Compare the workers' weights without sending them.

A loss does not show whether weights can be averaged. A worker whose units have died predicts the classes'
frequencies, which scores almost as well as a model early in training, from weights of any size.
"""

from __future__ import annotations

from math import inf

import torch
from torch import Tensor

from shoal.sync.base import Exchange

_PIECE = 2**20
"""Elements per chunk, so that no temporary tensor has the model's size."""
_SKETCH_SIZE = 128


def gather_rows(values: Tensor, exchange: Exchange) -> Tensor:
    """Return all workers' ``[workers, k]`` values, given the local rows'. NaN becomes infinity."""
    values = values.nan_to_num(inf, inf, -inf)
    # ``largest`` is all that a user's exchange must have, but it would send each worker's whole table.
    if gather := getattr(exchange, "gather_values", None):
        return gather(values)
    table = torch.full((len(values), exchange.workers, values.shape[1]), -inf, dtype=torch.float64)
    for row, rank in enumerate(exchange.ranks):
        table[row, rank] = values[row]
    return exchange.largest(table.flatten(1)).view(exchange.workers, -1)


def measure_distances(x: Tensor, center: Tensor) -> Tensor:
    """Return each row's Euclidean distance from the ``[1, d]`` center, on the CPU."""
    pieces = zip(x.split(_PIECE, dim=1), center.split(_PIECE, dim=1), strict=True)
    norms = [(own - other).float().norm(dim=1) for own, other in pieces]
    return torch.stack(norms).cpu().double().norm(dim=0)


def sketch_rows(x: Tensor) -> Tensor:
    """Return 128 sums of each row with fixed random signs. They keep distances to within about 6%."""
    generator = torch.Generator().manual_seed(0)
    bits = torch.randint(2, (min(_PIECE, x.shape[1]),), generator=generator, device="cpu")
    signs = (2.0 * bits - 1).to(x.device)
    sums: list[Tensor] = []
    for piece in x.split(_PIECE, dim=1):
        length = piece.shape[1]
        padded = torch.nn.functional.pad(piece * signs[:length], (0, -length % _SKETCH_SIZE))
        sums.append(padded.reshape(len(x), -1, _SKETCH_SIZE).sum(dim=1))
    return torch.stack(sums).cpu().double().sum(dim=0)
