"""Subprocess that converts one shard of an archive to Parquet.

Run as ``python -m shoal.study.storage.import_worker TASK.json``. The result goes to ``TASK.answer``.
"""

from __future__ import annotations

import csv
import io
import json
import math
import sys
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import duckdb

from shoal._support.config import MAX_DATA_BYTES, check_size
from shoal._support.processes import die_with_parent
from shoal.study.storage import archive, store
from shoal.study.storage.archive import ImportProblem
from shoal.study.storage.store import Connection, sql_identifier, sql_string, sql_types

BATCH_BYTES = 24 << 20
MEMORY_LIMIT = "500MB"
_SPLITS = ("train/", "val/", "test/")
CUT_OFF = "the last line has no newline and may be cut off; line skipped"


class _ParsedTrial(NamedTuple):
    """A trial's directory, its row in the table of trials, its measurements and its bounds.

    ``header`` and ``body`` are the first and the other complete lines of ``measurements.csv``.
    """

    path: Path
    row: dict[str, Any]
    header: tuple[str, ...]
    body: bytes
    bounds: list[tuple[int, str, float]]


class ShardImporter:
    """Buffer trials and write one evaluations file and one trials file per batch.

    Attributes:
        counts: The imported trials, evaluations and values, as in an ``ImportReport``.
    """

    def __init__(self, out: Path, connection: Connection, scratch: Path) -> None:
        self.problems: list[ImportProblem] = []
        self.counts = {"trials": 0, "evaluations": 0, "values": 0}
        self._out = out
        self._scratch = scratch
        self._connection = connection
        self._batch: list[_ParsedTrial] = []
        self._batch_bytes = 0
        connection.execute("SET threads = 1")
        connection.execute(f"SET memory_limit = '{MEMORY_LIMIT}'")

    def search(self, number: int, path: str, trials: list[int], first_place: int) -> None:
        """Read one search. ``trials[i]`` gets the archive-wide index ``first_place + i``."""
        for place, trial in enumerate(trials, start=first_place):
            if found := self._read(Path(path, str(trial)), trial):
                found.row.update(place=place, search=number)
                self._batch.append(found)
                self._batch_bytes += len(found.body)
                if self._batch_bytes >= BATCH_BYTES:
                    self.flush()

    def flush(self) -> None:
        """Write the buffered trials."""
        trials, self._batch = self._batch, []
        self._batch_bytes = 0
        if not trials:
            return
        name = f"{trials[0].row['place']:09d}.parquet"
        try:
            self._load(trials)
        except (duckdb.InvalidInputException, duckdb.ConversionException, ValueError):
            # Only now are the lines parsed in Python, to find the trials that are at fault.
            if not (trials := list(self._checked(trials))):
                return
            self._load(trials)
        self._write_evaluations(trials, self._out / f"evaluations-{name}")
        rows = [found.row for found in trials]
        archive.write_table(self._connection, "trials", rows, self._out / f"trials-{name}")
        self.counts["trials"] += len(trials)

    def _read(self, path: Path, trial: int) -> _ParsedTrial | None:
        def warn(reason: str) -> None:
            self.problems.append(ImportProblem(str(file), reason))

        file = path / "metadata.json"
        try:
            row = archive.read_metadata(check_size(file, MAX_DATA_BYTES).read_bytes(), trial, warn)
            file = path / "measurements.csv"
            header, body = split_header(check_size(file, MAX_DATA_BYTES).read_bytes(), warn)
            file = path / "bounds.csv"
            bounds = _read_bounds(file, warn) if row["extra"] else []
            return _ParsedTrial(path, row, header, body, bounds)
        except (OSError, ValueError, TypeError, RecursionError) as error:
            warn(f"{archive.describe_error(error)}; trial skipped")
            return None

    def _checked(self, trials: list[_ParsedTrial]) -> Iterator[_ParsedTrial]:
        for found in trials:
            try:
                body = normalize_lines(found.header, found.body)
            except (ValueError, csv.Error) as error:
                path = str(found.path / "measurements.csv")
                self.problems.append(ImportProblem(path, f"{error}; trial skipped"))
                continue
            yield found._replace(body=body)

    def _load(self, trials: list[_ParsedTrial]) -> None:
        """Load the raw measurements into the table ``lines``."""
        sources: list[str] = []
        for i, header in enumerate(dict.fromkeys(found.header for found in trials)):
            group = [found for found in trials if found.header == header]
            path = self._scratch / f"{i}.csv"
            with path.open("wb") as file:
                file.writelines(prefix_lines(one.row["place"], one.body) for one in group)
            columns = {"place": "INTEGER", "step": "DOUBLE"}
            columns |= {name: "DOUBLE" if is_metric(name) else "VARCHAR" for name in header[1:]}
            taken = ", ".join(sql_identifier(n) for n in columns if columns[n] != "VARCHAR")
            sources.append(f"SELECT {taken} FROM {_read_csv(path, columns, quote='')}")
        body = " UNION ALL BY NAME ".join(sources)
        self._connection.execute(f"CREATE OR REPLACE TEMP TABLE lines AS {body}")
        if self._count("count(*) FILTER (step IS NULL OR step < 0 OR step <> floor(step))"):
            raise ValueError("a step is not a whole number")

    def _write_evaluations(self, trials: list[_ParsedTrial], path: Path) -> None:
        with_bounds = self._load_bounds(trials)
        measured = set(filter(is_metric, store.list_columns(self._connection, "lines")))
        columns = ["l.place", "CAST(l.step AS BIGINT) AS step"]
        joins = ""
        for i, metric in enumerate(sorted(measured | with_bounds)):
            value = f"l.{sql_identifier(metric)}" if metric in measured else "NULL::DOUBLE"
            self.counts["values"] += self._count(f"count({value})")
            kind = "NULL::VARCHAR"
            if metric in with_bounds:
                joins += (
                    f" LEFT JOIN (SELECT * FROM bounds WHERE metric = {sql_string(metric)}) b{i} "
                    f"ON b{i}.place = l.place AND b{i}.step = l.step"
                )
                kind = f"CASE WHEN {value} IS NULL AND b{i}.value IS NOT NULL THEN '>=' END"
                value = f"coalesce({value}, CASE WHEN isfinite(b{i}.value) THEN b{i}.value END)"
            columns.append(archive.select_metric(metric, value, kind))
        query = f"SELECT {', '.join(columns)} FROM lines l{joins} ORDER BY l.place, l.step"
        self.counts["evaluations"] += self._count("count(*)")
        store.write_parquet(self._connection, query, path)

    def _load_bounds(self, trials: list[_ParsedTrial]) -> set[str]:
        """Load the table ``bounds`` and return the metrics in it."""
        bounds = [(found.row["place"], *bound) for found in trials for bound in found.bounds]
        path = self._scratch / "bounds.csv"
        # Loading a file is about a thousand times faster than inserting rows.
        with path.open("w", newline="", encoding="utf-8") as file:
            csv.writer(file).writerows(bounds)
        columns = {"place": "INTEGER", "step": "BIGINT", "metric": "VARCHAR", "value": "DOUBLE"}
        source = _read_csv(path, columns, quote='"')
        self._connection.execute(f"CREATE OR REPLACE TEMP TABLE bounds AS SELECT * FROM {source}")
        return {metric for _, _, metric, _ in bounds}

    def _count(self, aggregate: str) -> int:
        return store.fetch_count(self._connection, f"SELECT {aggregate} FROM lines l")


