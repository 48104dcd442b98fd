"""Load a study's measurements into memory, without disturbing its writers.

Journals and compacted tables are merged by one rule. An *attempt* is one trajectory from step 0.
Each trial uses only the attempt of its newest row (highest segment, then latest time). At each
step, the row with the highest segment wins. Other attempts remain stored but are ignored.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from shoal.errors import UsageError
from shoal.study.analysis.grouping import group_pairs
from shoal.study.storage import store
from shoal.study.storage.statements import sql_string
from shoal.study.storage.store import fetch_arrays
from shoal.study.storage.study_writer import unpack_samples
from shoal.study.trials.records import Curve, Evaluation, Goal, Measured, Outcome, SearchKey, Trial

if TYPE_CHECKING:
    import duckdb

ABSENT, EXACT, AT_LEAST = -1, 0, 1
_NON_FINITE = {2: np.nan, 3: np.inf, 4: -np.inf}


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


class SearchRecord(NamedTuple):
    """The most recently recorded state of a search."""

    state: str | None
    end: int | None
    draws: int


class TrialRow(NamedTuple):
    """The stored metadata of a trial."""

    trial: Trial
    attempt: str
    engine: str
    outcome: Outcome | None


@dataclass(kw_only=True)
class StudyArrays:
    """A study's trials and evaluations in columnar form.

    Attributes:
        rows: Trials sorted by search and id.
        keys: The range of ``rows`` for each search.
        first: Evaluations ``first[i]:first[i + 1]`` belong to ``rows[i]``.
        value: One column per metric; NaN where not measured.
        kind: One column per metric: -1 absent, 0 exact, 1 lower bound, higher non-finite.
        sample_rows: (trial, step, metric, count, bits) per search.
    """

    rows: list[TrialRow] = field(default_factory=list)
    keys: dict[SearchKey, range] = field(default_factory=dict)
    endings: dict[str, SearchRecord] = field(default_factory=dict)
    first: np.ndarray
    step: np.ndarray
    diverged: np.ndarray
    value: dict[str, np.ndarray]
    kind: dict[str, np.ndarray]
    sample_rows: dict[str, list[tuple[int, int, str, int, str]]] = field(default_factory=dict)

    @classmethod
    def fetch(
        cls, connection: duckdb.DuckDBPyConnection, *, with_samples: bool = True
    ) -> StudyArrays:
        """Read a study's DuckDB views."""
        rows = _trials(connection)
        keys: dict[SearchKey, range] = {}
        for i, row in enumerate(rows):
            key = row.trial.search
            keys[key] = range(keys[key].start if key in keys else i, i + 1)
        connection.execute(
            "CREATE TEMP TABLE places AS SELECT search, trial, "
            "row_number() OVER (ORDER BY curve, global_batch, repeat, trial) - 1 AS place FROM trials"
        )
        connection.execute(
            "CREATE TEMP TABLE grid AS SELECT place, step, diverged, metrics, kinds "
            "FROM grid_points JOIN places USING (search, trial) ORDER BY place, step"
        )
        names = connection.execute(
            "SELECT DISTINCT unnest(map_keys(metrics)) AS name FROM grid ORDER BY name"
        ).fetchall()
        columns = fetch_arrays(connection, _wide_query([name for (name,) in names]))
        value, kind = {}, {}
        for i, (name,) in enumerate(names):
            kind[name] = fill_nulls(columns[f"k{i}"], ABSENT).astype(np.int8)
            value[name] = with_non_finite(fill_nulls(columns[f"v{i}"], np.nan), kind[name])
        place = fill_nulls(columns["place"], 0)
        return cls(
            rows=rows,
            keys=keys,
            endings=_read_search_records(connection),
            first=np.searchsorted(place, np.arange(len(rows) + 1)),
            step=fill_nulls(columns["step"], 0),
            diverged=fill_nulls(columns["diverged"], False).astype(bool),
            value=value,
            kind=kind,
            sample_rows=_samples(connection) if with_samples else {},
        )

    def curve(self, place: int) -> Curve:
        """Build the curve of ``rows[place]``."""
        part = slice(int(self.first[place]), int(self.first[place + 1]))
        steps, flags = self.step[part].tolist(), self.diverged[part].tolist()
        measured: list[dict[str, Measured]] = [{} for _ in steps]
        for name, kinds in self.kind.items():
            values = self.value[name][part].tolist()
            for i, code in enumerate(kinds[part].tolist()):
                if code != ABSENT:
                    measured[i][name] = Measured(values[i], ">=" if code == AT_LEAST else "=")
        return Curve(
            evaluations=[
                Evaluation(step=step, metrics=metrics, diverged=flag)
                for step, metrics, flag in zip(steps, measured, flags, strict=True)
            ]
        )

    def metric(self, key: SearchKey, metric: str) -> MetricColumn:
        """Return one metric of a search."""
        places = self.keys[key]
        part = slice(int(self.first[places.start]), int(self.first[places.stop]))
        lengths = np.diff(self.first[places.start : places.stop + 1])
        ids = np.array([self.rows[place].trial.id for place in places], dtype=np.int64)
        if metric not in self.kind:
            return MetricColumn(*(np.zeros(0, t) for t in (np.int64, np.int64, float, bool)))
        kind = self.kind[metric][part]
        there = kind != ABSENT
        return MetricColumn(
            np.repeat(ids, lengths)[there],
            self.step[part][there],
            self.value[metric][part][there],
            (kind != AT_LEAST)[there],
        )

    def samples(self, key: SearchKey) -> list[SampleOutcomes]:
        """Return a search's per-sample outcomes, sorted by trial, step and metric."""
        return [
            SampleOutcomes(trial, step, metric, unpack_samples(bits, count))
            for trial, step, metric, count, bits in self.sample_rows.get(str(key), [])
        ]


