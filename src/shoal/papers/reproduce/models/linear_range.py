"""The batch sizes over which the optimal learning rate of SGD on the noisy quadratic is linear."""

from __future__ import annotations

import numpy as np

from shoal.papers.reproduce.context import ExperimentContext
from shoal.papers.reproduce.problems.noisy_quadratic import NoisyQuadratic
from shoal.papers.reproduce.statistics import Array

BATCHES = tuple(2**k for k in range(13))


def expected_loss(rates: Array, batch: int, steps: int, start: float) -> Array:
    """Return the exact loss after ``steps`` steps of plain SGD at each learning rate."""
    h = np.array(NoisyQuadratic().curvatures)
    lr = rates[:, None]
    decay = (1 - lr * h) ** (2 * steps)
    stationary = lr / (batch * (2 - lr * h))
    return (decay * start**2 + (1 - decay) * stationary) @ h / 2


def _find_optimum(batch: int, steps: int, start: float) -> float:
    rates = np.geomspace(1e-4, 2, 2000, endpoint=False)  # SGD is unstable from 2 / max(h) on.
    return float(rates[expected_loss(rates, batch, steps, start).argmin()])


def run_linear_range(context: ExperimentContext) -> None:
    optima = {"one step": [_find_optimum(batch, 1, 0.05) for batch in BATCHES]} | {
        f"{samples} samples": [_find_optimum(batch, samples // batch, 1.0) for batch in BATCHES]
        for samples in (2**14, 2**17)
    }
    largest: dict[str, float] = {}
    for name, rates in optima.items():
        is_linear = (
            abs(np.divide(rates, BATCHES) / rates[0] - 1) <= context.settings["linear_within"]
        )
        largest[name] = BATCHES[int(is_linear.cumprod().sum()) - 1]
    context.table("linear-range", zip(BATCHES, *optima.values(), strict=True), optima)
    context.judge(largest)
