"""A double well on which elastic averaging converges to points that are not minima."""

from __future__ import annotations

from dataclasses import dataclass
from math import sqrt

from torch import Tensor

FOLLOWER_BASIN = 0.25
"""Above this penalty weight the far well no longer holds a follower."""


@dataclass(frozen=True, kw_only=True)
class DoubleWell:
    """f(x) = (x^2 - 1)^2 / 4, summed over coordinates: minima at -1 and 1, a maximum between them at 0.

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


def elastic_fixed_point(penalty: float) -> float:
    """Return |x| = sqrt(1 - rho) at EASGD's fixed point, with one worker per well and the center at 0.

    It solves x^3 - x + rho x = 0, so neither worker is at a stationary point of f.

    Args:
        penalty: rho of the objective f + (rho / 2) |x - center|^2, in [0, 1].

    Example:
        >>> round(elastic_rest(0.2), 6)
        0.894427
    """
    return sqrt(1 - penalty)


def follower_fixed_point(penalty: float) -> float:
    """Return the fixed point of a follower in the well at 1 whose leader is at -1.

    There x^3 - x + lambda (x + 1) = 0, that is x (x - 1) = -lambda. It is at no minimum of f, and the
    average of the two is on the barrier.

    Args:
        penalty: lambda of the objective f + (lambda / 2) |x - leader|^2, in [0, 0.25]; above, the well
            holds no follower.

    Raises:
        ValueError: ``penalty`` is outside its range.

    Example:
        >>> round(follower_rest(0.2), 6)
        0.723607
    """
    if not 0 <= penalty <= FOLLOWER_BASIN:
        raise ValueError(
            f"penalty must be in [0, {FOLLOWER_BASIN:g}] for the follower to stay in its well, "
            f"got {penalty:g}."
        )
    return (1 + sqrt(1 - 4 * penalty)) / 2
