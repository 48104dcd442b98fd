"""Locate perfect scaling, diminishing returns and maximal data parallelism, and describe them.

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
from itertools import pairwise

from shoal.errors import UsageError
from shoal.study.analysis.fit import TradeoffFit
from shoal.study.analysis.intervals import ConfidenceInterval, RepeatedSteps

OVERHEAD = 1.2
NEAR_LEAST = 1.1
STILL_FALLING = -0.2
WIDE = 4.0
"""An interval that extends beyond this factor each way gives only an order of magnitude."""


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
    return ScalingRegimes(
        smallest=batches[0] if batches else ordered[0].global_batch,
        largest=batches[-1] if batches else ordered[-1].global_batch,
        perfect_to=_fit_limit(fit, OVERHEAD - 1, OVERHEAD),
        worth_to=_fit_limit(fit, 2.0),
        nothing_beyond=_fit_limit(fit, 10.0, must_be_measured=True),
        observed_perfect_to=observed_perfect_to(compared),
        observed_least_from=observed_least_from(compared),
    )


def _fit_limit(
    fit: TradeoffFit | None, factor: float, offset: float = 0.0, *, must_be_measured: bool = False
) -> RegimeLimit | None:
    """Return the limit ``offset`` B0 + ``factor`` B_crit, if the fit is usable."""
    if fit is None or not fit.is_usable:
        return None
    places = [offset * fit.batches[0] + factor * b for b in (fit.b_crit.value, *fit.b_crit.profile)]
    value, low, high = (math.inf if must_be_measured and b > fit.batches[-1] else b for b in places)
    is_dense = any(a <= value < b <= 2 * a for a, b in pairwise(fit.batches))
    interval = ConfidenceInterval(low, high)
    return RegimeLimit(value=value, interval=interval, is_resolved_by_batches=is_dense)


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


def describe_regimes(
    found: ScalingRegimes, fit: TradeoffFit | None, cells: Sequence[RepeatedSteps]
) -> tuple[str, str]:
    """Return one sentence with the result for a curve and one with its uncertainty."""
    if not any(cell.steps for cell in cells):
        ends = [end for cell in cells for end in cell.censored_at]
        far = f" within {max(ends):,} steps" if ends else ""
        remedy = "Choose an easier goal, more steps or another search space."
        return f"No search reached the goal{far}.", remedy
    if any(0 in cell.steps for cell in cells):
        return (
            "The goal was met at step 0, before any training.",
            "Choose a harder goal to compare batch sizes.",
        )
    if found.perfect_to is None or found.worth_to is None or found.nothing_beyond is None:
        return _unresolved(found, fit, cells)
    beyond = (
        f"no gain beyond {format_batch_size(found.nothing_beyond.value)}"
        if math.isfinite(found.nothing_beyond.value)
        else f"still falling at the largest batch, {found.largest:,}"
    )
    worth = found.worth_to.value
    till = f"diminishing returns to {format_batch_size(worth)}" + (
        "" if worth <= found.largest else f" by the fit (measured to {found.largest:,})"
    )
    lead = (
        f"Perfect scaling to batch {format_batch_size(found.perfect_to.value)}, {till}, "
        f"{beyond}; measured with "
        f"{_searches(cells)}."
    )
    return lead, _describe_uncertainty(found, fit, cells)


def _unresolved(
    found: ScalingRegimes, fit: TradeoffFit | None, cells: Sequence[RepeatedSteps]
) -> tuple[str, str]:
    known = [cell for cell in cells if cell.centre is not None]
    perfect_to = found.observed_perfect_to
    if fit is None:
        many = len({cell.global_batch for cell in known})
        sizes = "one batch size" if many == 1 else f"{many} batch sizes"
        lead = f"Not resolved: the goal was reached at {sizes}, too few for a fit"
    elif fit.batches[-1] <= fit.b_crit.value:
        low = fit.b_crit.profile.low
        least = (
            f"; larger batches help up to at least {format_rounded(low)}"
            if low > fit.batches[-1]
            else ""
        )
        lead = f"Steps still fall at the largest measured batch, {fit.batches[-1]:,}{least}"
    else:
        # The observed limit is relative to the smallest batch size, which is already past it.
        high, perfect_to = fit.b_crit.profile.high, None
        most = f"; B_crit is below {format_rounded(high)}" if math.isfinite(high) else ""
        lead = f"Perfect scaling ends below the smallest measured batch, {fit.batches[0]:,}{most}"
    observed = []
    if perfect_to is not None:
        observed.append(f"perfect scaling to batch {perfect_to:,}")
    if found.observed_least_from is not None:
        observed.append(f"steps near their minimum from {found.observed_least_from:,}")
    if observed:
        observed[0] = f"observed, not fitted: {observed[0]}"
    why = fit.refusal if fit is not None else "three batches that reached the goal are needed"
    rest = "; ".join([why[0].upper() + why[1:], *observed])
    return f"{lead}; measured with {_searches(cells)}.", f"{rest}."


def _describe_uncertainty(
    found: ScalingRegimes, fit: TradeoffFit | None, cells: Sequence[RepeatedSteps]
) -> str:
    assert found.perfect_to is not None and found.worth_to is not None
    parts = [
        f"95 % intervals: {_interval(found.perfect_to, found.largest)} for perfect scaling, "
        f"{_interval(found.worth_to, None)} for diminishing returns"
    ]
    if found.nothing_beyond is not None and math.isfinite(found.nothing_beyond.value):
        parts[0] += f", {_interval(found.nothing_beyond, found.largest)} for no further gain"
    if fit is not None:
        low, high = fit.b_crit.profile
        if high / max(low, 1e-9) > WIDE**2:
            parts.append("take them as orders of magnitude only")
        if fit.lack_of_fit is not None and fit.lack_of_fit.is_evident:
            parts.append(f"the model fits the means poorly (p = {fit.lack_of_fit.p_value:.1g})")
        if fit.left_out:
            some = len(fit.left_out)
            parts.append(f"{some} {'search' if some == 1 else 'searches'} left out")
    perfect_to = found.perfect_to
    if found.smallest < perfect_to.value < found.largest and not perfect_to.is_resolved_by_batches:
        parts.append("measured batches are more than a factor 2 apart there")
    if max(len(c.steps) + len(c.censored_at) for c in cells) < 2:
        parts.append("one search per point gives no estimate of the variance")
    return "; ".join(parts) + "."


def _interval(border: RegimeLimit, largest: int | None) -> str:
    low, high = border.interval
    if math.isinf(low):
        return f"beyond {format_rounded(largest or low)}"
    if math.isinf(high):
        end = f"beyond {largest:,}" if largest is not None else "infinity"
        return f"{format_rounded(low)} to {end}"
    return f"{format_rounded(low)} to {format_rounded(high)}"


def _searches(cells: Sequence[RepeatedSteps]) -> str:
    counts = sorted({len(c.steps) + len(c.censored_at) for c in cells if c.steps or c.censored_at})
    many = f"{counts[0]}" if len(counts) == 1 else f"{counts[0]} to {counts[-1]}"
    return f"{many} {'search' if counts[-1] == 1 else 'searches'} per point"


def format_rounded(value: float) -> str:
    """Format a fitted float with two significant digits, and an integer exactly.

    Example:
        >>> format_rounded(31.2), format_rounded(1487.0), format_rounded(4.2), format_rounded(1024)
        ('31', '1,500', '4.2', '1,024')
    """
    if isinstance(value, int):
        return f"{value:,}"
    if math.isinf(value):
        return "infinity"
    if value < 10:
        return f"{value:.2g}"
    digits = math.floor(math.log10(value)) - 1
    rounded = round(value / 10**digits) * 10**digits
    return f"{rounded:,.0f}"


def format_batch_size(value: float) -> str:
    """Format a fitted batch size as an integer of at least 1.

    Example:
        >>> tuple(map(format_batch_size, (31.2, 7.6, 0.3)))
        ('31', '8', '1')
    """
    return format_rounded(max(1, round(value)) if value < 10 else value)
