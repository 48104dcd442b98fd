"""Clipping of the fleet's gradient, which all workers have to do alike."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor, nn

from shoal.distributed.base import World


class Clipping:
    """What the loop asked for in the present step.

    Args:
        world: tells workers without samples, whose loop did not run, how the others clipped.
        device: where reduced tensors live.
    """

    def __init__(self, world: World, device: torch.device) -> None:
        self._world, self._device = world, device
        self._asked: tuple[float, float] | None = None

    def begin(self) -> None:
        """A step begins; nothing is clipped unless the loop asks."""
        self._asked = None

    def clip(self, parameters: Sequence[nn.Parameter], max_norm: float, norm_type: float) -> Tensor:
        """Clip, and return the norm before it."""
        self._asked = (float(max_norm), float(norm_type))
        return torch.nn.utils.clip_grad_norm_(parameters, max_norm, norm_type)

    def share(self, parameters: Sequence[nn.Parameter], *, speaks: bool, idle: bool) -> None:
        """One exchange: rank 0 says how it clipped, and workers without samples do the same.

        Args:
            parameters: those that some worker used.
            speaks: whether this process plays rank 0.
            idle: whether it had no samples in this step.

        Raises:
            ExchangeFailed: a peer was lost.
        """
        setting = torch.zeros(2, dtype=torch.float64, device=self._device)
        if speaks and self._asked is not None:
            setting.copy_(torch.tensor(self._asked, dtype=torch.float64))
        self._world.all_reduce(setting).wait()
        max_norm, norm_type = setting.tolist()
        if max_norm > 0 and idle:
            torch.nn.utils.clip_grad_norm_(parameters, max_norm, norm_type)
