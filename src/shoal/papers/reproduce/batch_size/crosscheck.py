"""P11: compare the study analysis with an independent derivation from the raw rows."""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from shoal.papers.reproduce.batch_size import rederive
from shoal.papers.reproduce.batch_size.rederive import DerivedSearch, SearchId
from shoal.papers.reproduce.batch_size.studies import METRIC, AnalyzedStudy
from shoal.papers.reproduce.batch_size.verdicts import list_best_errors
from shoal.papers.reproduce.paper import Measurement
from shoal.study.analysis.fit import TradeoffFit
from shoal.study.analysis.results import GoalAnalysis

Derived = Mapping[SearchId, DerivedSearch]


@dataclass
class CrossCheck:
    """Counts of the compared searches and numbers, and a description of each mismatch.

    ``fit_within`` is the relative tolerance of a fit's log-likelihood.
    """

    fit_within: float
    searches: int = 0
    numbers: int = 0
    found: list[str] = field(default_factory=list[str])

    def check(self, study: AnalyzedStudy) -> None:
        """Rederive a study's numbers."""
        raw = rederive.read_rows(study.directory)
        for point, other in study.recentered.items():
            again = rederive.read_rows(other.directory)
            raw |= {key: trials for key, trials in again.items() if key[:2] == point}
        spec = study.spec.canonical()
        hardest = min(goal.value for goal in study.spec.goals)
        for goal in study.analysis.goals:
            derived = {
                place: rederive.derive(trials, spec, goal.goal.metric, goal.goal.value, hardest)
                for place, trials in sorted(raw.items())
                if place[2] >= 0
            }
            self._check_searches(goal, derived)
            for optimum in goal.optima:
                point = (optimum.curve, optimum.global_batch)
                keys = [key for key in derived if key[:2] == point]
                rate = rederive.best_rate([derived[k] for k in keys], [raw[k] for k in keys])
                what = f"best effective lr of {point}, goal {goal.goal.value:g}"
                self._compare(what, optimum.effective_lr, rate, 1e-9)
            for curve, fit in goal.fits.items():
                if fit is not None:
                    own = {key: search for key, search in derived.items() if key[0] == curve}
                    samples = study.analysis.settings.train_samples
                    self._check_fit(f"{curve}, goal {goal.goal.value:g}", fit, own, samples)
        self.searches += len(study.analysis.main.summaries)
        if study.spec.budget.full:
            for key, unit, budget, error in list_best_errors(study):
                trials = raw[key.curve, key.global_batch, key.repeat]
                steps = budget / (1 if unit == "steps" else key.global_batch)
                best = rederive.best_error(trials, METRIC, study.spec.budget.feasible, steps)
                self._compare(f"best error of {key} in {budget} {unit}", error, best, 1e-9)

    def _compare(self, what: str, ours: object, theirs: object, within: float = 1e-12) -> None:
        self.numbers += 1
        if isinstance(ours, float) and isinstance(theirs, float):
            is_same = math.isclose(ours, theirs, rel_tol=within)
        else:
            is_same = ours == theirs
        if not is_same:
            self.found.append(f"{what}: analysis gives {ours}, rederivation gives {theirs}")

    def _check_searches(self, goal: GoalAnalysis, derived: Derived) -> None:
        for summary in goal.summaries:
            key = summary.key
            mine = derived[key.curve, key.global_batch, key.repeat]
            what = f"{key}, goal {goal.goal.value:g}"
            self._compare(f"S of {what}", summary.steps, mine.steps)
            self._compare(f"winner of {what}", summary.result.winner, mine.winner)
            self._compare(f"point before S of {what}", summary.result.previous, mine.previous)
            self._compare(f"short, {what}", summary.is_short, mine.is_short)
            if not summary.is_short:
                self._compare(f"end of {what}", summary.end, mine.end)
                best = [(t.crossing, t.trial.id) for t in summary.best(len(summary.trials))]
                self._compare(f"crossers of {what}", best, list(mine.best))

    def _check_fit(self, what: str, fit: TradeoffFit, curve: Derived, samples: int | None) -> None:
        limited = _find_limited(curve)
        points = [
            (key[1], float(one.end), math.inf)
            if one.steps is None
            else (key[1], float(one.previous or 0), float(one.steps))
            for key, one in curve.items()
            if not one.is_short and key not in limited and one.steps != 0
        ]
        self._compare(f"searches in the fit of {what}", fit.searches, len(points))
        widths = [math.log(high / low) for _, low, high in points if 0 < low < high < math.inf]
        least = max(0.25 * statistics.median(widths), 1e-3) if widths else 1e-2
        ours = rederive.log_likelihood(
            points, fit.s_min.value, fit.b_crit.value, fit.sigma, samples
        )
        best = rederive.maximize_likelihood(points, samples, least)[0]
        slack = self.fit_within * max(1.0, abs(best))
        self._compare(f"fit of {what} is at its optimum", ours >= best - slack, True)


def measure_mismatches(check: CrossCheck) -> Measurement:
    """Count the compared numbers, and quote the first three that differ."""
    words = f"{check.numbers} numbers of {check.searches} searches"
    if check.found:
        words += f"; {len(check.found)} differ: " + "; ".join(check.found[:3])
    return {"value": words, "_compared": check.numbers, "_mismatches": len(check.found)}


def _find_limited(curve: Derived) -> set[SearchId]:
    """Find the searches of one curve whose optimum is at a boundary of the search space."""
    limited: set[SearchId] = set()
    for batch in {key[1] for key in curve}:
        known = {key: one for key, one in curve.items() if key[1] == batch and len(one.best) >= 5}
        searches = list(known.values())
        for axis in range(len(searches[0].drawn[0][0]) if searches else 0):
            medians = {key: _median_of_best(one, axis) for key, one in known.items()}
            if side := _find_side(statistics.median(medians.values()), searches, axis):
                limited |= {
                    k for k, m in medians.items() if _find_side(m, [known[k]], axis) == side
                }
    return limited


def _median_of_best(search: DerivedSearch, axis: int) -> float:
    return statistics.median(search.drawn[i][0][axis] for _, i in search.best[:5])


def _find_side(median: float, searches: Sequence[DerivedSearch], axis: int) -> str | None:
    """Return the nearby boundary, or None if there is none or most draws beyond the median diverged."""
    if 0.1 <= median <= 0.9:
        return None
    side = "upper" if median > 0.9 else "lower"
    beyond = [
        diverged
        for search in searches
        for unit, diverged in search.drawn
        if (unit[axis] > median if side == "upper" else unit[axis] < median)
    ]
    return None if len(beyond) >= 3 and sum(beyond) > len(beyond) / 2 else side
