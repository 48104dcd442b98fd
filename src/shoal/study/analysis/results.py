"""Run every analysis on a study's stored measurements and collect the results."""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from shoal.errors import UsageError
from shoal.study.analysis import budgets as budgets_
from shoal.study.analysis.boundaries import (
    BoundaryCheck,
    check_boundaries,
    check_search_boundaries,
    exit_status,
    find_boundary_searches,
    find_invalid_searches,
)
from shoal.study.analysis.budgets import BestError, BudgetAudit, ScatterPoint, Unit
from shoal.study.analysis.compare import RatioComparison, compare_fits, compare_steps
from shoal.study.analysis.confirmation import ConfirmationResult, summarize_confirmations
from shoal.study.analysis.curve_table import CurveRow, curve_table
from shoal.study.analysis.expected_best import (
    BudgetStep,
    ExpectedBest,
    budget_sensitivity,
    expected_best,
    still_falls,
)
from shoal.study.analysis.finding import describe_regimes
from shoal.study.analysis.fit import RESAMPLES, TradeoffFit, fit_curve
from shoal.study.analysis.intervals import RepeatedSteps, repeated_steps
from shoal.study.analysis.optima import BatchOptimum, ScalingExponent, find_optima, fit_exponents
from shoal.study.analysis.regimes import ScalingRegimes, find_regimes
from shoal.study.analysis.search_summary import AnalysisSettings, SearchSummary, summarise
from shoal.study.analysis.tables import SearchData, StudyTables
from shoal.study.analysis.validation_noise import CurveNoise, ValidationNoise, validation_noise
from shoal.study.spec import StudySpec
from shoal.study.trials.records import CONFIRM, TABLE_GOAL, Goal, SearchKey


@dataclass(frozen=True, kw_only=True)
class GoalAnalysis:
    """The results for one goal. Mappings are keyed by curve or by (curve, global batch).

    Attributes:
        cells: S with intervals for each curve and batch size.
        edge_limited: Searches with an optimum at a boundary, with reasons.
        void: Searches whose S is determined by the range of the decay length.
        findings: Two summary sentences per curve.
        exponents: Fitted over all batch sizes.
        rising: Exponents fitted up to B_crit, for curves with a usable fit.
        comparisons: Keyed by pairs of curves.
    """

    goal: Goal
    summaries: tuple[SearchSummary, ...]
    rows: tuple[CurveRow, ...]
    cells: tuple[RepeatedSteps, ...]
    edges: Mapping[tuple[str, int], Sequence[BoundaryCheck]]
    edge_limited: Mapping[SearchKey, str]
    void: tuple[SearchKey, ...]
    fits: Mapping[str, TradeoffFit | None]
    regimes: Mapping[str, ScalingRegimes]
    findings: Mapping[str, tuple[str, str]]
    optima: tuple[BatchOptimum, ...]
    exponents: Mapping[str, Sequence[ScalingExponent]]
    rising: Mapping[str, Sequence[ScalingExponent]]
    expected: tuple[ExpectedBest, ...]
    confirmed: tuple[ConfirmationResult, ...]
    comparisons: Mapping[tuple[str, str], Sequence[RatioComparison]]

    def of(self, curve: str) -> list[SearchSummary]:
        """Return the searches of a curve."""
        return [s for s in self.summaries if s.key.curve == curve]

    def winners_of(self, curve: str) -> list[SearchSummary]:
        """Return the curve's searches that reached the goal and are not void."""
        return [s for s in self.of(curve) if s.winner is not None and s.key not in self.void]

    def cells_of(self, curve: str) -> list[RepeatedSteps]:
        """Return S of a curve by ascending batch size."""
        return [c for c in self.cells if c.curve == curve]

    @property
    def curves(self) -> list[str]:
        """The sorted curve names."""
        return sorted({s.key.curve for s in self.summaries})


