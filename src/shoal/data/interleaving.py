"""Deal a step's samples to its micro-batches in turn, as ``DistributedSampler`` deals them to ranks.

The step keeps its samples, so a resize loses or repeats none. Which of them share a micro-batch matters
to BatchNorm, mixup and padding.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache

import numpy as np

from shoal.data.order import Indices


@dataclass(frozen=True)
class InterleavedStep:
    """A step at offsets ``start`` to ``stop`` of an epoch, in a run with ``parts`` micro-batches per step."""

    start: int
    stop: int
    parts: int

    def find_step(self, offset: int, epoch_samples: int) -> InterleavedStep:
        """Return the step that has ``offset``: this one, or a later one if their size stays the same."""
        if offset < self.stop:
            return self
        size = self.stop - self.start
        start = offset - (offset - self.start) % size
        return InterleavedStep(start, min(start + size, epoch_samples), self.parts)

    def select(self, indices: Indices, start: int, stop: int) -> Indices:
        """Return the micro-batch at these offsets, from the epoch's ``indices``."""
        order = _deal(self.stop - self.start, self.parts)
        return indices[self.start + order[start - self.start : stop - self.start]]


@lru_cache(maxsize=8)
def _deal(samples: int, parts: int) -> Indices:
    return np.argsort(np.arange(samples) % parts, kind="stable")
