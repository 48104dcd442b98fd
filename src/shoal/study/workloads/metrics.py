"""Accumulate a workload's metrics over the batches of a split."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from shoal.errors import UsageError


@dataclass(frozen=True, eq=False)
class SetMetric:
    """A metric of a whole split, such as average precision, that is not a mean over samples.

    Args:
        metric: A torchmetrics object, which is cloned for each evaluation, or a function of all
            outputs and targets. A function needs them in memory at once.
        prepare: Maps a batch's (output, target) to the metric's arguments.
        value: Maps the metric's result to a number, e.g. ``lambda result: 1 - result["map"]``.
    """

    metric: Any
    prepare: Callable[[Any, Any], tuple[Any, ...]] | None = None
    value: Callable[[Any], Any] | None = None

    @property
    def larger_is_better(self) -> bool:
        """Whether the value is known to be a score rather than an error."""
        return self.value is None and bool(getattr(self.metric, "higher_is_better", False))


@dataclass(frozen=True, eq=False)
class WeightedMean:
    """The mean of ``function(output, target)`` over batches, weighted by ``weight(target)``."""

    function: Callable[[Any, Any], Tensor]
    weight: Callable[[Any], Any]


def is_torchmetric(metric: object) -> bool:
    """Recognize a torchmetrics object without importing the library."""
    return all(hasattr(metric, name) for name in ("update", "compute", "reset", "clone"))


class MetricAccumulator:
    """Computes metrics from the batches that this process passes to :meth:`update`.

    Attributes:
        per_sample: The float64 values of each per-sample metric, one tensor per batch.
    """

    def __init__(self, metrics: Mapping[str, Any], device: torch.device | None = None) -> None:
        self._metrics = metrics
        self.per_sample: dict[str, list[Tensor]] = {}
        self._states: dict[str, Any] = {name: [] for name in metrics}
        for name, metric in metrics.items():
            if isinstance(metric, SetMetric) and is_torchmetric(metric.metric):
                self._states[name] = state = metric.metric.clone().to(device)
                state.reset()
                for part in state.modules():
                    part.distributed_available_fn = lambda: False

    def update(self, output: Any, target: Any) -> None:
        """Add one batch."""
        for name, metric in self._metrics.items():
            state = self._states[name]
            if isinstance(metric, SetMetric):
                arguments = metric.prepare(output, target) if metric.prepare else (output, target)
                if isinstance(state, list):
                    state.append(arguments)
                else:
                    state.update(*arguments)
            elif isinstance(metric, WeightedMean):
                if weight := float(metric.weight(target)):
                    state.append((float(metric.function(output, target)), weight))
            else:
                self.per_sample.setdefault(name, []).append(metric(output, target).cpu().double())

    def compute(self) -> dict[str, float]:
        """Return every metric, or raise ``UsageError`` if one is not a single number."""
        return {name: self.compute_one(name) for name in self._metrics}

    def compute_one(self, name: str) -> float:
        """Return one metric over the batches so far."""
        metric, state = self._metrics[name], self._states[name]
        if isinstance(metric, WeightedMean):
            return sum(v * w for v, w in state) / sum(w for _, w in state) if state else math.nan
        if not isinstance(metric, SetMetric):
            parts = self.per_sample[name]
            return sum(float(part.sum()) for part in parts) / sum(map(len, parts))
        try:
            columns = map(torch.cat, zip(*state, strict=True)) if isinstance(state, list) else ()
            arguments = list(columns)
        except (TypeError, RuntimeError) as error:
            raise UsageError(
                f"Cannot concatenate the batches for workload.metrics[{name!r}]. Use "
                "SetMetric(function, prepare=...) to select tensors that differ only in length."
            ) from error
        result = metric.metric(*arguments) if arguments else self._states[name].compute()
        result = metric.value(result) if metric.value else result
        try:
            return float(result)
        except (TypeError, ValueError, RuntimeError) as error:
            raise UsageError(
                f"workload.metrics[{name!r}] returned a {type(result).__name__} instead of one "
                "number. Select one with SetMetric(metric, value=...)."
            ) from error