def split_header(content: bytes, warn: Callable[[str], None]) -> tuple[tuple[str, ...], bytes]:
    """Split off the header without parsing the body. Raise ``ValueError`` for a bad header."""
    head, end, body = content.partition(b"\n")
    try:
        names = next(csv.reader([head.decode("utf-8").strip("\r\ufeff")]))
    except csv.Error:
        names = []
    header = tuple(name.strip() for name in names)
    if not end or header[:1] != ("step",):
        raise ValueError("the first line must be a header that begins with step")
    if len(set(header)) < len(header):
        raise ValueError("a column appears twice")
    if b"\r" in body:
        body = body.replace(b"\r\n", b"\n")
    warnings: list[str] = []
    if body and not body.endswith(b"\n"):
        # A truncated number would still parse, so drop the line.
        warnings.append(CUT_OFF)
        body = body[: body.rfind(b"\n") + 1]
    unknown = [name for name in header[1:] if not is_metric(name)]
    warnings += [f"column {name!r} is not named split/metric; skipped" for name in unknown]
    if warnings:
        warn("; ".join(warnings))
    return header, body


def is_metric(column: str) -> bool:
    return column.startswith(_SPLITS)


def prefix_lines(place: int, body: bytes) -> bytes:
    """Prepend the trial's index to each line."""
    if not body:
        return body
    mark = b"%d," % place
    return mark + body[:-1].replace(b"\n", b"\n" + mark) + b"\n"


def normalize_lines(header: tuple[str, ...], body: bytes) -> bytes:
    """Validate and rewrite each line for the fast reader. ``ValueError`` names the first bad line."""
    lines: list[str] = []
    reader = csv.reader(io.StringIO(body.decode("utf-8"), newline=""))
    for number, row in enumerate(reader, start=2):
        if not row:
            continue
        if len(row) != len(header):
            raise ValueError(f"line {number} has {len(row)} columns, expected {len(header)}")
        try:
            step = float(row[0])
            values = [
                _number(cell) if is_metric(name) else None
                for name, cell in zip(header[1:], row[1:], strict=True)
            ]
        except ValueError as error:
            raise ValueError(f"line {number}: {error}") from None
        if not (math.isfinite(step) and step == int(step) and step >= 0):
            raise ValueError(f"line {number}: step {row[0]} is not a non-negative integer")
        cells = ["" if value is None else repr(value) for value in values]
        lines.append(",".join([str(int(step)), *cells]) + "\n")
    return "".join(lines).encode()


def _number(cell: str) -> float | None:
    if "_" in cell:  # float() would accept it as a digit separator
        raise ValueError(f"could not convert string to float: {cell!r}")
    return float(cell) if cell.strip() else None


def _read_csv(path: Path, columns: Mapping[str, str], *, quote: str) -> str:
    return (
        f"read_csv({sql_string(str(path))}, header = false, auto_detect = false, delim = ',', "
        f"quote = '{quote}', escape = '{quote}', columns = {sql_types(columns)})"
    )


def _read_bounds(path: Path, warn: Callable[[str], None]) -> list[tuple[int, str, float]]:
    """Return the bounds on complete lines. The file is optional."""
    content = path.read_text(encoding="utf-8") if path.exists() else ""
    whole, end, cut = content.rpartition("\n")
    rows = csv.reader((whole + end).splitlines()[1:])
    bounds = [(int(step), metric, float(value)) for step, metric, value, _ in rows]
    if cut:
        warn(CUT_OFF)
    return bounds


def main(task: Path) -> None:
    """Run a task file and write the result next to it."""
    content = json.loads(task.read_text())
    die_with_parent(content["parent"])
    with store.open_database() as (connection, scratch):
        shard = ShardImporter(Path(content["out"]), connection, scratch)
        for search in content["searches"]:
            shard.search(*search)
        shard.flush()
    answer = {"problems": shard.problems, "counts": shard.counts}
    task.with_suffix(".answer").write_text(json.dumps(answer))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
