"""Subprocess that converts one shard of an archive to Parquet.

Run as ``python -m shoal.study.storage.import_worker TASK.json``. The result goes to ``TASK.answer``.
"""

from __future__ import annotations

import csv
import json
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from shoal._support.processes import die_with_parent
from shoal.study.storage.archive_layout import (
    CUT_OFF,
    ImportProblem,
    MeasurementsFile,
    TrialMetadata,
    check_json_size,
    describe_error,
    is_metric,
    normalize_lines,
    prefix_lines,
    read_metadata,
    split_header,
)
from shoal.study.storage.archive_views import TRIAL_COLUMNS
from shoal.study.storage.statements import sql_identifier, sql_string
from shoal.study.storage.store import connect, fetch_count, write_parquet, write_rows

if TYPE_CHECKING:
    pass

BATCH_BYTES = 24 << 20
MEMORY_LIMIT = "500MB"


class _ParsedTrial(NamedTuple):
    place: int
    search: int
    trial: int
    path: Path
    metadata: TrialMetadata
    table: MeasurementsFile
    bounds: list[tuple[int, str, float]]


@dataclass(kw_only=True)
class _TrialBuffer:
    trials: list[_ParsedTrial] = field(default_factory=list)
    bytes: int = 0


class ShardImporter:
    """Buffer trials and write one evaluations file and one trials file per batch."""

    def __init__(self, out: Path, temporary: Path) -> None:
        self.problems: list[ImportProblem] = []
        self.evaluations = 0
        self.values = 0
        self.trials = 0
        self._out = out
        self._temporary = temporary
        self._connection = connect(temporary)
        self._connection.execute("SET threads = 1")
        self._connection.execute(f"SET memory_limit = '{MEMORY_LIMIT}'")
        self._batch = _TrialBuffer()

    def search(self, number: int, path: Path, trials: list[int], first_place: int) -> None:
        """Read one search. ``trials[i]`` gets the archive-wide index ``first_place + i``."""
        for place, trial in enumerate(trials, start=first_place):
            found = self._read(number, path / str(trial), trial, place)
            if found is not None:
                self._batch.trials.append(found)
                self._batch.bytes += len(found.table.body)
                if self._batch.bytes >= BATCH_BYTES:
                    self.flush()

    def flush(self) -> None:
        """Write the buffered trials."""
        batch, self._batch = self._batch, _TrialBuffer()
        if not batch.trials:
            return
        name = f"{batch.trials[0].place:09d}.parquet"
        try:
            self._load(batch.trials)
        except _errors():
            batch.trials = list(self._checked(batch.trials))
            if not batch.trials:
                return
            self._load(batch.trials)
        self._write_evaluations(batch.trials, self._out / f"evaluations-{name}")
        self._write_trials(batch.trials, self._out / f"trials-{name}")

    def close(self) -> None:
        self.flush()
        self._connection.close()

    def _read(self, search: int, path: Path, trial: int, place: int) -> _ParsedTrial | None:
        at = path / "metadata.json"
        try:
            metadata = read_metadata(check_json_size(at).read_bytes(), trial)
            if metadata.warning:
                self.problems.append(ImportProblem(str(at), metadata.warning))
            at = path / "measurements.csv"
            table = split_header(at.read_bytes())
            if table.warning:
                self.problems.append(ImportProblem(str(at), table.warning))
            bounds: list[tuple[int, str, float]] = []
            if metadata.extra:
                at = path / "bounds.csv"
                bounds, is_complete = _read_bounds(at)
                if not is_complete:
                    self.problems.append(ImportProblem(str(at), CUT_OFF))
        except (OSError, ValueError, TypeError, RecursionError) as error:
            self.problems.append(ImportProblem(str(at), f"{describe_error(error)}; trial skipped"))
            return None
        return _ParsedTrial(place, search, trial, path, metadata, table, bounds)

    def _checked(self, trials: list[_ParsedTrial]) -> Iterator[_ParsedTrial]:
        for found in trials:
            try:
                body = normalize_lines(found.table)
            except (ValueError, csv.Error) as error:
                path = str(found.path / "measurements.csv")
                self.problems.append(ImportProblem(path, f"{error}; trial skipped"))
                continue
            yield found._replace(table=found.table._replace(body=body))

    def _load(self, trials: list[_ParsedTrial]) -> None:
        """Load the raw measurements into the table ``lines``."""
        bodies: dict[tuple[str, ...], list[_ParsedTrial]] = {}
        for found in trials:
            bodies.setdefault(found.table.header, []).append(found)
        sources: list[str] = []
        for i, (header, group) in enumerate(bodies.items()):
            path = self._temporary / f"{i}.csv"
            with path.open("wb") as file:
                for found in group:
                    file.write(prefix_lines(found.place, found.table.body))
            sources.append(_read_csv(path, header))
        body = " UNION ALL BY NAME ".join(sources)
        self._connection.execute(f"CREATE OR REPLACE TEMP TABLE lines AS {body}")
        bad = self._connection.execute(
            "SELECT count(*) FROM lines WHERE step IS NULL OR step < 0 OR step <> floor(step)"
        ).fetchone()
        if bad and bad[0]:
            raise ValueError("a step is not a whole number")

    def _write_evaluations(self, trials: list[_ParsedTrial], path: Path) -> None:
        with_bounds = self._load_bounds(trials)
        names = [row[0] for row in self._connection.execute("DESCRIBE lines").fetchall()]
        metrics = sorted({name for name in names if is_metric(name)} | with_bounds)
        columns = ["l.place", "CAST(l.step AS BIGINT) AS step"]
        joins = ""
        for i, metric in enumerate(metrics):
            value = f"l.{sql_identifier(metric)}" if metric in names else "NULL::DOUBLE"
            bound = "NULL::DOUBLE"
            if metric in with_bounds:
                joins += (
                    f" LEFT JOIN (SELECT * FROM bounds WHERE metric = {sql_string(metric)}) b{i} "
                    f"ON b{i}.place = l.place AND b{i}.step = l.step"
                )
                bound = f"b{i}.value"
            columns.append(
                f"CASE WHEN isfinite({value}) THEN {value} WHEN isfinite({bound}) THEN {bound} END "
                f"AS {sql_identifier(metric)}"
            )
            columns.append(
                f"CASE WHEN isnan({value}) THEN 'nan' WHEN {value} = 'inf' THEN 'inf' "
                f"WHEN {value} = '-inf' THEN '-inf' WHEN {value} IS NULL AND {bound} IS NOT NULL "
                f"THEN '>=' END AS {sql_identifier(metric + ' kind')}"
            )
            self.values += self._count(value if metric in names else None)
        query = f"SELECT {', '.join(columns)} FROM lines l{joins} ORDER BY l.place, l.step"
        self.evaluations += self._count("l.place")
        write_parquet(self._connection, query, path)

    def _load_bounds(self, trials: list[_ParsedTrial]) -> set[str]:
        """Load the table ``bounds`` and return the metrics in it."""
        bounds = [(found.place, *bound) for found in trials for bound in found.bounds]
        path = self._temporary / "bounds.csv"
        # Loading a file is about a thousand times faster than inserting rows.
        with path.open("w", newline="", encoding="utf-8") as file:
            csv.writer(file).writerows(bounds)
        self._connection.execute(
            f"CREATE OR REPLACE TEMP TABLE bounds AS SELECT * FROM read_csv({sql_string(str(path))}, "
            "header = false, auto_detect = false, delim = ',', quote = '\"', escape = '\"', columns = "
            "{place: 'INTEGER', step: 'BIGINT', metric: 'VARCHAR', value: 'DOUBLE'})"
        )
        return {metric for _, _, metric, _ in bounds}

    def _count(self, column: str | None) -> int:
        if column is None:
            return 0
        return fetch_count(self._connection, f"SELECT count({column}) FROM lines l")

    def _write_trials(self, trials: list[_ParsedTrial], path: Path) -> None:
        rows: list[dict[str, object]] = []
        for found in trials:
            status, steps, parameters, extra, _ = found.metadata
            rows.append(
                {
                    "place": found.place,
                    "search": found.search,
                    "trial": found.trial,
                    "status": status,
                    "steps": steps,
                    "parameters": parameters,
                    "extra": extra,
                }
            )
        self.trials += len(trials)
        write_rows(self._connection, rows, TRIAL_COLUMNS, "place", path)


