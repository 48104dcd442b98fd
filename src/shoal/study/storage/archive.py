"""Import an archive of measurements as Parquet tables, and open them with a study's schema.

Missing columns, INCOMPLETE trials and ``train_steps = 0`` are accepted. Broken files are reported
and skipped. See :mod:`shoal.study.storage.archive_layout` for the format.

Every importer writes the same tables. ``columns.toml`` lists the columns of ``searches.parquet``
and ``trials.parquet``.

``evaluations-*.parquet`` has one row per evaluation, sorted by ``place`` (the trial's index in the
archive) and step. Each metric has the columns ``split/name`` and ``split/name kind``. The kind is
NULL for a finite or missing value, ``>=`` for a lower bound, or ``nan``, ``inf`` or ``-inf`` with a
NULL value.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from shoal._support.fs import write_json
from shoal.errors import ShoalError, UsageError
from shoal.study.storage.archive_layout import (
    ImportProblem,
    SearchFolder,
    describe_first,
    find_searches,
)
from shoal.study.storage.store import (
    COLUMNS,
    list_columns,
    open_database,
    read_parts,
    read_resource,
    sql_identifier,
    sql_list,
    sql_string,
    sql_types,
    write_parquet,
)

if TYPE_CHECKING:
    import duckdb

KIND = " kind"
_WORKER_MODULE = "shoal.study.storage.import_worker"
_SHARDS_PER_PROCESS = 4
_MIN_SHARD_TRIALS = 5000  # trials; for fewer, starting a process takes longer than reading them


@dataclass(frozen=True, kw_only=True)
class ImportReport:
    """Counts of imported items, and the problems found in the input."""

    searches: int
    trials: int
    evaluations: int
    values: int
    problems: Sequence[ImportProblem]

    def to_dict(self) -> dict[str, object]:
        return vars(self) | {"problems": [problem._asdict() for problem in self.problems]}


def import_archive(
    directory: str | os.PathLike[str],
    out: str | os.PathLike[str],
    *,
    processes: int = 2,
) -> ImportReport:
    """Import the archive under ``directory`` into ``out/tables``, which appears atomically.

    Each reader process uses less than 1 GiB, regardless of the archive's size.

    Raises:
        UsageError: There is nothing to import, ``out/tables`` exists, or ``processes < 1``.
    """
    directory, out = Path(directory), Path(out)
    if processes < 1:
        raise UsageError(f"processes must be at least 1, got {processes}.")
    if not directory.is_dir():
        raise UsageError(f"Cannot import {directory}: no such directory. Pass an unpacked archive.")
    folders, problems = find_searches(directory)
    with stage_tables(out) as tables, open_database() as (connection, scratch):
        counts: Counter[str] = Counter()
        for answer in _read_all(folders, tables, scratch, processes):
            problems += [ImportProblem(*problem) for problem in answer["problems"]]
            counts.update(answer["counts"])
        problems.sort()
        parts = sorted(tables.glob("trials-*.parquet"))
        if not parts:
            raise UsageError(
                f"The archive has no readable trial{describe_first(problems)}. Restore its files or pass "
                "another directory."
            )
        query = f"{read_parts([str(part) for part in parts])} ORDER BY place"
        write_parquet(connection, query, tables / "trials.parquet")
        for part in parts:
            part.unlink()
        rows = (folder.row | {"search": number} for number, folder in enumerate(folders))
        write_table(connection, "searches", rows, tables / "searches.parquet")
        report = ImportReport(searches=len(folders), **counts, problems=problems)
        finish_import(tables, report)
    return report


def finish_import(tables: Path, report: ImportReport) -> None:
    """Write ``views.sql`` and ``import.json``."""
    (tables / "views.sql").write_text(_build_views_sql(tables), encoding="utf-8")
    write_json(tables / "import.json", report.to_dict(), indent=1)


@contextlib.contextmanager
def stage_tables(out: Path) -> Iterator[Path]:
    """Yield a directory that is renamed to ``out/tables`` on success."""
    target, partial = out / "tables", out / "tables.partial"
    if target.exists():
        raise UsageError(f"{target} already exists. Remove it or choose another output directory.")
    out.mkdir(parents=True, exist_ok=True)
    try:
        partial.mkdir()
    except FileExistsError:
        raise UsageError(
            f"{partial} belongs to an import that is running or was interrupted. If none is "
            "running, remove it."
        ) from None
    try:
        yield partial
        partial.rename(target)
    except BaseException:
        shutil.rmtree(partial, ignore_errors=True)
        raise


def _read_all(
    folders: Sequence[SearchFolder], tables: Path, temporary: Path, processes: int
) -> list[dict]:
    """Read the searches in subprocesses, in shards with similar numbers of trials."""
    total = sum(len(folder.trials) for folder in folders)
    target = max(
        total // (processes * _SHARDS_PER_PROCESS), min(total // processes, _MIN_SHARD_TRIALS), 1
    )
    # Each entry holds the arguments of ShardImporter.search.
    shards: list[list[tuple[int, str, list[int], int]]] = []
    place = 0
    for number, folder in enumerate(folders):
        if not shards or place - shards[-1][0][-1] >= target:
            shards.append([])
        shards[-1].append((number, str(folder.path), folder.trials, place))
        place += len(folder.trials)
    tasks = [temporary / f"{i}.json" for i in range(len(shards))]
    for task, shard in zip(tasks, shards, strict=True):
        task.write_text(json.dumps({"parent": os.getpid(), "out": str(tables), "searches": shard}))
    _run(tasks, processes)
    return [json.loads(task.with_suffix(".answer").read_text()) for task in tasks]


def _run(tasks: list[Path], processes: int) -> None:
    waiting, running = list(reversed(tasks)), []
    try:
        while waiting or running:
            while waiting and len(running) < processes:
                command = [sys.executable, "-m", _WORKER_MODULE, str(waiting.pop())]
                running.append(subprocess.Popen(command, stderr=subprocess.PIPE, text=True))
            first = running.pop(0)
            _, detail = first.communicate()
            if first.returncode != 0:
                lines = detail.strip().splitlines() or [f"exit {first.returncode}"]
                raise ShoalError(f"An import process failed: {lines[-1]}")
    finally:
        for process in running:
            process.kill()
            process.communicate()


def write_table(
    connection: duckdb.DuckDBPyConnection,
    table: str,
    rows: Iterable[Mapping[str, object]],
    path: Path,
) -> None:
    """Write rows of the table "searches" or "trials" to a Parquet file. Missing keys become NULL."""
    lines = path.with_suffix(".jsonl")
    lines.write_text("".join(json.dumps(row) + "\n" for row in rows))
    types = sql_types(COLUMNS["archive"][table])
    source = f"read_json({sql_string(str(lines))}, format = 'newline_delimited', columns = {types})"
    write_parquet(connection, f"SELECT * FROM {source} ORDER BY 1", path)
    lines.unlink()


def select_metric(name: str, value: str, kind: str) -> str:
    """Select a metric's two stored columns. ``kind`` is the SQL for a finite or missing ``value``."""
    return (
        f"CASE WHEN isfinite({value}) THEN {value} END AS {sql_identifier(name)}, "
        f"CASE WHEN isnan({value}) THEN 'nan' WHEN isinf({value}) THEN CAST({value} AS VARCHAR) "
        f"ELSE {kind} END AS {sql_identifier(name + KIND)}"
    )


