"""Import an archive of measurements as Parquet tables, and open them with a study's schema.

Missing columns, INCOMPLETE trials and ``train_steps = 0`` are accepted. Broken files are reported
and skipped. The layout is that of the measurements released by Shallue et al. (2019):

    [group/]dataset/model/optimizer/BATCH/study.json
    [group/]dataset/model/optimizer/BATCH/TRIAL/metadata.json
    [group/]dataset/model/optimizer/BATCH/TRIAL/measurements.csv

The archive's "study" is shoal's search, and its "workload" is shoal's curve. Exports add a
``_shoal`` key to both JSON files and a ``bounds.csv`` per trial. The paper's loader ignores them.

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
import math
import os
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from operator import itemgetter
from pathlib import Path
from typing import Any, NamedTuple

from shoal._support.config import MAX_DATA_BYTES, check_size
from shoal._support.foreign_files import has_signature
from shoal._support.fs import write_json
from shoal.errors import ShoalError, UsageError
from shoal.report.html import PAGE_SIGNATURE
from shoal.study.directory import StudyDirectory
from shoal.study.storage import store
from shoal.study.storage.store import Connection, sql_identifier, sql_list, sql_string, sql_types

COMPLETE, INFEASIBLE, INCOMPLETE = "COMPLETE", "INFEASIBLE", "INCOMPLETE"
STATUSES = (COMPLETE, INFEASIBLE, INCOMPLETE)
EXTENSION_KEY = "_shoal"

_PARAMETERS: dict[str, str] = {
    "learning_rate": "lr",
    "learning_rate_decay_steps": "decay_steps",
    "end_learning_rate_factor": "end_factor",
}
RELEASED_PARAMETERS: dict[str, str] = {ours: theirs for theirs, ours in _PARAMETERS.items()}
RELEASED_OPTIMIZERS = {"heavy_ball": "momentum", "nesterov": "nesterov_momentum"}
_SCALES = {name: f"{name.upper()}_SCALE" for name in ("linear", "log", "reverse_log")}
_OUR_SCALES = {theirs: ours for ours, theirs in _SCALES.items()}
KIND = " kind"
_WORKER_MODULE = "shoal.study.storage.import_worker"
_SHARDS_PER_PROCESS = 4
_MIN_SHARD_TRIALS = 5000  # trials; for fewer, starting a process takes longer than reading them


class ImportProblem(NamedTuple):
    """A defect in an input file and how the import handled it."""

    path: str
    reason: str


def describe_first(problems: Sequence[ImportProblem]) -> str:
    """Return the first problem, if any, as a clause to append to an error."""
    return f"; {problems[0].path}: {problems[0].reason}" if problems else ""


class SearchFolder(NamedTuple):
    """One BATCH directory, its trial ids in ascending order, and its row in the table of searches.

    The row's ``group`` is the path before the dataset, and usually empty. Its ``train_steps`` are
    those of a complete trial, 0 for a time budget, or None. ``parameter_configs`` is the search
    space as JSON, and ``extra`` the ``_shoal`` object as JSON, or empty.
    """

    path: Path
    trials: list[int]
    row: dict[str, Any]


def find_searches(directory: Path) -> tuple[list[SearchFolder], list[ImportProblem]]:
    """Find all BATCH directories, sorted by study, curve and batch. Raise ``UsageError`` if none."""
    problems: list[ImportProblem] = []
    paths = _batch_directories(directory, problems)
    found = [folder for path in paths if (folder := _search_folder(directory, path, problems))]
    if not found:
        detail = describe_first(problems)
        raise UsageError(
            f"{directory} contains no [group/]dataset/model/optimizer/BATCH/study.json{detail}. "
            "Pass the directory that contains the datasets."
        )
    order = itemgetter("study", "optimizer", "curve", "repeat", "global_batch")
    found.sort(key=lambda folder: order(folder.row))
    return found, sorted(problems)


def _batch_directories(directory: Path, problems: list[ImportProblem]) -> Iterator[Path]:
    """Yield the topmost directories that contain a ``study.json`` or trials."""
    waiting = [directory]
    while waiting:
        path = waiting.pop()
        if (path / "study.json").exists():
            yield path
            continue
        try:
            inside = [Path(entry.path) for entry in os.scandir(path) if entry.is_dir()]
        except OSError as error:
            problems.append(ImportProblem(str(path), f"{error.strerror}; skipped"))
            continue
        if any(p.name.isdecimal() and (p / "metadata.json").exists() for p in inside):
            yield path
        else:
            waiting += inside


def _search_folder(root: Path, path: Path, problems: list[ImportProblem]) -> SearchFolder | None:
    parts = path.relative_to(root).parts
    if not path.name.isdecimal():
        problems.append(ImportProblem(str(path), "the name is not a batch size; skipped"))
        return None

    def report(reason: str) -> None:
        problems.append(ImportProblem(str(path / "study.json"), reason))

    try:
        content = json.loads(check_size(path / "study.json", MAX_DATA_BYTES).read_bytes())
        if not isinstance(content, dict):
            raise ValueError(f"holds a {type(content).__name__}")
    except (OSError, ValueError, RecursionError) as error:
        report(f"{describe_error(error)}; names taken from the path")
        content = {}
    # Prefer the path, like the paper's loader: subsets of a dataset may share a name in study.json.
    names = dict(zip(("optimizer", "model", "dataset"), reversed(parts[:-1]), strict=False))
    facts: dict[str, str] = {}
    for name in ("dataset", "model", "optimizer"):
        value = names.get(name, content.get(name))
        if content.get(name, value) != value:
            report(f"{name} {content[name]!r} differs from the directory name; using {value!r}")
        if not isinstance(value, str):
            report(f"no {name}; search skipped")
            return None
        facts[name] = value
    batch = content.get("batch_size", int(path.name))
    if batch != int(path.name):
        report(f"batch_size {batch} differs from the directory name; using {path.name}")
    ours = content.get(EXTENSION_KEY)
    ours = ours if isinstance(ours, dict) else {}
    train_steps, stopping = content.get("train_steps"), content.get("early_stopping")
    group = str(ours["group"]) if "group" in ours else "/".join(parts[:-4])
    row = facts | {
        "study": "/".join(filter(None, (group, facts["dataset"], facts["model"]))),
        "group": group,
        "global_batch": int(path.name),
        "repeat": int(ours.get("repeat", 0)),
        "curve": str(ours.get("curve", facts["optimizer"])),
        "train_steps": train_steps if isinstance(train_steps, int) else None,
        "early_stopping": stopping if isinstance(stopping, bool) else None,
        "parameter_configs": json.dumps(content.get("parameter_configs", {})),
        "extra": json.dumps(ours) if ours else "",
    }
    return SearchFolder(path, _trial_ids(path, problems), row)


def describe_error(error: Exception) -> str:
    """Describe an error without its path."""
    if isinstance(error, OSError):
        return error.strerror or type(error).__name__
    return str(error)


def _trial_ids(path: Path, problems: list[ImportProblem]) -> list[int]:
    ids: list[int] = []
    for entry in sorted(path.iterdir()):
        if entry.name == "study.json":
            continue
        if entry.name.isdecimal() and str(int(entry.name)) == entry.name and entry.is_dir():
            ids.append(int(entry.name))
        elif not entry.name.startswith("."):
            problems.append(ImportProblem(str(entry), "not a trial directory; skipped"))
    return sorted(ids)


def read_metadata(content: bytes, trial: int, warn: Callable[[str], None]) -> dict[str, Any]:
    """Parse a ``metadata.json`` into a row of the table of trials, or raise ``ValueError``.

    The row has shoal's parameter names. Its ``extra`` is the ``_shoal`` object as JSON, or empty.
    """
    found = json.loads(content)
    if not isinstance(found, dict):
        raise ValueError(f"expected an object, got a {type(found).__name__}")
    status = found.get("status")
    if status not in STATUSES:
        raise ValueError(f"unknown status {status!r} (expected {', '.join(STATUSES)})")
    parameters = found.get("parameters", {})
    if not isinstance(parameters, dict):
        raise ValueError("parameters must be an object")
    steps = found.get("steps")
    ours = found.get(EXTENSION_KEY)
    row = {
        "trial": trial,
        "status": status,
        "steps": int(steps) if isinstance(steps, int | float) and math.isfinite(steps) else None,
        "parameters": {_PARAMETERS.get(n, n): float(value) for n, value in parameters.items()},
        "extra": json.dumps(ours) if isinstance(ours, dict) else "",
    }
    if (number := found.get("trial_id", trial)) != trial:
        warn(f"trial_id {number} differs from the directory name; using {trial}")
    return row


def parameter_configs(space: Mapping[str, Mapping[str, object]]) -> dict[str, object]:
    """Convert a serialized search space to the archive's ``parameter_configs``."""
    found: dict[str, object] = {}
    for name, facts in space.items():
        kind = str(facts["scale"])
        if kind == "discrete":
            config: dict[str, object] = {"type": "DISCRETE", "feasible_points": facts["values"]}
        elif kind == "integer":
            scale = "LOG_SCALE" if facts.get("log") else ""
            config = {"type": "INTEGER", "scale": scale}
        else:
            config = {"type": "DOUBLE", "scale": _SCALES[kind]}
        if kind != "discrete":
            config |= {"min_value": facts["min"], "max_value": facts["max"]}
        found[RELEASED_PARAMETERS.get(name, name)] = config
    return found


