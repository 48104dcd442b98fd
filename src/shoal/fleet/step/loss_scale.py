"""Dynamic loss scaling for float16, with the rule and the defaults of ``torch.amp.GradScaler``."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np
from torch.amp.grad_scaler import GradScaler

from shoal.errors import DivergedError

_SMALLEST, _LARGEST = 2.0**-24, 2.0**64
# For each field, its key in a GradScaler's state.
_SCALER_KEYS = {
    "value": "scale",
    "good_steps": "_growth_tracker",
    "growth_factor": "growth_factor",
    "backoff_factor": "backoff_factor",
    "growth_interval": "growth_interval",
}


@dataclass(frozen=True)
class LossScale:
    """The factor on the loss, the number of steps since it last changed, and how it changes.

    Deviates: ``GradScaler`` lets the scale fall to zero, and rise to the largest float32.
    """

    value: float = 2.0**16
    good_steps: int = 0
    growth_factor: float = 2.0
    backoff_factor: float = 0.5
    growth_interval: int = 2000

    @classmethod
    def read_from(cls, scaler: GradScaler) -> LossScale:
        state = scaler.state_dict()
        return cls(**{name: state[key] for name, key in _SCALER_KEYS.items()})

    def write_to(self, scaler: GradScaler) -> None:
        scaler.load_state_dict({key: getattr(self, name) for name, key in _SCALER_KEYS.items()})

    def update(self, *, overflowed: bool) -> LossScale:
        """Return the next step's scale, or raise DivergedError if no scale helps."""
        if overflowed and self.value <= _SMALLEST:
            raise DivergedError(
                f"The gradients are not finite even with a loss scale of {self.value:.1g}. Use "
                'precision="bf16" or "fp32", or a smaller lr (with keep_lr=False when resuming).'
            )
        if overflowed:
            return self._change_to(self.value * self.backoff_factor)
        if self.good_steps + 1 == self.growth_interval:
            return self._change_to(min(self.value * self.growth_factor, _LARGEST))
        return replace(self, good_steps=self.good_steps + 1)

    def _change_to(self, value: float) -> LossScale:
        return replace(self, value=float(np.float32(value)), good_steps=0)
