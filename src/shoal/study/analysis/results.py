"""Run every analysis on a study's stored measurements and collect the results."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import astuple, dataclass, field
from functools import cached_property, partial

from shoal.errors import UsageError
from shoal.study.analysis import boundaries, budgets, intervals, optima
from shoal.study.analysis.boundaries import BoundaryCheck, RangeLocation
from shoal.study.analysis.budgets import BestError, BudgetAudit, BudgetStep, ExpectedBest
from shoal.study.analysis.fit import TradeoffFit, fit_curve
from shoal.study.analysis.grouping import group_pairs
from shoal.study.analysis.intervals import (
    ConfirmationResult,
    CurveNoise,
    RepeatedSteps,
)
from shoal.study.analysis.optima import (
    BatchOptimum,
    ScalingExponent,
)
from shoal.study.analysis.regimes import ScalingRegimes, describe_regimes, find_regimes
from shoal.study.analysis.search_summary import AnalysisSettings, SearchSummary, summarise
from shoal.study.analysis.tables import SearchData, StudyTables
from shoal.study.spec import StudySpec
from shoal.study.trials.records import CONFIRM, TABLE_GOAL, Goal, SearchKey


@dataclass(frozen=True, kw_only=True)
class CurveRow:
    """The result of one search for one goal. The field names are the CSV columns.

    Attributes:
        reach: "reached", "not reached", "short" or "unfinished".
        steps: S, or None unless reached. The true crossing lies in (previous, steps].
        censored_at: The lower bound on S if the goal was not reached.
        samples: B S.
        steps_every_second: S on every second grid point.
        steps_confirmed_by_two: S if two consecutive points must meet the goal.
        steps_confirmed: S_conf, if this search's winner was confirmed.
        winner: Id of the winning trial, which the next four fields describe.
        test_metric: The test value at the winner's crossing. It is never used for selection.
        feasible: Feasible trials at S, or at the horizon if S is unknown.
        draws: Trials in the prefix P at that step.
        diverged: Trials that diverged by the horizon.
        crossers: Feasible trials that reached the goal by the horizon.
    """

    curve: str
    global_batch: int
    repeat: int
    metric: str
    goal: float
    reach: str
    steps: int | None
    previous: int | None
    censored_at: int | None
    samples: int | None
    steps_every_second: int | None
    steps_confirmed_by_two: int | None
    steps_confirmed: float | None
    winner: int | None
    lr: float | None
    momentum: float | None
    effective_lr: float | None
    parameters: Mapping[str, float] = field(default_factory=dict[str, float])
    test_metric: float | None
    feasible: int
    draws: int
    diverged: int
    crossers: int
    flags: tuple[str, ...]


def build_row(
    summary: SearchSummary,
    edges: Sequence[BoundaryCheck] = (),
    is_void: bool = False,
    steps_confirmed: float | None = None,
) -> CurveRow:
    """Build the row of a search, given its own boundary checks."""
    result = summary.result
    parameters = dict(summary.winner.trial.parameters) if summary.winner else {}
    has_lr = parameters and summary.has_learning_rates
    return CurveRow(
        **vars(summary.key),
        metric=summary.goal.metric,
        goal=summary.goal.value,
        reach=str(result.reach),
        steps=result.steps,
        previous=summary.previous if result.steps is not None else None,
        censored_at=summary.censored_at if summary.is_censored else None,
        samples=result.steps * summary.key.global_batch if result.steps is not None else None,
        steps_every_second=result.every_second,
        steps_confirmed_by_two=result.confirmed,
        steps_confirmed=steps_confirmed,
        winner=result.winner,
        lr=optima.learning_rate(parameters) if has_lr else None,
        momentum=optima.momentum_of(parameters) if parameters else None,
        effective_lr=optima.effective_lr(parameters) if has_lr else None,
        parameters=parameters,
        test_metric=result.test_metric.value if result.test_metric else None,
        feasible=result.feasible,
        draws=result.draws,
        diverged=sum(t.diverged is not None and not t.has_crossed for t in summary.trials),
        crossers=len(summary.best(len(summary.trials))),
        flags=tuple(_flags(summary, edges, is_void)),
    )


def _flags(summary: SearchSummary, edges: Sequence[BoundaryCheck], is_void: bool) -> list[str]:
    flags: list[str] = []
    result = summary.result
    if result.steps is None:
        flags.append(result.words)
    if result.steps == 0:
        flags.append("met at step 0: the goal is too easy")
    elif result.is_too_coarse:
        flags.append("below 20 steps: too few to resolve")
    if is_void:
        flags.append("void: the decay's length is at its lower edge")
    flags += [edge.words for edge in edges if edge.side]
    flags += [f"{edge.parameter} insensitive" for edge in edges if edge.is_insensitive]
    return flags


@dataclass(frozen=True, kw_only=True)
class GoalAnalysis:
    """The results for one goal. Mappings are keyed by curve or by (curve, global batch).

    Attributes:
        cells: S with intervals for each curve and batch size.
        edge_limited: Searches with an optimum at a boundary, with reasons.
        void: Searches whose S is determined by the range of the decay length.
        findings: Two summary sentences per curve.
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
    confirmed: tuple[ConfirmationResult, ...]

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

    @property
    def usable_fits(self) -> dict[str, TradeoffFit]:
        """The fits that resolve B_crit."""
        return {curve: fit for curve, fit in self.fits.items() if fit and fit.is_usable}

    @property
    def at_boundary(self) -> list[tuple[str, int]]:
        """Where an optimum lies at the boundary of its range."""
        flagged = RangeLocation.BOUNDARY
        return [at for at, edges in self.edges.items() if any(e.place is flagged for e in edges)]

    @cached_property
    def _tuned(self) -> list[SearchSummary]:
        """The searches that are not void, of the curves whose trials all have learning rates."""
        sound = [s for s in self.summaries if s.key not in self.void]
        untuned = {s.key.curve for s in sound if not s.has_learning_rates}
        return [s for s in sound if s.key.curve not in untuned]

    @cached_property
    def optima(self) -> tuple[BatchOptimum, ...]:
        return tuple(optima.find_optima(self._tuned))

    @cached_property
    def exponents(self) -> dict[str, list[ScalingExponent]]:
        """The exponents fitted over all batch sizes."""
        return optima.fit_exponents(self._tuned)

    @cached_property
    def rising(self) -> dict[str, list[ScalingExponent]]:
        """The exponents fitted up to a usable B_crit, beyond which the best rate levels off."""
        limits = {curve: fit.b_crit.value for curve, fit in self.usable_fits.items()}
        return optima.fit_exponents(
            s for s in self._tuned if s.key.global_batch <= limits.get(s.key.curve, 0)
        )

    @cached_property
    def expected(self) -> tuple[ExpectedBest, ...]:
        return tuple(budgets.expected_best(s for s in self.summaries if s.key not in self.void))


