"""Export and import measurements as three CSV files.

    evaluations.csv   study, curve, global_batch, repeat, trial, step, diverged, and either metric, value, kind
                      (one row per value) or a column per metric, named split/name
    trials.csv        study, curve, global_batch, repeat, trial, outcome, end_step, attempt, engine, seed,
                      address, a column p_NAME per parameter and u_NAME per unit coordinate
    searches.csv      study, curve, global_batch, repeat, state, end, draws

Import requires only ``evaluations.csv`` with ``global_batch``, ``trial``, ``step`` and a metric.
Study and curve default to ``imported``, repeat to 0, and trials to feasible. Numbers use a decimal
point. A name that a spreadsheet would evaluate is exported with a leading apostrophe, which import
removes.
"""

from __future__ import annotations

import contextlib
import json
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path

from shoal._support.config import MAX_DATA_BYTES, check_size
from shoal._support.names import FORMULA_START, unescape_cell
from shoal.errors import UsageError
from shoal.study.storage import archive, csv_rows, store
from shoal.study.storage.archive import ImportProblem, ImportReport
from shoal.study.storage.store import Connection, sql_identifier, sql_string

Key = tuple[str, str, int, int]

_KEYS = ("study", "curve", "global_batch", "repeat")
_OPTIONAL = store.COLUMNS["optional"]
_UNNAMED = "imported"
# Dataframe libraries write 12 as 12.0 when a column has empty cells.
_INTEGER_COLUMNS = ("end_step", "end", "draws")
_STATUSES: dict[str, str] = store.COLUMNS["statuses"]
_RELEASED = {"complete": "", "infeasible": "diverged", "incomplete": "preempted"}
"""Archive statuses as outcomes. A complete trial's outcome depends on the goal."""


def export_csv(study: Path, directory: Path) -> None:
    """Export a study to ``directory``. Raise ``UsageError`` if one of the files exists."""
    directory.mkdir(parents=True, exist_ok=True)
    for name in ("evaluations.csv", "trials.csv", "searches.csv"):
        if (directory / name).exists():
            raise UsageError(f"{directory} already has a {name}. Choose another directory.")
    name = study.resolve().name

    def write(connection: Connection) -> None:
        keys = f"{_escape(sql_string(name))} AS study, {_escape('curve')} AS curve, global_batch, repeat"
        parameters = connection.execute(
            "SELECT map_keys(parameters), len(unit) FROM trials ORDER BY len(unit) DESC"
        ).fetchall()
        names = sorted({key for row in parameters for key in row[0]})
        columns = [f"parameters[{sql_string(n)}] AS {sql_identifier('p_' + n)}" for n in names]
        columns += [f"unit[{i + 1}] AS u_{i}" for i in range(parameters[0][1] if parameters else 0)]
        queries = {
            "evaluations": f"SELECT {keys}, trial, step, diverged, metric, value, kind "
            "FROM evaluations ORDER BY ALL",
            "trials": f"SELECT {keys}, trial, outcome, end_step, attempt, engine, seed, address"
            f"{''.join(', ' + column for column in columns)} FROM trials ORDER BY ALL",
            "searches": f'SELECT {keys}, state, "end", draws FROM searches ORDER BY ALL',
        }
        for stem, query in queries.items():
            target = sql_string(str(directory / f"{stem}.csv"))
            connection.execute(f"COPY ({query}) TO {target} (FORMAT csv, HEADER)")

    store.with_rows(study, write)


