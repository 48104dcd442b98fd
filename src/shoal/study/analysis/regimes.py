"""Locate perfect scaling, diminishing returns and maximal data parallelism.

With B0 the smallest measured batch size, a fit gives

    B_ps   = 1.2 B0 + 0.2 B_crit    samples to the goal are 20 % above those at B0
    B_pay  = 2 B_crit               the last doubling that saves a quarter of the steps
    B_max  = 10 B_crit              steps are within 10 % of their minimum

These interpretations assume infinite data. With n samples drawn without replacement, steps are
within 10 % of their minimum from 1 / (0.1/B_crit + 1/n). The *observed* limits apply the same
thresholds directly to the measured S; realistic noise scatters them over several octaves.

Source: Shallue et al. 2019 read the regimes off plots. The 20 % threshold is from Zhang et al.
2024. B_pay is specific to shoal.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from shoal.errors import UsageError
from shoal.study.analysis.fit import TradeoffFit
from shoal.study.analysis.intervals import ConfidenceInterval, RepeatedSteps

OVERHEAD = 1.2
NEAR_LEAST = 1.1
STILL_FALLING = -0.2


@dataclass(frozen=True, kw_only=True)
class RegimeLimit:
    """The batch size at which a regime ends.

    Attributes:
        value: For B_max, infinite if it exceeds the largest measured batch size.
        interval: Derived from the profile interval of B_crit, with the same cutoff.
        is_resolved_by_batches: The neighboring measured sizes differ by at most a factor of 2.
    """

    value: float
    interval: ConfidenceInterval
    is_resolved_by_batches: bool


@dataclass(frozen=True, kw_only=True)
class ScalingRegimes:
    """The scaling regimes of one curve. The observed ones skip batches where a search missed.

    Attributes:
        perfect_to: Fitted B_ps.
        worth_to: Fitted B_pay.
        nothing_beyond: Fitted B_max.
        observed_perfect_to: Observed B_ps; None without measurements.
        observed_least_from: Observed B_max; None if S is still falling.
    """

    curve: str
    smallest: int
    largest: int
    perfect_to: RegimeLimit | None
    worth_to: RegimeLimit | None
    nothing_beyond: RegimeLimit | None
    observed_perfect_to: int | None
    observed_least_from: int | None


def find_regimes(fit: TradeoffFit | None, cells: Sequence[RepeatedSteps]) -> ScalingRegimes:
    """Find the regimes of exactly one curve. The fitted limits require a usable fit."""
    if len({cell.curve for cell in cells}) != 1:
        raise UsageError("Expected the results of exactly one curve.")
    ordered = sorted(cells, key=lambda cell: cell.global_batch)
    known = {
        cell.global_batch: cell.centre
        for cell in ordered
        if cell.centre is not None and not cell.censored_at
    }
    batches = list(known)
    compared = known if len(known) > 1 else {}
    limits = _fitted(fit) if fit is not None and fit.is_usable else (None, None, None)
    return ScalingRegimes(
        curve=ordered[0].curve,
        smallest=batches[0] if batches else ordered[0].global_batch,
        largest=batches[-1] if batches else ordered[-1].global_batch,
        perfect_to=limits[0],
        worth_to=limits[1],
        nothing_beyond=limits[2],
        observed_perfect_to=observed_perfect_to(compared),
        observed_least_from=observed_least_from(compared),
    )


def _fitted(fit: TradeoffFit) -> tuple[RegimeLimit, RegimeLimit, RegimeLimit]:
    smallest, largest = fit.batches[0], fit.batches[-1]
    b_crit, interval = fit.b_crit.value, fit.b_crit.profile

    def border(offset: float, factor: float, *, must_be_measured: bool) -> RegimeLimit:
        def at(crit: float) -> float:
            place = offset + factor * crit
            return math.inf if must_be_measured and place > largest else place

        value = at(b_crit)
        return RegimeLimit(
            value=value,
            interval=ConfidenceInterval(at(interval.low), at(interval.high)),
            is_resolved_by_batches=_is_dense(fit.batches, value),
        )

    return (
        border(OVERHEAD * smallest, OVERHEAD - 1, must_be_measured=False),
        border(0.0, 2.0, must_be_measured=False),
        border(0.0, 10.0, must_be_measured=True),
    )


def _is_dense(batches: Sequence[int], place: float) -> bool:
    below = [b for b in batches if b <= place]
    above = [b for b in batches if b > place]
    return bool(below and above) and above[0] <= 2 * below[-1]


def observed_perfect_to(steps: Mapping[int, float]) -> int | None:
    """Return the largest B up to which B S(B) stays within 20 % of its running minimum.

    Example:
        >>> observed_perfect_to({1: 64, 2: 32, 4: 16, 8: 12, 16: 11})
        4
    """
    least, found = math.inf, None
    for batch in sorted(steps):
        samples = batch * steps[batch]
        least = min(least, samples)
        if samples > OVERHEAD * least:
            return found
        found = batch
    return found


def observed_least_from(steps: Mapping[int, float]) -> int | None:
    """Return the smallest B whose S is within 10 % of the minimum.

    Returns None if the log-log slope between the last two batch sizes is below -0.2.

    Example:
        >>> observed_least_from({1: 64, 2: 32, 4: 16, 8: 15.5})
        4
        >>> observed_least_from({1: 64, 2: 32, 4: 16}) is None
        True
    """
    batches = sorted(steps)
    if not batches:
        return None
    if len(batches) > 1:
        before, last = batches[-2:]
        if math.log(steps[last] / steps[before]) / math.log(last / before) < STILL_FALLING:
            return None
    least = min(steps.values())
    return next(batch for batch in batches if steps[batch] <= NEAR_LEAST * least)
