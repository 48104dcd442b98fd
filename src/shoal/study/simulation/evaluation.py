"""Evaluate simulated workers' models without changing the training state."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import functional_call

from shoal.data.order import Indices
from shoal.study.engines.eager import load_weights
from shoal.study.simulation.config import SimulationConfig
from shoal.study.simulation.training import ReplicaStack
from shoal.sync.policies import recompute_statistics

_BATCH = 1024
_STATISTICS_BATCH = 64


class ReplicaEvaluator:
    """Computes losses and metrics for flat parameter vectors."""

    def __init__(self, setup: SimulationConfig, stack: ReplicaStack) -> None:
        self._setup = setup
        self._workload = setup.workload
        self._stack = stack
        self._model = setup.workload.build(0).eval()

    def metrics(
        self, vector: Tensor, buffers: Mapping[str, Tensor], split: str
    ) -> dict[str, float]:
        """Return the mean of each metric over ``split``."""
        if not self._workload.has_tensor_metrics:
            # Many whole-set metrics reject the outputs of a diverged model.
            if not bool(torch.isfinite(vector).all()):
                return dict.fromkeys(self._workload.metrics, math.nan)
            return self._workload.evaluate(self._load(vector, buffers), split)
        return self._average(self._workload.metrics, vector, buffers, *self._workload.split(split))

    def loss(
        self, vector: Tensor, buffers: Mapping[str, Tensor], samples: Indices | None = None
    ) -> float:
        """Return the mean loss on the given training samples, or on the validation set if None."""
        split = "val" if samples is None else "train"
        if not self._workload.is_stackable:
            return self._workload.mean_loss(self._load(vector, buffers), split, samples)
        x, y = self._workload.split(split)
        if samples is not None:
            rows = torch.from_numpy(samples)
            x, y = x.index_select(0, rows), y.index_select(0, rows)
        return self._average({"loss": self._workload.loss}, vector, buffers, x, y)["loss"]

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
    def _average(
        self,
        functions: Mapping[str, Any],
        vector: Tensor,
        buffers: Mapping[str, Tensor],
        x: Tensor,
        y: Tensor,
    ) -> dict[str, float]:
        """Return the means of per-sample functions of the model's outputs."""
        weights = dict(self._stack.named(vector, buffers))
        sums = dict.fromkeys(functions, 0.0)
        for part, wanted in zip(x.split(_BATCH), y.split(_BATCH), strict=True):
            output = functional_call(self._model, weights, (part,))
            for name, function in functions.items():
                sums[name] += float(function(output, wanted).double().sum())
        return {name: total / len(x) for name, total in sums.items()}

    def score_outputs(
        self, x: Tensor, leader: int | None, center: Tensor | None, probe: Indices
    ) -> dict[str, dict[str, float]]:
        """Evaluate the configured output models: leader, mean, near_best, best and center.

        Returns:
            ``{model: {metric: value}}`` for weights ``[p, d]``, a leader row and a center ``[1, d]``.
        """
        setup = self._setup

        def score(vector: Tensor, rows: list[int]) -> dict[str, float]:
            # Floating-point buffers are averaged over the rows. Integer ones come from the first.
            buffers = {
                name: stacked[rows].mean(0) if stacked.is_floating_point() else stacked[rows][0]
                for name, stacked in self._stack.buffers.items()
            }
            if buffers and setup.rule.statistics_policy == "recompute":
                buffers = self.recomputed(vector, buffers, probe)
            return self.metrics(vector, buffers, setup.split)

        def score_mean(rows: list[int]) -> dict[str, float]:
            return score(x[rows].double().mean(0).to(x.dtype), rows)

        everyone = list(range(len(x)))
        result: dict[str, dict[str, float]] = {}
        if "leader" in setup.models and leader is not None:
            result["leader"] = score(x[leader], [leader])
        if "mean" in setup.models:
            result["mean"] = score_mean(
                [row for row in everyone if x[row].isfinite().all()] or everyone
            )
        if "near_best" in setup.models:
            losses = self.losses(x, [probe] * len(x))
            limit = min(filter(math.isfinite, losses), default=-math.inf) + setup.margin
            result["near_best"] = score_mean(
                [row for row in everyone if losses[row] <= limit] or everyone
            )
        if "best" in setup.models:
            each = [score(x[row], [row]) for row in everyone]
            key = setup.target[0] if setup.target else next(iter(each[0]))
            sign = -1 if getattr(self._workload.metrics[key], "larger_is_better", False) else 1
            finite = [scores for scores in each if math.isfinite(scores[key])]
            result["best"] = min(finite, key=lambda scores: sign * scores[key], default=each[0])
        if "center" in setup.models and center is not None:
            result["center"] = score(center[0], everyone)
        return result
