"""Summarize a measurement over seeds."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import cache
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

Array = NDArray[np.float64]


class Estimate(NamedTuple):
    """A mean and its standard error."""

    mean: float
    error: float


def standard_deviation(values: Sequence[float] | Array) -> float:
    """Return the sample standard deviation, or 0 for a single value."""
    return float(np.std(values, ddof=1)) if len(values) > 1 else 0.0


def estimate(values: Sequence[float] | Array) -> Estimate:
    """Estimate the mean of independent values, such as the paired differences of several seeds.

    Example:
        >>> estimate([1.0, 3.0])
        Estimate(mean=2.0, error=1.0)
    """
    error = standard_deviation(values) / np.sqrt(len(values))
    return Estimate(float(np.mean(values)), float(error))


def estimate_interval(*samples: Sequence[float] | Array) -> list[float]:
    """Return the 95% interval for the sum of independent samples' means, by Welch's t distribution.

    A sample of one value, or a missing value, gives NaN.

    Example:
        >>> [round(end, 2) for end in estimate_interval([1.0, 2.0, 3.0])]
        [-0.48, 4.48]
    """
    from scipy.stats import t as student

    means, errors = np.array([estimate(values) for values in samples]).T
    counts = np.array([len(values) for values in samples])
    if counts.min() < 2:
        return [np.nan, np.nan]
    variance = np.sum(errors**2)
    freedom = variance**2 / np.sum(errors**4 / (counts - 1)) if variance else 1
    half = student.ppf(0.975, freedom) * np.sqrt(variance)
    return [float(means.sum() - half), float(means.sum() + half)]


def estimate_censored_shift(before: Array, after: Array) -> list[float]:
    """Return a 95% interval for the shift between independent samples with censored values.

    NaN marks a value that is only known to exceed the others of its sample, which needs at least
    one. The interval inverts the exact Mann-Whitney test. Each end takes the censored values that
    move it out furthest, so it may be infinite.
    """
    sizes = len(before), len(after)
    counts = [_count_orders(*sizes, inversions) for inversions in range(math.prod(sizes) + 1)]
    rejected = int(np.sum(np.cumsum(counts) <= 0.025 * sum(counts)))
    if not rejected:
        return [-math.inf, math.inf]

    def find_lower_end(start: Array, end: Array) -> float:
        # Without the annotations, pyright searches NumPy's overloads for many minutes.
        highest: Array = np.where(np.isnan(start), np.inf, start)
        lowest: Array = np.where(np.isnan(end), np.nanmax(end), end)
        shifts: Array = lowest[:, None] - highest
        return float(np.sort(shifts, axis=None)[rejected - 1])

    return [find_lower_end(before, after), -find_lower_end(after, before)]


@cache
def _count_orders(first: int, second: int, inversions: int) -> int:
    """Count the orders of two samples of these sizes whose Mann-Whitney U is ``inversions``."""
    if inversions < 0 or not first or not second:
        return int(inversions == 0)
    ending_in_first = _count_orders(first - 1, second, inversions - second)
    return ending_in_first + _count_orders(first, second - 1, inversions)


def format_mean_error(values: Sequence[float] | Array, digits: int = 2) -> str | None:
    """Format values as "mean (standard error)", or return None if none is a number.

    One value has no standard error.

    Example:
        >>> format_mean_error([1.0, 2.0, 3.0])
        '2.00 (0.58)'
    """
    if np.isnan(values).all():
        return None
    mean, error = estimate(values)
    return f"{mean:.{digits}f}" + (f" ({error:.{digits}f})" if len(values) > 1 else "")
