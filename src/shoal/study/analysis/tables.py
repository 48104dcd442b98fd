"""Load a study's measurements into memory, without disturbing its writers.

Journals and compacted tables are merged by one rule. An *attempt* is one trajectory from step 0.
Each trial uses only the attempt of its newest row (highest segment, then latest time). At each
step, the row with the highest segment wins. Other attempts remain stored but are ignored.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from shoal.errors import UsageError
from shoal.study.analysis.grouping import group_pairs
from shoal.study.storage.store import Connection, sql_string, with_rows
from shoal.study.storage.study_writer import unpack_samples
from shoal.study.trials.records import Curve, Evaluation, Goal, Measured, Outcome, SearchKey, Trial

_ABSENT, _EXACT, _AT_LEAST = -1, 0, 1


class MetricColumn(NamedTuple):
    """One metric of a search, sorted by trial and step. ``exact`` is False for lower bounds."""

    trial: np.ndarray
    step: np.ndarray
    value: np.ndarray
    exact: np.ndarray


class SampleOutcomes(NamedTuple):
    """A trial's metric for each validation sample at one step, in dataset order."""

    trial: int
    step: int
    metric: str
    values: np.ndarray


class TrialRow(NamedTuple):
    """The stored metadata of a trial. ``place`` identifies it in :class:`EvaluationColumns`."""

    trial: Trial
    attempt: str
    engine: str
    outcome: Outcome | None
    place: int


class EvaluationColumns:
    """The evaluations of many trials as arrays, which take far less memory than curves.

    Args:
        source: SQL for a table with the columns ``place``, ``step`` and ``diverged``.
        metrics: For each metric, SQL for its value, its stored kind, and whether a row has it.
    """

    def __init__(
        self,
        connection: Connection,
        source: str,
        metrics: Mapping[str, tuple[str, str, str]],
    ) -> None:
        selected = ["place", "coalesce(step, 0)", "coalesce(diverged, false)"]
        for value, kind, is_present in metrics.values():
            # A value that is not finite is stored as its kind.
            selected.append(
                f"CASE WHEN {kind} IN ('nan', 'inf', '-inf') THEN CAST({kind} AS DOUBLE) "
                f"ELSE coalesce({value}, 'nan'::DOUBLE) END"
            )
            code = f"CASE {kind} WHEN '>=' THEN {_AT_LEAST} ELSE {_EXACT} END"
            selected.append(f"CAST(CASE WHEN {is_present} THEN {code} ELSE {_ABSENT} END AS INT1)")
        named = ", ".join(f"{column} AS c{i}" for i, column in enumerate(selected))
        found = connection.execute(f"SELECT {named} FROM {source}").fetchnumpy()
        columns = [np.asarray(column) for column in found.values()]
        order = np.lexsort((columns[1], columns[0]))
        self._places, self.steps, self.diverged, *rest = (column[order] for column in columns)
        self._metrics = list(zip(metrics, rest[::2], rest[1::2], strict=True))

    def locate(self, place: int) -> slice:
        """Return the rows of a trial, which are in step order."""
        return slice(
            *np.searchsorted(self._places, np.array([place, place + 1], self._places.dtype))
        )

    def build_curve(self, place: int) -> Curve:
        part = self.locate(place)
        steps, flags = self.steps[part].tolist(), self.diverged[part].tolist()
        measured: list[dict[str, Measured]] = [{} for _ in steps]
        for name, values, codes in self._metrics:
            for own, value, code in zip(
                measured, values[part].tolist(), codes[part].tolist(), strict=True
            ):
                if code != _ABSENT:
                    own[name] = Measured(value, ">=" if code == _AT_LEAST else "=")
        evaluations = [
            Evaluation(step=step, metrics=metrics, diverged=flag)
            for step, metrics, flag in zip(steps, measured, flags, strict=True)
        ]
        return Curve(evaluations=evaluations)


@dataclass(frozen=True, kw_only=True)
class SearchData:
    """The stored data of one search. The sequences are parallel and sorted by trial id.

    Attributes:
        outcomes: None for a running trial.
        end: The horizon h; None if unfinished or not recorded.
        state: "done", "short", "preempted", or None if not recorded.
        draws: The recorded number of draws, or else the number of trials.
    """

    key: SearchKey
    trials: Sequence[Trial]
    curves: Sequence[Curve]
    outcomes: Sequence[Outcome | None]
    engines: Sequence[str] = ()
    attempts: Sequence[str] = ()
    end: int | None = None
    state: str | None = None
    draws: int = 0

    def __post_init__(self) -> None:
        if not len(self.trials) == len(self.curves) == len(self.outcomes):
            raise UsageError(
                f"{self.key} has {len(self.trials)} trials, {len(self.curves)} curves and "
                f"{len(self.outcomes)} outcomes. Expected one of each per trial."
            )
        if any(a.id >= b.id for a, b in zip(self.trials, self.trials[1:], strict=False)):
            raise UsageError(f"The trials of {self.key} must be sorted by id.")

    @property
    def complete(self) -> list[int]:
        """The indices of the trials that neither diverged nor were interrupted."""
        ends = (Outcome.REACHED, Outcome.NOT_REACHED)
        return [index for index, outcome in enumerate(self.outcomes) if outcome in ends]


