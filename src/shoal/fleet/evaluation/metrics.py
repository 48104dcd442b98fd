"""Merge torchmetrics objects across workers.

torchmetrics synchronizes through the default process group, which an elastic run does not have. Their
states are gathered here instead, and combined by each state's own ``dist_reduce_fx``.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from shoal._support import private_names
from shoal._support.patches import Patch
from shoal.errors import UsageError

_log = logging.getLogger(__name__)

_SYNC = Patch(
    "`torchmetrics.Metric.sync`",
    active="While a fleet has several workers, until it has warned once",
    purpose="Warns when `compute()` sees one worker's samples, where DDP would synchronize them.",
)


def is_torchmetric(value: object) -> bool:
    """Whether ``value`` is a ``Metric``, a ``MetricCollection`` or a dict of metrics."""
    package = sys.modules.get("torchmetrics")
    if package is None:
        return False
    if isinstance(value, Mapping) and value:
        return all(isinstance(item, package.Metric) for item in value.values())
    return isinstance(value, package.Metric | package.MetricCollection)


class MetricMerger:
    """Read, combine and compute the states of the user's metrics."""

    def __init__(self, metrics: Any) -> None:
        if not is_torchmetric(metrics):
            raise UsageError(
                "metrics must be a torchmetrics Metric, a MetricCollection or a dict of metrics, got "
                f"{type(metrics).__name__}."
            )
        private_names.METRICS.check()
        self._is_single = not hasattr(metrics, "items")
        self._named = {type(metrics).__name__: metrics} if self._is_single else metrics

    def _modules(self) -> list[Any]:
        """Every metric, including those inside wrappers and compositions."""
        base = sys.modules["torchmetrics"].Metric
        return [m for top in self._named.values() for m in top.modules() if isinstance(m, base)]

    def reset(self) -> None:
        for metric in self._modules():
            metric.reset()

    def update(self, model: torch.nn.Module, batch: Any) -> None:
        """Update every metric with ``model(inputs)`` and the targets."""
        if not isinstance(batch, list | tuple) or len(batch) != 2:
            raise UsageError(
                "Expected batches of (inputs, targets). For other batches, update the metrics in your own "
                "function: fleet.evaluate(dataset, lambda model, batch: metric.update(...), metrics=metric)."
            )
        output = model(batch[0])
        for metric in self._named.values():
            metric.update(output, batch[1])

    def state(self) -> list[dict[str, Any] | None]:
        modules = self._modules()
        is_updated = any(metric.update_called for metric in modules)
        return [metric.metric_state if is_updated else None for metric in modules]

    def load(self, states: Sequence[Sequence[Any]], *, is_merged: bool = False) -> None:
        """Load the combination of ``states`` into the metrics, or one state that ``is_merged`` already."""
        self.reset()
        for index, metric in enumerate(self._modules()):
            parts = [state[index] for state in states if state[index] is not None]
            if parts:
                for name, reduce in metric._reductions.items():
                    values = [part[name] for part in parts]
                    if isinstance(values[0], Tensor) and is_merged:
                        setattr(metric, name, values[0].to(metric.device))
                    elif isinstance(values[0], Tensor):
                        merged = torch.stack(values).to(metric.device)
                        setattr(metric, name, merged if reduce is None else reduce(merged))
                    else:
                        items = [item for value in values for item in value]
                        moved = [i.to(metric.device) if isinstance(i, Tensor) else i for i in items]
                        setattr(metric, name, moved)
            metric._update_count = len(parts)

    def merge(self, states: Sequence[Sequence[Any]]) -> dict[str, Any]:
        """Load the combination of ``states``, and return the metrics' values by name."""
        self.load(states)
        modules = self._modules()
        for metric in modules:  # Under torchrun, compute() would add up the merged states again.
            metric._to_sync = False
        try:
            return {name: metric.compute() for name, metric in self._named.items()}
        finally:
            for metric in modules:
                metric._to_sync = metric.sync_on_compute

    def scores(self, states: Sequence[Sequence[Any]]) -> dict[str, Any]:
        """Merge, and return the values as a flat dict of numbers and lists."""
        scores = {}
        for name, value in self.merge(states).items():
            prefix = "" if self._is_single else f"{name}/"
            is_dict = isinstance(value, Mapping)
            scores |= {prefix + k: v for k, v in value.items()} if is_dict else {name: value}
        return {name: _to_python(value) for name, value in scores.items()}


def _to_python(value: Any) -> Any:
    if isinstance(value, list | tuple):
        return [_to_python(item) for item in value]
    return value.tolist() if isinstance(value, Tensor) else value


def warn_about_local_metrics(enabled: bool) -> None:
    """Warn once when a metric is computed from one worker's share, where DDP would synchronize it."""
    _SYNC.undo()
    base = getattr(sys.modules.get("torchmetrics"), "Metric", None)
    if base is None or not enabled:
        return
    original = base.sync

    def sync(metric: Any, *args: Any, **kwargs: Any) -> None:
        original(metric, *args, **kwargs)
        if kwargs.get("should_sync", True) and not metric._is_synced:
            _SYNC.undo()
            _log.warning(
                "%s.compute() sees only this worker's samples. Pass the metric to fleet.evaluate(..., "
                "metrics=) or to fleet.all_reduce(), or create it with sync_on_compute=False.",
                type(metric).__name__,
            )

    _SYNC.set(base, "sync", sync)