def _read_csv(path: Path, header: tuple[str, ...]) -> str:
    columns = {"place": "INTEGER", "step": "DOUBLE"}
    for name in header[1:]:
        columns[name] = "DOUBLE" if is_metric(name) else "VARCHAR"
    types = ", ".join(
        f"{sql_identifier(name)}: {sql_string(kind)}" for name, kind in columns.items()
    )
    taken = ", ".join(sql_identifier(name) for name, kind in columns.items() if kind != "VARCHAR")
    return (
        f"SELECT {taken} FROM read_csv({sql_string(str(path))}, header = false, auto_detect = false, "
        f"delim = ',', quote = '', escape = '', columns = {{{types}}})"
    )


def _read_bounds(path: Path) -> tuple[list[tuple[int, str, float]], bool]:
    """Return the bounds on complete lines, and whether the last line was complete."""
    try:
        content = path.read_text(encoding="utf-8")
    except FileNotFoundError:
        return [], True
    whole, end, cut = content.rpartition("\n")
    rows = csv.reader((whole + end).splitlines()[1:])
    return [(int(step), metric, float(value)) for step, metric, value, _ in rows], not cut


def _errors() -> tuple[type[Exception], ...]:
    import duckdb

    return (duckdb.InvalidInputException, duckdb.ConversionException, ValueError)


def main(task: Path) -> None:
    """Run a task file and write the result next to it."""
    content = json.loads(task.read_text())
    die_with_parent(content["parent"])
    with tempfile.TemporaryDirectory(prefix="shoal-import-") as temporary:
        shard = ShardImporter(Path(content["out"]), Path(temporary))
        for search in content["searches"]:
            shard.search(
                search["number"], Path(search["path"]), search["trials"], search["first_place"]
            )
        shard.close()
    answer = {
        "problems": shard.problems,
        "evaluations": shard.evaluations,
        "values": shard.values,
        "trials": shard.trials,
    }
    task.with_suffix(".answer").write_text(json.dumps(answer))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
