"""Average precision over more predictions than fit in memory."""

from __future__ import annotations

import torch
from torch import Tensor
from torchmetrics import Metric

_BINS = 2**16
_LARGEST_LOGIT = 64.0


class PooledAveragePrecision(Metric):
    """The average precision of logits against 0/1 targets of any shape, pooled over all entries.

    It counts the logits in bins of width 0.002, so its state does not grow with the data.
    torchmetrics' binned form makes a pass per threshold, which allows too few thresholds to separate
    the small probabilities of 20,000 classes.
    """

    higher_is_better = True
    full_state_update = False
    counts: Tensor

    def __init__(self) -> None:
        super().__init__()
        self.add_state("counts", torch.zeros(2, _BINS, dtype=torch.long), dist_reduce_fx="sum")

    def update(self, logits: Tensor, target: Tensor) -> None:
        """Count the negatives in row 0 and the positives in row 1, the largest logits first."""
        position = (1 - logits.float().nan_to_num(-_LARGEST_LOGIT) / _LARGEST_LOGIT) / 2
        bins = (position * _BINS).clamp(0, _BINS - 1).long() + _BINS * target.long()
        self.counts += bins.flatten().bincount(minlength=2 * _BINS).view(2, _BINS)

    def compute(self) -> Tensor:
        negatives, positives = self.counts.double()
        precision = positives.cumsum(0) / (negatives + positives).cumsum(0).clamp(min=1)
        return (precision * positives).sum() / positives.sum().clamp(min=1)
