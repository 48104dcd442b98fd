"""Per-trial bookkeeping that all engines share."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from shoal.study.engines.contract import SavedTrial
from shoal.study.engines.optimizers import RowHyperparameters
from shoal.study.engines.task import Task, TrialOrder
from shoal.study.trials.records import Trial

DIVERGED_FACTOR = 10.0
"""A loss above this multiple of the initial loss counts as diverged."""


@dataclass(kw_only=True)
class TrialProgress:
    """A trial's progress. The losses are defined in ``SavedTrial``."""

    trial: Trial
    settings: RowHyperparameters
    order: TrialOrder
    step: int = 0
    first_loss: float = math.nan
    recent_loss: float = math.nan
    _sum: float = 0.0
    _steps: int = 0

    def begin(self) -> None:
        self._sum, self._steps = 0.0, 0

    def record(self, losses: Sequence[float]) -> None:
        """Record step losses. They are added one by one, so chunking cannot change the sum."""
        if self.step == 0:
            self.first_loss = losses[0]
        for loss in losses:
            self._sum += loss
        self._steps += len(losses)
        self.step += len(losses)
        self.recent_loss = self._sum / self._steps

    def saved(self, tensors: Mapping[str, Tensor]) -> SavedTrial:
        """Return a ``SavedTrial`` with copies of ``tensors``."""
        return SavedTrial(
            step=self.step,
            tensors={name: _copy(tensor) for name, tensor in tensors.items()},
            first_loss=self.first_loss,
            recent_loss=self.recent_loss,
        )


def _copy(tensor: Tensor) -> Tensor:
    return tensor.detach().to("cpu", copy=True).contiguous()


def has_diverged(weights: Iterable[Tensor], first_loss: float, recent_loss: float) -> bool:
    """Return whether an exception from the model should be attributed to divergence.

    Some models, such as those using ``torch.distributions``, raise on non-finite values.
    """
    if not math.isnan(first_loss) and not recent_loss <= DIVERGED_FACTOR * first_loss:
        return True
    # Square the weights, because large finite ones can already overflow a layer's output.
    return not all(bool(torch.isfinite(tensor.square()).all()) for tensor in weights)


class EngineBase:
    def __init__(self) -> None:
        self._progress: dict[int, TrialProgress] = {}

    def _register(self, trial: Trial, saved: SavedTrial | None, task: Task) -> TrialProgress:
        if trial.id in self._progress:
            raise ValueError(f"Trial {trial.id} is already admitted. Release it first.")
        progress = TrialProgress(
            trial=trial, settings=task.settings(trial), order=task.order(trial)
        )
        if saved is not None:
            progress.step = saved.step
            progress.first_loss, progress.recent_loss = saved.first_loss, saved.recent_loss
        self._progress[trial.id] = progress
        return progress

    def step(self, trial: int) -> int:
        return self._progress[trial].step

    def losses(self, trial: int) -> tuple[float, float]:
        progress = self._progress[trial]
        return progress.first_loss, progress.recent_loss

    def outputs(self, trials: Sequence[int], inputs: Tensor) -> Tensor | None:
        return None
