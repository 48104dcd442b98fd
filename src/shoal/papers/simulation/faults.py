"""Scripted worker faults. A worker can have several.

flip: Negate the gradient.
noise: Replace the gradient with ``scale * N(0, 1)``.
nan: Replace the gradient with NaN.
frozen: Set the learning rate to 0.
lr: Multiply the learning rate by ``scale``.
lie: Report ``scale`` as the loss.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, get_args

import torch
from torch import Tensor

from shoal._support.config import check_choice
from shoal.errors import UsageError

FaultName = Literal["flip", "noise", "nan", "frozen", "lr", "lie"]

_MIX = 0x9E3779B97F4A7C15


@dataclass(frozen=True, kw_only=True)
class WorkerFault:
    """A fault that starts at the worker's own step ``from_step``."""

    kind: FaultName
    scale: float = 1.0
    from_step: int = 0

    def __post_init__(self) -> None:
        check_choice(self.kind, get_args(FaultName), "fault kind")
        if not math.isfinite(self.scale) or (self.kind != "lie" and self.scale < 0):
            raise UsageError(
                "A fault's scale must be finite, and non-negative unless its kind is 'lie', got "
                f"{self.scale:g}."
            )
        if self.from_step < 0:
            raise UsageError(f"A fault's from_step must be at least 0, got {self.from_step}.")


@dataclass(frozen=True, kw_only=True)
class FaultInjector:
    """Applies one worker's faults. Noise depends only on (seed, worker, step)."""

    worker: int
    seed: int = 0
    listed: tuple[WorkerFault, ...] = ()

    @property
    def touch_gradients(self) -> bool:
        """Whether any fault modifies gradients at some step."""
        return any(fault.kind in ("flip", "noise", "nan") for fault in self.listed)

    def corrupt(self, gradients: Sequence[Tensor], step: int) -> None:
        """Apply gradient faults in place. ``gradients`` must be in the model's parameter order."""
        for fault in self.listed:
            if step < fault.from_step:
                continue
            if fault.kind == "flip":
                for gradient in gradients:
                    gradient.neg_()
            elif fault.kind == "noise":
                self._draw(gradients, step, fault.scale)
            elif fault.kind == "nan":
                for gradient in gradients:
                    gradient.fill_(math.nan)

    def lr_factor(self, step: int) -> float:
        """Return the learning-rate multiplier at ``step``."""
        factor = 1.0
        for fault in self.listed:
            if fault.kind in ("frozen", "lr") and step >= fault.from_step:
                factor *= 0.0 if fault.kind == "frozen" else fault.scale
        return factor

    def reported(self, loss: float, step: int) -> float:
        """Return what the worker reports as its loss."""
        for fault in self.listed:
            if fault.kind == "lie" and step >= fault.from_step:
                loss = fault.scale
        return loss

    def _draw(self, gradients: Sequence[Tensor], step: int, scale: float) -> None:
        drawn = torch.Generator()
        drawn.manual_seed((self.seed * _MIX + self.worker * 0x5851F42D + step * 0x2545F491) % 2**63)
        for gradient in gradients:
            noise = torch.randn(gradient.shape, generator=drawn, dtype=gradient.dtype)
            gradient.copy_(noise).mul_(scale)