@dataclass(frozen=True, kw_only=True)
class StudyAnalysis:
    """The results of a study. The fields from ``sensitivity`` on refer to the first goal.

    Attributes:
        parameters: Searched parameter names per curve, in unit-coordinate order.
        sensitivity: S with fewer trials.
        still_falls: Points where the second half of the trials lowered S by over 10 %.
        best_errors: Empty unless the study is ``full``.
        audits: Empty unless the study is ``full``.
        validation: Empty if no per-sample outcomes are stored.
    """

    name: str
    settings: AnalysisSettings
    goals: tuple[GoalAnalysis, ...]
    parameters: Mapping[str, Sequence[str]]
    sensitivity: tuple[BudgetStep, ...]
    still_falls: tuple[tuple[str, int], ...]
    best_errors: tuple[BestError, ...]
    audits: tuple[BudgetAudit, ...] = ()
    scatter: tuple[ScatterPoint, ...] = ()
    validation: tuple[ValidationNoise, ...] = ()
    curve_noise: tuple[CurveNoise, ...] = ()

    @property
    def main(self) -> GoalAnalysis:
        """The results for the first goal."""
        return self.goals[0]

    @property
    def exit_status(self) -> int:
        """3 if an optimum lies at the boundary of its range, else 0."""
        return exit_status(self.main.edges)


def settings_of(spec: StudySpec, *, train_samples: int | None) -> AnalysisSettings:
    """Extract analysis settings. ``train_samples`` is None for sampling with replacement."""
    return AnalysisSettings(
        goals=spec.goals,
        budget=spec.budget,
        grid=spec.grid.points(spec.budget.steps),
        train_samples=train_samples,
    )


def searched_parameters(spec: StudySpec) -> dict[str, list[str]]:
    """Return each curve's searched parameter names in unit-coordinate order."""
    return {name: list(curve.space) for name, curve in spec.curves.items()}


def analyse(
    tables: StudyTables,
    settings: AnalysisSettings,
    *,
    name: str = "",
    parameters: Mapping[str, Sequence[str]] | None = None,
    resamples: int = RESAMPLES,
) -> StudyAnalysis:
    """Analyze a finished or running study. Boundary checks need ``parameters``.

    Raises:
        UsageError: No search has started.
    """
    searches = [d for d in tables if d.key.repeat != CONFIRM and d.trials]
    confirmations = [d for d in tables if d.key.repeat == CONFIRM]
    if not searches:
        raise UsageError("The study has no measurements yet. Start it with `shoal study run`.")
    names = parameters or {curve: [] for curve in tables.curves()}
    goals: list[GoalAnalysis] = []
    for goal in settings.goals:
        summaries = [summarise(data, goal, settings) for data in searches]
        goals.append(_analyse_goal(goal, summaries, settings, names, confirmations, resamples))
    first = goals[0]
    sensitivity = [
        step for data in searches for step in budget_sensitivity(data, first.goal, settings)
    ]
    noises, curve_noise = validation_noise(
        zip(searches, first.summaries, strict=True),
        {data.key: tables.samples(data.key) for data in searches},
        settings,
    )
    return StudyAnalysis(
        name=name,
        settings=settings,
        goals=tuple(goals),
        parameters={curve: tuple(values) for curve, values in names.items()},
        sensitivity=tuple(sensitivity),
        still_falls=tuple(_find_still_falling(sensitivity, first)),
        best_errors=tuple(_best_errors(tables, settings, first)),
        audits=tuple(_audits(tables, settings, first)),
        scatter=tuple(
            p for s in first.summaries if s.has_learning_rates for p in budgets_.scatter(s)
        ),
        validation=tuple(noises),
        curve_noise=tuple(curve_noise),
    )


