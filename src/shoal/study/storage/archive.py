"""Import an archive of measurements as Parquet tables.

Missing columns, INCOMPLETE trials and ``train_steps = 0`` are accepted. Broken files are reported
and skipped. See :mod:`shoal.study.storage.archive_layout` for the format.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from shoal._support.fs import write_json
from shoal.errors import ShoalError, UsageError
from shoal.study.storage import archive_views
from shoal.study.storage.archive_layout import ImportProblem, SearchFolder, find_searches
from shoal.study.storage.statements import read_parts
from shoal.study.storage.store import connect, write_parquet, write_rows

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
    with stage_tables(out) as tables, tempfile.TemporaryDirectory() as name:
        answers = _read_all(folders, tables, Path(name), processes)
        for answer in answers:
            problems += [ImportProblem(*problem) for problem in answer["problems"]]
        report = ImportReport(
            searches=len(folders),
            trials=sum(answer["trials"] for answer in answers),
            evaluations=sum(answer["evaluations"] for answer in answers),
            values=sum(answer["values"] for answer in answers),
            problems=sorted(problems),
        )
        _write_searches(folders, tables, Path(name))
        _write_trials(tables, Path(name), report.problems)
        finish_import(tables, report)
    return report


def finish_import(tables: Path, report: ImportReport) -> None:
    """Write ``views.sql`` and ``import.json``."""
    (tables / "views.sql").write_text(archive_views.build_views_sql(tables), encoding="utf-8")
    facts = {
        "searches": report.searches,
        "trials": report.trials,
        "evaluations": report.evaluations,
        "values": report.values,
        "problems": [problem._asdict() for problem in report.problems],
    }
    write_json(tables / "import.json", facts, indent=1)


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
    shards: list[list[dict[str, object]]] = [[]]
    place = taken = 0
    for number, folder in enumerate(folders):
        if taken >= target:
            shards.append([])
            taken = 0
        search = {
            "number": number,
            "path": str(folder.path),
            "trials": folder.trials,
            "first_place": place,
        }
        shards[-1].append(search)
        place += len(folder.trials)
        taken += len(folder.trials)
    tasks: list[Path] = []
    for i, shard in enumerate(shards):
        task = temporary / f"{i}.json"
        task.write_text(json.dumps({"parent": os.getpid(), "out": str(tables), "searches": shard}))
        tasks.append(task)
    _run(tasks, processes)
    return [json.loads(task.with_suffix(".answer").read_text()) for task in tasks]


def _run(tasks: list[Path], processes: int) -> None:
    waiting, running = list(reversed(tasks)), []
    try:
        while waiting or running:
            while waiting and len(running) < processes:
                command = [
                    sys.executable,
                    "-m",
                    "shoal.study.storage.import_worker",
                    str(waiting.pop()),
                ]
                running.append(subprocess.Popen(command, stderr=subprocess.PIPE, text=True))
            first = running.pop(0)
            _, detail = first.communicate()
            if first.returncode != 0:
                last = (
                    detail.strip().splitlines()[-1]
                    if detail.strip()
                    else f"exit {first.returncode}"
                )
                raise ShoalError(f"An import process failed: {last}")
    finally:
        for process in running:
            process.kill()
            process.communicate()


def _write_searches(folders: Sequence[SearchFolder], tables: Path, temporary: Path) -> None:
    rows: list[dict[str, object]] = []
    for number, folder in enumerate(folders):
        facts = {
            name: getattr(folder, name) for name in archive_views.SEARCH_COLUMNS if name != "search"
        }
        rows.append({"search": number, **facts})
    with connect(temporary) as connection:
        write_rows(
            connection, rows, archive_views.SEARCH_COLUMNS, "search", tables / "searches.parquet"
        )


def _write_trials(tables: Path, temporary: Path, problems: Sequence[ImportProblem]) -> None:
    parts = sorted(tables.glob("trials-*.parquet"))
    if not parts:
        detail = f"; {problems[0].path}: {problems[0].reason}" if problems else ""
        raise UsageError(
            f"The archive has no readable trial{detail}. Restore its files or pass another directory."
        )
    query = f"{read_parts([str(part) for part in parts])} ORDER BY place"
    with connect(temporary) as connection:
        write_parquet(connection, query, tables / "trials.parquet")
    for part in parts:
        part.unlink()
