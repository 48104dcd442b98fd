"""No scaling: the learning rate does not follow the global batch."""

from __future__ import annotations

from dataclasses import dataclass
from math import inf

from shoal.scaling.base import ANY_OPTIMIZER, At
from shoal.scaling.checks import CheckedFields, integer
from shoal.scaling.stateless import Nothing, Stateless


@dataclass(frozen=True, kw_only=True)
class Unscaled(CheckedFields, Stateless):
    """Keep the learning rate independent of the global batch.

    Use it when the batch is fixed (``batch_policy="constant"``), as a baseline, or with an
    optimizer for which no rule is known. With more workers an epoch then has fewer steps of the
    same size: on a small budget of samples that costs accuracy.

    ``m = 1``.

    Args:
        reference_batch: has no effect on the multiplier; kept so that every rule can be compared by
            the same ratio global_batch / reference_batch. In samples, >= 1.

    Source: none; this is training without a rule. Nothing is extrapolated, so the tested ratio is
        unbounded and every optimizer is allowed.
    """

    reference_batch: int = integer(1)

    name = "unscaled"
    optimizers = ANY_OPTIMIZER
    tested_ratio = inf

    def multiplier(self, state: Nothing, at: At) -> float:
        return 1.0

    def target(self, state: Nothing, at: At) -> float:
        return 1.0
