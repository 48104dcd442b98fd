"""A study's rows as arrays, fetched once; searches are made out of slices of them."""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from shoal.errors import UsageError
from shoal.storage import store
from shoal.storage.statements import sql_string
from shoal.storage.store import fetch_arrays
from shoal.storage.study_writer import unpack_samples
from shoal.trials.records import Curve, Evaluation, Goal, Measured, Outcome, SearchKey, Trial

if TYPE_CHECKING:
    import duckdb

ABSENT, EXACT, AT_LEAST = -1, 0, 1
_NON_FINITE = {2: np.nan, 3: np.inf, 4: -np.inf}


class MetricColumn(NamedTuple):
    """One metric of one search, a row per measurement, by trial then step.

    Args:
        trial: ids.
        step: optimizer steps.
        value: float64; NaN and infinities as measured.
        exact: False where ``value`` is a lower bound.
    """

    trial: np.ndarray
    step: np.ndarray
    value: np.ndarray
    exact: np.ndarray


class SampleOutcomes(NamedTuple):
    """Each validation sample's value of one metric of one trial at one step, in the data's order."""

    trial: int
    step: int
    metric: str
    values: np.ndarray


class Ending(NamedTuple):
    """What the last row about a search says."""

    state: str
    end: int | None
    draws: int


class TrialRow(NamedTuple):
    """What is on file about a trial besides its curve."""

    trial: Trial
    attempt: str
    engine: str
    outcome: Outcome | None


@dataclass(kw_only=True)
class StudyArrays:
    """Trials by search, and their evaluations as columns.

    Args:
        rows: trials, by search then id.
        keys: the range of ``rows`` that each search has.
        endings: what the last row about each search says.
        first: evaluations ``first[i]`` up to ``first[i + 1]`` are those of ``rows[i]``.
        step: of every evaluation.
        diverged: of every evaluation.
        value: by metric, of every evaluation; NaN where it was not measured.
        kind: by metric: -1 not measured, 0 exact, 1 a lower bound, more: not finite.
        sample_rows: (trial, step, metric, count, bits) by search.
    """

    rows: list[TrialRow] = field(default_factory=list)
    keys: dict[SearchKey, range] = field(default_factory=dict)
    endings: dict[str, Ending] = field(default_factory=dict)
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
        """Everything that the views of a study show, per-sample outcomes only if asked for."""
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
        columns = fetch_arrays(connection, _wide([name for (name,) in names]))
        value, kind = {}, {}
        for i, (name,) in enumerate(names):
            kind[name] = filled(columns[f"k{i}"], ABSENT).astype(np.int8)
            value[name] = with_non_finite(filled(columns[f"v{i}"], np.nan), kind[name])
        place = filled(columns["place"], 0)
        return cls(
            rows=rows,
            keys=keys,
            endings=_endings(connection),
            first=np.searchsorted(place, np.arange(len(rows) + 1)),
            step=filled(columns["step"], 0),
            diverged=filled(columns["diverged"], False).astype(bool),
            value=value,
            kind=kind,
            sample_rows=_samples(connection) if with_samples else {},
        )

    def curve(self, place: int) -> Curve:
        """The curve of ``rows[place]``."""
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
        """One metric of one search."""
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
        """Per-sample outcomes on file for one search, by trial, step and metric."""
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


def _endings(connection: duckdb.DuckDBPyConnection) -> dict[str, Ending]:
    found = connection.execute('SELECT search, state, "end", draws FROM searches').fetchall()
    return {search: Ending(state, end, draws or 0) for search, state, end, draws in found}


def _samples(
    connection: duckdb.DuckDBPyConnection,
) -> dict[str, list[tuple[int, int, str, int, str]]]:
    by_search: dict[str, list[tuple[int, int, str, int, str]]] = {}
    for search, *rest in connection.execute(
        'SELECT search, trial, step, metric, "count", bits FROM samples '
        "ORDER BY search, trial, step, metric"
    ).fetchall():
        by_search.setdefault(search, []).append(tuple(rest))
    return by_search


def _wide(metrics: Sequence[str]) -> str:
    """A SELECT with a column of values and one of kinds per metric."""
    columns = ["place", "step", "diverged"]
    for i, name in enumerate(metrics):
        key = sql_string(name)
        code = code_of_kind(f"kinds[{key}]")
        columns.append(f"metrics[{key}] AS v{i}")
        columns.append(f"CASE WHEN map_contains(metrics, {key}) THEN {code} END AS k{i}")
    return f"SELECT {', '.join(columns)} FROM grid ORDER BY place, step"


def code_of_kind(kind: str) -> str:
    """SQL for the code of a kind of value, of one that was measured."""
    cases = "WHEN '>=' THEN 1 WHEN 'nan' THEN 2 WHEN 'inf' THEN 3 WHEN '-inf' THEN 4 ELSE 0"
    return f"CASE {kind} {cases} END"


def with_non_finite(values: np.ndarray, kinds: np.ndarray) -> np.ndarray:
    """Values with NaN and infinities where their kinds say so."""
    for code, number in _NON_FINITE.items():
        values[kinds == code] = number
    return values


def filled(column: np.ndarray, missing: float) -> np.ndarray:
    """A column that DuckDB gave, without NULLs, as an array of its own."""
    if isinstance(column, np.ma.MaskedArray):
        return column.filled(missing)
    return np.array(column)


