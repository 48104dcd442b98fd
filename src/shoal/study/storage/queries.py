"""Compute steps to a goal and best errors for all searches of an imported archive.

:func:`load_columns` loads the archive once, and queries then run on NumPy arrays.

Source: Shallue et al. (2019) and their released analysis. It uses the first N COMPLETE trials by
id, requires a value strictly better than the goal, and breaks ties by the lowest trial id.

Deviates: A search that misses its goal gets a row without steps instead of being omitted.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import numpy as np

from shoal.errors import ShoalError, UsageError
from shoal.study.storage import archive_views
from shoal.study.storage.archive_layout import COMPLETE
from shoal.study.storage.statements import sql_identifier, sql_list, sql_string
from shoal.study.storage.store import connect, fetch_arrays
from shoal.study.trials.records import Goal


class ArchivedSearch(NamedTuple):
    study: str
    curve: str
    global_batch: int
    repeat: int
    train_steps: int | None


class ArchiveStepsToGoal(NamedTuple):
    """The first step and trial that beat the goal (None if censored), among ``trials`` feasible
    ones.
    """

    search: ArchivedSearch
    steps: int | None
    trial: int | None
    trials: int


class ArchiveBestValue(NamedTuple):
    """A search's best value within a step or sample budget; NaN and None if nothing was measured."""

    search: ArchivedSearch
    budget: int
    value: float
    trial: int | None
    step: int | None


@dataclass(frozen=True, kw_only=True)
class ArchiveColumns:
    """An archive in memory, sorted by search, trial id and step.

    Attributes:
        of_search: Search i owns trials ``of_search[i]:of_search[i + 1]``.
        trial, is_complete, parameters: One entry per trial. Missing parameters are NaN.
        first: Trial j owns evaluations ``first[j]:first[j + 1]``.
        step, metrics: One entry per evaluation. Missing values are NaN.
    """

    searches: Sequence[ArchivedSearch]
    of_search: np.ndarray
    trial: np.ndarray
    is_complete: np.ndarray
    parameters: Mapping[str, np.ndarray]
    first: np.ndarray
    step: np.ndarray
    metrics: Mapping[str, np.ndarray]

    @property
    def nbytes(self) -> int:
        arrays = [self.step, self.first, self.trial, *self.metrics.values()]
        return sum(array.nbytes for array in [*arrays, *self.parameters.values()])

    def taken(
        self, search: int, first_n_complete: int | None, where: Mapping[str, float]
    ) -> np.ndarray:
        """Return a mask of the search's first COMPLETE trials, then filtered by ``where``."""
        part = slice(int(self.of_search[search]), int(self.of_search[search + 1]))
        taken = self.is_complete[part].copy()
        if first_n_complete is not None:
            taken &= np.cumsum(taken) <= first_n_complete
        for name, value in where.items():
            taken &= self.parameters[name][part] == value
        return taken


def load_columns(
    directory: str | os.PathLike[str], metrics: Sequence[str] | None = None
) -> ArchiveColumns:
    """Load an imported archive with the given metrics (default: all).

    Raises:
        UsageError: ``directory`` has no imported archive, or a metric is unknown.
    """
    tables = Path(directory) / "tables"
    archive_views.require_archive(directory)
    known = archive_views.list_metrics(tables)
    for name in metrics or ():
        if name not in known:
            raise UsageError(f"Unknown metric {name!r}. The archive has {', '.join(known)}.")
    with tempfile.TemporaryDirectory() as name:
        return _load(tables, known if metrics is None else metrics, Path(name))


def _load(tables: Path, metrics: Sequence[str], temporary: Path) -> ArchiveColumns:
    files = [str(tables / name) for name in archive_views.list_parts(tables)]
    source = f"read_parquet({sql_list(files)}, union_by_name = true)"
    with connect(temporary) as connection:

        def column(query: str) -> np.ndarray:
            (found,) = fetch_arrays(connection, query).values()
            return found

        searches = connection.execute(
            "SELECT study, curve, global_batch, repeat, train_steps FROM "
            f"read_parquet({sql_string(str(tables / 'searches.parquet'))}) ORDER BY search"
        ).fetchall()
        trials = f"read_parquet({sql_string(str(tables / 'trials.parquet'))})"
        rows = fetch_arrays(
            connection,
            f"SELECT place, search, trial, status = '{COMPLETE}' AS complete FROM {trials} "
            "ORDER BY place",
        )
        names = connection.execute(
            f"SELECT DISTINCT unnest(map_keys(parameters)) AS name FROM {trials} ORDER BY name"
        ).fetchall()
        parameters = {
            name: _nan_where_missing(
                column(f"SELECT parameters[{sql_string(name)}] FROM {trials} ORDER BY place")
            )
            for (name,) in names
        }
        place = column(f"SELECT place FROM {source}")
        # The binary searches below require sorted rows.
        if np.any(place[1:] < place[:-1]):
            raise ShoalError(
                f"{tables}: the evaluation files are out of order. Import the archive again."
            )
        first = np.searchsorted(place, np.append(rows["place"], place.max(initial=-1) + 1))
        del place
        return ArchiveColumns(
            searches=[ArchivedSearch(*row) for row in searches],
            of_search=np.searchsorted(rows["search"], np.arange(len(searches) + 1)),
            trial=np.asarray(rows["trial"]),
            is_complete=np.asarray(rows["complete"]),
            parameters=parameters,
            first=first,
            step=column(f"SELECT step FROM {source}"),
            metrics={name: _nan_where_missing(column(_measured(name, source))) for name in metrics},
        )