def import_csv(
    directory: Path, out: Path, *, known_problems: Sequence[ImportProblem] = ()
) -> ImportReport:
    """Import CSV files into ``out/tables``, in the same format as ``import_archive``.

    ``directory`` may also be the file of evaluations. ``known_problems`` are added to the report.

    Raises:
        UsageError: A file is missing or invalid, or ``out/tables`` exists.
    """
    path = directory if directory.is_file() else Path(directory, "evaluations.csv")
    directory = path.parent
    trials = _by_key(directory / "trials.csv", with_trial=True)
    searches = _by_key(directory / "searches.csv", with_trial=False)
    with archive.stage_tables(out) as tables, store.open_database() as (connection, scratch):
        metrics, problems = _load(connection, path, scratch)
        measured = connection.execute(
            "SELECT study, curve, global_batch, repeat, trial, max(step), "
            "list(step ORDER BY step) FILTER (diverged) FROM grid GROUP BY ALL"
        ).fetchall()
        problems += _report_unused(directory / "trials.csv", trials)
        problems += _unmatched(directory, set(trials), {tuple(row[:5]) for row in measured})
        for *key, trial, last, diverged_at in measured:
            row = trials.setdefault((*key, trial), {})
            row["last_step"] = str(last)
            row["diverged_at"] = json.dumps(diverged_at or [])
        drawn = Counter(key[:4] for key in trials)
        numbers = {key: number for number, key in enumerate(sorted(drawn))}
        rows = (_build_search(k, n, searches.get(k, {}), drawn[k]) for k, n in numbers.items())
        archive.write_table(connection, "searches", rows, tables / "searches.parquet")
        rows = (
            {"place": place, "search": numbers[key[:4]], "trial": key[4], **_build_trial(given)}
            for place, (key, given) in enumerate(sorted(trials.items()))
        )
        archive.write_table(connection, "trials", rows, tables / "trials.parquet")
        values = _write_evaluations(connection, metrics, tables)
        report = ImportReport(
            searches=len(drawn),
            trials=len(trials),
            evaluations=store.fetch_count(connection, "SELECT count(*) FROM grid"),
            values=values,
            problems=[*known_problems, *problems],
        )
        archive.finish_import(connection, tables, report)
    return report


def _report_unused(path: Path, trials: Mapping[tuple, Mapping[str, str]]) -> list[ImportProblem]:
    used = {*_KEYS, *_OPTIONAL["others"], "trial", "attempt", "engine", "seed", "address"}
    names = {name for row in trials.values() for name in row if row[name]} - used
    unused = ", ".join(sorted(name for name in names if not name.startswith(("p_", "u_"))))
    reason = f"left out the columns {unused}; name a parameter's column p_NAME"
    return [ImportProblem(str(path), reason)] if unused else []


def _unmatched(directory: Path, listed: set[tuple], measured: set[tuple]) -> list[ImportProblem]:
    """Report trials that appear in only one of the two files."""
    found: list[ImportProblem] = []
    for name, only, what in (
        ("trials.csv", listed - measured, "without evaluations; kept without values"),
        ("evaluations.csv", measured - listed, "not in trials.csv; assumed feasible"),
    ):
        if listed and only:
            study, curve, batch, repeat, trial = min(only)
            first = f"study {study}, curve {curve}, batch {batch}, repeat {repeat}, trial {trial}"
            found.append(
                ImportProblem(str(directory / name), f"{len(only)} trials {what}: {first}, ...")
            )
    return found


def _load(
    connection: Connection, path: Path, scratch: Path
) -> tuple[list[str], list[ImportProblem]]:
    """Load one row per evaluation into the table ``grid``. Return the metrics and any problems."""
    import duckdb

    if not path.is_file():
        raise UsageError(f"Cannot read measurements from {path}: no such file.")
    try:
        notes = _load_cells(connection, path, scratch)
        names = store.list_columns(connection, "given")
        keys = _key_columns(names)
        notes += _check_keys(connection, path, names)
        used = {*_KEYS, "trial", "step", "diverged", "kind"}
        if {"metric", "value"} <= set(names):
            metrics = _pivot_metrics(connection, names, keys, notes)
            used |= {"metric", "value"}
        else:
            spelled = {
                name: theirs
                for name, theirs in csv_rows.name_metrics(names).items()
                if name == theirs or _is_numeric(connection, theirs)
            }
            notes += [f"read {theirs} as {n}" for n, theirs in spelled.items() if n != theirs]
            metrics = sorted(spelled)
            used |= set(spelled.values())
            columns = [
                f"CAST({sql_identifier(spelled[name])} AS DOUBLE) AS {sql_identifier(name)}, NULL::VARCHAR AS "
                f"{sql_identifier(name + archive.KIND)}"
                for name in metrics
            ]
            connection.execute(
                f"CREATE TABLE grid AS SELECT {', '.join([*keys, *columns])} FROM given"
            )
            if repeated := _count_repeats(connection, keys):
                notes.append(f"{repeated} rows repeat a trial's step; kept all of them")
        if left_out := [name for name in names if name not in used]:
            notes.append(f"left out the columns {', '.join(left_out)}")
        if not metrics:
            raise UsageError(
                f"{path}: no metric found. Add columns named split/name, or the columns metric "
                "and value."
            )
    except (duckdb.ConversionException, duckdb.InvalidInputException) as error:
        raise UsageError(f"{path}: {str(error).splitlines()[0]}") from None
    bad = store.fetch_count(
        connection, "SELECT count(*) FROM grid WHERE step IS NULL OR step < 0 OR trial IS NULL"
    )
    if bad:
        raise UsageError(f"{path}: found {bad} rows without a trial or a step >= 0.")
    return metrics, [ImportProblem(str(path), note) for note in notes if note]


