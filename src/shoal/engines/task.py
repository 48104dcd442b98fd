"""The workload, optimizer settings and sample order that an engine trains with."""

from __future__ import annotations

from dataclasses import dataclass, field

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn

from shoal.data import Order
from shoal.engines.optimizers import Floats, RowHyperparameters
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

    def settings(self, trial: Trial) -> RowHyperparameters:
        """Return a trial's optimizer hyperparameters."""
        p = trial.parameters
        return RowHyperparameters(
            lr=_TrialSchedule(self.curve.schedule, dict(p)),
            momentum=p.get("momentum", 0.0),
            weight_decay=p.get("weight_decay", 0.0),
            betas=(p.get("beta1", 0.0), p.get("beta2", 0.0)),
            eps=p.get("eps", 0.0),
        )

    def order(self, trial: Trial) -> TrialOrder:
        return TrialOrder(seed=trial.seed, samples=len(self.inputs), global_batch=self.global_batch)


@dataclass(frozen=True)
class _TrialSchedule:
    """A trial's learning rates by step."""

    schedule: str
    parameters: dict[str, float]

    def __call__(self, start: int, steps: int) -> Floats:
        lr = self.parameters["lr"]
        if self.schedule == "constant":
            return np.full(steps, lr)
        length, end = self.parameters["decay_steps"], self.parameters["end_factor"]
        return lr * np.array([linear_decay(t, length, end) for t in range(start, start + steps)])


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
