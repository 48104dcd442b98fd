"""Judge the claims about steps to the goal: P3-P8, P10, C1-C4, C6, C8 and the smoke tests."""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from shoal.reproduce.batch_size import criteria
from shoal.reproduce.batch_size.studies import GOALS, HEAVY, NESTEROV, SGD, at_boundary, mean_steps
from shoal.reproduce.result import ClaimResult, ClaimSpec, ClaimVerdict
from shoal.study.analysis.fit import TradeoffFit
from shoal.study.analysis.results import StudyAnalysis

SMALL = (1, 2, 4)


def judge_digits(
    analysis: StudyAnalysis, seeds: Sequence[int], recentred: Sequence[tuple[str, int]]
) -> tuple[ClaimResult, ...]:
    """Judge P3-P8 and P10. ``recentred`` lists the (curve, batch) points whose range was moved."""
    return (
        judge_slopes(criteria.P3, mean_steps(analysis, SGD), (1, 16), None, seeds),
        _judge_small(analysis, seeds),
        judge_min_steps(criteria.P5, analysis, seeds, criteria.LEAST_BATCH_AT_LEAST),
        _judge_fits(analysis, seeds),
        _judge_rates(analysis, seeds),
        _judge_goals(analysis, seeds),
        _judge_edges(analysis, seeds, recentred),
    )


def slope(steps: Mapping[int, float], first: int, last: int) -> float:
    """Return the slope of log S over log B between two batches, or NaN if either has no S."""
    if first not in steps or last not in steps or first == last:
        return math.nan
    return math.log(steps[last] / steps[first]) / math.log(last / first)


def judge_slopes(
    statement: ClaimSpec,
    steps: Mapping[int, float],
    small: tuple[int, int],
    largest: int | None,
    seeds: Sequence[int],
) -> ClaimResult:
    """Check for a steep slope at small batches and a flat one from 64 to ``largest`` (default: last)."""
    end = max(steps, default=64) if largest is None else largest
    steep, flat = slope(steps, *small), slope(steps, 64, end)
    return statement.judge(
        holds=steep < criteria.SMALL_SLOPE_BELOW and flat > criteria.LARGE_SLOPE_ABOVE,
        value={f"slope {small[0]} to {small[1]}": steep, f"slope 64 to {end}": flat},
        seeds=seeds,
    )


def _judge_small(analysis: StudyAnalysis, seeds: Sequence[int]) -> ClaimResult:
    ratios = small_ratios(analysis, HEAVY)
    return criteria.P4.judge(
        holds=agree(ratios), value={f"B={b}": r for b, r in ratios.items()}, seeds=seeds
    )


def small_ratios(analysis: StudyAnalysis, curve: str) -> dict[int, float]:
    """Return S(curve) / S(SGD) at the smallest batches, with NaN for missing values."""
    sgd, other = mean_steps(analysis, SGD), mean_steps(analysis, curve)
    return {b: other.get(b, math.nan) / sgd.get(b, math.nan) for b in SMALL}


def agree(ratios: Mapping[int, float]) -> bool:
    """Return whether all ratios are within the tolerance of 1. NaN fails."""
    within = criteria.SMALL_BATCHES_WITHIN
    return all(1 / within <= ratio <= within for ratio in ratios.values())


def judge_min_steps(
    statement: ClaimSpec, analysis: StudyAnalysis, seeds: Sequence[int], farther: float | None
) -> ClaimResult:
    """Check that heavy ball's minimum S is below SGD's, at a batch ``farther`` times as large."""
    sgd, heavy = mean_steps(analysis, SGD), mean_steps(analysis, HEAVY)
    if not sgd or not heavy:
        return statement.judge(holds=False, value=None, seeds=seeds)
    at_sgd, at_heavy = min(sgd, key=lambda b: sgd[b]), min(heavy, key=lambda b: heavy[b])
    ratio, apart = heavy[at_heavy] / sgd[at_sgd], at_heavy / at_sgd
    return statement.judge(
        holds=ratio <= criteria.LEAST_RATIO_AT_MOST and (farther is None or apart >= farther),
        value={
            "ratio": ratio,
            "SGD least": sgd[at_sgd],
            "at B": at_sgd,
            "heavy ball least": heavy[at_heavy],
            "at its B": at_heavy,
        },
        seeds=seeds,
    )


def usable_fit(analysis: StudyAnalysis, curve: str, goal: int = 0) -> TradeoffFit | None:
    """Return a curve's fit if its B_crit is usable."""
    fit = analysis.goals[goal].fits.get(curve)
    return fit if fit is not None and fit.is_usable else None