def _is_numeric(connection: Connection, name: str) -> bool:
    cell = sql_identifier(name)
    return not store.fetch_count(
        connection, f"SELECT count({cell}) - count(TRY_CAST({cell} AS DOUBLE)) FROM given"
    )


def _count_repeats(connection: Connection, keys: Sequence[str]) -> int:
    distinct = f"SELECT DISTINCT * EXCLUDE (diverged) FROM (SELECT {', '.join(keys)} FROM given)"
    return store.fetch_count(
        connection, f"SELECT (SELECT count(*) FROM given) - count(*) FROM ({distinct})"
    )


def _check_keys(connection: Connection, path: Path, names: Sequence[str]) -> list[str]:
    """Drop a spreadsheet's total, refuse missing batch sizes and report rounded keys."""
    notes: list[str] = []
    is_total = f"regexp_full_match(trim({sql_identifier(names[0])}), '(?i)(grand )?totals?:?')"
    # Several such rows are a curve of that name.
    if store.fetch_count(connection, f"SELECT count(*) FROM given WHERE {is_total}") == 1:
        connection.execute(f"DELETE FROM given WHERE {is_total}")
        notes.append("skipped the summary row")
    count = "SELECT count(*) FROM given WHERE"
    if bad := store.fetch_count(
        connection, f"{count} coalesce(TRY_CAST(global_batch AS BIGINT), 0) < 1"
    ):
        raise UsageError(f"{path}: found {bad} rows without a global_batch >= 1.")
    for name in ("global_batch", "trial", "step"):
        if rounded := store.fetch_count(connection, f"{count} TRY_CAST({name} AS DOUBLE) % 1 <> 0"):
            notes.append(f"rounded {name} to a whole number in {rounded} rows")
    return notes


def _load_cells(connection: Connection, path: Path, scratch: Path) -> list[str]:
    """Load the cells as strings into the table ``given``. Return warnings, which may be empty."""
    import duckdb

    def load(file: Path) -> None:
        source = (
            f"read_csv({sql_string(str(file))}, header = true, all_varchar = true, delim = ',')"
        )
        connection.execute(f"CREATE TABLE given AS SELECT * FROM {source}")
        cells = {name: sql_identifier(name) for name in store.list_columns(connection, "given")}
        if "global_batch" not in cells:  # DuckDB skipped the header.
            raise UsageError(f"{path}: the rows and the header differ in their number of cells.")
        cleared = (
            f"{cell} = CASE WHEN lower(trim({cell})) NOT IN "
            f"({', '.join(map(sql_string, csv_rows.list_empty_cells(name)))}) THEN {cell} END"
            for name, cell in cells.items()
        )
        connection.execute(f"UPDATE given SET {', '.join(cleared)}")
        # Spreadsheets save an empty row as a line of separators.
        connection.execute(f"DELETE FROM given WHERE coalesce({', '.join(cells.values())}) IS NULL")

    form = csv_rows.detect_format(path, ("global_batch", "trial", "step"), _OPTIONAL["evaluations"])
    warning = ""
    if not csv_rows.ends_with_newline(path):
        warning = "the last line has no newline, so its last value may be cut off"
    if form.is_plain:
        # Try DuckDB first. The slower fallback accepts more and reports line numbers.
        with contextlib.suppress(duckdb.InvalidInputException):
            load(path)
            return [warning]
    if not csv_rows.write_plain(path, form, scratch / "plain.csv"):
        warning = "the last line is cut off; line skipped"
    load(scratch / "plain.csv")
    return [
        warning,
        f"skipped {form.title_lines} lines above the header" if form.title_lines else "",
    ]


