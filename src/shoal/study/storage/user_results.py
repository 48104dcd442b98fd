"""Import tables of steps to a goal and sweep logs, by converting them to shoal's CSV files."""

from __future__ import annotations

import csv
import math
import re
import reprlib
import tempfile
import unicodedata
from collections import defaultdict
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from itertools import pairwise
from pathlib import Path
from statistics import geometric_mean
from typing import Any

from shoal._support.console import strip_styles
from shoal.errors import UsageError
from shoal.study.storage.archive import ImportProblem, ImportReport, import_archive
from shoal.study.storage.csv_rows import detect_format, fold_name, list_empty_cells, name_metrics
from shoal.study.storage.plain_csv import import_csv
from shoal.study.storage.run_logs import EVENTS, Row, RunLog, is_database, read_runs, read_table
from shoal.study.storage.store import COLUMNS
from shoal.study.trials.records import TABLE_GOAL

STEP_DOUBT = (
    "the steps may count log calls or epochs rather than optimizer steps. If so, import again with "
    "--step-scale or --epoch-samples; if not, --step-scale 1 removes this warning"
)

BATCH_DOUBT = (
    "some Trainer logs lack the final summary, so their batch is train_batch_size, which omits "
    "gradient accumulation and other processes. If those runs used them, import again with each "
    "run's global_batch in --runs"
)

_ALIASES: dict[str, list[str]] = COLUMNS["aliases"]
_KNOWN = [name for names in _ALIASES.values() for name in names]
_NUMBER_LIKE = re.compile(r"(?i)[-+\u2212]?([\d.,'\s]*\d[.,]?(e[-+]?\d+)?\s?%?|nan|inf(inity)?)")


def import_results(
    source: Path,
    out: Path,
    *,
    columns: Sequence[str] = (),
    run_pattern: str | None = None,
    processes: int = 2,
    runs: Path | None = None,
    drop: Sequence[str] = (),
    step_scale: float | None = None,
    epoch_samples: int | None = None,
) -> ImportReport:
    """Import an archive, CSV files or sweep logs into ``out/tables``.

    Args:
        columns: ``NAME=THEIRS`` reads the column or hyperparameter THEIRS as NAME.
        run_pattern: A regular expression whose named groups read columns from a run's name.
        runs: A CSV file with a row per run, whose settings override those in the logs.
        drop: Shell-style patterns of the columns to ignore.
        step_scale: Optimizer steps per logged step.
        epoch_samples: The size of the training set, if the logged steps count epochs.
    """
    mapping = _parse_mapping(columns)
    if step_scale is not None and epoch_samples is not None:
        raise UsageError("--step-scale and --epoch-samples both convert the steps. Pass one.")
    for option, value in (("--step-scale", step_scale), ("--epoch-samples", epoch_samples)):
        if value is not None and not 1e-9 <= value <= 1e15:
            raise UsageError(f"{option} must be between 1e-9 and 1e15, got {value}.")
    is_converted = bool(mapping or run_pattern or runs or drop or step_scale or epoch_samples)
    if (source / "evaluations.csv").is_file():
        source /= "evaluations.csv"
    notes: list[str] = []
    logs: list[RunLog] = []
    known = [*_KNOWN, *mapping.values()]
    is_log = source.match(EVENTS) or source.suffix == ".json"
    if source.is_file() and not is_log and not is_database(source):
        header = detect_format(source, (), ("metric", "value")).columns
        is_ours = source.name == "evaluations.csv" or {"metric", "value"} <= set(header)
        if is_ours and not is_converted:
            return import_csv(source, out)
        if source.with_name("trials.csv").exists():
            notes.append("ignored trials.csv, which goes with an unmapped evaluations.csv")
        rows = list(read_table(source, known, notes))
    elif not any(source.rglob("measurements.csv")) and (logs := read_runs(source, known, notes)):
        rows = [row for log in logs for row in _merge_settings(log, mapping, notes)]
    elif is_converted or source.is_file():
        raise UsageError(
            f"{source} is not a CSV file and has no metrics.csv, trainer_state.json, MLflow runs or "
            "TensorBoard logs."
        )
    else:
        return import_archive(source, out, processes=processes)
    if not rows:
        raise UsageError(f"{source} has no rows of data.")
    _drop_cells(rows, drop)
    if run_pattern:
        rows = _apply_pattern(rows, run_pattern, mapping, notes)
    given = {} if runs is None else _read_run_settings(runs, rows, mapping, notes)
    if (
        epoch_samples
        and "step" not in mapping
        and any("epoch" in map(fold_name, c) for _, c in rows)
    ):
        mapping["step"] = "epoch"
    rows, chosen = _rename_columns(rows, mapping, given, notes)
    for name in ("study", "curve"):
        _check_spellings(rows, name)
    doubted = [
        log.name
        for log in logs
        if log.is_batch_per_device and "global_batch" not in given.get(log.name, ())
    ]
    if doubted and chosen.get("global_batch") == "train_batch_size":
        notes += [f"no final summary in the runs {', '.join(doubted)}", BATCH_DOUBT]
    if "steps" in chosen:
        _convert_steps(rows, "steps", step_scale, epoch_samples, notes)
        trials, evaluations = _convert_table(rows, notes)
    else:
        rows = _skip_runs_without_batch(rows, notes)
        is_scaled = _convert_steps(rows, "step", step_scale, epoch_samples, notes)
        trials, evaluations = _convert_logs(rows, notes)
        if not trials:
            raise UsageError(f"{source} has no run with both a batch size and a metric.")
        if not is_scaled and _may_count_calls(chosen["step"], evaluations):
            notes.append(STEP_DOUBT)
        if len(evaluations) == len(trials):
            notes.append("each run has one row, but advice needs the history of the goal's metric")
    if any(trial.get("p_lr") == 0 for trial in trials):
        raise UsageError(f"{source} has a trial with lr 0. Correct or remove it.")
    with tempfile.TemporaryDirectory() as scratch:
        for name, records in (("trials", trials), ("evaluations", evaluations)):
            with Path(scratch, f"{name}.csv").open("w", encoding="utf-8", newline="") as file:
                writer = csv.DictWriter(file, list({key: 0 for r in records for key in r}))
                writer.writeheader()
                writer.writerows(records)
        problems = [ImportProblem(str(source), note) for note in dict.fromkeys(notes)]
        return import_csv(Path(scratch), out, known_problems=problems)