def parse_space(configs: str) -> dict[str, dict[str, object]]:
    """Convert ``parameter_configs`` JSON to a serialized search space, skipping unknown types."""
    found: dict[str, dict[str, object]] = {}
    for theirs, config in json.loads(configs).items():
        name = _PARAMETERS.get(str(theirs), str(theirs))
        kind = config.get("type")
        ends = {"min": config.get("min_value"), "max": config.get("max_value")}
        if kind == "DISCRETE":
            found[name] = {"scale": "discrete", "values": config.get("feasible_points", [])}
        elif kind == "INTEGER":
            is_log = config.get("scale") == "LOG_SCALE"
            found[name] = {"scale": "integer", **ends, **({"log": True} if is_log else {})}
        elif kind == "DOUBLE" and config.get("scale") in _OUR_SCALES:
            found[name] = {"scale": _OUR_SCALES[config["scale"]], **ends}
    return found


@dataclass(frozen=True, kw_only=True)
class ImportReport:
    """Counts of imported items, and the problems found in the input."""

    searches: int
    trials: int
    evaluations: int
    values: int
    problems: Sequence[ImportProblem]

    def to_dict(self) -> dict[str, Any]:
        return vars(self) | {"problems": [problem._asdict() for problem in self.problems]}


def import_archive(directory: Path, out: Path, *, processes: int = 2) -> ImportReport:
    """Import the archive under ``directory`` into ``out/tables``, which appears atomically.

    Each reader process uses less than 1 GiB, regardless of the archive's size.

    Raises:
        UsageError: There is nothing to import, ``out/tables`` exists, or ``processes < 1``.
    """
    if processes < 1:
        raise UsageError(f"processes must be at least 1, got {processes}.")
    if not directory.is_dir():
        raise UsageError(f"Cannot import {directory}: no such directory. Pass an unpacked archive.")
    folders, problems = find_searches(directory)
    with stage_tables(out) as tables, store.open_database() as (connection, scratch):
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
        query = f"{store.read_parts([str(part) for part in parts])} ORDER BY place"
        store.write_parquet(connection, query, tables / "trials.parquet")
        for part in parts:
            part.unlink()
        rows = (folder.row | {"search": number} for number, folder in enumerate(folders))
        write_table(connection, "searches", rows, tables / "searches.parquet")
        report = ImportReport(searches=len(folders), **counts, problems=problems)
        finish_import(connection, tables, report)
    return report