def _list_parts(tables: Path) -> list[str]:
    """List the evaluation files in trial order."""
    return sorted(path.name for path in tables.glob("evaluations-*.parquet"))


def list_metrics(tables: Path) -> list[str]:
    """List the archive's metrics in sorted order."""
    files = [str(tables / name) for name in _list_parts(tables)]
    if not files:
        return []
    with open_database() as (connection, _):
        names = list_columns(connection, read_parts(files))
    return sorted(n for n in names if "/" in n and not n.endswith(KIND))


@contextlib.contextmanager
def open_archive(directory: str | os.PathLike[str]) -> Iterator[duckdb.DuckDBPyConnection]:
    """Yield a DuckDB connection with the views of an imported archive, or raise ``UsageError``."""
    tables = Path(directory) / "tables"
    if not (tables / "searches.parquet").exists():
        raise UsageError(
            f"{directory} has no tables/searches.parquet. Create it with `shoal study import`."
        )
    with open_database() as (connection, _):
        connection.execute(_build_views_sql(tables, prefix=f"{tables}/"))
        yield connection


def _build_views_sql(tables: Path, prefix: str = "") -> str:
    """Return SQL that creates the views. Without a path ``prefix`` it must run in ``tables/``."""
    view = COLUMNS["archive"]["evaluations"]
    metrics = [
        view["one_metric"].format(
            name=sql_string(name), value=sql_identifier(name), kind=sql_identifier(name + KIND)
        )
        for name in list_metrics(tables)
    ]
    return read_resource("archive_views.sql").format(
        searches=sql_string(f"{prefix}searches.parquet"),
        trials=sql_string(f"{prefix}trials.parquet"),
        parts=sql_list([prefix + name for name in _list_parts(tables)]),
        metrics="\nUNION ALL\n".join(metrics) or view["no_metric"],
    )
