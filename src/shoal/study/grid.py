"""The geometric grid of steps at which trials are evaluated.

A crossing is detected at the next grid point, so the grid is part of the definition of S. All batch
sizes share it.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from dataclasses import dataclass, field
from decimal import Decimal
from fractions import Fraction

from shoal.errors import UsageError


@dataclass(frozen=True, kw_only=True)
class Grid:
    """The points t_0 = 0, t_{k+1} = max(t_k + 1, floor(ratio t_k)).

    The grid is infinite and independent of the budget. A ratio of 1.05 gives every step up to 40,
    111 points up to 1,000 and 159 up to 10,000.

    Args:
        ratio: In (1, 2]. It is read as an exact decimal, so all machines agree.
        stride: Keep every ``stride``-th point, starting at 0.

    Raises:
        UsageError: The ratio or stride is out of range.
    """

    ratio: float = 1.05
    stride: int = 1
    _points: tuple[int, ...] = field(default=(0,), init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        if not (math.isfinite(self.ratio) and 1 < self.ratio <= 2):
            raise UsageError(
                f"grid.ratio must be in (1, 2], got {self.ratio}. A ratio of 1.05 resolves steps "
                "to 5 %."
            )
        if self.stride < 1:
            raise UsageError(f"grid.stride must be at least 1, got {self.stride}.")

    def points(self, limit: int) -> tuple[int, ...]:
        """Return the points from 0 to ``limit`` inclusive."""
        points = self._grown_beyond(limit)
        return points[: bisect_right(points, limit)]

    def floor(self, step: int) -> int:
        """Return the largest point <= ``step``, for ``step`` >= 0."""
        points = self._grown_beyond(step)
        return points[bisect_right(points, step) - 1]

    def next(self, step: int) -> int:
        """Return the smallest point > ``step``."""
        points = self._grown_beyond(step)
        return points[bisect_right(points, step)]

    def previous(self, step: int) -> int:
        """Return the largest point < ``step``, or raise ``ValueError`` if ``step`` <= 0."""
        if step <= 0:
            raise ValueError(f"No grid point precedes step {step}, because the grid begins at 0.")
        points = self._grown_beyond(step)
        return points[bisect_left(points, step) - 1]

    def __contains__(self, step: int) -> bool:
        return step >= 0 and self.floor(step) == step

    def every_second(self) -> Grid:
        """Return the grid of every second point, for checking sensitivity to the grid."""
        return Grid(ratio=self.ratio, stride=2 * self.stride)

    def _grown_beyond(self, step: int) -> tuple[int, ...]:
        """Extend the cached points beyond ``step``."""
        if self._points[-1] > step:
            return self._points
        ratio = Fraction(Decimal(repr(float(self.ratio))))
        up, down = ratio.numerator, ratio.denominator
        points = list(self._points)
        while points[-1] <= 2 * step:
            point = points[-1]
            for _ in range(self.stride):
                point = max(point + 1, point * up // down)
            points.append(point)
        # Replace the cache in one assignment, for thread safety.
        object.__setattr__(self, "_points", tuple(points))
        return self._points
