"""Evaluate trials at grid points, with an exact early exit.

Metrics are non-negative per sample. With n validation samples and easiest goal g, a partial sum of
g n proves that no goal is met. The pass then stops and stores a lower bound (">="). Each trial's
previously worst samples are tried first. A value that meets a goal always comes from a complete
pass in a fixed order.

Divergence is judged on the workload's loss. The training loss is compared with the larger of the
training and validation losses at step 0, because a first batch of one or two samples may have an
unusually low loss.

A non-negative metric reaches a threshold as soon as a partial sum does. Sample order affects only
the cost: a pass that cannot stop early evaluates all samples in dataset order and fixed batches.
"""

from __future__ import annotations

import base64
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial, reduce
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn
from torch.nn import functional

from shoal._support.torch_internals import own_buffers, own_parameters
from shoal.errors import UsageError
from shoal.migrate.studies import upgrade_trial_evaluation
from shoal.study.engines.contract import Engine, TunedWeights
from shoal.study.engines.eager import get_weights, load_weights
from shoal.study.engines.task import DIVERGED_FACTOR, has_diverged
from shoal.study.spec import StudySpec
from shoal.study.trials.records import CONFIRM, Evaluation, Goal, Measured, SearchKey, hardest
from shoal.study.workloads.metrics import MetricAccumulator
from shoal.study.workloads.workload import (
    EVALUATION_BATCH,
    PerSample,
    Split,
    Workload,
    classification_error,
    cross_entropy,
)

_PROBE_SAMPLES = 64
_TOLERANCE = 1e-5
_WINDOWS = (2, 3)
"""Pooling window sizes that are computed from slices."""


class EvaluationModel:
    """A workload's model in evaluation mode, bound to external weights.

    Tensors are shared, except convolution weights and buffers that the forward pass writes. On
    CPUs, convolutions use channels-last if the outputs agree, which more than halves their time.
    Non-overlapping ``MaxPool2d`` uses slices, which gives the same values ten times faster.
    """

    def __init__(self, workload: Workload, *, device: torch.device | None = None) -> None:
        self._workload = workload
        self._device = device or torch.device("cpu")
        self._model = workload.build(0).to(self._device).eval().requires_grad_(False)
        named = [*self._model.named_parameters(), *self._model.named_buffers()]
        names = {id(tensor): name for name, tensor in named}
        self._buffers = {name for name, _ in self._model.named_buffers()}
        # Each tensor's dictionary in its module, its key there, and its name in the model.
        self._places: list[tuple[dict[str, Any], str, str]] = []
        for module in self._model.modules():
            for kind in (own_parameters(module), own_buffers(module)):
                self._places += [(kind, k, names[id(t)]) for k, t in kind.items() if t is not None]
        if self._device.type == "cpu":
            _pool_by_slices(self._model)
        self._writes_buffers = self._probe_buffers()
        self._is_channels_last = self._probe_layout()

    def prepared(self, split: str, rows: Tensor | None = None) -> tuple[Tensor, Tensor]:
        """Move a split, or its selected ``rows``, to the device."""
        x, y = self._workload.split(split)
        if rows is not None:
            x, y = x[rows], y[rows]
        return x.to(self._device), y.to(self._device)

    def bind(self, weights: Mapping[str, Tensor]) -> None:
        """Use these weights for later calls. They are never modified."""
        for kind, key, name in self._places:
            tensor = weights[name]
            if self._writes_buffers and name in self._buffers:
                tensor = tensor.clone()
            elif self._is_channels_last and tensor.dim() == 4:
                tensor = tensor.contiguous(memory_format=torch.channels_last)
            kind[key] = tensor

    @torch.inference_mode()
    def __call__(self, data: tuple[Tensor, Tensor], rows: slice | Tensor) -> tuple[Tensor, Tensor]:
        """Return the outputs and targets for ``rows`` of data on the device."""
        x, y = data
        if isinstance(rows, Tensor):
            rows = rows.to(self._device)
            return self._model(x.index_select(0, rows)), y.index_select(0, rows)
        return self._model(x[rows]), y[rows]

    def _take_first(self, count: int) -> Split:
        return self.prepared("val", torch.arange(min(count, self._workload.samples("val"))))

    def _probe_buffers(self) -> bool:
        before = {name: buffer.clone() for name, buffer in self._model.named_buffers()}
        if not before:
            return False
        self(self._take_first(2), slice(None))
        return any(not torch.equal(b, before[n]) for n, b in self._model.named_buffers())

    def _probe_layout(self) -> bool:
        """Check that channels-last convolutions give the same outputs."""
        self._is_channels_last = False
        has_convolution = any(isinstance(m, torch.nn.Conv2d) for m in self._model.modules())
        if not has_convolution or self._device.type != "cpu":
            return False
        weights = get_weights(self._model)
        data = self._take_first(_PROBE_SAMPLES)
        usual, _ = self(data, slice(None))
        self._is_channels_last = True
        self.bind(weights)
        try:
            other, _ = self(data, slice(None))
        except Exception:  # Tensor.view, for one, needs the usual layout.
            return False
        difference = float((other.double() - usual.double()).norm())
        return difference <= _TOLERANCE * float(usual.double().norm())