@dataclass(frozen=True, kw_only=True)
class StudyAnalysis:
    """The results of a study. The fields from ``sensitivity`` on refer to the first goal.

    Attributes:
        parameters: Searched parameter names per curve, in unit-coordinate order.
        sensitivity: S with fewer trials.
        still_falls: Points where the second half of the trials lowered S by over 10 %.
        best_errors: Empty unless the study is ``full``.
        audits: Empty unless the study is ``full``.
        curve_noise: Empty if no per-sample outcomes are stored.
    """

    name: str
    settings: AnalysisSettings
    goals: tuple[GoalAnalysis, ...]
    parameters: Mapping[str, Sequence[str]]
    sensitivity: tuple[BudgetStep, ...]
    still_falls: tuple[tuple[str, int], ...]
    best_errors: tuple[BestError, ...]
    audits: tuple[BudgetAudit, ...] = ()
    curve_noise: tuple[CurveNoise, ...] = ()

    @property
    def main(self) -> GoalAnalysis:
        """The results for the first goal."""
        return self.goals[0]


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
        goals.append(_analyse_goal(goal, summaries, settings, names, confirmations))
    first = goals[0]
    sensitivity = [
        step for data in searches for step in budgets.budget_sensitivity(data, first.goal, settings)
    ]
    _, curve_noise = intervals.validation_noise(
        zip(searches, first.summaries, strict=True),
        {data.key: tables.samples(data.key) for data in searches},
        settings,
    )
    by_cell = group_pairs((step.cell, step) for step in sensitivity)
    finished = [
        s
        for s in first.summaries
        if not s.is_short and (settings.grid is None or tables[s.key].end is not None)
    ]
    return StudyAnalysis(
        name=name,
        settings=settings,
        goals=tuple(goals),
        parameters={curve: tuple(values) for curve, values in names.items()},
        sensitivity=tuple(sensitivity),
        still_falls=tuple(cell for cell, steps in by_cell.items() if budgets.still_falls(steps)),
        best_errors=tuple(_best_errors(tables, settings, first, finished)),
        audits=tuple(budgets.audit(s) for s in finished if settings.budget.full and settings.grid),
        curve_noise=tuple(curve_noise),
    )