def _parse_mapping(columns: Sequence[str]) -> dict[str, str]:
    mapping = {}
    for text in columns:
        name, _, theirs = text.partition("=")
        if not theirs or not (name in _ALIASES or re.match("(train|val|test)/.", name)):
            raise UsageError(
                f"--column expects NAME=THEIRS, got {text!r}. NAME is a metric such as val/loss, "
                f"or one of {', '.join(_ALIASES)}."
            )
        mapping[name] = theirs
    return mapping


def _merge_settings(log: RunLog, mapping: Mapping[str, str], notes: list[str]) -> list[Row]:
    """Add a run's name and usable settings to its rows. A setting is never a metric or a step."""
    if not log.rows:
        notes.append(f"skipped {log.name}, which has no scalars")
    mapped = set(map(fold_name, mapping.values()))
    excluded = {*name_metrics(list(log.settings)).values(), *_ALIASES["step"], "steps", "epoch"}
    settings = {
        k: v for k, v in log.settings.items() if k not in excluded or fold_name(k) in mapped
    }
    if "train_batch_size" in log.settings:
        settings["train_batch_size"] = log.settings["train_batch_size"]
    elif (size := settings.get("per_device_train_batch_size", "")).isdecimal():
        steps = settings.get("gradient_accumulation_steps", "1")
        settings["train_batch_size"] = (
            f"{float(size) * float(steps if steps.isdecimal() else 1):.0f}"
        )
        notes.append(
            "the batch is per_device_train_batch_size times gradient_accumulation_steps. If the "
            "runs used several devices, give each run's global_batch with --runs"
        )
    elif "global_batch" not in settings:
        notes.extend(
            f"the batch size is not multiplied by {key}. If the runs accumulated batches of that "
            "size, give each run's global_batch with --runs"
            for key in ("accumulate_grad_batches", "gradient_accumulation_steps")
            if settings.get(key, "").isdecimal() and settings[key] != "1"
        )
    return [(where, cells | settings | {"trial": log.name}) for where, cells in log.rows]


def _drop_cells(rows: Sequence[Row], patterns: Sequence[str]) -> None:
    """Remove the columns that match a pattern, and cells that stand for no value."""
    names = list({name: 0 for _, cells in rows for name in cells})
    dropped: set[str] = set()
    for pattern in patterns:
        found = {n for n in names if n == pattern or fnmatchcase(fold_name(n), fold_name(pattern))}
        if not found:
            raise UsageError(f"--drop-column {pattern}: no such column. {_list_columns(names)}")
        dropped |= found
    for _, cells in rows:
        for name, cell in list(cells.items()):
            if name in dropped or cell.lower() in list_empty_cells(name):
                del cells[name]


