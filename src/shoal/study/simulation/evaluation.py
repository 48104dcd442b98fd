"""Evaluate simulated workers' models without changing the training state."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import numpy as np
import torch
from torch import Tensor, nn
from torch.func import functional_call

from shoal.data.order import Indices
from shoal.study.engines.eager import load_weights
from shoal.study.simulation.config import SimulationConfig
from shoal.study.simulation.training import ReplicaStack
from shoal.study.workloads.workload import Workload
from shoal.sync.policies import recompute_statistics

_EVALUATION_BATCH = 1024
_STATISTICS_BATCH = 64


class ReplicaEvaluator:
    """Computes losses and metrics for flat parameter vectors."""

    def __init__(self, workload: Workload, stack: ReplicaStack) -> None:
        self._workload, self._stack = workload, stack
        self._model = workload.build(0).eval()

    def metrics(
        self, vector: Tensor, buffers: Mapping[str, Tensor], split: str
    ) -> dict[str, float]:
        """Return the mean of each metric over ``split``."""
        if not self._workload.has_tensor_metrics:
            # Many whole-set metrics reject the outputs of a diverged model.
            if not bool(torch.isfinite(vector).all()):
                return dict.fromkeys(self._workload.metrics, math.nan)
            return self._workload.evaluate(self._load(vector, buffers), split)
        x, y = self._workload.split(split)
        names = list(self._workload.metrics)
        sums = dict.fromkeys(names, 0.0)
        for part, wanted in zip(
            x.split(_EVALUATION_BATCH), y.split(_EVALUATION_BATCH), strict=True
        ):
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
        split = "val" if samples is None else "train"
        if not self._workload.is_stackable:
            return self._workload.mean_loss(self._load(vector, buffers), split, samples)
        x, y = self._workload.split(split)
        if samples is not None:
            rows = torch.from_numpy(samples)
            x, y = x.index_select(0, rows), y.index_select(0, rows)
        total = 0.0
        for part, wanted in zip(
            x.split(_EVALUATION_BATCH), y.split(_EVALUATION_BATCH), strict=True
        ):
            output = self._outputs(vector, buffers, part)
            total += float(self._workload.loss(output, wanted).double().sum())
        return total / len(x)

    def recomputed(
        self, vector: Tensor, buffers: Mapping[str, Tensor], samples: Indices
    ) -> dict[str, Tensor]:
        """Return the buffers with BatchNorm statistics recomputed on training samples."""
        model, workload = self._load(vector, buffers), self._workload
        batches = workload.batches("train", samples, size=_STATISTICS_BATCH)
        return {**buffers, **recompute_statistics(model, batches, workload.predict)}

    def _load(self, vector: Tensor, buffers: Mapping[str, Tensor]) -> nn.Module:
        return load_weights(self._model, self._stack.named(vector, buffers))

    def losses(self, vectors: Tensor, samples: Sequence[Indices | None]) -> list[float]:
        """Return the loss of each row of ``vectors``, using that row's samples and buffers."""
        return [
            self.loss(vector, self._stack.row_buffers(row), chosen)
            for row, (vector, chosen) in enumerate(zip(vectors, samples, strict=True))
        ]

    @torch.no_grad()
    def _outputs(self, vector: Tensor, buffers: Mapping[str, Tensor], x: Tensor) -> Tensor:
        return functional_call(self._model, dict(self._stack.named(vector, buffers)), (x,))


class OutputModelEvaluator:
    """Evaluates the output models: leader, mean, near_best, best and center."""

    def __init__(
        self, setup: SimulationConfig, stack: ReplicaStack, judge: ReplicaEvaluator, probe: Indices
    ) -> None:
        self._setup, self._stack, self._judge, self._probe = setup, stack, judge, probe

    def scores(
        self, x: Tensor, leader: int | None, center: Tensor | None
    ) -> dict[str, dict[str, float]]:
        """Return ``{model: {metric: value}}`` for weights ``[p, d]``, a leader row and center ``[1,
        d]``.
        """
        wanted, all_rows = self._setup.models, list(range(len(x)))
        result: dict[str, dict[str, float]] = {}
        if "leader" in wanted and leader is not None:
            result["leader"] = self._metrics(x[leader], [leader])
        if "mean" in wanted:
            finite = [row for row in all_rows if bool(torch.isfinite(x[row]).all())]
            result["mean"] = self._metrics(_mean(x, finite or all_rows), finite or all_rows)
        if "near_best" in wanted:
            near = self._near_best(x) or all_rows
            result["near_best"] = self._metrics(_mean(x, near), near)
        if "best" in wanted:
            each = [self._metrics(x[row], [row]) for row in all_rows]
            key = self._setup.target[0] if self._setup.target else next(iter(each[0]))
            sign = (
                -1 if getattr(self._setup.workload.metrics[key], "larger_is_better", False) else 1
            )
            values = [
                sign * scores[key] if math.isfinite(scores[key]) else math.inf for scores in each
            ]
            result["best"] = each[int(np.argmin(values))]
        if "center" in wanted and center is not None:
            result["center"] = self._metrics(center[0], all_rows)
        return result

    def _near_best(self, x: Tensor) -> list[int]:
        """Return the rows whose probe loss is within the margin of the lowest finite one."""
        losses = self._judge.losses(x, [self._probe] * len(x))
        lowest = min((loss for loss in losses if math.isfinite(loss)), default=-math.inf)
        return [row for row, loss in enumerate(losses) if loss <= lowest + self._setup.margin]

    def _metrics(self, vector: Tensor, rows: Sequence[int]) -> dict[str, float]:
        """Evaluate with the buffers of ``rows``, or recomputed ones if the rule asks for that."""
        split = self._setup.split
        if self._stack.buffers and self._setup.rule.statistics_policy == "recompute":
            again = self._judge.recomputed(vector, self._buffers(rows), self._probe)
            return self._judge.metrics(vector, again, split)
        return self._judge.metrics(vector, self._buffers(rows), split)

    def _buffers(self, rows: Sequence[int]) -> Mapping[str, Tensor]:
        """Average floating-point buffers over rows. Integer buffers come from the first row."""
        result: dict[str, Tensor] = {}
        for name, buffers in self._stack.buffers.items():
            chosen = buffers[list(rows)]
            result[name] = chosen.mean(0) if torch.is_floating_point(chosen) else chosen[0]
        return result


def _mean(x: Tensor, rows: Sequence[int]) -> Tensor:
    return x[list(rows)].double().mean(0).to(x.dtype)