"""What a study measured, as values in memory: the only thing the analysis reads.

:func:`read_study` merges all journals and the compacted tables of a study by one rule and hands out a
:class:`SearchData` per search. Nothing here writes, and writers are not disturbed.

The rule: an attempt is one trajectory from step 0; a trial counts with the attempt of its newest row
(largest segment, then latest time), and with no other; at each step the row of the largest segment
counts. Rows of other attempts stay stored and are never mixed in.
"""


@dataclass(frozen=True, kw_only=True)
class SearchData:
    """One search as the analysis sees it; the four sequences run side by side.

    Args:
        key: which search.
        trials: in rising id.
        curves: what was measured; empty for a trial of which nothing is on file yet.
        outcomes: None while a trial is under way.
        engines: what trained each trial; empty where unknown.
        attempts: the attempt each curve is of; empty where unknown.
        end: h, the step to which the analysis looks; None while the search is not finished, or if its
            last row does not say.
        state: "done", "short", "preempted"; None without a row about it.
        draws: trials drawn, as the search's last row says; the number of trials without one.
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
                f"{self.key}: {len(self.trials)} trials, {len(self.curves)} curves and "
                f"{len(self.outcomes)} outcomes; there must be one of each per trial"
            )
        if any(a.id >= b.id for a, b in zip(self.trials, self.trials[1:], strict=False)):
            raise UsageError(f"{self.key}: trials must come in rising id; sort them")

    def crossings(self, goal: Goal) -> list[int | None]:
        """C_i(g) of every trial, in order."""
        return [curve.crossing(goal) for curve in self.curves]


@dataclass(kw_only=True)
class StudyTables:
    """All searches of a study, each read when it is asked for first.

    Args:
        spec: what the study was asked, as ``StudySpec.canonical`` gives it; empty where that is not on file.
        searches: those with at least one trial, sorted.
        load: gives one of them.
        load_metric: gives one metric of one of them.
        load_samples: gives the per-sample outcomes of one of them.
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
        """Tables of searches that are in memory already."""
        by_key = {data.key: data for data in searches}
        return cls(
            spec=spec or {},
            searches=sorted(by_key),
            load=by_key.__getitem__,
            load_metric=lambda key, metric: metric_column(by_key[key], metric),
        )

    def __getitem__(self, key: SearchKey) -> SearchData:
        """One search.

        Raises:
            KeyError: it has no trials.
        """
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
        """Names of the curves that have searches, sorted."""
        return sorted({key.curve for key in self.searches})

    def batches(self, curve: str) -> list[int]:
        """Global batches of a curve that have searches, rising."""
        return sorted({key.global_batch for key in self.searches if key.curve == curve})

    def repeats(self, curve: str, global_batch: int) -> list[SearchData]:
        """The repeated searches of one curve at one batch, by number."""
        return [
            self[key]
            for key in self.searches
            if key.curve == curve and key.global_batch == global_batch
        ]

    def curve(self, key: SearchKey, trial: int) -> Curve:
        """The curve of one trial, by its id.

        Raises:
            KeyError: there is no such search or trial.
        """
        data = self[key]
        for found, curve in zip(data.trials, data.curves, strict=True):
            if found.id == trial:
                return curve
        raise KeyError(f"{key}, trial {trial}")

    def metric(self, key: SearchKey, metric: str) -> MetricColumn:
        """One metric of one search as arrays; empty ones if it was never measured.

        Raises:
            KeyError: the search has no trials.
        """
        if key not in self.searches:
            raise KeyError(str(key))
        return self.load_metric(key, metric)

    def samples(self, key: SearchKey) -> list[SampleOutcomes]:
        """Per-sample outcomes on file for one search, by trial, step and metric.

        Raises:
            KeyError: the search has no trials.
        """
        if key not in self.searches:
            raise KeyError(str(key))
        return self.load_samples(key)


def read_study(directory: str | os.PathLike[str], *, with_samples: bool = True) -> StudyTables:
    """Everything a study has measured so far. Writers may be at work meanwhile.

    Args:
        directory: the study's.
        with_samples: also per-sample outcomes, most of its bytes where validation sets are large; none without.

    Returns:
        Tables over arrays that are in memory; objects are made per search when asked for.

    Raises:
        UsageError: it is no directory, a journal is damaged inside (named, with the line), or duckdb is
            not installed.
    """
    directory = Path(directory)
    if not directory.is_dir():
        raise UsageError(
            f"study = {directory}; there is no such directory; give a study's directory"
        )
    fetch_arrays = store.with_rows(directory, partial(StudyArrays.fetch, with_samples=with_samples))

    def search(key: SearchKey) -> SearchData:
        places = fetch_arrays.keys[key]
        rows = [fetch_arrays.rows[place] for place in places]
        ending = fetch_arrays.endings.get(str(key))
        return SearchData(
            key=key,
            trials=[row.trial for row in rows],
            curves=[fetch_arrays.curve(place) for place in places],
            outcomes=[row.outcome for row in rows],
            engines=[row.engine for row in rows],
            attempts=[row.attempt for row in rows],
            end=ending.end if ending else None,
            state=ending.state if ending else None,
            draws=ending.draws if ending else len(rows),
        )

    spec: dict[str, object] = {}
    with contextlib.suppress(FileNotFoundError):
        spec = json.loads((directory / "study.json").read_text()).get("spec", {})
    return StudyTables(
        spec=spec,
        searches=sorted(fetch_arrays.keys),
        load=search,
        load_metric=fetch_arrays.metric,
        load_samples=fetch_arrays.samples,
    )


def metric_column(data: SearchData, metric: str) -> MetricColumn:
    """One metric of a search that is in memory."""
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
