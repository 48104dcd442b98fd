"""A landscape of rings: f(x, y) = sin(pi r) / (pi r), with one global ring and endless local ones.

The minima are rings around the origin, less deep the farther out. Workers far out are caught by shallow rings
unless something carries them over the crests between.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import pi

import torch
from torch import Tensor

GLOBAL_RADIUS, GLOBAL_VALUE = 1.430296653124203, -0.21723362821122166
"""The deepest ring: tan(pi r) = pi r, first positive solution."""

STARTS: tuple[tuple[float, float], ...] = ((-6.0, -4.0), (-15.0, -18.0), (20.0, 11.0), (17.0, 8.0))
"""Where the four workers of the paper's figure begin."""
RING_LR = 0.1
RING_PULL = 0.1


@dataclass(frozen=True, kw_only=True)
class SincLandscape:
    """f(x, y) = sin(pi r) / (pi r), r the distance from the origin; 1 at the origin, its maximum.

    Source: Teng et al. 2019, reconstructed from figures 1 and 2 of the poster.

    Example:
        >>> task = SincLandscape()
        >>> f"{task.losses(torch.tensor([[GLOBAL_RADIUS, 0.0]], dtype=torch.float64)).item():.5f}"
        '-0.21723'
    """

    def losses(self, points: Tensor) -> Tensor:
        """f at ``[..., 2]`` points, of shape ``[...]``."""
        # torch's sinc(r) is sin(pi r) / (pi r), and 1 at 0.
        return torch.sinc(torch.linalg.vector_norm(points, dim=-1))

    def gradients(self, points: Tensor) -> Tensor:
        """The gradient at ``[..., 2]`` points; 0 at the origin.

        df/dr = (cos(pi r) - f) / r, along the point's direction.
        """
        radius = torch.linalg.vector_norm(points, dim=-1, keepdim=True)
        slope = torch.cos(pi * radius) - torch.sinc(radius)
        safe = torch.where(radius > 0, radius, 1.0)
        return torch.where(radius > 0, slope / safe**2, 0.0) * points

    def starts(self) -> Tensor:
        """The figure's four starting points, ``[4, 2]``."""
        return torch.tensor(STARTS, dtype=torch.float64)

    def random_starts(self, *, trials: int, workers: int, seed: int = 0) -> Tensor:
        """Draw ``[trials, workers, 2]`` starting points uniformly from [-20, 20]^2."""
        generator = torch.Generator().manual_seed(seed)
        return torch.rand(trials, workers, 2, generator=generator, dtype=torch.float64) * 40 - 20


def descend_alone(points: Tensor, *, steps: int = 300) -> Tensor:
    """Run independent gradient descent from ``[trials, workers, 2]`` points."""
    task = SincLandscape()
    for _ in range(steps):
        points = points - task.gradients(points) * RING_LR
    return points


def descend_to_leader(points: Tensor, *, steps: int = 300, coupled: bool = False) -> Tensor:
    """Run leader gradient descent from ``[trials, workers, 2]`` points.

    This is :class:`shoal.sync.Leader` with ``sync_every=1``, vectorized over trials for speed. The
    pull follows the step, as in the paper's algorithm. With ``coupled`` it uses the points from
    before the step, as in the paper's figure.
    """
    task = SincLandscape()
    runs = torch.arange(len(points))
    for _ in range(steps):
        stepped = points - task.gradients(points) * RING_LR
        seen = points if coupled else stepped
        leader = seen[runs, task.losses(seen).argmin(dim=1)].unsqueeze(1)
        points = stepped + (leader - seen) * RING_PULL
    return points


def descend_elastically(
    points: Tensor, *, beta: float = 0.43, steps: int = 300
) -> tuple[Tensor, Tensor]:
    """Run elastic averaging from ``[trials, workers, 2]`` points and return (workers, centers).

    This is synchronous :class:`shoal.sync.EASGD` with ``sync_every=1``, vectorized over trials.
    """
    task = SincLandscape()
    center = points.mean(dim=1, keepdim=True)
    alpha = beta / points.shape[1]
    for _ in range(steps):
        mean = points.mean(dim=1, keepdim=True)
        points = points - task.gradients(points) * RING_LR - (points - center) * alpha
        center = center + (mean - center) * beta
    return points, center


def reached(points: Tensor, *, within: float = 0.005) -> Tensor:
    """Return whether each trial's best worker is within ``within`` of the global minimum value.

    The tolerance matters only for elastic averaging, which holds workers on a ring's slopes. With
    16 workers and beta 0.43, 63 % of its runs pass at 0.1 and 12 % at the default.
    """
    return SincLandscape().losses(points).amin(dim=1) < GLOBAL_VALUE + within
