"""PowerSGD: all-reduce of gradients through their low-rank factors."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from math import prod

import torch
from torch import Size, Tensor

from shoal.errors import UsageError
from shoal.scaling.checks import CheckedFields, boolean, integer, number
from shoal.sync.base import Exchange, Signals, SyncRule
from shoal.sync.states import ON_WEIGHTS_DEVICE, PER_ROW_FROM_ZERO, Counters


@dataclass(frozen=True, kw_only=True, eq=False)
class PowerSGDState(Counters):
    """State of PowerSGD.

    Attributes:
        layout: ``[n, 3]`` int64 offset, rows a and columns b of each compressed matrix.
        factors: ``[1, m]`` concatenated Q factors, each b x rank.
        errors: ``[rows, d]`` compression residuals, or None without error feedback.
    """

    layout: Tensor
    factors: Tensor = field(metadata=ON_WEIGHTS_DEVICE)
    errors: Tensor | None = field(default=None, metadata=PER_ROW_FROM_ZERO)


@dataclass(frozen=True, kw_only=True)
class PowerSGD(CheckedFields, SyncRule[PowerSGDState]):
    """All-reduce low-rank approximations of the gradients, with error feedback.

    Use it to average gradients in every step over a slow link. The mean is approximate, but replicas stay
    equal. For each a x b matrix M = gradient + error, with Q from the previous step::

        P = orthonormalize(mean(M Q));   Q = mean(M^T P);   M^ = P Q^T;   error = M - M^

    Vectors and small matrices are averaged uncompressed.

    Args:
        rank: Rank r of the approximation, >= 1.
        min_compression: A matrix is compressed if a b / (r (a + b)) exceeds this, >= 1.
        error_feedback: Add the residual to the next gradient.
        warm_start: Reuse the previous step's Q instead of a random one.
        warmup_steps: Initial steps of plain all-reduce, >= 0. About a tenth of the run is recommended.
        seed: Seed for Q, equal on all workers.

    Raises:
        UsageError: An argument is out of range.

    Source: Vogels et al. 2019. Rank, compression, error feedback and warm start default as in PyTorch's
        hook.

    Deviates: All P factors share one message. All Q factors and uncompressed values share another.
    """

    rank: int = integer(1)
    min_compression: float = number(2.0, low=1)
    error_feedback: bool = boolean(True)
    warm_start: bool = boolean(True)
    warmup_steps: int = integer(10, at_least=0)
    seed: int = integer(0, at_least=0)

    name = "powersgd"
    alone = "plain SGD: with one worker nothing is sent, so nothing is compressed"
    state_type = PowerSGDState

    def init(
        self, x: Tensor, exchange: Exchange, layout: Sequence[Size] | None = None
    ) -> PowerSGDState:
        """Draw random factors and zero the residuals.

        Raises:
            UsageError: ``layout`` does not match the size of ``x``.
        """
        matrices = self._matrices(layout or [Size([x.shape[1]])], x.shape[1])
        width = sum(b * self.rank for _, _, b in matrices)
        return PowerSGDState(
            layout=torch.tensor(matrices, dtype=torch.int64).reshape(-1, 3),
            factors=self._fresh(width, 0, x),
            errors=torch.zeros_like(x) if self.error_feedback else None,
        )

    def reduce_gradients(
        self, state: PowerSGDState, gradients: Tensor, exchange: Exchange, signals: Signals
    ) -> tuple[Tensor, PowerSGDState]:
        """Return the approximate mean, weighted by sample counts if given."""
        if exchange.workers == 1:
            return gradients, state
        if state.steps < self.warmup_steps:
            mean = exchange.mean(gradients, weights=signals.counts)
            return mean.expand_as(gradients), state
        full = gradients if state.errors is None else gradients + state.errors
        matrices: list[list[int]] = state.layout.tolist()
        factors = state.factors
        if not self.warm_start:
            factors = self._fresh(factors.shape[1], state.steps, gradients)
        mean, factors = self._mean(full, matrices, factors, exchange, signals)
        errors = None
        if state.errors is not None:
            errors = torch.zeros_like(full)
            for at, a, b in matrices:
                piece = slice(at, at + a * b)
                errors[:, piece] = full[:, piece] - mean[:, piece]
        return mean.expand_as(gradients), replace(state, factors=factors, errors=errors)

    def _mean(
        self,
        full: Tensor,
        matrices: list[list[int]],
        factors: Tensor,
        exchange: Exchange,
        signals: Signals,
    ) -> tuple[Tensor, Tensor]:
        """Return the approximate mean and the new Q factors."""
        rows, rank, weights = full.shape[0], self.rank, signals.counts
        views = [full[:, at : at + a * b].reshape(rows, a, b) for at, a, b in matrices]
        qs = _cut(factors, [(b, rank) for _, _, b in matrices])
        left = [(view @ q).reshape(rows, -1) for view, q in zip(views, qs, strict=True)]
        plain = _uncompressed(matrices, full.shape[1])
        vectors = [full[:, piece] for piece in plain]
        ps: list[Tensor] = []
        if left:
            sent = exchange.mean(torch.cat(left, dim=1), weights=weights)
            ps = [orthonormal(p) for p in _cut(sent, [(a, rank) for _, a, _ in matrices])]
        right = [(v.mT @ p).reshape(rows, -1) for v, p in zip(views, ps, strict=True)]
        received = exchange.mean(torch.cat([*right, *vectors], dim=1), weights=weights)
        width = factors.shape[1]
        factors, rest = received[:, :width].clone(), received[:, width:]
        mean = torch.empty_like(full[:1])
        for (at, a, b), p, q in zip(
            matrices, ps, _cut(factors, [(b, rank) for _, _, b in matrices]), strict=True
        ):
            mean[:, at : at + a * b] = (p @ q.mT).reshape(1, -1)
        for piece in plain:
            size = piece.stop - piece.start
            mean[:, piece], rest = rest[:, :size], rest[:, size:]
        return mean, factors

    def _matrices(self, layout: Sequence[Size], numbers: int) -> list[list[int]]:
        if sum(prod(shape) for shape in layout) != numbers:
            raise UsageError(
                f"The layout {[tuple(shape) for shape in layout]} does not match the model's {numbers} "
                "parameters. Pass every parameter's shape, in order."
            )
        found: list[list[int]] = []
        at = 0
        for shape in layout:
            size = prod(shape)
            if len(shape) > 1 and size:
                a, b = shape[0], size // shape[0]
                if self.rank * (a + b) * self.min_compression < size:
                    found.append([at, a, b])
            at += size
        return found

    def _fresh(self, width: int, step: int, like: Tensor) -> Tensor:
        generator = torch.Generator().manual_seed((self.seed << 32) + step)
        return torch.randn((1, width), generator=generator).to(like)


def orthonormal(columns: Tensor) -> Tensor:
    """Apply Gram-Schmidt to the columns of ``[1, a, r]``. Dependent columns become zero."""
    made: list[Tensor] = []
    for index in range(columns.shape[2]):
        column = columns[0, :, index]
        length = torch.linalg.vector_norm(column)
        for other in made:
            column = column - other * (other @ column)
        rest = torch.linalg.vector_norm(column)
        # A dependent column leaves only rounding error, which must not be normalized.
        tiny = rest <= length * columns.shape[1] * torch.finfo(columns.dtype).eps
        made.append(torch.zeros_like(column) if bool(tiny) else column / rest)
    return torch.stack(made, dim=1).unsqueeze(0)


def _cut(flat: Tensor, shapes: Sequence[tuple[int, int]]) -> list[Tensor]:
    pieces = flat.split([prod(shape) for shape in shapes], dim=1) if shapes else ()
    return [piece.reshape(1, *shape) for piece, shape in zip(pieces, shapes, strict=True)]


def _uncompressed(matrices: list[list[int]], numbers: int) -> list[slice]:
    stretches: list[slice] = []
    at = 0
    for begin, a, b in matrices:
        if begin > at:
            stretches.append(slice(at, begin))
        at = begin + a * b
    if numbers > at:
        stretches.append(slice(at, numbers))
    return stretches