def _analyse_goal(
    goal: Goal,
    summaries: Sequence[SearchSummary],
    settings: AnalysisSettings,
    parameters: Mapping[str, Sequence[str]],
    confirmations: Sequence[SearchData],
    resamples: int,
) -> GoalAnalysis:
    limited = find_boundary_searches(summaries, parameters)
    voided = find_invalid_searches(summaries, parameters)
    reasons = limited | dict.fromkeys(voided, "void: the decay's length is at its lower edge")
    sound = [s for s in summaries if s.key not in set(voided)]
    untuned = {s.key.curve for s in sound if not s.has_learning_rates}
    tuned = [s for s in sound if s.key.curve not in untuned]
    found = summarize_confirmations(confirmations, goal, sound)
    cells = repeated_steps(summaries, void=voided)
    curves = sorted({s.key.curve for s in summaries})
    fits = {
        curve: fit_curve(
            [s for s in summaries if s.key.curve == curve],
            edge_limited=reasons,
            train_samples=settings.train_samples,
            resamples=resamples,
        )
        for curve in curves
    }
    of = {curve: [c for c in cells if c.curve == curve] for curve in curves}
    borders = {curve: find_regimes(fits[curve], of[curve]) for curve in curves}
    single = {s.key: check_search_boundaries(s, parameters[s.key.curve]) for s in summaries}
    return GoalAnalysis(
        goal=goal,
        summaries=tuple(summaries),
        rows=tuple(curve_table(summaries, edges=single, void=voided, confirmations=found)),
        cells=tuple(cells),
        edges=check_boundaries(summaries, parameters),
        edge_limited=limited,
        void=tuple(voided),
        fits=fits,
        regimes=borders,
        findings={
            curve: describe_regimes(borders[curve], fits[curve], of[curve]) for curve in curves
        },
        optima=tuple(find_optima(tuned)),
        exponents=fit_exponents(tuned),
        rising=_find_rising(tuned, fits),
        expected=tuple(expected_best(sound)),
        confirmed=tuple(found),
        comparisons=_comparisons(summaries, fits, curves, voided),
    )


def _find_rising(
    summaries: Sequence[SearchSummary], fits: Mapping[str, TradeoffFit | None]
) -> dict[str, list[ScalingExponent]]:
    """Fit exponents up to B_crit, beyond which the best learning rate levels off."""
    found: dict[str, list[ScalingExponent]] = {}
    for curve, fit in fits.items():
        if fit is not None and fit.is_usable:
            own = [s for s in summaries if s.key.curve == curve]
            found |= fit_exponents(own, largest=fit.b_crit.value)
    return found


def _comparisons(
    summaries: Sequence[SearchSummary],
    fits: Mapping[str, TradeoffFit | None],
    curves: Sequence[str],
    voided: Sequence[SearchKey],
) -> dict[tuple[str, str], list[RatioComparison]]:
    found: dict[tuple[str, str], list[RatioComparison]] = {}
    for one, two in itertools.combinations(curves, 2):
        rows = compare_steps(
            [s for s in summaries if s.key.curve == one],
            [s for s in summaries if s.key.curve == two],
            void=voided,
        )
        first, second = fits[one], fits[two]
        if first is not None and second is not None:
            rows += compare_fits(first, second)
        found[(one, two)] = rows
    return found


def _find_still_falling(
    sensitivity: Sequence[BudgetStep], analysis: GoalAnalysis
) -> list[tuple[str, int]]:
    by_key = {str(s.key): (s.key.curve, s.key.global_batch) for s in analysis.summaries}
    by_cell: dict[tuple[str, int], list[BudgetStep]] = {}
    for step in sensitivity:
        by_cell.setdefault(by_key[step.key], []).append(step)
    return [place for place, rows in by_cell.items() if still_falls(rows)]


def _audits(
    tables: StudyTables, settings: AnalysisSettings, analysis: GoalAnalysis
) -> list[BudgetAudit]:
    if not settings.budget.full or settings.grid is None:
        return []
    finished = [s for s in analysis.summaries if tables[s.key].end is not None and not s.is_short]
    return [budgets_.audit(search) for search in finished]


def _best_errors(
    tables: StudyTables, settings: AnalysisSettings, analysis: GoalAnalysis
) -> list[BestError]:
    if analysis.goal == TABLE_GOAL or (settings.grid is not None and not settings.budget.full):
        return []
    metric = analysis.goal.metric
    usual: dict[Unit, list[int]] = budgets_.choose_budgets(analysis.summaries)
    found: list[BestError] = []
    for summary in analysis.summaries:
        if summary.is_short:
            continue
        data = tables[summary.key]
        if data.end is None and settings.grid is not None:
            continue
        members = budgets_.select_stable_trials(data, settings)
        column = tables.metric(summary.key, metric)
        for unit, budgets in usual.items():
            found += budgets_.best_errors(
                column,
                summary.key,
                metric,
                members,
                budgets,
                unit,
                larger_is_better=analysis.goal.larger_is_better,
            )
    return found