def _judge_fits(analysis: StudyAnalysis, seeds: Sequence[int]) -> ClaimResult:
    sgd, heavy = usable_fit(analysis, SGD), usable_fit(analysis, HEAVY)
    if sgd is None or heavy is None:
        return criteria.P6.judge(
            holds=False, value="a fit is not usable: B_crit is not inside the batches", seeds=seeds
        )
    samples = heavy.e_min.value / sgd.e_min.value
    critical = heavy.b_crit.value / sgd.b_crit.value
    within = criteria.SAMPLES_WITHIN
    return criteria.P6.judge(
        holds=1 / within <= samples <= within and critical >= criteria.CRITICAL_RATIO_AT_LEAST,
        value={"E_min ratio": samples, "B_crit ratio": critical},
        seeds=seeds,
    )


def _judge_rates(analysis: StudyAnalysis, seeds: Sequence[int]) -> ClaimResult:
    steps = mean_steps(analysis, SGD)
    rates = {o.global_batch: o.effective_lr for o in analysis.main.optima if o.curve == SGD}
    if 1 not in rates or not steps:
        return criteria.P7.judge(holds=False, value=None, seeds=seeds)
    least = min(steps.values())
    plateau = [b for b in sorted(steps) if steps[b] <= criteria.PLATEAU_STEPS_WITHIN * least]
    first = plateau[0]
    rises = rates[first] / rates[1]
    below = first / rises
    flat = max(rates[b] for b in plateau) / min(rates[b] for b in plateau)
    return criteria.P7.judge(
        holds=rises > criteria.RATE_RISES_ABOVE
        and below > criteria.BELOW_LINEAR_ABOVE
        and flat <= criteria.PLATEAU_RATE_WITHIN,
        value={
            "rises by": rises,
            "below the linear rule by": below,
            "spread on the plateau": flat,
            "plateau from": first,
        },
        seeds=seeds,
    )


def _judge_goals(analysis: StudyAnalysis, seeds: Sequence[int]) -> ClaimResult:
    value: dict[str, float] = {}
    holds = True
    # Hardest first, as in the study.
    order = range(len(GOALS))
    for curve in (SGD, HEAVY):
        fits = [usable_fit(analysis, curve, goal) for goal in order]
        critical = [fit.b_crit.value for fit in fits if fit is not None]
        spread = max(critical) / min(critical) if len(critical) == len(GOALS) else math.nan
        value[f"{curve} B_crit spread"] = spread
        steps = [mean_steps(analysis, curve, goal) for goal in order]
        rising = all(
            steps[index][b] >= steps[index + 1][b]
            for index in range(len(GOALS) - 1)
            for b in steps[index]
            if b in steps[index + 1]
        )
        holds = holds and spread <= criteria.BORDERS_WITHIN and rising
    return criteria.P8.judge(holds=holds, value=value, seeds=seeds)


def _judge_edges(
    analysis: StudyAnalysis, seeds: Sequence[int], recentred: Sequence[tuple[str, int]]
) -> ClaimResult:
    left = [f"{curve} at {batch}" for curve, batch in at_boundary(analysis) if curve != NESTEROV]
    moved = sum(curve != NESTEROV for curve, _ in recentred)
    text = f"{moved} points recentred; at a boundary now: {', '.join(left) or 'none'}"
    return criteria.P10.judge(holds=not left, value=text, seeds=seeds)


def judge_quick(analysis: StudyAnalysis, seeds: Sequence[int]) -> tuple[ClaimResult, ClaimResult]:
    """Judge Q3 and Q5."""
    return (
        judge_slopes(criteria.Q3, mean_steps(analysis, SGD), (2, 16), 256, seeds),
        judge_min_steps(criteria.Q5, analysis, seeds, None),
    )


HALF = 0.5


@dataclass(frozen=True, kw_only=True)
class NamedFit:
    """A labeled trade-off fit, or None if the curve could not be fitted."""

    name: str
    fit: TradeoffFit | None

    @property
    def failure(self) -> str:
        """Why this fit does not show the three regimes, or an empty string."""
        if self.fit is None:
            return f"{self.name}: too few batches reached the goal"
        if not self.fit.is_usable:
            return f"{self.name}: {self.fit.refusal}"
        if self.fit.lack_of_fit is not None and self.fit.lack_of_fit.is_evident:
            return f"{self.name}: form refuted, p = {self.fit.lack_of_fit.p_value:.1g}"
        return ""


