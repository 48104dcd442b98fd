"""Learning rate schedules for trials: constant, linear or cosine, after an optional warm-up.

The decay's length, in optimizer steps, and its final factor are searched like the learning rate.
Deriving the length from the budget would make S depend on the budget.

Source: Shallue et al. 2019.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal, overload

import torch
from torch import Tensor

ScheduleName = Literal["constant", "linear_decay", "cosine"]

SCHEDULE_PARAMETERS: Mapping[str, tuple[str, ...]] = {
    "constant": (),
    "linear_decay": ("decay_steps", "end_factor"),
    "cosine": ("decay_steps",),
    "polynomial": ("decay_steps",),
}
"""The parameters that each schedule requires."""


@overload
def linear_decay(step: int, decay_steps: float, end_factor: float) -> float: ...
@overload
def linear_decay(step: int | Tensor, decay_steps: Tensor, end_factor: Tensor) -> Tensor: ...
def linear_decay(
    step: int | Tensor, decay_steps: float | Tensor, end_factor: float | Tensor
) -> float | Tensor:
    """Return the learning rate factor 1 - (1 - end_factor) min(1, step / decay_steps).

    ``step`` counts completed updates. Tensor arguments hold one value per trial.
    """
    if isinstance(decay_steps, Tensor):
        done = torch.as_tensor(step, dtype=decay_steps.dtype, device=decay_steps.device)
        return 1 - (1 - end_factor) * (done / decay_steps).clamp(max=1)
    return 1 - (1 - end_factor) * min(1.0, float(step) / decay_steps)


def lr_factor(schedule: str, step: int, parameters: Mapping[str, float]) -> float:
    """Return a trial's learning rate factor after ``step`` completed updates.

    The factor rises linearly from 0 for ``warmup_steps``. The decay starts after that.
    """
    warmup = round(parameters.get("warmup_steps", 0))
    if step < warmup:
        return step / warmup
    step -= warmup
    if schedule == "constant":
        return 1.0
    if schedule == "cosine":
        end, done = parameters.get("end_factor", 0.0), min(1.0, step / parameters["decay_steps"])
        return end + (1 - end) * (1 + math.cos(math.pi * done)) / 2
    assert schedule == "linear_decay", schedule
    return linear_decay(step, parameters["decay_steps"], parameters["end_factor"])


@dataclass(frozen=True, kw_only=True)
class DecayRange:
    """The searched range of a decay's length, in steps."""

    low: float
    high: float
    is_log: bool
    is_fixed: bool = False

    def warnings(self, budget_steps: int) -> list[str]:
        """Warn if S may come near the shortest decay, where it would only reflect the range."""
        if self.is_fixed:
            return [
                f"decay_steps is fixed at {self.low:g}, so results near that value reflect the "
                "schedule. Search it log-uniformly."
            ]
        found: list[str] = []
        if not self.is_log:
            found.append(
                f"decay_steps is drawn uniformly from {self.low:g} to {self.high:g}. Most decays "
                "will be long, which hides the gain from large batches. Draw it log-uniformly "
                "(scale = 'log')."
            )
        if self.low > budget_steps / 20:
            found.append(
                f"decay_steps begins at {self.low:g}, which is large for a budget of "
                f"{budget_steps} steps. Results below {2 * self.low:g} steps will be void (a "
                "false plateau). Lower it to under half the fewest steps you expect."
            )
        return found