def _list_columns(names: Sequence[str]) -> str:
    shown = ", ".join(name[:60] for name in names[:60])
    return f"The columns with values are {shown}{', ...' * (len(names) > 60)}."


def _list_run_names(cells: Mapping[str, str], mapping: Mapping[str, str]) -> list[str]:
    names = [fold_name(mapping["trial"])] if "trial" in mapping else _ALIASES["trial"]
    return [cells[name] for name in names if name in cells]


def _apply_pattern(
    rows: Sequence[Row], pattern: str, mapping: Mapping[str, str], notes: list[str]
) -> list[Row]:
    """Add the pattern's groups to the rows, and skip the runs that it does not match."""
    try:
        compiled = re.compile(pattern)
    except re.error as error:
        raise UsageError(f"--run-pattern is not a regular expression: {error}.") from None
    kept: list[Row] = []
    unmatched: dict[str, str] = {}
    for where, cells in rows:
        given = _list_run_names(cells, mapping)
        match = next(filter(None, map(compiled.search, given)), None)
        if given and match is None:
            unmatched.setdefault(given[-1], where)
            continue
        cells.update({k: v for k, v in match.groupdict().items() if v} if match else {})
        kept.append((where, cells))
    for run, where in unmatched.items():
        if not any(_list_run_names(cells, mapping) for _, cells in kept):
            raise UsageError(f"{where}: --run-pattern does not match the run {run!r}.")
        notes.append(f"skipped run {run}, which --run-pattern does not match")
    return kept


def _read_run_settings(
    path: Path, rows: Sequence[Row], mapping: Mapping[str, str], notes: list[str]
) -> dict[str, dict[str, str]]:
    """Read the table of ``--runs``, and return each run's settings under shoal's names."""
    if not path.is_file():
        raise UsageError(f"--runs {path}: no such file.")
    logged = {name: 0 for _, cells in rows for name in _list_run_names(cells, mapping)}
    found: dict[str, dict[str, str]] = {}
    table = list(read_table(path, _KNOWN, notes))
    _drop_cells(table, ())
    for where, cells in table:
        settings = {
            name: cells[alias]
            for name, aliases in _ALIASES.items()
            for alias in reversed(aliases)
            if alias in cells and name not in ("step", "steps", "trial")
        }
        names = _list_run_names(cells, {})
        if not names:
            raise UsageError(f"{where}: expected a run's name, in a column such as run.")
        if unused := [name for name in cells if name not in _KNOWN]:
            notes.append(f"left out the columns {', '.join(unused)} of {path}")
        if (name := next((n for n in names if n in logged), None)) is None:
            notes.append(f"{where} names the run {names[-1]}, which is not in the logs")
            continue
        if found.setdefault(name, settings) != settings:
            raise UsageError(f"{where}: the run {name!r} is listed twice. Remove one row.")
        for key in settings.keys() & {"global_batch", "repeat"}:
            _parse_count((where, settings), key, int(key == "global_batch"))
        for key in settings.keys() & {"lr", "momentum", "step_scale"}:
            _parse_number((where, settings), key)
    if not found:
        raise UsageError(
            f"{path} names none of the runs, which are {', '.join(list(logged)[:20])}."
        )
    if not any(found.values()):
        raise UsageError(f"{path} has no setting. Add a column such as global_batch or lr.")
    return found


