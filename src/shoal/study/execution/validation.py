"""Run validation passes that stop once their result is decided.

A non-negative metric reaches a threshold as soon as a partial sum does. Sample order affects only
the cost: a pass that cannot stop early evaluates all samples in dataset order and fixed batches.
"""

from __future__ import annotations

import base64
import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial, reduce
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor
from torch.nn import functional

from shoal._support.torch_internals import own_buffers, own_parameters
from shoal.errors import UsageError
from shoal.study.engines.eager import get_weights
from shoal.study.trials.records import Measured
from shoal.study.workloads.workload import (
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
        rows = zip(
            outputs.unbind(0),
            means,
            values,
            values.sum(1).tolist(),
            values.max(1).tolist(),
            strict=True,
        )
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
        return vars(self) | {
            "block_loss": self.block_loss
            if math.isfinite(self.block_loss)
            else str(self.block_loss),
            "heavy": base64.b64encode(np.packbits(self.heavy).tobytes()).decode(),
            "met": sorted(self.met),
        }

    @classmethod
    def from_state(cls, state: Mapping[str, Any], samples: int, goals: int) -> TrialEvaluationState:
        """Invert :meth:`state_dict`. Older checkpoints have one ``kept`` for all goals, or none."""
        bits = np.frombuffer(base64.b64decode(state["heavy"]), dtype=np.uint8)
        kept = state.get("kept", 0)
        return cls(
            block_loss=float(state["block_loss"]),
            heavy=np.unpackbits(bits, count=samples).astype(bool),
            heavy_mean=state["heavy_mean"],
            met=set(state["met"]),
            kept=[kept] * goals if isinstance(kept, int) else kept,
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
    """The rest of a validation pass after the first block. The weights must be bound."""

    def __init__(self, meter: MetricComputer, block: ValidationBlock) -> None:
        self._meter = meter
        self._block = block
        self.values: dict[str, Values] = {}
        count = meter.samples
        self._seen = np.zeros(count, dtype=bool)
        self._goal_values = np.zeros(count)
        self._record_values(np.arange(len(block.values)), block.values)

    def try_early_exit(self, memory: TrialEvaluationState, threshold: float) -> float | None:
        """Return a partial sum that reaches ``threshold``, or None.

        The previously worst samples go first if enough are known. Otherwise dataset order is used.
        """
        of = self._meter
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
            values = of.goal_values(part)
            self._record_values(part, values)
            total, largest = total + float(values.sum()), max(largest, float(values.max()))
            if proves_bound(total, largest, threshold):
                return total
            count = max(64, count // 4) if enough else count
        return None

    def _is_near(self, memory: TrialEvaluationState, missing: float, known: int) -> bool:
        """Predict whether an early exit would fail, making a complete pass necessary anyway."""
        of, block = self._meter, self._block
        rest = of.samples - len(block.values)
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