def _trials(connection: duckdb.DuckDBPyConnection) -> list[TrialRow]:
    query = (
        "SELECT curve, global_batch, repeat, trial, unit, map_keys(parameters), "
        "map_values(parameters), seed, address, attempt, engine, outcome FROM trials "
        "ORDER BY curve, global_batch, repeat, trial"
    )
    rows: list[TrialRow] = []
    keys: dict[tuple[str, int, int], SearchKey] = {}
    for curve, batch, repeat, number, unit, names, values, *rest in connection.execute(
        query
    ).fetchall():
        seed, address, attempt, engine, outcome = rest
        name = (curve, batch, repeat)
        if name not in keys:
            keys[name] = SearchKey(curve=curve, global_batch=batch, repeat=repeat)
        trial = Trial(
            search=keys[name],
            id=number,
            unit=tuple(unit or ()),
            parameters=dict(zip(names or (), values or (), strict=True)),
            seed=seed,
            address=address,
        )
        ended = None if outcome is None else Outcome(outcome)
        rows.append(TrialRow(trial, attempt, engine, ended))
    return rows


def _read_search_records(connection: duckdb.DuckDBPyConnection) -> dict[str, SearchRecord]:
    found = connection.execute('SELECT search, state, "end", draws FROM searches').fetchall()
    return {search: SearchRecord(state, end, draws or 0) for search, state, end, draws in found}


def _samples(connection: duckdb.DuckDBPyConnection) -> dict[str, list[Any]]:
    query = 'SELECT search, trial, step, metric, "count", bits FROM samples ORDER BY 1, 2, 3, 4'
    return group_pairs((row[0], row[1:]) for row in connection.execute(query).fetchall())


def _wide_query(metrics: Sequence[str]) -> str:
    columns = ["place", "step", "diverged"]
    for i, name in enumerate(metrics):
        key = sql_string(name)
        code = code_of_kind(f"kinds[{key}]")
        columns.append(f"metrics[{key}] AS v{i}")
        columns.append(f"CASE WHEN map_contains(metrics, {key}) THEN {code} END AS k{i}")
    return f"SELECT {', '.join(columns)} FROM grid ORDER BY place, step"


def code_of_kind(kind: str) -> str:
    """Build the SQL that maps a stored value kind to its integer code."""
    cases = "WHEN '>=' THEN 1 WHEN 'nan' THEN 2 WHEN 'inf' THEN 3 WHEN '-inf' THEN 4 ELSE 0"
    return f"CASE {kind} {cases} END"


def with_non_finite(values: np.ndarray, kinds: np.ndarray) -> np.ndarray:
    """Restore NaN and infinities in place from their kind codes."""
    for code, number in _NON_FINITE.items():
        values[kinds == code] = number
    return values


def fill_nulls(column: np.ndarray, missing: float) -> np.ndarray:
    """Copy a DuckDB column, replacing NULL with ``missing``."""
    if isinstance(column, np.ma.MaskedArray):
        return column.filled(missing)
    return np.array(column)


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

    def crossings(self, goal: Goal) -> list[int | None]:
        """Return C_i(g) for every trial."""
        return [curve.crossing(goal) for curve in self.curves]