def _key_columns(names: Sequence[str]) -> list[str]:
    defaults = {"study": sql_string(_UNNAMED), "curve": sql_string(_UNNAMED), "repeat": "'0'"}
    columns: list[str] = []
    for name in (*_KEYS, "trial", "step"):
        given = f"nullif(trim({sql_identifier(name)}), '')" if name in names else "NULL"
        given = f"coalesce({given}, {defaults[name]})" if name in defaults else given
        kind = "VARCHAR" if name in ("study", "curve") else "BIGINT"
        given = _unescape(given) if kind == "VARCHAR" else given
        columns.append(f"CAST({given} AS {kind}) AS {name}")
    flag = "coalesce(CAST(diverged AS BOOLEAN), false)" if "diverged" in names else "false"
    return [*columns, f"{flag} AS diverged"]


def _pivot_metrics(
    connection: Connection,
    names: Sequence[str],
    keys: Sequence[str],
    notes: list[str],
) -> list[str]:
    found = connection.execute(
        "SELECT DISTINCT metric FROM given WHERE metric IS NOT NULL ORDER BY metric"
    ).fetchall()
    renamed = {
        theirs: name for name, theirs in csv_rows.name_metrics([n for (n,) in found]).items()
    }
    spelled = {renamed.get(name, str(name)): name for (name,) in found}
    metrics = sorted(spelled)
    notes += [f"read {theirs} as {name}" for name, theirs in spelled.items() if name != theirs]
    notes += [f"no goal can use {n}, which names no split" for (n,) in found if n not in renamed]
    if repeated := _count_repeats(connection, [*keys, "metric"]):
        notes.append(f"{repeated} rows repeat a metric at a trial's step; kept one value of each")
    kind = "nullif(kind, '=')" if "kind" in names else "NULL::VARCHAR"
    columns = ["bool_or(diverged) AS diverged"]
    for name in metrics:
        where = f"FILTER (metric = {sql_string(spelled[name])})"
        columns.append(f"any_value(value) {where} AS {sql_identifier(name)}")
        columns.append(f"any_value(kind) {where} AS {sql_identifier(name + archive.KIND)}")
    by = ", ".join((*_KEYS, "trial", "step"))
    connection.execute(
        f"CREATE TABLE grid AS SELECT {by}, {', '.join(columns)} FROM ("
        f"SELECT {', '.join(keys)}, metric, CAST(value AS DOUBLE) AS value, {kind} AS kind FROM given"
        f") GROUP BY {by}"
    )
    return metrics


def _by_key(path: Path, *, with_trial: bool) -> dict[tuple, dict[str, str]]:
    """Index a small file by (study, curve, global_batch, repeat[, trial])."""
    if not path.exists():
        return {}
    check_size(path, MAX_DATA_BYTES)
    found: dict[tuple, dict[str, str]] = {}
    form = csv_rows.detect_format(
        path, ("global_batch", "trial") if with_trial else ("global_batch",), _OPTIONAL["others"]
    )
    is_complete = csv_rows.ends_with_newline(path)
    for number, cells in csv_rows.read_rows(path, form):
        row = {
            name: "" if cell.lower() in csv_rows.list_empty_cells(name) else cell
            for name, cell in zip(form.columns, cells, strict=False)
        }
        try:
            if len(cells) < len(form.columns) and not is_complete:
                raise ValueError(f"cut off after {len(cells)} of {len(form.columns)} cells")
            _normalize_outcome(row)
            key: tuple = (
                unescape_cell(row.get("study", "")) or _UNNAMED,
                unescape_cell(row.get("curve", "")) or _UNNAMED,
                int(row["global_batch"]),
                int(row.get("repeat") or 0),
            )
            key = (*key, int(row["trial"])) if with_trial else key
            for name, value in row.items():
                if value and name.startswith(("p_", "u_")):
                    float(value)
                elif value and name in _INTEGER_COLUMNS:
                    row[name] = str(int(float(value)))
        except (KeyError, ValueError, OverflowError) as error:
            raise UsageError(f"{path}, line {number}: {error}") from None
        found[key] = row
    return found


