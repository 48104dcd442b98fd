"""What every engine trains with: the workload, and each trial's settings, samples and progress."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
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
from shoal.study.engines.contract import SavedTrial
from shoal.study.engines.optimizers import Floats, RowHyperparameters
from shoal.study.trials.curve_spec import CurveSpec, OptimizerName, ScheduleName, lr_factor
from shoal.study.trials.records import Trial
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
            lr = partial(_compute_rates, self.curve.schedule, dict(p))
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


def _compute_rates(
    schedule: str, parameters: Mapping[str, float], start: int, steps: int
) -> Floats:
    """Return a trial's learning rates for ``steps`` steps from ``start``."""
    if schedule == "constant" and "warmup_steps" not in parameters:
        return np.full(steps, parameters["lr"])
    span = range(start, start + steps)
    return parameters["lr"] * np.array([lr_factor(schedule, t, parameters) for t in span])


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
            tensors={n: t.detach().to("cpu", copy=True).contiguous() for n, t in tensors.items()},
            first_loss=self.first_loss,
            recent_loss=self.recent_loss,
        )


def has_diverged(weights: Iterable[Tensor], first_loss: float, recent_loss: float) -> bool:
    """Return whether an exception from the model should be attributed to divergence.

    Some models, such as those using ``torch.distributions``, raise on non-finite values.
    """
    if not math.isnan(first_loss) and not recent_loss <= DIVERGED_FACTOR * first_loss:
        return True
    # Square the weights, because large finite ones can already overflow a layer's output.
    return not all(bool(torch.isfinite(tensor.square()).all()) for tensor in weights)


class EngineBase:
    """The part of an ``Engine`` that only reads its trials' progress."""

    def __init__(self) -> None:
        self._progress: dict[int, TrialProgress] = {}

    def _register(self, trial: Trial, saved: SavedTrial | None, task: Task) -> None:
        if trial.id in self._progress:
            raise ValueError(f"Trial {trial.id} is already admitted. Release it first.")
        progress = TrialProgress(
            trial=trial, settings=task.settings(trial), order=task.order(trial)
        )
        if saved is not None:
            progress.step = saved.step
            progress.first_loss, progress.recent_loss = saved.first_loss, saved.recent_loss
        self._progress[trial.id] = progress

    def step(self, trial: int) -> int:
        return self._progress[trial].step

    def losses(self, trial: int) -> tuple[float, float]:
        progress = self._progress[trial]
        return progress.first_loss, progress.recent_loss

    def outputs(self, trials: Sequence[int], inputs: Tensor) -> Tensor | None:
        return None