@dataclass(kw_only=True)
class StudyTables:
    """The non-empty searches of a study, loaded on first access.

    ``spec`` is the canonical spec, or empty if none is stored. Looking up an unknown search or
    trial raises ``KeyError``.
    """

    spec: Mapping[str, object]
    searches: Sequence[SearchKey]
    load: Callable[[SearchKey], SearchData]
    load_metric: Callable[[SearchKey, str], MetricColumn]
    load_samples: Callable[[SearchKey], list[SampleOutcomes]] = lambda key: []
    _read: dict[SearchKey, SearchData] = field(default_factory=dict)

    @classmethod
    def of(
        cls, searches: Iterable[SearchData], spec: Mapping[str, object] | None = None
    ) -> StudyTables:
        """Wrap searches that are already in memory."""
        by_key = {data.key: data for data in searches}
        return cls(
            spec=spec or {},
            searches=sorted(by_key),
            load=by_key.__getitem__,
            load_metric=lambda key, metric: metric_column(by_key[key], metric),
        )

    def __getitem__(self, key: SearchKey) -> SearchData:
        if key not in self._read:
            if key not in self.searches:
                raise KeyError(str(key))
            self._read[key] = self.load(key)
        return self._read[key]

    def __iter__(self) -> Iterator[SearchData]:
        return (self[key] for key in self.searches)

    def __len__(self) -> int:
        return len(self.searches)

    def curves(self) -> list[str]:
        """Return the sorted curve names."""
        return sorted({key.curve for key in self.searches})

    def repeats(self, curve: str, global_batch: int) -> list[SearchData]:
        """Return the searches of one curve and batch size."""
        return [
            self[key]
            for key in self.searches
            if key.curve == curve and key.global_batch == global_batch
        ]

    def curve(self, key: SearchKey, trial: int) -> Curve:
        """Return the curve of one trial."""
        data = self[key]
        for found, curve in zip(data.trials, data.curves, strict=True):
            if found.id == trial:
                return curve
        raise KeyError(f"{key}, trial {trial}")

    def metric(self, key: SearchKey, metric: str) -> MetricColumn:
        """Return one metric of a search; the arrays are empty if it was never measured."""
        if key not in self.searches:
            raise KeyError(str(key))
        return self.load_metric(key, metric)

    def samples(self, key: SearchKey) -> list[SampleOutcomes]:
        """Return a search's per-sample outcomes, sorted by trial, step and metric."""
        if key not in self.searches:
            raise KeyError(str(key))
        return self.load_samples(key)


def read_study(directory: str | os.PathLike[str], *, with_samples: bool = True) -> StudyTables:
    """Read the measurements so far. The study may be running.

    ``with_samples=False`` skips the per-sample outcomes, which dominate the size for large
    validation sets.

    Raises:
        UsageError: The directory is missing, a journal is corrupt, or duckdb is not installed.
    """
    directory = Path(directory)
    if not directory.is_dir():
        raise UsageError(f"Cannot read the study {directory}: no such directory.")
    study_arrays = store.with_rows(directory, partial(StudyArrays.fetch, with_samples=with_samples))

    def search(key: SearchKey) -> SearchData:
        places = study_arrays.keys[key]
        rows = [study_arrays.rows[place] for place in places]
        ending = study_arrays.endings.get(str(key), SearchRecord(None, None, len(rows)))
        return SearchData(
            key=key,
            trials=[row.trial for row in rows],
            curves=[study_arrays.curve(place) for place in places],
            outcomes=[row.outcome for row in rows],
            engines=[row.engine for row in rows],
            attempts=[row.attempt for row in rows],
            **ending._asdict(),
        )

    spec: dict[str, object] = {}
    with contextlib.suppress(FileNotFoundError):
        spec = json.loads((directory / "study.json").read_text()).get("spec", {})
    return StudyTables(
        spec=spec,
        searches=sorted(study_arrays.keys),
        load=search,
        load_metric=study_arrays.metric,
        load_samples=study_arrays.samples,
    )


def metric_column(data: SearchData, metric: str) -> MetricColumn:
    """Extract one metric from an in-memory search."""
    rows = [
        (trial.id, evaluation.step, *evaluation.metrics[metric])
        for trial, curve in zip(data.trials, data.curves, strict=True)
        for evaluation in curve.evaluations
        if metric in evaluation.metrics
    ]
    return MetricColumn(
        np.array([row[0] for row in rows], dtype=np.int64),
        np.array([row[1] for row in rows], dtype=np.int64),
        np.array([row[2] for row in rows], dtype=np.float64),
        np.array([row[3] == "=" for row in rows], dtype=bool),
    )