def _measured(metric: str, source: str) -> str:
    """Select a metric, with NULL for NaN, bounds and missing values."""
    kind = sql_identifier(metric + archive_views.KIND)
    return (
        f"SELECT CASE WHEN {kind} IS NULL THEN {sql_identifier(metric)} WHEN {kind} = 'inf' THEN 'inf'::DOUBLE "
        f"WHEN {kind} = '-inf' THEN '-inf'::DOUBLE END AS value FROM {source}"
    )


def _nan_where_missing(column: np.ndarray) -> np.ndarray:
    if isinstance(column, np.ma.MaskedArray):
        return column.filled(np.nan)
    return np.asarray(column)


def steps_to_result(
    columns: ArchiveColumns,
    goal: Goal | Mapping[tuple[str, str], Goal],
    *,
    first_n_complete: int | None = None,
    where: Mapping[str, float] | None = None,
) -> list[ArchiveStepsToGoal]:
    """Return each search's steps to the goal.

    Args:
        goal: One goal, or one per (study, curve). Searches without a goal are skipped.
        first_n_complete: Use only this many COMPLETE trials, by id.
        where: Among those, use only trials with these parameter values.

    Raises:
        KeyError: a metric that is not loaded, or a parameter no trial has.
    """
    found: list[ArchiveStepsToGoal] = []
    for number, search in enumerate(columns.searches):
        aim = goal.get(search[:2]) if isinstance(goal, Mapping) else goal
        if aim is None:
            continue
        taken = columns.taken(number, first_n_complete, where or {})
        base = int(columns.of_search[number])
        first = columns.first[base : base + taken.size + 1]
        start, stop = int(first[0]), int(first[-1])
        values = columns.metrics[aim.metric][start:stop]
        hits = np.flatnonzero(values > aim.value if aim.larger_is_better else values < aim.value)
        owner = np.searchsorted(first, hits + start, side="right") - 1
        hits, owner = hits[taken[owner]], owner[taken[owner]]
        count = int(taken.sum())
        if hits.size == 0:
            found.append(ArchiveStepsToGoal(search, None, None, count))
            continue
        steps = columns.step[start:stop][hits]
        at = int(np.argmin(steps))  # ties go to the lowest trial id
        trial = int(columns.trial[base + owner[at]])
        found.append(ArchiveStepsToGoal(search, int(steps[at]), trial, count))
    return found


def best_error(
    columns: ArchiveColumns,
    metric: str,
    *,
    step_budgets: Sequence[int] | Mapping[tuple[str, str], Sequence[int]] = (),
    sample_budgets: Sequence[int] | Mapping[tuple[str, str], Sequence[int]] = (),
    larger_is_better: bool = False,
    first_n_complete: int | None = None,
    where: Mapping[str, float] | None = None,
) -> list[ArchiveBestValue]:
    """Return the best value of ``metric`` for each search and budget.

    Pass exactly one of ``step_budgets`` and ``sample_budgets``, as one sequence or one per (study,
    curve). Budgets are inclusive. See :func:`steps_to_result` for the trial filters.

    Raises:
        UsageError: both kinds of budget, or none.
        KeyError: a metric that is not loaded, or a parameter no trial has.
    """
    if bool(step_budgets) == bool(sample_budgets):
        raise UsageError("Pass either step_budgets or sample_budgets, but not both.")
    given = step_budgets or sample_budgets
    found: list[ArchiveBestValue] = []
    for number, search in enumerate(columns.searches):
        budgets = given.get(search[:2], ()) if isinstance(given, Mapping) else given
        if not budgets:
            continue
        unit = 1 if step_budgets else search.global_batch
        taken = columns.taken(number, first_n_complete, where or {})
        limits = np.array([budget // unit for budget in budgets], dtype=np.int64)
        best = _best(columns, number, metric, taken, limits, larger_is_better)
        base = int(columns.of_search[number])
        for budget, at in zip(budgets, best, strict=True):
            if at < 0:
                found.append(ArchiveBestValue(search, budget, float("nan"), None, None))
                continue
            owner = int(np.searchsorted(columns.first[base:], at, side="right")) - 1
            value, step = columns.metrics[metric][at], columns.step[at]
            trial = int(columns.trial[base + owner])
            found.append(ArchiveBestValue(search, budget, float(value), trial, int(step)))
    return found


def _best(
    columns: ArchiveColumns,
    search: int,
    metric: str,
    taken: np.ndarray,
    limits: np.ndarray,
    larger_is_better: bool,
) -> list[int]:
    """Return the index of the first best evaluation within each step limit, or -1."""
    base = int(columns.of_search[search])
    first = columns.first[base : base + taken.size + 1]
    start, stop = int(first[0]), int(first[-1])
    values = columns.metrics[metric][start:stop]
    if larger_is_better:
        values = -values
    steps = columns.step[start:stop]
    counts = np.repeat(taken, np.diff(first)) & (steps <= limits.max())
    rows = np.flatnonzero(counts & ~np.isnan(values))
    values, steps = values[rows], steps[rows]
    best: list[int] = []
    for limit in limits:
        within = np.where(steps <= limit, values, np.inf)
        at = int(np.argmin(within)) if within.size else -1
        if at >= 0 and steps[at] > limit:
            at = -1
        best.append(start + int(rows[at]) if at >= 0 else -1)
    return best