def _analyse_goal(
    goal: Goal,
    summaries: Sequence[SearchSummary],
    settings: AnalysisSettings,
    parameters: Mapping[str, Sequence[str]],
    confirmations: Sequence[SearchData],
) -> GoalAnalysis:
    limited = boundaries.find_boundary_searches(summaries, parameters)
    voided = boundaries.find_invalid_searches(summaries, parameters)
    reasons = limited | dict.fromkeys(voided, "void: the decay's length is at its lower edge")
    sound = [s for s in summaries if s.key not in voided]
    confirmed = intervals.summarize_confirmations(confirmations, goal, sound)
    reruns = {(c.curve, c.global_batch, c.repeat): c.steps for c in confirmed}
    cells = intervals.repeated_steps(summaries, void=voided)
    by_curve = group_pairs((cell.curve, cell) for cell in cells)
    fit = partial(fit_curve, edge_limited=reasons, train_samples=settings.train_samples)
    fits = {curve: fit(s for s in summaries if s.key.curve == curve) for curve in by_curve}
    regimes = {curve: find_regimes(fits[curve], own) for curve, own in by_curve.items()}
    rows: list[CurveRow] = []
    for s in sorted(summaries, key=lambda s: s.key):
        edges = boundaries.check_search_boundaries(s, parameters[s.key.curve])
        rows.append(build_row(s, edges, s.key in voided, reruns.get(astuple(s.key))))
    return GoalAnalysis(
        goal=goal,
        summaries=tuple(summaries),
        rows=tuple(rows),
        cells=tuple(cells),
        edges=boundaries.check_boundaries(summaries, parameters),
        edge_limited=limited,
        void=tuple(voided),
        fits=fits,
        regimes=regimes,
        findings={c: describe_regimes(regimes[c], fits[c], own) for c, own in by_curve.items()},
        confirmed=tuple(confirmed),
    )


def _best_errors(
    tables: StudyTables,
    settings: AnalysisSettings,
    analysis: GoalAnalysis,
    finished: Sequence[SearchSummary],
) -> Iterator[BestError]:
    goal = analysis.goal
    if goal == TABLE_GOAL or not settings.has_whole_curves:
        return
    find_best = partial(budgets.best_errors, larger_is_better=goal.larger_is_better)
    usual = budgets.choose_budgets(analysis.summaries)
    for key in (summary.key for summary in finished):
        members = budgets.select_stable_trials(tables[key], settings)
        column = tables.metric(key, goal.metric)
        for unit, limits in usual.items():
            yield from find_best(column, key, goal.metric, members, limits, unit)
