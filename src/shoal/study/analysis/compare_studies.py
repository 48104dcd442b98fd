"""Compare curves across studies.

S is comparable only for equal goals, trial counts, step budgets and grids. Otherwise only the shape
of the curves is compared, through the fitted B_crit.
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping
from dataclasses import dataclass, replace

from shoal.errors import UsageError
from shoal.study.analysis.compare import (
    RatioComparison,
    compare_fits,
    compare_steps,
    require_equal_budgets,
)
from shoal.study.analysis.results import GoalAnalysis, StudyAnalysis
from shoal.study.analysis.search_summary import SearchSummary
from shoal.study.trials.records import SearchKey


@dataclass(frozen=True, kw_only=True)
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
        return [names, *(f"  {_line(found)}" for found in self.comparisons), *skipped]


def compare_studies(studies: Mapping[str, StudyAnalysis]) -> list[CurveComparison]:
    """Compare each pair of studies at their first goals.

    Curves are paired by name. If no name is shared, all pairs of curves are compared.
    """
    found: list[CurveComparison] = []
    for one, two in itertools.combinations(studies, 2):
        refusals = _check_comparable(studies[one], studies[two])
        first = studies[one].main
        second = studies[two].main
        common = [(name, name) for name in first.curves if name in second.curves]
        for a, b in common or itertools.product(first.curves, second.curves):
            found.append(_compare_curves((one, a, first), (two, b, second), refusals))
    return found


def _check_comparable(one: StudyAnalysis, two: StudyAnalysis) -> list[str]:
    first, second = one.main.goal, two.main.goal
    found: list[str] = []
    if first != second:
        found.append(
            f"S: the goals differ ({first.metric} {first.value:g} and {second.metric} "
            f"{second.value:g}). Pass the same goal for both."
        )
    try:
        require_equal_budgets(one.settings, two.settings)
    except UsageError as error:
        found.append(f"S: {error}")
    return found


def _compare_curves(
    one: tuple[str, str, GoalAnalysis], two: tuple[str, str, GoalAnalysis], refusals: list[str]
) -> CurveComparison:
    reasons = list(refusals)
    rows: list[RatioComparison] = []
    if not refusals:
        void = [_renamed(key, study) for study, _, goal in (one, two) for key in goal.void]
        rows = compare_steps(_named(*one), _named(*two), void=void)
        if not rows:
            reasons.append("S: no batch size was searched in both; add a common one")
    if one[2].summaries[0].feasible != two[2].summaries[0].feasible:
        # More trials lower S by a factor that depends on the batch size, which changes the shape.
        reasons.append("B_crit: the shape of a curve also depends on the number of trials")
        return CurveComparison(one=one[:2], two=two[:2], comparisons=(), refusals=tuple(reasons))
    fits = [goal.fits.get(curve) for _, curve, goal in (one, two)]
    missing = [
        ": ".join(side[:2]) for side, fit in zip((one, two), fits, strict=True) if fit is None
    ]
    first, second = fits
    if first is None or second is None:
        reasons.append(f"B_crit: {' and '.join(missing)} cannot be fitted")
    else:
        # E_min and S_min depend on the goal and budget; B_crit remains comparable.
        alike = compare_fits(first, second)
        rows += alike if not refusals else [row for row in alike if row.what == "B_crit"]
        for side, fit in zip((one, two), (first, second), strict=True):
            if not fit.is_usable:
                reasons.append(f"B_crit: {': '.join(side[:2])}: {fit.refusal}")
    return CurveComparison(
        one=one[:2], two=two[:2], comparisons=tuple(rows), refusals=tuple(reasons)
    )


def _named(study: str, curve: str, goal: GoalAnalysis) -> list[SearchSummary]:
    return [replace(summary, key=_renamed(summary.key, study)) for summary in goal.of(curve)]


def _renamed(key: SearchKey, study: str) -> SearchKey:
    return replace(key, curve=f"{study}: {key.curve}")


def _line(found: RatioComparison) -> str:
    text = f"{found.what}: {found.verdict}"
    if found.ratio is not None:
        text += f", ratio {found.ratio:.2f}"
    if found.interval is not None:
        text += f" ({found.interval.low:.2f} to {found.interval.high:.2f} at 95 %)"
    if found.is_within_margin and str(found.verdict) == "different":
        text += "; within a factor of 1.25"
    if found.repeats_needed:
        text += f"; about {found.repeats_needed} repeats of each are needed"
    return f"{text}: {found.note}" if found.note else text
