"""Evaluate simulated workers' models without changing the training state."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor
from torch.func import functional_call

from shoal.data.order import Indices
from shoal.simulation.stack import Stack
from shoal.sync.policies import recompute_statistics
from shoal.workloads.study_workload import Workload

_AT_ONCE = 1024
_STATISTICS_BATCH = 64


class Judge:
    """Computes losses and metrics for flat parameter vectors."""

    def __init__(self, workload: Workload, stack: Stack) -> None:
        self._workload, self._stack = workload, stack
        self._model = workload.build(0).eval()
        self._x, self._y = workload.split("train")

    def metrics(
        self, vector: Tensor, buffers: Mapping[str, Tensor], split: str
    ) -> dict[str, float]:
        """Return the mean of each metric over ``split``."""
        x, y = self._workload.split(split)
        names = list(self._workload.metrics)
        sums = dict.fromkeys(names, 0.0)
        for part, wanted in zip(x.split(_AT_ONCE), y.split(_AT_ONCE), strict=True):
            output = self._outputs(vector, buffers, part)
            for name in names:
                sums[name] += float(self._workload.metrics[name](output, wanted).double().sum())
        return {name: value / len(x) for name, value in sums.items()}

    def loss(
        self,
        vector: Tensor,
        buffers: Mapping[str, Tensor],
        samples: Indices | None = None,
    ) -> float:
        """Return the mean loss on the given training samples, or on the validation set if None."""
        if samples is None:
            x, y = self._workload.split("val")
        else:
            rows = torch.from_numpy(samples)
            x, y = self._x.index_select(0, rows), self._y.index_select(0, rows)
        total = 0.0
        for part, wanted in zip(x.split(_AT_ONCE), y.split(_AT_ONCE), strict=True):
            output = self._outputs(vector, buffers, part)
            total += float(self._workload.loss(output, wanted).double().sum())
        return total / len(x)

    def recomputed(
        self, vector: Tensor, buffers: Mapping[str, Tensor], samples: Indices
    ) -> dict[str, Tensor]:
        """Return the buffers with BatchNorm statistics recomputed on training samples."""
        model = self._workload.build(0)
        model.load_state_dict(dict(self._stack.named(vector, buffers)))
        x = self._x.index_select(0, torch.from_numpy(samples))
        return {**buffers, **recompute_statistics(model, x.split(_STATISTICS_BATCH))}

    def losses(self, vectors: Tensor, samples: Sequence[Indices | None]) -> list[float]:
        """Return the loss of each row of ``vectors``, using that row's samples and buffers."""
        return [
            self.loss(vector, self._stack.row_buffers(row), chosen)
            for row, (vector, chosen) in enumerate(zip(vectors, samples, strict=True))
        ]

    @torch.no_grad()
    def _outputs(self, vector: Tensor, buffers: Mapping[str, Tensor], x: Tensor) -> Tensor:
        return functional_call(self._model, dict(self._stack.named(vector, buffers)), (x,))