@dataclass(frozen=True, kw_only=True)
class StudyTables:
    """The non-empty searches of a study. Looking up an unknown one raises ``KeyError``.

    Attributes:
        spec: The canonical spec, or empty if none is stored.
        sample_rows: (trial, step, metric, count, bits) by the name of their search.
    """

    spec: Mapping[str, object]
    searches: Sequence[SearchKey]
    load: Callable[[SearchKey], SearchData]
    sample_rows: Mapping[str, Sequence[tuple[Any, ...]]] = field(default_factory=dict)

    @classmethod
    def of(
        cls, searches: Iterable[SearchData], spec: Mapping[str, object] | None = None
    ) -> StudyTables:
        """Wrap searches that are already in memory."""
        by_key = {data.key: data for data in searches}
        return cls(spec=spec or {}, searches=sorted(by_key), load=by_key.__getitem__)

    def __getitem__(self, key: SearchKey) -> SearchData:
        return self.load(key)

    def __iter__(self) -> Iterator[SearchData]:
        return map(self.load, self.searches)

    def curves(self) -> list[str]:
        """Return the sorted curve names."""
        return sorted({key.curve for key in self.searches})

    def metric(self, key: SearchKey, metric: str) -> MetricColumn:
        """Return one metric of a search; the arrays are empty if it was never measured."""
        rows = [
            (trial.id, e.step, e.metrics[metric].value, e.metrics[metric].bound == "=")
            for trial, curve in zip(self[key].trials, self[key].curves, strict=True)
            for e in curve.evaluations
            if metric in e.metrics
        ]
        table = np.array(rows, dtype="i8, i8, f8, bool")
        return MetricColumn(*(table[name] for name in table.dtype.names or ()))

    def samples(self, key: SearchKey) -> list[SampleOutcomes]:
        """Return a search's per-sample outcomes, sorted by trial, step and metric."""
        return [
            SampleOutcomes(trial, step, metric, unpack_samples(bits, count))
            for trial, step, metric, count, bits in self.sample_rows.get(str(key), [])
        ]


def collect_searches(
    spec: Mapping[str, object],
    rows: Sequence[TrialRow],
    columns: EvaluationColumns,
    endings: Mapping[str, tuple[str | None, int | None, int]],
    goal: Goal | None = None,
) -> StudyTables:
    """Group the trials of a study or an archive by search. Curves are built on first access.

    Args:
        endings: The recorded state, end and draws, by the name of their search.
        goal: Determines the outcome of trials that have none.
    """
    by_key = group_pairs((row.trial.search, row) for row in rows)

    def judge(row: TrialRow, curve: Curve) -> Outcome | None:
        if row.outcome is not None or goal is None:
            return row.outcome
        return Outcome.NOT_REACHED if curve.crossing(goal) is None else Outcome.REACHED

    @cache
    def load(key: SearchKey) -> SearchData:
        own = by_key[key]
        curves = [columns.build_curve(row.place) for row in own]
        state, end, draws = endings.get(str(key), (None, None, len(own)))
        return SearchData(
            key=key,
            trials=[row.trial for row in own],
            curves=curves,
            outcomes=list(map(judge, own, curves)),
            engines=[row.engine for row in own],
            attempts=[row.attempt for row in own],
            state=state,
            end=end,
            draws=draws,
        )

    return StudyTables(spec=spec, searches=sorted(by_key), load=load)


def read_study(directory: Path) -> StudyTables:
    """Read the measurements so far. The study may be running.

    Raises:
        UsageError: The directory is missing, a journal is corrupt, or duckdb is not installed.
    """
    if not directory.is_dir():
        raise UsageError(f"Cannot read the study {directory}: no such directory.")
    spec: dict[str, object] = {}
    with contextlib.suppress(FileNotFoundError):
        spec = json.loads((directory / "study.json").read_text()).get("spec", {})
    return with_rows(directory, partial(_fetch_study, spec))


def _fetch_study(spec: Mapping[str, object], connection: Connection) -> StudyTables:
    """Read a study's DuckDB views."""

    def fetch(query: str) -> list[tuple[Any, ...]]:
        return connection.execute(query).fetchall()

    connection.execute(
        "CREATE TEMP TABLE placed AS SELECT *, "
        "row_number() OVER (ORDER BY curve, global_batch, repeat, trial) AS place FROM trials;"
        "CREATE TEMP TABLE grid AS SELECT place, step, diverged, metrics, kinds "
        "FROM grid_points JOIN placed USING (search, trial)"
    )
    rows: list[TrialRow] = []
    for curve, batch, repeat, number, unit, names, values, seed, address, *rest in fetch(
        "SELECT curve, global_batch, repeat, trial, unit, map_keys(parameters), "
        "map_values(parameters), seed, address, attempt, engine, outcome, place FROM placed "
        "ORDER BY place"
    ):
        trial = Trial(
            search=SearchKey(curve=curve, global_batch=batch, repeat=repeat),
            id=number,
            unit=tuple(unit or ()),
            parameters=dict(zip(names or (), values or (), strict=True)),
            seed=seed,
            address=address,
        )
        attempt, engine, outcome, place = rest
        rows.append(TrialRow(trial, attempt, engine, outcome and Outcome(outcome), place))
    metrics: dict[str, tuple[str, str, str]] = {}
    for (name,) in fetch("SELECT DISTINCT unnest(map_keys(metrics)) FROM grid ORDER BY 1"):
        key = sql_string(name)
        metrics[name] = f"metrics[{key}]", f"kinds[{key}]", f"map_contains(metrics, {key})"
    ended = fetch('SELECT search, state, "end", coalesce(draws, 0) FROM searches')
    endings = {row[0]: row[1:] for row in ended}
    tables = collect_searches(spec, rows, EvaluationColumns(connection, "grid", metrics), endings)
    found = fetch(
        'SELECT search, trial, step, metric, "count", bits FROM samples ORDER BY 1, 2, 3, 4'
    )
    return replace(tables, sample_rows=group_pairs((row[0], row[1:]) for row in found))
