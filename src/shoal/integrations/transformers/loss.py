"""The loss that a Hugging Face ``Trainer`` logs for a step."""

from __future__ import annotations

import math

from torch import Tensor
from transformers import Trainer

from shoal.fleet.training_step import TrainingStep
from shoal.integrations.shared.workers import Workers


class LoggedLoss:
    """Measures by how much the losses that ``training_step`` returns exceed those of its backward passes.

    Trainer logs the former, and the fleet averages the latter. They differ only if that method is overridden.
    """

    def __init__(self, trainer: Trainer) -> None:
        method = getattr(trainer.training_step, "__func__", None)
        self._is_needed = method is not Trainer.training_step
        self._last_pass: tuple[Tensor, float, float] | None = None
        self._weighted_offset: Tensor | float = 0.0
        self._weight = 0.0

    def note_backward(self, loss: Tensor, factor: float, weight: float) -> None:
        """Record a loss that enters the step's mean times ``factor``, and with ``weight``."""
        if self._is_needed:  # An override may change the returned tensor in place.
            self._last_pass = loss.detach().clone(), factor, weight

    def note_returned(self, returned: Tensor) -> None:
        if self._last_pass is None:
            return
        loss, factor, weight = self._last_pass
        self._last_pass = None
        self._weighted_offset += (returned - loss).detach().sum() * factor * weight
        self._weight += weight

    def gather_offset(self, step: TrainingStep, workers: Workers) -> float:
        """Return the mean offset. Every worker that has a batch must call this, after its last pass."""
        if not self._is_needed:
            return 0.0
        own = float(self._weighted_offset), self._weight
        is_shared = workers.step_together and sum(step.plan.all_shares) > len(step)
        offsets, weights = zip(*(workers.gather(own) if is_shared else [own]), strict=True)
        offset = sum(offsets) / (sum(weights) or 1)
        return offset if math.isfinite(offset) else 0.0
