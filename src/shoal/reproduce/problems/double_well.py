"""A double well on which elastic averaging converges to points that are not minima."""

from __future__ import annotations

from dataclasses import dataclass

from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class DoubleWell:
    """f(x) = (x^2 - 1)^2 / 4, summed over coordinates: minima at -1 and 1, a maximum between them at 0.

    With one worker per well and the center at 0, EASGD with the penalty weight rho rests where
    x^3 - x + rho x = 0, at |x| = sqrt(1 - rho). A follower in the well at 1 whose leader is at -1
    rests where x (x - 1) = -lambda. Neither is a stationary point of f. Above lambda = 0.25 the far
    well holds no follower.

    Source: our example for theorem 1 of Teng et al. 2019.

    Example:
        >>> import torch
        >>> DoubleWell().losses(torch.tensor([[0.0], [1.0]])).tolist()
        [0.25, 0.0]
    """

    def losses(self, points: Tensor) -> Tensor:
        """f at ``[..., d]`` points, of shape ``[...]``."""
        return ((points.square() - 1).square() / 4).sum(dim=-1)

    def gradients(self, points: Tensor) -> Tensor:
        """x^3 - x."""
        return points * (points.square() - 1)