def _normalize_outcome(row: dict[str, str]) -> None:
    """Normalize the outcome and status in place, or raise ``ValueError``."""
    for column in ("outcome", "status"):
        word = row.get(column, "").lower().replace(" ", "_")
        outcome = _RELEASED.get(word, word)
        if outcome and outcome not in _STATUSES:
            known = ", ".join((*_STATUSES, *_RELEASED))
            raise ValueError(f"unknown {column} {row[column]!r}. Expected one of: {known}.")
        if column in row:
            row[column] = outcome


def _build_search(key: Key, number: int, given: Mapping[str, str], drawn: int) -> dict[str, object]:
    """Convert a row of ``searches.csv``, which may be empty, to an archive's."""
    end = int(given["end"]) if given.get("end") else None
    draws = int(given.get("draws") or drawn)
    return {
        **dict(zip(_KEYS, key, strict=True)),
        "search": number,
        "group": "",
        "dataset": key[0],
        "model": "",
        "optimizer": key[1],
        "train_steps": end,
        "parameter_configs": "{}",
        "extra": json.dumps({"state": given.get("state") or None, "end": end, "draws": draws}),
    }


def _build_trial(given: Mapping[str, str]) -> dict[str, object]:
    """Convert a row of ``trials.csv`` to an archive's."""
    outcome = given.get("outcome", "")
    steps = given.get("end_step") or given.get("last_step")
    ours = {
        "outcome": outcome or None,
        "attempt": given.get("attempt", ""),
        "engine": given.get("engine", ""),
        "seed": int(given.get("seed") or 0),
        "address": given.get("address", ""),
        "unit": list(_select_prefixed(given, "u_").values()),
        "diverged_at": json.loads(given.get("diverged_at", "[]")),
    }
    return {
        "status": _STATUSES.get(given.get("status") or outcome, archive.COMPLETE),
        "steps": int(steps) if steps else None,
        "parameters": _select_prefixed(given, "p_"),
        "extra": json.dumps(ours) if "outcome" in given else "",
    }


def _select_prefixed(row: Mapping[str, str], start: str) -> dict[str, float]:
    return {name[len(start) :]: float(v) for name, v in row.items() if name.startswith(start) and v}


def _write_evaluations(connection: Connection, metrics: Sequence[str], tables: Path) -> int:
    # A non-finite value can be given in the value column or in the kind column.
    given = {name: (sql_identifier(name), sql_identifier(name + archive.KIND)) for name in metrics}
    columns = ", ".join(archive.select_metric(name, *pair) for name, pair in given.items())
    trials, searches = (sql_string(str(tables / f"{n}.parquet")) for n in ("trials", "searches"))
    query = (
        f"SELECT t.place, g.step, {columns} FROM grid g JOIN (SELECT s.*, t.place, t.trial FROM "
        f"read_parquet({trials}) t JOIN read_parquet({searches}) s USING (search)) t "
        f"USING ({', '.join(_KEYS)}, trial) ORDER BY t.place, g.step"
    )
    store.write_parquet(connection, query, tables / "evaluations-000000000.parquet")
    counts = (f"count(*) FILTER ({v} IS NOT NULL OR {k} IS NOT NULL)" for v, k in given.values())
    return store.fetch_count(connection, f"SELECT {' + '.join(counts)} FROM grid")


def _escape(column: str) -> str:
    return _replace_start(column, "", "'")


def _unescape(column: str) -> str:
    return _replace_start(column, "'", "")


def _replace_start(column: str, old: str, new: str) -> str:
    """Return SQL that swaps the prefix of cells that a spreadsheet would evaluate."""
    pattern, replacement = f"^{old}({FORMULA_START})", new + r"\1"
    return f"regexp_replace({column}, {sql_string(pattern)}, {sql_string(replacement)})"