def list_fits(name: str, analysis: StudyAnalysis) -> list[NamedFit]:
    return [
        NamedFit(name=f"{name} {curve} {goal.goal.value:g}", fit=fit)
        for goal in analysis.goals
        for curve, fit in goal.fits.items()
    ]


def judge_form(fits: Sequence[NamedFit], seeds: Sequence[int]) -> ClaimResult:
    """Judge C1."""
    failures = [fit.failure for fit in fits if fit.failure]
    return criteria.C1.judge(
        holds=not failures,
        value=f"{len(fits) - len(failures)} of {len(fits)} curves" + _listed(failures),
        seeds=seeds,
    )


def judge_spread(fits: Mapping[str, TradeoffFit | None], seeds: Sequence[int]) -> ClaimResult:
    """Judge C2 from one optimizer's fit per workload."""
    known = {name: fit for name, fit in fits.items() if fit is not None and fit.is_usable}
    if len(known) < criteria.WORKLOADS_NEEDED:
        return criteria.C2.not_run()
    low = min(known, key=lambda name: known[name].b_crit.value)
    high = max(known, key=lambda name: known[name].b_crit.value)
    first, last = known[low].b_crit, known[high].b_crit
    return criteria.C2.judge(
        holds=first.profile.high < last.profile.low and last.value > 2 * first.value,
        value={f"{name} B_crit": fit.b_crit.value for name, fit in known.items()},
        seeds=seeds,
    )


def judge_momentum(analysis: StudyAnalysis, seeds: Sequence[int]) -> ClaimResult:
    """Judge C3."""
    sgd = usable_fit(analysis, SGD)
    value: dict[str, float] = {}
    holds = sgd is not None
    for curve in (HEAVY, NESTEROV):
        ratios = small_ratios(analysis, curve)
        fit = usable_fit(analysis, curve)
        ratio = math.nan if fit is None or sgd is None else fit.b_crit.value / sgd.b_crit.value
        value[f"{curve} largest S ratio at B <= 4"] = max(ratios.values())
        value[f"{curve} smallest"] = min(ratios.values())
        value[f"{curve} B_crit ratio"] = ratio
        holds = holds and agree(ratios) and ratio >= criteria.CRITICAL_RATIO_AT_LEAST
    return criteria.C3.judge(holds=holds, value=value, seeds=seeds)


def judge_rules(analysis: StudyAnalysis, seeds: Sequence[int]) -> ClaimResult:
    """Judge C4."""
    value: dict[str, float] = {}
    holds, away = True, False
    for curve in (SGD, HEAVY, NESTEROV):
        rows = analysis.main.exponents.get(curve, ())
        found = next((row for row in rows if row.parameter == "effective_lr"), None)
        if found is None or found.interval is None:
            return criteria.C4.judge(holds=False, value=None, seeds=seeds)
        low, high = found.interval
        value |= {f"{curve} exponent": found.value, f"{curve} from": low, f"{curve} to": high}
        holds = holds and found.value > 0 and high < 1
        away = away or not low <= HALF <= high
    return criteria.C4.judge(holds=holds and away, value=value, seeds=seeds)


def judge_same_as(claim: ClaimResult) -> ClaimResult:
    """Judge C6 by copying the verdict of P9."""
    if claim.verdict is ClaimVerdict.NOT_RUN:
        return criteria.C6.not_run()
    return criteria.C6.judge(
        holds=claim.verdict is ClaimVerdict.SHOWN, value=claim.value, seeds=claim.seeds
    )


def judge_sizes(
    whole: TradeoffFit | None,
    quarter: TradeoffFit | None,
    narrow: TradeoffFit | None,
    wide: TradeoffFit | None,
    seeds: Sequence[int],
) -> ClaimResult:
    """Judge C8 if all four fits are usable."""
    fits = (whole, quarter, narrow, wide)
    if any(fit is None or not fit.is_usable for fit in fits):
        return criteria.C8.not_run()
    values = [fit.b_crit.value for fit in fits if fit is not None]
    data, width = values[1] / values[0], values[2] / values[3]
    within = criteria.BORDERS_WITHIN
    return criteria.C8.judge(
        holds=1 / within <= data <= within and width >= 1,
        value={"quarter / all data": data, "narrow / wide": width},
        seeds=seeds,
    )


def _listed(failures: Sequence[str]) -> str:
    shown = list(itertools.islice(failures, 3))
    more = f"; and {len(failures) - 3} more" if len(failures) > 3 else ""
    return f"; {'; '.join(shown)}{more}" if shown else ""
