"""Low-rank matrix factorization."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor


@dataclass(frozen=True, kw_only=True, eq=False)
class MatrixFactorization:
    """F(X) = |X X^T - U U^T|^2 / 4 (Frobenius) for a factor X of ``size`` rows and ``rank`` columns.

    Args:
        factor: U, ``[size, rank]``.

    Source: Teng et al. 2019, reconstructed from figure 3 of the poster: size 1000, U
        and all starts drawn from N(0, 1), lr 5e-4, penalty weight 0.2, 8 workers, 50 iterations.

    Example:
        >>> task = MatrixFactorization(factor=torch.eye(3, 2, dtype=torch.float64))
        >>> exact = -task.factor.reshape(1, -1)        # the sign does not matter
        >>> task.losses(exact).item(), task.gradients(exact).abs().max().item()
        (0.0, 0.0)
    """

    factor: Tensor

    @classmethod
    def random(cls, *, size: int = 1000, rank: int, seed: int = 0) -> MatrixFactorization:
        """An instance with U drawn from N(0, 1)."""
        return cls(factor=_normal((size, rank), seed))

    def starts(self, workers: int, *, seed: int = 0) -> Tensor:
        """Draw ``[workers, size * rank]`` starting points from N(0, 1), independent of the instance."""
        return _normal((workers, self.factor.numel()), seed + 1_000_003)

    def losses(self, x: Tensor) -> Tensor:
        """F of each row of ``[rows, size * rank]``, without the cancellation of the two products.

        With [X U] = Q [R S], Q orthonormal, the norm is that of the small R R^T - S S^T.
        """
        own = x.reshape(-1, *self.factor.shape)
        both = torch.cat([own, self.factor.expand_as(own)], dim=2)
        triangle = torch.linalg.qr(both, mode="r").R
        rank = self.factor.shape[1]
        left, right = triangle[:, :, :rank], triangle[:, :, rank:]
        core = left @ left.mT - right @ right.mT
        return core.square().sum(dim=(1, 2)) / 4

    def gradients(self, x: Tensor) -> Tensor:
        """X (X^T X) - U (U^T X) of each row."""
        own = x.reshape(-1, *self.factor.shape)
        slope = own @ (own.mT @ own) - self.factor @ (self.factor.mT @ own)
        return slope.reshape(x.shape)


def elastic_floor(rank: int, penalty: float = 0.2) -> float:
    """Return EASGD's loss floor, r lambda^2 (1/4 + 1/16), where lambda is ``penalty``.

    It holds while the center stays near the mean of the starting points.

    Example:
        >>> f"{elastic_floor(10):.3f}"
        '0.125'
    """
    return rank * penalty**2 * 5 / 16


def _normal(shape: tuple[int, ...], seed: int) -> Tensor:
    generator = torch.Generator().manual_seed(seed)
    return torch.randn(shape, generator=generator, dtype=torch.float64)
