"""Test whether two curves are different or equivalent.

    different      the 95 % interval of the ratio excludes 1
    equivalent     the 90 % interval of the ratio lies inside [1/1.25, 1.25]
    not resolved   neither holds; the number of repeats needed is estimated

If both hold, the verdict is "different" and ``is_within_margin`` is set. Unequal search budgets are
refused, because the best of 100 trials beats the best of 50. Shapes are compared after dividing by
the fitted E_min, not by S at one batch size.

Across studies, S is comparable only for equal goals, trial counts, step budgets and grids. Otherwise
only the shape of the curves is compared, through the fitted B_crit.

Source: The equivalence test of Schuirmann 1987, with the bioequivalence margin of 1.25.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from enum import StrEnum

import numpy as np
from scipy.stats import t as student

from shoal.errors import UsageError
from shoal.study.analysis.fit import FitEstimate, TradeoffFit
from shoal.study.analysis.intervals import (
    ConfidenceInterval,
    list_log_steps,
    pooled_spread,
    rounding_sd,
)
from shoal.study.analysis.results import GoalAnalysis, StudyAnalysis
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

    def describe(self) -> str:
        text = f"{self.what}: {self.verdict}"
        if self.ratio is not None:
            text += f", ratio {self.ratio:.2f}"
        if self.interval is not None:
            text += f" ({self.interval.low:.2f} to {self.interval.high:.2f} at 95 %)"
        if self.is_within_margin and self.verdict is RatioVerdict.DIFFERENT:
            text += "; within a factor of 1.25"
        if self.repeats_needed:
            text += f"; about {self.repeats_needed} repeats of each are needed"
        return f"{text}: {self.note}" if self.note else text


def explain_unequal_budgets(first: AnalysisSettings, second: AnalysisSettings) -> str:
    """Say how the trial counts, step budgets or grids differ, or return an empty string."""
    a, b = first.budget, second.budget
    if a.feasible != b.feasible:
        return (
            f"Cannot compare searches of {a.feasible} and {b.feasible} trials, because more "
            "trials lower S. Analyze both with the smaller number."
        )
    if a.steps != b.steps:
        return f"Cannot compare studies with max_steps of {a.steps} and {b.steps}. Use equal max_steps."
    if first.grid != second.grid:
        return "Cannot compare studies with different evaluation grids. Use the same grid."
    return ""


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
    groups_one, groups_two = list_log_steps(one), list_log_steps(two)
    censored = {(s.key.curve, s.key.global_batch) for s in (*one, *two) if s.steps is None}
    spread = pooled_spread([*groups_one.values(), *groups_two.values()])
    if spread is not None:
        spread = spread._replace(sd=max(spread.sd, rounding_sd([*one, *two])))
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
            difference = float(np.mean(groups_one[a]) - np.mean(groups_two[b]))
            if spread is None:
                note = "no batch was searched twice"
                found.append(RatioComparison(what=what, ratio=math.exp(difference), note=note))
                continue
            error = spread.sd * math.sqrt(1 / len(groups_one[a]) + 1 / len(groups_two[b]))
            found.append(
                compare_log_difference(what, difference, error, spread.freedom, sd=spread.sd)
            )
    return found


def compare_fits(first: TradeoffFit, second: TradeoffFit) -> list[RatioComparison]:
    """Compare E_min and, if both fits are usable, S_min and B_crit.

    The standard errors come from the log widths of the profile intervals.
    """
    freedom = max(min(first.searches, second.searches) - 2, 1)
    repeats = min(fit.searches / len(fit.batches) for fit in (first, second))
    quantities = {"E_min": (first.e_min, second.e_min)}
    if first.is_usable and second.is_usable:
        quantities["S_min"] = (first.s_min, second.s_min)
        quantities["B_crit"] = (first.b_crit, second.b_crit)
    found: list[RatioComparison] = []
    for what, (one, two) in quantities.items():
        difference = math.log(one.value / two.value)
        error = math.hypot(_log_error(one, freedom), _log_error(two, freedom))
        if math.isfinite(error):
            # The standard error scales with 1 / sqrt(repeats); derive the per-search sd from it.
            sd = error * math.sqrt(repeats / 2)
            found.append(compare_log_difference(what, difference, error, freedom, sd=sd))
        else:
            ratio = math.exp(difference)
            found.append(RatioComparison(what=what, note="an interval is open", ratio=ratio))
    return found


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


def compare_curves(goal: GoalAnalysis) -> dict[tuple[str, str], list[RatioComparison]]:
    """Compare each pair of curves within a study."""
    found: dict[tuple[str, str], list[RatioComparison]] = {}
    for one, two in itertools.combinations(goal.curves, 2):
        found[one, two] = compare_steps(goal.of(one), goal.of(two), void=goal.void)
        if (first := goal.fits[one]) and (second := goal.fits[two]):
            found[one, two] += compare_fits(first, second)
    return found


@dataclass(frozen=True)
class CurveComparison:
    """A comparison of two (study, curve) pairs. ``refusals`` explains what was skipped."""

    one: tuple[str, str]
    two: tuple[str, str]
    comparisons: tuple[RatioComparison, ...]
    refusals: tuple[str, ...]

    def lines(self) -> list[str]:
        """Format as lines of text."""
        names = " against ".join(": ".join(side) for side in (self.one, self.two))
        skipped = [f"  not compared: {reason}" for reason in self.refusals]
        return [names, *(f"  {found.describe()}" for found in self.comparisons), *skipped]


def compare_studies(studies: Mapping[str, StudyAnalysis]) -> list[CurveComparison]:
    """Compare each pair of studies at their first goals.

    Curves are paired by name. If no name is shared, all pairs of curves are compared.
    """
    found: list[CurveComparison] = []
    for one, two in itertools.combinations(studies, 2):
        first, second = studies[one].main.curves, studies[two].main.curves
        common = [(name, name) for name in first if name in second]
        for a, b in common or itertools.product(first, second):
            rows, refusals = _compare_across({(one, a): studies[one], (two, b): studies[two]})
            found.append(CurveComparison((one, a), (two, b), tuple(rows), tuple(refusals)))
    return found


def _compare_across(
    sides: Mapping[tuple[str, str], StudyAnalysis],
) -> tuple[list[RatioComparison], list[str]]:
    """Compare two curves, keyed by (study, curve). Also return why anything was skipped."""
    one, two = sides.values()
    first, second = one.main.goal, two.main.goal
    refusals: list[str] = []
    if first != second:
        refusals.append(
            f"S: the goals differ ({first.metric} {first.value:g} and {second.metric} "
            f"{second.value:g}). Pass the same goal for both."
        )
    if reason := explain_unequal_budgets(one.settings, two.settings):
        refusals.append(f"S: {reason}")
    if one.settings.budget.feasible != two.settings.budget.feasible:
        # More trials lower S by a factor that depends on the batch size, which changes the shape.
        return [], [*refusals, "B_crit: the shape of a curve also depends on the number of trials"]
    is_comparable = not refusals
    searches: list[list[SearchSummary]] = []
    void: list[SearchKey] = []
    fits: dict[str, TradeoffFit | None] = {}
    for (name, curve), study in sides.items():
        label = f"{name}: {curve}"  # Both curves may have the same name.
        searches.append([replace(s, key=replace(s.key, curve=label)) for s in study.main.of(curve)])
        void += [replace(key, curve=label) for key in study.main.void if key.curve == curve]
        fits[label] = study.main.fits[curve]
    rows = compare_steps(*searches, void=void) if is_comparable else []
    if is_comparable and not rows:
        refusals.append("S: no batch size was searched in both; add a common one")
    fitted = {label: fit for label, fit in fits.items() if fit is not None}
    if missing := [label for label in fits if label not in fitted]:
        return rows, [*refusals, f"B_crit: {' and '.join(missing)} cannot be fitted"]
    # E_min and S_min depend on the goal and budget; B_crit remains comparable.
    rows += [row for row in compare_fits(*fitted.values()) if is_comparable or row.what == "B_crit"]
    refusals += [f"B_crit: {label}: {fit.refusal}" for label, fit in fitted.items() if fit.refusal]
    return rows, refusals