def _rename_columns(
    rows: Sequence[Row],
    mapping: Mapping[str, str],
    settings: Mapping[str, Mapping[str, str]],
    notes: list[str],
) -> tuple[list[Row], dict[str, str]]:
    """Return the rows under shoal's column names with their runs' ``settings``, and those names."""
    given = list({name: 0 for _, cells in rows for name in cells})
    unused = {fold_name(name): name for name in given}
    known = _list_columns(given)
    chosen: dict[str, str] = {}
    for name, theirs in mapping.items():
        if fold_name(theirs) not in unused:
            raise UsageError(f"--column {name}={theirs}: no such column. {known}")
        chosen[name] = unused.pop(fold_name(theirs))
    for name, aliases in _ALIASES.items():
        if name not in chosen and (alias := next((a for a in aliases if a in unused), None)):
            chosen[name] = unused.pop(alias)
    is_table = "steps" in mapping or ("steps" in chosen and "step" not in chosen)
    for name in ("step", "trial", "repeat") if is_table else ("steps",):
        chosen.pop(name, None)
    if "global_batch" not in chosen and not any("global_batch" in s for s in settings.values()):
        names = list({n: 0 for _, cells in rows for n in _list_run_names(cells, mapping)})
        raise UsageError(
            f"Found no global_batch. {known} Pass --column global_batch=THEIRS, a pattern for the "
            r"run names such as --run-pattern 'bs(?P<global_batch>\d+)', or --runs FILE with the "
            f"columns run and global_batch. The runs are {', '.join(names[:20]) or 'not named'}."
        )
    if not is_table:
        if "step" not in chosen:
            raise UsageError(
                f"Found no step. {known} Pass --column step=THEIRS, or --epoch-samples N to count "
                "by a column named epoch."
            )
        metrics = {
            name: theirs
            for name, theirs in name_metrics(list(unused.values())).items()
            if any(_NUMBER_LIKE.fullmatch(cells.get(theirs, "")) for _, cells in rows)
        }
        chosen = metrics | chosen
        if not set(chosen) - set(_ALIASES):
            raise UsageError(f"Found no metric. {known} Pass --column val/loss=THEIRS.")
    notes += [f"read {theirs} as {name}" for name, theirs in chosen.items() if theirs != name]
    if left_out := [name for name in given if name not in chosen.values()]:
        notes.append(f"left out the columns {', '.join(left_out)}")
    renamed: list[Row] = []
    for where, cells in rows:
        own = {name: cells[theirs] for name, theirs in chosen.items() if theirs in cells}
        # A log's settings can be words such as "auto". A table's rows would merge without theirs.
        for name in () if is_table else ("lr", "momentum", "global_batch"):
            if name in own and not _NUMBER_LIKE.match(own[name]):
                notes.append(f"ignored the {name} {own.pop(name)[:60]!r}, which is not a number")
        for run in _list_run_names(cells, mapping):
            own |= settings.get(run, {})
        renamed.append((where, own))
    return renamed, chosen


def _check_spellings(rows: Sequence[Row], column: str) -> None:
    """Refuse two names that differ as by a typing error, which would split their rows."""
    for _, cells in rows:
        if column in cells:
            cells[column] = unicodedata.normalize("NFC", cells[column])
    spellings: dict[str, str] = {}
    for name, where in {cells[column]: at for at, cells in rows if column in cells}.items():
        visible = "".join(filter(str.isprintable, strip_styles(name)))
        folded = fold_name(unicodedata.normalize("NFKC", visible)).strip(".,;:")
        if (first := spellings.setdefault(folded, name)) != name:
            raise UsageError(
                f"{where}: the {column} {name!r} is almost {first!r}. Spell them alike, or give "
                "them distinct names."
            )


def _skip_runs_without_batch(rows: Sequence[Row], notes: list[str]) -> list[Row]:
    sized = {cells.get("trial") for _, cells in rows if "global_batch" in cells}
    if not sized:
        raise UsageError(
            "No run has a numeric batch size. Give each run's global_batch with --runs."
        )
    sized.add(None)  # A row without a run is refused later, with its line.
    skipped = {cells["trial"]: 0 for _, cells in rows if cells.get("trial") not in sized}
    notes += [f"skipped run {run}, which has no batch size; add it with --runs" for run in skipped]
    return [row for row in rows if row[1].get("trial") not in skipped]


