"""Predict from a claim's interval whether more seeds will decide it.

The prediction is the posterior predictive distribution of normal measurements under the prior
1 / variance. It allows for the uncertainty of the stored mean and spread, so it asks for more seeds
than a power calculation that takes both as true.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from dataclasses import dataclass

import numpy as np
from scipy import stats

from shoal.papers.reproduce.paper import TOO_FEW_SEEDS, Claim, ClaimResult, explain_interval, meets

CHANCE = 0.8
MOST_SEEDS = 512
_DRAWS = 1024


@dataclass(frozen=True, kw_only=True)
class Spread:
    """What the stored seeds say about a claim's quantity.

    Attributes:
        interval: Its 95% interval, from ``seeds`` seeds of each sample.
        samples: 1 for paired differences, or 2 for two independent samples of equal variance.
        is_ratio: The interval was computed on logarithms.
    """

    interval: tuple[float, float]
    seeds: int
    samples: int = 1
    is_ratio: bool = False

    @classmethod
    def from_result(cls, result: ClaimResult, unpaired_seeds: int) -> Spread:
        """Read a judged claim. A slope compares two samples of ``unpaired_seeds`` seeds."""
        low, high = result.value["interval"]
        if "slope" in result.value:
            return cls(interval=(low, high), seeds=unpaired_seeds, samples=2)
        is_ratio = "speedup" in result.value
        return cls(interval=(low, high), seeds=len(result.seeds), is_ratio=is_ratio)


def estimate_chance(claim: Claim, spread: Spread, added: int) -> float:
    """Return the chance that the stored and ``added`` new seeds together decide a claim."""
    low, high = np.log(spread.interval) if spread.is_ratio else spread.interval
    mean = (low + high) / 2
    total = spread.seeds + added
    freedom = spread.samples * (spread.seeds - 1)
    variance = spread.seeds * ((high - mean) / stats.t.ppf(0.975, freedom)) ** 2
    squares = variance * freedom

    # Fixed, evenly spread draws make the result repeatable, and smooth in `added`.
    draws = stats.qmc.Sobol(3, scramble=False).random(_DRAWS).T + 0.5 / _DRAWS
    true_variance = squares / stats.chi2.ppf(draws[0], freedom)
    surprise = stats.norm.ppf(draws[1])
    shift = surprise * np.sqrt(true_variance * (1 / spread.seeds + 1 / added))
    means = mean + shift * added / total

    # The sum of squares gains one term from the shift of the mean, and independent others.
    others = spread.samples * added - 1
    gained = surprise**2 + (stats.chi2.ppf(draws[2], others) if others else 0)
    freedom = spread.samples * (total - 1)
    errors = np.sqrt((squares + true_variance * gained) / freedom / total)
    halves = stats.t.ppf(0.975, freedom) * errors
    intervals = np.column_stack([means - halves, means + halves])
    if spread.is_ratio:
        intervals = np.exp(intervals)
    return sum(is_decided(claim, interval) for interval in intervals.tolist()) / _DRAWS


def is_decided(claim: Claim, interval: list[float]) -> bool:
    """Return whether an interval shows a claim, contradicts it or is negligible."""
    bound = claim.bounds["interval"]
    if meets(interval, bound):
        return True
    return explain_interval(interval, bound, claim.negligible) != TOO_FEW_SEEDS


def count_needed_seeds(claim: Claim, spread: Spread) -> int | None:
    """Return the fewest new seeds that decide a claim with ``CHANCE``, or None above ``MOST_SEEDS``."""
    if not all(map(math.isfinite, spread.interval)):
        return None
    counts = range(1, MOST_SEEDS + 1)
    index = bisect_left(counts, CHANCE, key=lambda added: estimate_chance(claim, spread, added))
    return counts[index] if index < len(counts) else None