def finish_import(connection: Connection, tables: Path, report: ImportReport) -> None:
    """Write ``views.sql`` and ``import.json``."""
    (tables / "views.sql").write_text(_build_views_sql(connection, tables), encoding="utf-8")
    write_json(tables / "import.json", report.to_dict(), indent=1)


@contextlib.contextmanager
def stage_tables(out: Path) -> Iterator[Path]:
    """Yield a directory that is renamed to ``out/tables`` on success."""
    target, partial = out / "tables", out / "tables.partial"
    if target.exists():
        raise UsageError(f"{target} already exists. Remove it or choose another output directory.")
    # The user may have removed the tables of an earlier import, whose report and advice are still there.
    has_report = has_signature(out / "report.html", PAGE_SIGNATURE)
    if not (has_report or has_signature(out / "advice.json", rb'"effective_lrs":')):
        StudyDirectory(out).check_unused()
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
    connection: Connection,
    table: str,
    rows: Iterable[Mapping[str, object]],
    path: Path,
) -> None:
    """Write rows of the table "searches" or "trials" to a Parquet file. Missing keys become NULL."""
    lines = path.with_suffix(".jsonl")
    lines.write_text("".join(json.dumps(row) + "\n" for row in rows))
    types = sql_types(store.COLUMNS["archive"][table])
    source = f"read_json({sql_string(str(lines))}, format = 'newline_delimited', columns = {types})"
    store.write_parquet(connection, f"SELECT * FROM {source} ORDER BY 1", path)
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


def list_metrics(connection: Connection, tables: Path) -> list[str]:
    """List the archive's metrics in sorted order."""
    files = [str(tables / name) for name in _list_parts(tables)]
    if not files:
        return []
    names = store.list_columns(connection, store.read_parts(files))
    return sorted(n for n in names if "/" in n and not n.endswith(KIND))


@contextlib.contextmanager
def open_archive(directory: Path) -> Iterator[Connection]:
    """Yield a DuckDB connection with the views of an imported archive, or raise ``UsageError``."""
    tables = directory / "tables"
    if not (tables / "searches.parquet").exists():
        raise UsageError(
            f"{directory} has no tables/searches.parquet. Create it with `shoal study import`."
        )
    with store.open_database() as (connection, _):
        connection.execute(_build_views_sql(connection, tables, prefix=f"{tables}/"))
        yield connection


def _build_views_sql(connection: Connection, tables: Path, prefix: str = "") -> str:
    """Return SQL that creates the views. Without a path ``prefix`` it must run in ``tables/``."""
    view = store.COLUMNS["archive"]["evaluations"]
    metrics = [
        view["one_metric"].format(
            name=sql_string(name), value=sql_identifier(name), kind=sql_identifier(name + KIND)
        )
        for name in list_metrics(connection, tables)
    ]
    return store.read_resource("archive_views.sql").format(
        searches=sql_string(f"{prefix}searches.parquet"),
        trials=sql_string(f"{prefix}trials.parquet"),
        parts=sql_list([prefix + name for name in _list_parts(tables)]),
        metrics="\nUNION ALL\n".join(metrics) or view["no_metric"],
    )
