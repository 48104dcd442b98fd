"""Tabulate a study with one row per curve, batch size, repeat and goal, and write CSV."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields

from shoal._support.names import format_csv
from shoal.study.analysis.boundaries import BoundaryCheck, RangeLocation
from shoal.study.analysis.confirmation import ConfirmationResult
from shoal.study.analysis.optima import effective_lr, learning_rate, momentum_of
from shoal.study.analysis.search_summary import SearchSummary
from shoal.study.trials.records import SearchKey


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


def curve_table(
    summaries: Iterable[SearchSummary],
    *,
    edges: Mapping[SearchKey, Sequence[BoundaryCheck]] | None = None,
    void: Iterable[SearchKey] = (),
    confirmations: Iterable[ConfirmationResult] = (),
) -> list[CurveRow]:
    """Build the rows, sorted by curve, batch size and repeat."""
    voided = set(void)
    known = {(c.curve, c.global_batch): c for c in confirmations}
    rows: list[CurveRow] = []
    for summary in sorted(summaries, key=lambda s: s.key):
        own = (edges or {}).get(summary.key, ())
        confirmation = known.get((summary.key.curve, summary.key.global_batch))
        rows.append(_row(summary, own, summary.key in voided, confirmation))
    return rows


def _row(
    summary: SearchSummary,
    edges: Sequence[BoundaryCheck],
    is_void: bool,
    confirmation: ConfirmationResult | None,
) -> CurveRow:
    result, winner, key = summary.result, summary.winner, summary.key
    parameters = dict(winner.trial.parameters) if winner is not None else {}
    test = result.test_metric
    mine = confirmation is not None and confirmation.repeat == key.repeat
    return CurveRow(
        curve=key.curve,
        global_batch=key.global_batch,
        repeat=key.repeat,
        metric=summary.goal.metric,
        goal=summary.goal.value,
        reach=str(result.reach),
        steps=result.steps,
        previous=summary.previous if result.steps is not None else None,
        censored_at=summary.censored_at if summary.is_censored else None,
        samples=result.steps * key.global_batch if result.steps is not None else None,
        steps_every_second=result.every_second,
        steps_confirmed_by_two=result.confirmed,
        steps_confirmed=confirmation.steps if confirmation is not None and mine else None,
        winner=result.winner,
        lr=learning_rate(parameters) if parameters and summary.has_learning_rates else None,
        momentum=momentum_of(parameters) if parameters else None,
        effective_lr=effective_lr(parameters)
        if parameters and summary.has_learning_rates
        else None,
        parameters=parameters,
        test_metric=test.value if test is not None else None,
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
    flags += [
        edge.words
        for edge in edges
        if edge.place in (RangeLocation.BOUNDARY, RangeLocation.STABILITY)
    ]
    flags += [f"{edge.parameter} insensitive" for edge in edges if edge.is_insensitive]
    return flags


def as_csv(rows: Sequence[object], columns: Sequence[str] | None = None) -> str:
    """Format dataclass instances as CSV with a header, optionally selecting ``columns``.

    A mapping gets one column per key and an interval two columns. Other sequences are joined with
    semicolons.
    """
    flat = [flat_row(row) for row in rows]
    names = list(columns or dict.fromkeys(name for row in flat for name in row))
    return format_csv([names, *([row.get(name, "") for name in names] for row in flat)])


def flat_row(row: object) -> dict[str, str | int]:
    """Flatten a dataclass instance into CSV columns."""
    found: dict[str, str | int] = {}
    for entry in fields(row):  # type: ignore[arg-type]
        _flatten(entry.name, getattr(row, entry.name), found)
    return found


def _flatten(name: str, value: object, found: dict[str, str | int]) -> None:
    if isinstance(value, SearchKey):
        found |= {
            "curve": value.curve,
            "global_batch": value.global_batch,
            "repeat": value.repeat,
        }
    elif isinstance(value, Mapping):
        for key, entry in value.items():
            _flatten(f"{name}.{key}", entry, found)
    elif isinstance(value, tuple) and hasattr(value, "_fields"):
        for key, entry in zip(value._fields, value, strict=True):  # type: ignore[attr-defined]
            _flatten(f"{name}_{key}", entry, found)
    elif isinstance(value, (tuple, list)):
        found[name] = "; ".join(str(cell(entry)) for entry in value)
    elif hasattr(value, "__dataclass_fields__"):
        for entry in fields(value):  # type: ignore[arg-type]
            _flatten(f"{name}_{entry.name}", getattr(value, entry.name), found)
    else:
        found[name] = cell(value)


def cell(value: object) -> str | int:
    """Format a cell: None is empty, floats have ten digits, and booleans are yes or no."""
    if value is None:
        return ""
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, int):
        return value
    if isinstance(value, float):
        return f"{value:.10g}" if math.isfinite(value) else str(value)
    return str(value)
