"""Test whether two curves are different or equivalent.

    different      the 95 % interval of the ratio excludes 1
    equivalent     the 90 % interval of the ratio lies inside [1/1.25, 1.25]
    not resolved   neither holds; the number of repeats needed is estimated

If both hold, the verdict is "different" and ``is_within_margin`` is set. Unequal search budgets are
refused, because the best of 100 trials beats the best of 50. Shapes are compared after dividing by
the fitted E_min, not by S at one batch size.

Source: The equivalence test of Schuirmann 1987, with the bioequivalence margin of 1.25.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum

import numpy as np
from scipy.stats import t as student

from shoal.errors import UsageError
from shoal.study.analysis.fit import FitEstimate, TradeoffFit
from shoal.study.analysis.intervals import (
    ConfidenceInterval,
    PooledSpread,
    pooled_spread,
    rounding_sd,
)
from shoal.study.analysis.search_summary import AnalysisSettings, SearchSummary, cells
from shoal.study.trials.records import SearchKey

MARGIN = 1.25
MOST_REPEATS = 1000


class RatioVerdict(StrEnum):
    """The result of testing a ratio against 1."""

    DIFFERENT = "different"
    EQUIVALENT = "equivalent"
    NOT_RESOLVED = "not resolved"


@dataclass(frozen=True, kw_only=True)
class RatioComparison:
    """The ratio of two quantities, first over second. Unknown values are None.

    Attributes:
        what: A label such as "S at 64".
        interval: 95 % confidence interval.
        narrow: 90 % confidence interval.
        repeats_needed: Repeats per side that would resolve the verdict, at the measured ratio and
            spread.
        note: Why no test was possible, if so.
    """

    what: str
    ratio: float | None = None
    interval: ConfidenceInterval | None = None
    narrow: ConfidenceInterval | None = None
    verdict: RatioVerdict = RatioVerdict.NOT_RESOLVED
    is_within_margin: bool = False
    repeats_needed: int | None = None
    note: str = ""


def require_equal_budgets(first: AnalysisSettings, second: AnalysisSettings) -> None:
    """Raise ``UsageError`` if the trial counts, step budgets or grids differ."""
    a, b = first.budget, second.budget
    if a.feasible != b.feasible:
        raise UsageError(
            f"Cannot compare searches of {a.feasible} and {b.feasible} trials, because more "
            "trials lower S. Analyze both with the smaller number."
        )
    if a.steps != b.steps:
        raise UsageError(
            f"Cannot compare studies with max_steps of {a.steps} and {b.steps}. Use equal "
            "max_steps."
        )
    if first.grid != second.grid:
        raise UsageError(
            "Cannot compare studies with different evaluation grids. Use the same grid."
        )


def compare_steps(
    first: Iterable[SearchSummary],
    second: Iterable[SearchSummary],
    *,
    void: Iterable[SearchKey] = (),
) -> list[RatioComparison]:
    """Compare S of two curves at every batch size they share.

    The variance of log S is pooled over both curves, so two repeats suffice. Void and short
    searches are excluded.

    Raises:
        UsageError: The goals or the numbers of feasible trials differ.
    """
    one, two = list(first), list(second)
    if len({s.goal for s in (*one, *two)}) > 1:
        raise UsageError("Cannot compare summaries of several goals. Select one goal.")
    counts = {s.feasible for s in (*one, *two)}
    if len(counts) > 1:
        raise UsageError(
            f"Cannot compare searches of {sorted(counts)} trials, because more trials lower S. "
            "Analyze all with the smallest number."
        )
    places = [[*cells(one)], [*cells(two)]]
    voided = set(void)
    one, two = ([s for s in rows if s.key not in voided and not s.is_short] for rows in (one, two))
    groups_one, groups_two = _logs(one), _logs(two)
    censored = {(s.key.curve, s.key.global_batch) for s in (*one, *two) if s.steps is None}
    spread = pooled_spread([*groups_one.values(), *groups_two.values()])
    if spread is not None:
        spread = PooledSpread(max(spread.sd, rounding_sd([*one, *two])), spread.freedom)
    found: list[RatioComparison] = []
    for a, b in ((a, b) for a, b in itertools.product(*places) if a[1] == b[1]):
        what = f"S at {a[1]}"
        if gone := [place[0] for place in (a, b) if place not in groups_one | groups_two]:
            note = f"every search of {' and '.join(gone)} is void or short"
            found.append(RatioComparison(what=what, note=note))
        elif missed := sorted(name for name, _ in censored & {a, b}):
            note = f"{' and '.join(missed)} did not reach the goal in every search"
            found.append(RatioComparison(what=what, note=note))
        else:
            found.append(_compare_logs(what, groups_one[a], groups_two[b], spread))
    return found


def _logs(rows: Sequence[SearchSummary]) -> dict[tuple[str, int], list[float]]:
    return {
        place: [math.log(max(s.steps, 1)) for s in group if s.steps is not None]
        for place, group in cells(rows).items()
    }


def _compare_logs(
    what: str, one: Sequence[float], two: Sequence[float], spread: PooledSpread | None
) -> RatioComparison:
    difference = float(np.mean(one) - np.mean(two))
    if spread is None:
        note = "no batch was searched twice"
        return RatioComparison(what=what, ratio=math.exp(difference), note=note)
    error = spread.sd * math.sqrt(1 / len(one) + 1 / len(two))
    return compare_log_difference(what, difference, error, spread.freedom, sd=spread.sd)


def compare_estimates(
    what: str,
    first: FitEstimate,
    second: FitEstimate,
    freedom: int,
    *,
    repeats: float | None = None,
) -> RatioComparison:
    """Compare two fitted quantities using the log widths of their profile intervals.

    Args:
        freedom: Degrees of freedom: the number of searches in the smaller fit, minus 2.
        repeats: Searches per batch size, used to estimate the repeats needed.
    """
    difference = math.log(first.value / second.value)
    errors = [_log_error(first, freedom), _log_error(second, freedom)]
    if not all(map(math.isfinite, errors)):
        return RatioComparison(what=what, note="an interval is open", ratio=math.exp(difference))
    error = math.hypot(*errors)
    # The standard error scales with 1 / sqrt(repeats); derive the per-search sd from it.
    sd = None if repeats is None else error * math.sqrt(repeats / 2)
    return compare_log_difference(what, difference, error, freedom, sd=sd)


def compare_fits(first: TradeoffFit, second: TradeoffFit) -> list[RatioComparison]:
    """Compare E_min and, if both fits are usable, S_min and B_crit."""
    freedom = max(min(first.searches, second.searches) - 2, 1)
    repeats = min(fit.searches / len(fit.batches) for fit in (first, second))
    quantities = {"E_min": (first.e_min, second.e_min)}
    if first.is_usable and second.is_usable:
        quantities["S_min"] = (first.s_min, second.s_min)
        quantities["B_crit"] = (first.b_crit, second.b_crit)
    return [
        compare_estimates(what, one, two, freedom, repeats=repeats)
        for what, (one, two) in quantities.items()
    ]


def _log_error(estimate: FitEstimate, freedom: int) -> float:
    low, high = estimate.profile
    if low <= 0 or math.isinf(high):
        return math.inf
    return math.log(high / low) / 2 / float(student.ppf(0.975, freedom))


def compare_log_difference(
    what: str, difference: float, error: float, freedom: int, *, sd: float | None = None
) -> RatioComparison:
    """Test a difference of logs, given its standard error and degrees of freedom.

    ``sd`` is the per-search standard deviation, used to estimate the repeats needed.
    """
    wide = float(student.ppf(0.975, freedom)) * error
    narrow = float(student.ppf(0.95, freedom)) * error
    inside = abs(difference) + narrow < math.log(MARGIN)
    if abs(difference) > wide:
        verdict = RatioVerdict.DIFFERENT
    else:
        verdict = RatioVerdict.EQUIVALENT if inside else RatioVerdict.NOT_RESOLVED
    needed = None
    if verdict is RatioVerdict.NOT_RESOLVED and sd is not None:
        needed = repeats_needed(difference, sd)
    return RatioComparison(
        what=what,
        ratio=math.exp(difference),
        interval=ConfidenceInterval(math.exp(difference - wide), math.exp(difference + wide)),
        narrow=ConfidenceInterval(math.exp(difference - narrow), math.exp(difference + narrow)),
        verdict=verdict,
        is_within_margin=inside,
        repeats_needed=needed,
    )


def repeats_needed(difference: float, sd: float) -> int | None:
    """Return the fewest repeats per side that resolve a log difference, or None above 1000.

    Example:
        >>> repeats_needed(0.0, 0.2) < repeats_needed(0.15, 0.2)
        True
    """
    repeats = np.arange(2, MOST_REPEATS + 1)
    error = sd * np.sqrt(2 / repeats)
    freedom = 2 * repeats - 2
    differs = abs(difference) > student.ppf(0.975, freedom) * error
    equals = abs(difference) + student.ppf(0.95, freedom) * error < math.log(MARGIN)
    settled = np.flatnonzero(differs | equals)
    return int(repeats[settled[0]]) if len(settled) else None
