"""The workload, optimizer settings and sample order that an engine trains with."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import get_args

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn

from shoal.data import Order
from shoal.errors import UsageError
from shoal.scaling import schedules
from shoal.study.engines.optimizers import Floats, RowHyperparameters
from shoal.study.trials.curve_spec import CurveSpec, OptimizerName
from shoal.study.trials.records import Trial
from shoal.study.trials.schedule import ScheduleName, lr_factor
from shoal.study.workloads.workload import Workload


@dataclass(frozen=True, kw_only=True)
class BatchTask:
    """A workload trained at one batch size, independent of the optimizer."""

    workload: Workload
    global_batch: int
    device: torch.device = field(default_factory=lambda: torch.device("cpu"))

    def __post_init__(self) -> None:
        if self.global_batch < 1:
            raise UsageError(f"global_batch must be at least 1, got {self.global_batch}.")

    @cached_property
    def inputs(self) -> Tensor:
        return self.workload.split("train")[0].to(self.device).contiguous()

    @cached_property
    def targets(self) -> Tensor:
        return self.workload.split("train")[1].to(self.device).contiguous()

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
        return self.curve.stacked_kind or self.curve.optimizer

    @cached_property
    def is_stackable(self) -> bool:
        """Whether stacked engines support the workload, the optimizer and all parameters."""
        curve = self.curve
        is_plain = not curve.workload_parameters and "clip" not in (*curve.space, *curve.fixed)
        return is_plain and curve.stacked_kind is not None and self.workload.is_stackable

    def tuned_values(self, trial: Trial) -> dict[str, float]:
        """Return the parameters of a trial that go to the workload."""
        return {name: trial.parameters[name] for name in self.curve.workload_parameters}

    @property
    def decays(self) -> bool:
        """Whether any trial may have a weight decay other than 0."""
        space = self.curve.space_at(self.global_batch)
        given = self.curve.fixed.get("weight_decay", self.curve.defaults["weight_decay"])
        return "weight_decay" in space or given != 0

    def settings(self, trial: Trial) -> RowHyperparameters:
        """Return a trial's optimizer hyperparameters."""
        p = trial.parameters
        if self.curve.schedule in get_args(ScheduleName) and not self.curve.schedule_options:
            # Stored trials resume bit for bit only with these unrounded formulas in steps.
            lr = _TrialSchedule(self.curve.schedule, dict(p))
        else:
            schedule = schedules.from_table(
                self.curve.schedule_at(p),
                epoch_samples=self.workload.samples("train"),
                step_samples=self.global_batch,
            )
            lr = partial(self._follow_schedule, schedule, p["lr"])
        return RowHyperparameters(
            lr=lr,
            momentum=p.get("momentum", 0.0),
            weight_decay=p.get("weight_decay", 0.0),
            betas=(p.get("beta1", 0.0), p.get("beta2", 0.0)),
            eps=p.get("eps", 0.0),
        )

    def _follow_schedule(
        self, schedule: schedules.Schedule, lr: float, start: int, steps: int
    ) -> Floats:
        return lr * np.array([schedule(t * self.global_batch) for t in range(start, start + steps)])

    def order(self, trial: Trial) -> TrialOrder:
        return TrialOrder(
            seed=trial.seed, samples=self.workload.samples("train"), global_batch=self.global_batch
        )


@dataclass(frozen=True)
class _TrialSchedule:
    """A trial's learning rates by step."""

    schedule: str
    parameters: dict[str, float]

    def __call__(self, start: int, steps: int) -> Floats:
        lr = self.parameters["lr"]
        if self.schedule == "constant" and "warmup_steps" not in self.parameters:
            return np.full(steps, lr)
        span = range(start, start + steps)
        return lr * np.array([lr_factor(self.schedule, t, self.parameters) for t in span])


Indices = npt.NDArray[np.int64]

_AHEAD = 8192
"""Maximum positions to precompute: enough to amortize NumPy calls, few enough to stay in cache."""


class TrialOrder:
    """A trial's batches, as a function of its seed and the step only.

    Step t uses positions [tB, (t + 1)B) of the concatenated epochs of ``shoal.data.Order``. A batch
    may span epochs.

    Example:
        >>> order = TrialOrder(seed=1, samples=10, global_batch=4)
        >>> sorted(order.take(0, 5).reshape(-1).tolist()) == sorted(list(range(10)) * 2)
        True
    """

    def __init__(self, *, seed: int, samples: int, global_batch: int) -> None:
        if samples < 1 or global_batch < 1:
            raise UsageError(
                f"samples and global_batch must be at least 1, got {samples} and {global_batch}."
            )
        self._seed, self._samples, self._batch = seed, samples, global_batch
        self._start = 0
        self._ahead: Indices = np.empty(0, dtype=np.int64)

    def take(self, step: int, steps: int) -> Indices:
        """Return read-only indices of shape (steps, global_batch), starting at ``step``."""
        start, stop = step * self._batch, (step + steps) * self._batch
        if not (self._start <= start and stop <= self._start + len(self._ahead)):
            # Double the lookahead each time, so short trials compute few positions.
            self._start, end = start, max(stop, start + min(_AHEAD, 2 * len(self._ahead)))
            if self._samples <= _AHEAD:  # a whole epoch takes no more calls than part of one
                self._start -= start % self._samples
                end += -end % self._samples
            self._ahead = _stream(self._seed, self._samples, self._start, end)
        part = self._ahead[start - self._start : stop - self._start]
        return part.reshape(steps, self._batch)


def _stream(seed: int, samples: int, start: int, stop: int) -> Indices:
    """Return positions ``start:stop`` of the concatenated epochs."""
    pieces: list[Indices] = []
    while start < stop:
        number, offset = divmod(start, samples)
        end = min(samples, offset + stop - start)
        pieces.append(Order(n=samples, seed=seed, epoch=number).take(offset, end))
        start += end - offset
    return pieces[0] if len(pieces) == 1 else np.concatenate(pieces)
