"""Virtual step times and the event queue.

The duration of step t on worker i depends only on (seed, i, t):

    seconds(i, t) = step_seconds * slowdown_i * max(0.2, N(1, jitter))

Runs with the same seed therefore compare rules on identical simulated hardware. A stall delays the
step that it interrupts.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from shoal.errors import UsageError

Floats = npt.NDArray[np.float64]

MIN_FACTOR = 0.2
"""Minimum step time as a fraction of the mean."""

_PRECOMPUTED_STEPS = 1024


class EventQueue[T]:
    """Priority queue by virtual time. Ties keep their insertion order.

    Example:
        >>> queue = EventQueue()
        >>> queue.put(2.0, "late"), queue.put(1.0, "first"), queue.put(1.0, "second")
        (None, None, None)
        >>> [queue.take() for _ in range(len(queue))]
        [(1.0, 'first'), (1.0, 'second'), (2.0, 'late')]
    """

    def __init__(self) -> None:
        self._heap: list[tuple[float, int, T]] = []
        self._put = 0

    def __len__(self) -> int:
        return len(self._heap)

    def put(self, time: float, event: T) -> None:
        heapq.heappush(self._heap, (time, self._put, event))
        self._put += 1

    def take(self) -> tuple[float, T]:
        """Remove and return the earliest (time, event)."""
        time, _, event = heapq.heappop(self._heap)
        return time, event


@dataclass(frozen=True, kw_only=True)
class WorkerStall:
    """A worker freezes for ``seconds`` > 0, starting at virtual time ``at_seconds`` >= 0."""

    at_seconds: float
    seconds: float

    def __post_init__(self) -> None:
        if not (0 <= self.at_seconds < math.inf and 0 < self.seconds < math.inf):
            raise UsageError(
                "A stall needs at_seconds >= 0 and seconds > 0, got at_seconds = "
                f"{self.at_seconds:g}, seconds = {self.seconds:g}."
            )


@dataclass(frozen=True, kw_only=True)
class StepTimeModel:
    """The mean step time in seconds, its relative standard deviation, and the seed of the jitter."""

    step_seconds: float = 0.05
    jitter: float = 0.1
    seed: int = 0

    def __post_init__(self) -> None:
        if not 0 < self.step_seconds < math.inf:
            raise UsageError(
                f"step_seconds must be positive and finite, got {self.step_seconds:g}."
            )
        if not 0 <= self.jitter < math.inf:
            raise UsageError(f"jitter must be non-negative and finite, got {self.jitter:g}.")
        if not 0 <= self.seed < 2**63:
            raise UsageError(f"seed must be in [0, 2**63), got {self.seed}.")


class WorkerClock:
    """The step times of one worker. ``slowdown`` > 0 multiplies them.

    Example:
        >>> clock = WorkerClock(StepTimeModel(step_seconds=0.5, jitter=0.0), worker=3, slowdown=2.0)
        >>> clock.ends(10.0, first=7, steps=3).tolist()
        [11.0, 12.0, 13.0]
    """

    def __init__(
        self,
        pace: StepTimeModel,
        *,
        worker: int,
        slowdown: float = 1.0,
        stalls: Sequence[WorkerStall] = (),
    ) -> None:
        if not 0 < slowdown < math.inf:
            raise UsageError(f"slowdown must be positive and finite, got {slowdown:g}.")
        self._scale = pace.step_seconds * slowdown
        self._jitter = pace.jitter
        self._stalls = sorted(stalls, key=lambda stall: stall.at_seconds)
        self._normals = np.random.Generator(np.random.Philox(key=[pace.seed, worker]))
        self._known: Floats = np.empty(0)

    def durations(self, first: int, steps: int) -> Floats:
        """Return the durations of ``steps`` steps from step ``first``, without stalls."""
        while len(self._known) < first + steps:
            more = max(_PRECOMPUTED_STEPS, first + steps - len(self._known))
            factors = np.ones(more)
            if self._jitter:
                drawn = 1 + self._jitter * self._normals.standard_normal(more)
                factors = np.maximum(MIN_FACTOR, drawn)
            self._known = np.concatenate([self._known, self._scale * factors])
        return self._known[first : first + steps]

    def ends(self, start: float, *, first: int, steps: int) -> Floats:
        """Return the end times of ``steps`` consecutive steps if step ``first`` begins at
        ``start``.
        """
        ends = start + np.cumsum(self.durations(first, steps))
        for stall in self._stalls:
            over = stall.at_seconds + stall.seconds
            if over <= start:
                continue
            if stall.at_seconds <= start:
                ends += over - start
            else:
                ends[ends > stall.at_seconds] += stall.seconds
        return ends
