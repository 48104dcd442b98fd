"""Dynamic loss scaling for float16, with the defaults of ``torch.amp.GradScaler``."""

from __future__ import annotations

from dataclasses import dataclass

from shoal.errors import DivergedError

_GROWTH_INTERVAL_STEPS = 2000
_SMALLEST, _LARGEST = 2.0**-24, 2.0**64


@dataclass(frozen=True)
class LossScale:
    """The factor on the loss, and the number of steps since it last changed."""

    value: float = 2.0**16
    good_steps: int = 0

    def update(self, *, overflowed: bool) -> LossScale:
        """Return the next step's scale, or raise DivergedError if no scale helps."""
        if overflowed and self.value <= _SMALLEST:
            raise DivergedError(
                f"The gradients are not finite even with a loss scale of {self.value:.1g}. Use "
                'precision="bf16" or "fp32", or a smaller lr (with keep_lr=False when resuming).'
            )
        if overflowed:
            return LossScale(self.value / 2)
        if self.good_steps + 1 == _GROWTH_INTERVAL_STEPS:
            return LossScale(min(self.value * 2, _LARGEST))
        return LossScale(self.value, self.good_steps + 1)