def _pool_by_slices(model: torch.nn.Module) -> None:
    """Replace small non-overlapping max pooling with maxima of slices."""
    for module in model.modules():
        if type(module) is torch.nn.MaxPool2d:
            for across in _WINDOWS:
                if _has_plain_windows(module, across):
                    # Patch only this instance, and keep the attributes that a parent may read.
                    vars(module)["forward"] = partial(_maxima, across)


def _has_plain_windows(pool: torch.nn.MaxPool2d, across: int) -> bool:
    sizes = {"kernel_size": across, "stride": across, "padding": 0, "dilation": 1}
    fits = all(getattr(pool, name) in (size, (size, size)) for name, size in sizes.items())
    return fits and not (pool.ceil_mode or pool.return_indices)


def _maxima(across: int, images: Tensor) -> Tensor:
    """Max-pool square windows of side ``across``, dropping incomplete ones."""
    height, width = (size // across * across for size in images.shape[-2:])
    images = images[..., :height, :width]
    rows = [images[..., start::across, :] for start in range(across)]
    highest = reduce(torch.maximum, rows)
    return reduce(torch.maximum, [highest[..., start::across] for start in range(across)])


BLOCK_SAMPLES = 256
"""Number of leading validation samples that are always evaluated."""

_CHUNK = 512
_MARGIN = 1e-5
"""Slack in a bound, since per-sample results vary slightly with their batch."""

Values = npt.NDArray[np.float64]


class MetricComputer:
    """Compute metrics with the bound weights. ``metric`` is the goal's, without its split."""

    def __init__(self, workload: Workload, metric: str, forward: EvaluationModel) -> None:
        self.workload, self.metric, self.forward = workload, metric, forward
        self.val = forward.prepared("val")
        self.samples = len(self.val[0])
        self.block = min(BLOCK_SAMPLES, self.samples)

    def means(self, split: str, data: Split) -> dict[str, Measured]:
        """Return the mean of every metric over ``data``, keyed by ``split/name``."""
        return average(split, self.collect(data))

    def collect(self, data: Split, known: ValidationBlock | None = None) -> dict[str, Values]:
        """Return every metric for each sample. ``known`` has the outputs of the first samples."""
        chunks: list[dict[str, Values]] = []
        if known is not None:
            with torch.inference_mode():
                chunks.append(self.per_sample(known.output, known.target))
        for start in range(len(known.values) if known else 0, len(data[0]), _CHUNK):
            chunks.append(self.per_sample(*self.forward(data, slice(start, start + _CHUNK))))
        return {name: np.concatenate([one[name] for one in chunks]) for name in chunks[0]}

    def per_sample(self, output: Tensor, target: Tensor) -> dict[str, Values]:
        """Return every metric for each sample."""
        return {
            name: self.checked(name, metric(output, target))
            for name, metric in self.workload.metrics.items()
        }

    def goal_values(self, rows: npt.NDArray[np.int64]) -> Values:
        """Return the goal's metric for the selected validation samples."""
        output, target = self.forward(self.val, torch.from_numpy(rows))
        return self.checked(self.metric, self.workload.metrics[self.metric](output, target))

    @staticmethod
    def checked(name: str, values: Tensor) -> Values:
        """Convert metric values to float64, or raise ``UsageError`` if any is negative."""
        array = values.detach().double().cpu().numpy()
        if array.size and array.min() < 0:
            raise UsageError(
                f"metrics[{name!r}] returned {array.min():g} for a sample. Metrics must be "
                "non-negative errors, such as 1 - accuracy, so that evaluation can stop early."
            )
        return array

    def blocks(self, outputs: Tensor, target: Tensor) -> list[ValidationBlock]:
        """Summarize first-block outputs of shape (trials, samples, ...) for each trial."""
        with torch.inference_mode():
            losses = _stacked(self.workload.loss, outputs, target)
            metric = self.workload.metrics[self.metric]
            is_loss = metric is self.workload.loss
            goal = losses if is_loss else _stacked(metric, outputs, target)
            means = losses.double().mean(1).tolist()
        values = self.checked(self.metric, goal)
        totals = values.sum(1).tolist()
        largest = values.max(1).tolist()
        rows = zip(outputs.unbind(0), means, values, totals, largest, strict=True)
        return [ValidationBlock(output, target, *summary) for output, *summary in rows]


def average(split: str, per_sample: Mapping[str, Values]) -> dict[str, Measured]:
    """Return the mean of each metric, keyed by ``split/name``."""
    return {f"{split}/{n}": Measured(float(values.mean())) for n, values in per_sample.items()}


def _stacked(function: PerSample, outputs: Tensor, target: Tensor) -> Tensor:
    """Apply a per-sample function to (trials, samples, ...) outputs.

    The two built-in functions have a path that is three times faster. It counts tied logits as
    correct, so its result is still a lower bound.
    """
    count, samples = outputs.shape[:2]
    if count > 1 and outputs.dim() == 3 and target.dim() == 1:
        across, wanted = outputs.transpose(1, 2), target.expand(count, -1)
        if function is cross_entropy:
            return functional.cross_entropy(across, wanted, reduction="none")
        if function is classification_error:
            own = across.gather(1, wanted.unsqueeze(1)).squeeze(1)
            return (own < across.amax(1)).to(outputs.dtype)
    targets = target.repeat(count, *[1] * (target.dim() - 1)) if count > 1 else target
    return function(outputs.flatten(0, 1), targets).view(count, samples)


@dataclass(kw_only=True)
class TrialEvaluationState:
    """The evaluator's state for one trial.

    Attributes:
        block_loss: Loss on the first block at step 0.
        heavy: Mask of the samples last seen above the easiest goal.
        heavy_mean: Their mean value.
        met: Indices of the goals already reached.
        kept: Evaluations near each goal so far, excluding first crossings.
    """

    block_loss: float
    heavy: npt.NDArray[np.bool_]
    heavy_mean: float = 1.0
    met: set[int] = field(default_factory=set[int])
    kept: list[int] = field(default_factory=list[int])

    def state_dict(self) -> dict[str, Any]:
        """Convert to JSON values."""
        loss = self.block_loss
        return vars(self) | {
            "block_loss": loss if math.isfinite(loss) else str(loss),
            "heavy": base64.b64encode(np.packbits(self.heavy).tobytes()).decode(),
            "met": sorted(self.met),
        }

    @classmethod
    def from_state(cls, state: Mapping[str, Any], samples: int) -> TrialEvaluationState:
        """Invert :meth:`state_dict`."""
        bits = np.frombuffer(base64.b64decode(state["heavy"]), dtype=np.uint8)
        return cls(
            block_loss=float(state["block_loss"]),
            heavy=np.unpackbits(bits, count=samples).astype(bool),
            heavy_mean=state["heavy_mean"],
            met=set(state["met"]),
            kept=state["kept"],
        )


class ValidationBlock(NamedTuple):
    """A trial's results on the first block. ``values`` holds the goal's metric per sample."""

    output: Tensor
    target: Tensor
    loss: float
    values: Values
    total: float
    largest: float


def required_sum(largest: float, threshold: float) -> float:
    """Return the partial sum that proves the bound, allowing for rounding and one flipped sample."""
    return threshold * (1 + _MARGIN) + largest


def proves_bound(total: float, largest: float, threshold: float) -> bool:
    """Return whether a partial sum proves that the full sum reaches the threshold."""
    return math.isfinite(total) and total >= required_sum(largest, threshold)


class ValidationPass:
    """The rest of a validation pass after the first block. The weights must be bound.

    Attributes:
        values: Every metric for each sample, once :meth:`whole` has run.
    """

    def __init__(self, meter: MetricComputer, block: ValidationBlock) -> None:
        self._meter = meter
        self._block = block
        self.values: dict[str, Values] = {}
        self._seen = np.zeros(meter.samples, dtype=bool)
        self._goal_values = np.zeros(meter.samples)
        self._record_values(np.arange(len(block.values)), block.values)

    def try_early_exit(self, memory: TrialEvaluationState, threshold: float) -> float | None:
        """Return a partial sum that reaches ``threshold``, or None.

        The previously worst samples go first if enough are known. Otherwise dataset order is used.
        """
        total, largest = self._block.total, self._block.largest
        if not math.isfinite(threshold) or not math.isfinite(total):
            return None
        known = np.flatnonzero(memory.heavy & ~self._seen)
        missing = required_sum(largest, threshold) - total
        enough = len(known) * memory.heavy_mean >= 1.1 * missing
        rows = known if enough else np.flatnonzero(~self._seen)
        count = math.ceil(1.2 * missing / memory.heavy_mean) + 8 if enough else _CHUNK
        if not enough and self._is_near(memory, missing, len(known)):
            return None
        while rows.size:
            part, rows = rows[:count], rows[count:]
            values = self._meter.goal_values(part)
            self._record_values(part, values)
            total, largest = total + float(values.sum()), max(largest, float(values.max()))
            if proves_bound(total, largest, threshold):
                return total
            count = max(64, count // 4) if enough else count
        return None

    def _is_near(self, memory: TrialEvaluationState, missing: float, known: int) -> bool:
        """Predict whether an early exit would fail, making a complete pass necessary anyway."""
        block = self._block
        rest = self._meter.samples - len(block.values)
        expected = max(block.total / len(block.values) * rest, known * memory.heavy_mean)
        return expected < 1.5 * missing

    def whole(self) -> dict[str, Measured]:
        """Evaluate every metric on all samples in order, reusing the first block."""
        meter = self._meter
        self.values = meter.collect(meter.val, self._block)
        self._record_values(np.arange(meter.samples), self.values[meter.metric])
        return average("val", self.values)

    def _record_values(self, rows: npt.NDArray[np.int64], values: Values) -> None:
        self._seen[rows] = True
        self._goal_values[rows] = values

    def remember(self, memory: TrialEvaluationState, easiest: float) -> None:
        """Record which samples were above the easiest goal."""
        heavy = self._goal_values > easiest
        memory.heavy[self._seen] = heavy[self._seen]
        if heavy.any():
            mean = float(self._goal_values[heavy].mean())
            memory.heavy_mean = mean if math.isfinite(mean) else 1.0


Device = torch.device | str

TRAIN_SAMPLES = 1024
"""Number of evenly spaced samples used for training metrics."""
NEAR_GOAL_STANDARD_ERRORS = 3.0
"""Within this many standard errors of a goal, passes are complete and outcomes are stored."""
KEPT_POINTS = 12
"""Evaluations with stored outcomes per trial and goal, in addition to first crossings."""
_KEPT_SAMPLES = 2000
"""Validation sets below this size store more evaluations."""
_MAX_GOAL_RATIO = 2.5
"""A mean above this multiple of the goal is never near it, however large its outliers."""
_LOSS = "/loss"
"""The key of the loss among metrics, whose own names have no slash."""


def kept_points(samples: int) -> int:
    """Return how many evaluations per trial and goal store per-sample outcomes.

    The range of steps near a goal scales with the standard error, 1 / sqrt(samples).
    """
    return round(KEPT_POINTS * math.sqrt(max(1.0, _KEPT_SAMPLES / samples)))


@dataclass(frozen=True, kw_only=True)
class PerSampleMetric:
    """The value of the metric ``val/name`` for each validation sample."""

    metric: str
    values: npt.NDArray[np.float32]


class EvaluatorBase:
    """Tracks goals and divergence. ``full`` measures every metric and split without early exit.

    Raises:
        UsageError: The goals do not all use the same validation metric of the workload.
    """

    def __init__(
        self,
        workload: Workload,
        goals: Sequence[Goal],
        *,
        full: bool = False,
        device: Device = "cpu",
    ) -> None:
        hardest(goals)
        split, _, self._metric = goals[0].metric.partition("/")
        if split != "val" or self._metric not in workload.metrics:
            known = ", ".join(f"val/{name}" for name in workload.metrics)
            raise UsageError(
                f"Unknown goal metric {goals[0].metric!r}. The workload {workload.name} measures "
                f"{known}."
            )
        self._workload = workload
        self._goals = tuple(goals)
        self._full = full
        self._device = torch.device(device)
        count = workload.samples("train")
        rows = min(count, TRAIN_SAMPLES)
        self._train_rows = torch.arange(rows) * count // rows
        self._samples = workload.samples("val")
        # A partial sum is a useful bound only if smaller is better.
        self._easiest = (
            math.inf if full or goals[0].larger_is_better else max(g.value for g in goals)
        )
        self._trials: dict[int, TrialEvaluationState] = {}
        self._outcomes: dict[int, list[PerSampleMetric]] = {}

    def _get_state(self, trial: int, step: int, block_loss: float) -> TrialEvaluationState:
        memory = self._trials.get(trial)
        if memory is None:
            if step != 0:
                raise ValueError(
                    f"Cannot evaluate trial {trial} at step {step} without its initial loss. "
                    "Evaluate it at step 0 or load its state first."
                )
            memory = TrialEvaluationState(
                block_loss=block_loss,
                heavy=np.zeros(self._samples, dtype=bool),
                kept=[0] * len(self._goals),
            )
            self._trials[trial] = memory
        return memory

    def outcomes(self, trial: int) -> list[PerSampleMetric]:
        """Return the per-sample outcomes of the last evaluation, if it was near a goal."""
        return self._outcomes.get(trial, [])

    def forget(self, trial: int) -> None:
        """Drop a trial's state, if any."""
        self._trials.pop(trial, None)
        self._outcomes.pop(trial, None)

    def state_dict(self) -> dict[str, Any]:
        """Return the per-trial state as JSON values."""
        return {
            "format": 1,
            "trials": {str(n): memory.state_dict() for n, memory in self._trials.items()},
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Replace the per-trial state. An unknown format raises ``UsageError``."""
        if state.get("format") != 1:
            raise UsageError(
                f"Expected evaluator state in format 1, got {state.get('format')}. Use the "
                "version of shoal that wrote it."
            )
        self._outcomes.clear()
        self._trials = {
            int(number): TrialEvaluationState.from_state(
                upgrade_trial_evaluation(entry, len(self._goals)), self._samples
            )
            for number, entry in state["trials"].items()
        }

    def _has_diverged(
        self, memory: TrialEvaluationState, block_loss: float, losses: tuple[float, float]
    ) -> bool:
        first, recent = losses
        reference = memory.block_loss
        if not block_loss <= DIVERGED_FACTOR * reference or not math.isfinite(block_loss):
            return True
        if math.isnan(first) and math.isnan(recent):  # Before the first step.
            return False
        limit = DIVERGED_FACTOR * max(first, reference) if math.isfinite(first) else -math.inf
        return not (recent <= limit and math.isfinite(recent))

    def _record(
        self, trial: int, metrics: Mapping[str, Measured], per_sample: Mapping[str, Values]
    ) -> bool:
        """Note the goals that a pass met and store its outcomes. Return whether to measure all splits."""
        memory = self._trials[trial]
        met = {n for n, goal in enumerate(self._goals) if goal.is_met_by(metrics[goal.metric])}
        crossed = bool(met - memory.met)
        memory.met |= met
        own = per_sample.get(self._metric)
        if own is not None and self._is_kept(own, memory, crossed=crossed):
            self._outcomes[trial] = [
                PerSampleMetric(metric=f"val/{name}", values=values.astype(np.float32))
                for name, values in per_sample.items()
                # Other metrics are stored only if they need one bit per sample.
                if name == self._metric or np.isin(values, (0.0, 1.0)).all()
            ]
        return crossed or self._full

    def _report_goal_metric(self, step: int, measured: Measured, diverged: bool) -> Evaluation:
        """Return the evaluation of a pass that ended early or raised."""
        return Evaluation(step=step, metrics={f"val/{self._metric}": measured}, diverged=diverged)

    def _ends_early_from(self, values: Values, total: float) -> float:
        """Return the mean above which no resampled validation set would meet a goal."""
        goal = self._easiest
        if not (math.isfinite(total) and math.isfinite(goal)):
            return goal
        # The typical non-zero value. For a 0/1 error it is 1 in any sample order.
        size = max(float((values**2).sum()) / total if total > 0 else 1.0, goal)
        return min(_wilson_upper_limit(goal, size, self._samples), _MAX_GOAL_RATIO * goal)

    def _is_kept(self, values: Values, memory: TrialEvaluationState, *, crossed: bool) -> bool:
        """Decide whether to store outcomes: the value is near a goal whose quota is not used up."""
        reach = NEAR_GOAL_STANDARD_ERRORS * float(values.std()) / math.sqrt(len(values))
        near = [n for n, g in enumerate(self._goals) if abs(values.mean() - g.value) <= reach]
        if crossed:
            return bool(near)
        most = kept_points(len(values))
        is_kept = any(memory.kept[n] < most for n in near)
        for n in near:
            memory.kept[n] += 1
        return is_kept


class TrialEvaluator(EvaluatorBase):
    """Evaluates trials of a workload that ``has_tensor_metrics``."""

    def __init__(self, workload: Workload, goals: Sequence[Goal], **options: Any) -> None:
        super().__init__(workload, goals, **options)
        self._forward = EvaluationModel(workload, device=self._device)
        self._meter = MetricComputer(workload, self._metric, self._forward)
        self._other_splits = (
            {} if workload.test is None else {"test": self._forward.prepared("test")}
        )
        self._other_splits["train"] = self._forward.prepared("train", self._train_rows)

    @property
    def block_inputs(self) -> Tensor:
        """The validation inputs that every evaluation uses."""
        return self._meter.val[0][: self._meter.block]

    def evaluate(
        self, trial: int, step: int, weights: Mapping[str, Tensor], losses: tuple[float, float]
    ) -> Evaluation:
        """Evaluate one trial without modifying its weights.

        Args:
            weights: Parameters and buffers by name.
            losses: The training loss at step 0 and its mean since the previous grid point; NaN
                before step 1.

        Returns:
            The goal's metric, exact or as a bound. A first crossing or a ``full`` study includes
            every metric on val, test and a fixed subset of train.

        Raises:
            ValueError: The trial was neither evaluated at step 0 nor restored.
            UsageError: A metric is negative for some sample.
        """
        self._forward.bind(weights)
        try:
            output, target = self._forward(self._meter.val, slice(0, self._meter.block))
        except Exception:
            if not has_diverged(weights.values(), *losses):
                raise
            return self._report_goal_metric(step, Measured(math.nan), diverged=True)
        (block,) = self._meter.blocks(output[None], target)
        return self._finish(trial, step, block, None, losses)

    def evaluate_portion(self, engine: Engine, steps: Mapping[int, int]) -> dict[int, Evaluation]:
        """Evaluate trials that ``engine`` has trained to ``steps``, keyed by trial id.

        If the engine supports it, the first block goes through all models at once. For small models
        that is most of the work.
        """
        outputs = engine.outputs(list(steps), self.block_inputs)
        if outputs is None:
            return {
                n: self.evaluate(n, step, engine.weights(n), engine.losses(n))
                for n, step in steps.items()
            }
        blocks = self._meter.blocks(outputs, self._meter.val[1][: self._meter.block])
        return {
            number: self._finish(
                number, step, block, partial(engine.weights, number), engine.losses(number)
            )
            for (number, step), block in zip(steps.items(), blocks, strict=True)
        }

    def _finish(
        self,
        trial: int,
        step: int,
        block: ValidationBlock,
        weights: Callable[[], Mapping[str, Tensor]] | None,
        losses: tuple[float, float],
    ) -> Evaluation:
        """Continue after the first block. ``weights`` is None if they are already bound."""
        memory = self._get_state(trial, step, block.loss)
        diverged = self._has_diverged(memory, block.loss, losses)
        self._outcomes.pop(trial, None)
        threshold = self._ends_early_from(block.values, block.total) * self._samples
        if proves_bound(block.total, block.largest, threshold):
            bound = block.total / self._samples
            return self._report_goal_metric(step, Measured(bound, ">="), diverged)
        if weights is not None:
            self._forward.bind(weights())
        run = ValidationPass(self._meter, block)
        reached = run.try_early_exit(memory, threshold)
        if reached is not None:
            metrics = {f"val/{self._metric}": Measured(reached / self._samples, ">=")}
        else:
            metrics = run.whole()
        run.remember(memory, self._easiest)
        if self._record(trial, metrics, run.values):
            for split, data in self._other_splits.items():
                metrics |= self._meter.means(split, data)
        return Evaluation(step=step, metrics=metrics, diverged=diverged)

    def measure(self, weights: Mapping[str, Tensor], split: str) -> dict[str, Measured]:
        """Measure every metric on a complete split."""
        self._forward.bind(weights)
        return self._meter.means(split, self._forward.prepared(split))


class StreamingEvaluator(EvaluatorBase):
    """Evaluates any workload batch by batch, in dataset order.

    Only a goal on a per-sample metric allows an early exit and stored outcomes.
    """

    def __init__(self, workload: Workload, goals: Sequence[Goal], **options: Any) -> None:
        super().__init__(workload, goals, **options)
        self._model: nn.Module | None = None
        self._tuned: Mapping[str, float] = {}

    def evaluate_portion(self, engine: Engine, steps: Mapping[int, int]) -> dict[int, Evaluation]:
        """Evaluate trials that ``engine`` has trained to ``steps``, keyed by trial id."""
        results: dict[int, Evaluation] = {}
        for trial, step in steps.items():
            weights, losses = engine.weights(trial), engine.losses(trial)
            self._outcomes.pop(trial, None)
            try:
                results[trial] = self._evaluate(trial, step, self._bind(weights), losses)
            except Exception:
                if not has_diverged(weights.values(), *losses):
                    raise
                results[trial] = self._report_goal_metric(step, Measured(math.nan), diverged=True)
        return results

    def measure(self, weights: Mapping[str, Tensor], split: str) -> dict[str, Measured]:
        """Measure every metric on a complete split."""
        model = self._bind(weights)
        return self._label(split, self._workload.tuned(self._tuned).accumulate(model, split))

    def _bind(self, weights: Mapping[str, Tensor]) -> nn.Module:
        tuned = weights.tuned if isinstance(weights, TunedWeights) else {}
        if self._model is None or tuned != self._tuned:
            self._model = self._workload.tuned(tuned).build(0).to(self._device).eval()
            self._tuned = tuned
        return load_weights(self._model, weights)

    def _label(self, split: str, result: MetricAccumulator) -> dict[str, Measured]:
        return {f"{split}/{n}": Measured(result.compute_one(n)) for n in self._workload.metrics}

    def _evaluate(
        self, trial: int, step: int, model: nn.Module, losses: tuple[float, float]
    ) -> Evaluation:
        workload = self._workload.tuned(self._tuned)
        result, block_loss, bound = self._validate(workload, model)
        if block_loss is None:
            # Without a loss in eval mode, only the training loss can show divergence.
            rows = np.arange(min(BLOCK_SAMPLES, self._samples))
            known = self._trials.get(trial)
            block_loss = known.block_loss if known else workload.mean_loss(model, "val", rows)
        memory = self._get_state(trial, step, block_loss)
        diverged = self._has_diverged(memory, block_loss, losses)
        if bound is not None:
            return self._report_goal_metric(step, Measured(bound, ">="), diverged)
        metrics = self._label("val", result)
        values = {n: torch.cat(v).numpy() for n, v in result.per_sample.items() if n != _LOSS}
        if self._record(trial, metrics, values):
            if workload.test is not None:
                metrics |= self._label("test", workload.accumulate(model, "test"))
            rows = self._train_rows.numpy()
            metrics |= self._label("train", workload.accumulate(model, "train", rows))
        return Evaluation(step=step, metrics=metrics, diverged=diverged)

    def _validate(
        self, workload: Workload, model: nn.Module
    ) -> tuple[MetricAccumulator, float | None, float | None]:
        """Return the pass, the loss on the first block, and the bound if the pass ended early."""
        seen, total, largest = 0, 0.0, 0.0
        block_loss = bound = threshold = None

        def is_decided(result: MetricAccumulator) -> bool:
            nonlocal seen, total, largest, block_loss, bound, threshold
            seen += workload.micro_batch or EVALUATION_BATCH
            if parts := result.per_sample.get(self._metric):
                values = MetricComputer.checked(self._metric, parts[-1])
                total, largest = total + float(values.sum()), max(largest, float(values.max()))
            if seen < min(BLOCK_SAMPLES, self._samples):
                return False
            if threshold is None:
                block_loss = result.compute_one(_LOSS) if workload.has_eval_loss else None
                threshold = (
                    self._ends_early_from(torch.cat(parts).numpy(), total) if parts else math.inf
                )
            if seen < self._samples and proves_bound(total, largest, threshold * self._samples):
                bound = total / self._samples
            return bound is not None

        loss = {_LOSS: workload.loss_metric["loss"]} if workload.has_eval_loss else {}
        metrics = {**workload.metrics, **loss}
        result = workload.accumulate(model, "val", metrics=metrics, until=is_decided)
        return result, block_loss, bound


def create_evaluator(
    spec: StudySpec, key: SearchKey, device: Device = "cpu"
) -> TrialEvaluator | StreamingEvaluator:
    """Build the fastest evaluator that supports the search's workload and curve."""
    full = spec.budget.full and key.repeat != CONFIRM
    is_plain = spec.resolved.has_tensor_metrics and not spec.curves[key.curve].workload_parameters
    create = TrialEvaluator if is_plain else StreamingEvaluator
    return create(spec.resolved, spec.goals, full=full, device=device)


def _wilson_upper_limit(goal: float, size: float, samples: int) -> float:
    """Return Wilson's upper limit for values that are 0 or ``size`` with mean ``goal``."""
    share = NEAR_GOAL_STANDARD_ERRORS**2 / samples
    root = math.sqrt(share * goal * (size - goal) + (share * size / 2) ** 2)
    return (goal + share * size / 2 + root) / (1 + share)
