"""The state of a registered torchmetrics meter, whose ``state_dict`` omits its sums by default."""

from __future__ import annotations

import sys
from typing import Any

from shoal._support import private_names
from shoal._support.trees import map_tensors

_SUMS = "shoal.sums"


def is_meter(obj: object) -> bool:
    library = sys.modules.get("torchmetrics")
    return library is not None and isinstance(obj, (library.Metric, library.MetricCollection))


class MeterState:
    """Saves and loads a ``Metric`` or a ``MetricCollection``."""

    def __init__(self, meter: Any) -> None:
        private_names.METRICS.check()
        self._meter = meter

    def carried_objects(self) -> list[object]:
        return [self._meter]

    def _list_metrics(self) -> dict[str, Any]:
        library = sys.modules["torchmetrics"]
        if isinstance(self._meter, library.MetricCollection):
            # Of the metrics that share their sums, only one is updated until they are read.
            self._meter.values(copy_state=False)
        modules = self._meter.named_modules()
        return {name: module for name, module in modules if isinstance(module, library.Metric)}

    def state_dict(self) -> dict[str, Any]:
        sums = {
            name: {**metric.metric_state, "_update_count": metric.update_count}
            for name, metric in self._list_metrics().items()
        }
        return {**self._meter.state_dict(), _SUMS: sums}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._meter.load_state_dict({k: v for k, v in state_dict.items() if k != _SUMS})
        metrics = self._list_metrics()
        for name, sums in state_dict.get(_SUMS, {}).items():  # A meter's own state_dict has none.
            _load_sums(metrics[name], sums)


def _load_sums(metric: Any, sums: dict[str, Any]) -> None:
    for key, value in sums.items():
        setattr(metric, key, map_tensors(lambda tensor: tensor.to(metric.device, copy=True), value))
    metric._computed = None  # the cached result of compute()
