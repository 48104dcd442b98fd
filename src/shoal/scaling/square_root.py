"""Square-root scaling: the learning rate grows with the root of the global batch."""

from __future__ import annotations

from dataclasses import dataclass
from math import sqrt

from shoal.scaling.base import ANY_OPTIMIZER, At
from shoal.scaling.checks import CheckedFields, integer
from shoal.scaling.stateless import Nothing, Stateless


@dataclass(frozen=True, kw_only=True)
class SquareRoot(CheckedFields, Stateless):
    """Multiply the base learning rate by sqrt(global_batch / reference_batch), at once.

    The usual rule for Adam and its relatives, whose step is already divided by the gradient's root mean
    square. With SGD and other optimizers it is the cautious choice: it keeps the variance of a step
    constant, but on a small budget of samples it makes less progress than linear scaling.

    ``m = sqrt(k)``, k = global_batch / reference_batch.

    Args:
        reference_batch: global batch in samples at which the base learning rate was tuned, >= 1.

    Source: common practice, not one paper. Tested in ``shoal reproduce dynamic`` up to a ratio of 16
        (with SGD: level with the others at 30 epochs, and behind linear scaling at 4).
    Deviates: weight decay is untouched; some tools multiply it by the same root.
    """

    reference_batch: int = integer()

    name = "square_root"
    optimizers = ANY_OPTIMIZER
    tested_ratio = 16.0

    def multiplier(self, state: Nothing, at: At) -> float:
        return sqrt(at.global_batch / self.reference_batch)

    def target(self, state: Nothing, at: At) -> float:
        return sqrt(at.global_batch / self.reference_batch)
