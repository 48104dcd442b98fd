"""Tabulate a study with one row per curve, batch size, repeat and goal."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from shoal.study.analysis.boundaries import BoundaryCheck
from shoal.study.analysis.optima import effective_lr, learning_rate, momentum_of
from shoal.study.analysis.search_summary import SearchSummary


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
        lr=learning_rate(parameters) if has_lr else None,
        momentum=momentum_of(parameters) if parameters else None,
        effective_lr=effective_lr(parameters) if has_lr else None,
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
