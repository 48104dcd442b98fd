"""The workload, optimizer settings and sample order that an engine trains with."""

from __future__ import annotations

from dataclasses import dataclass, field

import numpy as np
import torch
from torch import Tensor, nn

from shoal.engines.order import TrialOrder
from shoal.engines.update import Floats, Settings
from shoal.errors import UsageError
from shoal.trials.curve_spec import CurveSpec, OptimizerName
from shoal.trials.records import Trial
from shoal.trials.schedule import linear_decay
from shoal.workloads.study_workload import Workload


@dataclass(frozen=True, kw_only=True)
class BatchTask:
    """A workload trained at one batch size, independent of the optimizer."""

    workload: Workload
    global_batch: int
    device: torch.device = field(default_factory=lambda: torch.device("cpu"))

    inputs: Tensor = field(init=False, repr=False)
    targets: Tensor = field(init=False, repr=False)

    def __post_init__(self) -> None:
        if self.global_batch < 1:
            raise UsageError(f"global_batch must be at least 1, got {self.global_batch}.")
        x, y = self.workload.split("train")
        object.__setattr__(self, "inputs", x.to(self.device).contiguous())
        object.__setattr__(self, "targets", y.to(self.device).contiguous())

    def initial(self, seed: int) -> nn.Module:
        """Build the model in training mode, leaving the global RNG state unchanged."""
        return self.workload.build(seed).to(self.device).train()

    def mean_loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return self.workload.loss(outputs, targets).mean()


@dataclass(frozen=True, kw_only=True)
class Task(BatchTask):
    """A workload and optimizer at one global batch. The training data is moved to ``device``.

    Raises:
        UsageError: ``global_batch`` below 1.
    """

    curve: CurveSpec

    @property
    def kind(self) -> OptimizerName:
        return self.curve.optimizer

    @property
    def decays(self) -> bool:
        """Whether any trial may have a weight decay other than 0."""
        space = self.curve.space_at(self.global_batch)
        given = self.curve.fixed.get("weight_decay", self.curve.defaults["weight_decay"])
        return "weight_decay" in space or given != 0

    def settings(self, trial: Trial) -> Settings:
        """Return a trial's optimizer hyperparameters."""
        p = trial.parameters
        return Settings(
            lr=_Rates(self.curve.schedule, dict(p)),
            momentum=p.get("momentum", 0.0),
            weight_decay=p.get("weight_decay", 0.0),
            betas=(p.get("beta1", 0.0), p.get("beta2", 0.0)),
            eps=p.get("eps", 0.0),
        )

    def order(self, trial: Trial) -> TrialOrder:
        return TrialOrder(seed=trial.seed, samples=len(self.inputs), global_batch=self.global_batch)


@dataclass(frozen=True)
class _Rates:
    """A trial's learning rates by step."""

    schedule: str
    parameters: dict[str, float]

    def __call__(self, start: int, steps: int) -> Floats:
        lr = self.parameters["lr"]
        if self.schedule == "constant":
            return np.full(steps, lr)
        length, end = self.parameters["decay_steps"], self.parameters["end_factor"]
        return lr * np.array([linear_decay(t, length, end) for t in range(start, start + steps)])