def _convert_steps(
    rows: Sequence[Row], name: str, scale: float | None, epoch_samples: int | None, notes: list[str]
) -> bool:
    """Convert the column ``name`` to optimizer steps in place. Return whether its unit was given."""
    counted = [row for row in rows if name in row[1] and len(row[1]) > 1]
    offset = 0
    if epoch_samples:
        epochs = {_parse_number(row, name) for row in counted}
        if offset := int(0 in epochs and all(epoch.is_integer() for epoch in epochs)):
            notes.append("the epochs count from 0, so epoch 0 is read as the end of the first")
    is_given = False
    for row in counted:
        if epoch_samples:
            factor = -(-epoch_samples // _parse_count(row, "global_batch"))
        elif (
            factor := _parse_number(row, "step_scale") if "step_scale" in row[1] else scale
        ) is None:
            continue
        steps = (_parse_number(row, name) + offset) * factor
        row[1][name] = str(round(steps)) if math.isfinite(steps) else str(steps)
        is_given = True
    return is_given


def _may_count_calls(column: str, evaluations: Sequence[Mapping[str, Any]]) -> bool:
    """W&B's own step counts log calls, and few runs are evaluated after every optimizer step."""
    if "global_step" in column:
        return False
    steps = [e["step"] for e in evaluations if any(key.startswith(("val/", "test/")) for key in e)]
    gaps = [after - before for before, after in pairwise(steps or [e["step"] for e in evaluations])]
    return column == "_step" or 2 * sum(0 < gap <= 2 for gap in gaps) > len(gaps)


def _parse_count(row: Row, name: str, least: int = 1) -> int:
    text = row[1].get(name, "")
    # "1.000" is refused because it may mean a thousand.
    if not re.fullmatch(r"\d{1,15}(\.00?)?", text) or float(text) < least:
        raise UsageError(
            f"{row[0]}: {name} is {reprlib.repr(text)}. Write a whole number of at least {least}, without "
            "separators, or remove the row."
        )
    return int(float(text))


def _parse_number(row: Row, name: str) -> float:
    try:
        value = float(row[1][name])
    except ValueError:
        raise UsageError(
            f"{row[0]}: {name} is {reprlib.repr(row[1][name])}. Write a number with a decimal "
            f"point, or {'ignore the column with --drop-column' if '/' in name else 'empty the cell'}."
        ) from None
    limits = {"lr": math.inf, "momentum": 1, "step_scale": 1e15}
    if (name in limits and not 0 <= value < limits[name]) or (name == "step_scale" and not value):
        raise UsageError(f"{row[0]}: {name} cannot be {value:g}.")
    return value


def _parse_search(row: Row) -> dict[str, Any]:
    names = {name: row[1].get(name, "") for name in ("study", "curve")}
    return names | {"global_batch": _parse_count(row, "global_batch")}


def _convert_table(rows: Sequence[Row], notes: list[str]) -> tuple[list[dict], list[dict]]:
    """Make rows with equal settings repeats. The fastest setting of a batch size is trial 0."""
    searches: dict[tuple, dict[tuple, list[int]]] = defaultdict(lambda: defaultdict(list))
    for row in rows:
        setting = tuple(
            (f"p_{n}", _parse_number(row, n)) for n in ("lr", "momentum") if n in row[1]
        )
        searches[tuple(_parse_search(row).items())][setting].append(_parse_count(row, "steps"))
    trials, evaluations = [], []
    for search, settings in searches.items():
        ranked = sorted(settings.items(), key=lambda item: geometric_mean(item[1]))
        repeats = len(ranked[0][1])
        if len(ranked) > 1:
            notes.append("where a batch size has several settings, only the fastest counts")
        if repeats > 1:
            notes.append("read rows with equal settings as repeats")
        for trial, (setting, counts) in enumerate(ranked):
            for repeat, steps in enumerate(counts[:repeats]):
                key = dict(search) | {"repeat": repeat, "trial": trial}
                trials.append(key | dict(setting))
                evaluations += [key | {"step": steps - n, TABLE_GOAL.metric: n} for n in (1, 0)]
    return trials, evaluations


def _convert_logs(rows: Sequence[Row], notes: list[str]) -> tuple[list[dict], list[dict]]:
    """Make each run a trial, merging the rows that it logged at one step."""
    runs: dict[tuple, list[Row]] = defaultdict(list)
    for row in rows:
        if not set(row[1]) - {"step"}:
            notes.append("skipped rows that have only a step")
            continue
        repeat = _parse_count(row, "repeat", 0) if "repeat" in row[1] else 0
        name = row[1].get("trial") or (row[1].get("lr"), row[1].get("momentum"))
        runs[(*_parse_search(row).items(), ("repeat", repeat)), name].append(row)
    trials, evaluations = [], []
    counts: dict[tuple, int] = defaultdict(int)
    for (search, run), own in runs.items():
        if isinstance(run, tuple):
            notes.append("rows without a run name form one trial per batch size, lr and momentum")
        points: dict[int, dict[str, float]] = defaultdict(dict)
        for row in own:
            for name in sorted(set(row[1]) - set(_ALIASES)):
                point = points[_parse_count(row, "step", 0)]
                if name in point:
                    notes.append(f"run {run} has several {name} at one step; kept the last")
                point[name] = _parse_number(row, name)
        if not points:
            notes.append(f"skipped run {run}, which has no metric")
            continue
        key = dict(search) | {"trial": counts[search]}
        counts[search] += 1
        trials.append(dict(key))
        for name in ("lr", "momentum"):
            if values := {_parse_number(row, name) for row in own if name in row[1]}:
                trials[-1][f"p_{name}"] = max(values)
            if len(values) > 1:
                notes.append(f"{name} changes during runs; kept each run's largest value")
        evaluations += [key | {"step": step} | point for step, point in points.items()]
    return trials, evaluations
