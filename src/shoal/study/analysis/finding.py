"""Summarize a curve in two sentences: its scaling regimes and their uncertainty."""

from __future__ import annotations

import math
from collections.abc import Sequence

from shoal.study.analysis.fit import TradeoffFit
from shoal.study.analysis.intervals import RepeatedSteps
from shoal.study.analysis.regimes import RegimeLimit, ScalingRegimes

WIDE = 4.0
"""An interval that extends beyond this factor each way gives only an order of magnitude."""


def describe_regimes(
    found: ScalingRegimes, fit: TradeoffFit | None, cells: Sequence[RepeatedSteps]
) -> tuple[str, str]:
    """Return one sentence with the result for a curve and one with its uncertainty."""
    if not any(cell.steps for cell in cells):
        return _nothing_reached(cells)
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
        else f"still falling at the largest batch, {number(found.largest)}"
    )
    worth = found.worth_to.value
    till = f"diminishing returns to {format_batch_size(worth)}" + (
        "" if worth <= found.largest else f" by the fit (measured to {number(found.largest)})"
    )
    lead = (
        f"Perfect scaling to batch {format_batch_size(found.perfect_to.value)}, {till}, "
        f"{beyond}; measured with "
        f"{_searches(cells)}."
    )
    return lead, _describe_uncertainty(found, fit, cells)


def _nothing_reached(cells: Sequence[RepeatedSteps]) -> tuple[str, str]:
    ends = [end for cell in cells for end in cell.censored_at]
    far = f" within {number(max(ends))} steps" if ends else ""
    return (
        f"No search reached the goal{far}.",
        "Choose an easier goal, more steps or another search space.",
    )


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
            f"; larger batches help up to at least {number(low)}" if low > fit.batches[-1] else ""
        )
        lead = f"Steps still fall at the largest measured batch, {number(fit.batches[-1])}{least}"
    else:
        # The observed limit is relative to the smallest batch size, which is already past it.
        high, perfect_to = fit.b_crit.profile.high, None
        most = f"; B_crit is below {number(high)}" if math.isfinite(high) else ""
        lead = (
            "Perfect scaling ends below the smallest measured batch, "
            f"{number(fit.batches[0])}{most}"
        )
    observed = []
    if perfect_to is not None:
        observed.append(f"perfect scaling to batch {number(perfect_to)}")
    if found.observed_least_from is not None:
        observed.append(f"steps near their minimum from {number(found.observed_least_from)}")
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
        return f"beyond {number(largest or low)}"
    if math.isinf(high):
        end = f"beyond {number(largest)}" if largest is not None else "infinity"
        return f"{number(low)} to {end}"
    return f"{number(low)} to {number(high)}"


def _searches(cells: Sequence[RepeatedSteps]) -> str:
    counts = sorted({len(c.steps) + len(c.censored_at) for c in cells if c.steps or c.censored_at})
    many = f"{counts[0]}" if len(counts) == 1 else f"{counts[0]} to {counts[-1]}"
    return f"{many} {'search' if counts[-1] == 1 else 'searches'} per point"


def number(value: float) -> str:
    """Format a fitted float with two significant digits, and an integer exactly.

    Example:
        >>> number(31.2), number(1487.0), number(4.2), number(1024)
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
    return number(max(1, round(value)) if value < 10 else value)
