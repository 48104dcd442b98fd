"""Import tables of steps to a goal and sweep logs, by converting them to shoal's CSV files."""

from __future__ import annotations

import csv
import math
import re
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from statistics import geometric_mean
from typing import Any

from shoal.errors import UsageError
from shoal.storage.archive import ImportReport, import_archive
from shoal.storage.archive_layout import ImportProblem
from shoal.storage.csv_rows import detect_format, fold_name, is_total_row, name_metrics, read_rows
from shoal.storage.plain_csv import import_csv
from shoal.trials.records import TABLE_GOAL

Row = tuple[str, dict[str, str]]
"""A row's location, for messages, and its cells."""

# In order of preference. W&B's own step counts calls to log(), so a trainer's step comes first.
_ALIASES = {
    "global_batch": ("global_batch", "global_batch_size", "batch_size", "batch"),
    "step": ("trainer/global_step", "train/global_step", "global_step", "step", "_step"),
    "steps": ("steps",),
    "trial": ("trial", "run_id", "run", "name"),
    "study": ("study",),
    "curve": ("curve", "optimizer"),
    "repeat": ("repeat",),
    "lr": ("lr", "learning_rate", "p_lr"),
    "momentum": ("momentum", "p_momentum"),
}
_KNOWN = [name for names in _ALIASES.values() for name in names]
_EVENTS = "*.tfevents.*"


def import_results(
    source: Path,
    out: Path,
    *,
    columns: Sequence[str] = (),
    run_pattern: str | None = None,
    processes: int = 2,
) -> ImportReport:
    """Import an archive, CSV files or sweep logs into ``out/tables``.

    Args:
        columns: ``NAME=THEIRS`` reads the column or hyperparameter THEIRS as NAME.
        run_pattern: A regular expression whose named groups read columns from a run's name.
    """
    mapping = _parse_mapping(columns)
    if (source / "evaluations.csv").is_file():
        source /= "evaluations.csv"
    notes: list[str] = []
    if source.is_file() and not source.match(_EVENTS):
        header = detect_format(source, (), ("metric", "value")).columns
        is_ours = source.name == "evaluations.csv" or {"metric", "value"} <= set(header)
        if is_ours and not (mapping or run_pattern):
            return import_csv(source, out)
        if source.with_name("trials.csv").exists():
            notes.append("ignored trials.csv, which goes with an unmapped evaluations.csv")
        rows = list(_read_csv(source, mapping, notes))
    elif not any(source.rglob("measurements.csv")) and (runs := _find_runs(source)):
        rows = [row for run in runs for row in _read_run(run, source, mapping, notes)]
    elif mapping or run_pattern:
        raise UsageError(f"{source} is not a CSV file and has no metrics.csv or TensorBoard logs.")
    else:
        return import_archive(source, out, processes=processes)
    if not rows:
        raise UsageError(f"{source} has no rows of data.")
    if run_pattern:
        _apply_pattern(rows, run_pattern, mapping)
    rows, is_table = _rename_columns(rows, mapping, notes)
    trials, evaluations = (_convert_table if is_table else _convert_logs)(rows, notes)
    if any(trial.get("p_lr") == 0 for trial in trials):
        raise UsageError(f"{source} has a trial with lr 0. Correct or remove it.")
    with tempfile.TemporaryDirectory() as scratch:
        for name, records in (("trials", trials), ("evaluations", evaluations)):
            with Path(scratch, f"{name}.csv").open("w", encoding="utf-8", newline="") as file:
                writer = csv.DictWriter(file, list({key: 0 for r in records for key in r}))
                writer.writeheader()
                writer.writerows(records)
        problems = [ImportProblem(str(source), note) for note in dict.fromkeys(notes)]
        return import_csv(scratch, out, known_problems=problems)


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


def _read_csv(path: Path, mapping: Mapping[str, str], notes: list[str]) -> Iterator[Row]:
    form = detect_format(path, (), [*_KNOWN, *mapping.values()])
    names = [name or f"column {i}" for i, name in enumerate(form.columns, start=1)]
    if len(set(names)) < len(names):
        raise UsageError(f"{path}: the header repeats {max(names, key=names.count)!r}. Rename one.")
    if form.title_lines:
        notes.append(f"skipped {form.title_lines} lines above the header")
    for number, cells in read_rows(path, form):
        if is_total_row(cells):
            notes.append(f"skipped the summary row in line {number}")
            continue
        # A W&B chart export has a column "RUN - METRIC" for each run.
        runs: dict[str, dict[str, str]] = defaultdict(dict)
        for name, cell in zip(names, cells, strict=False):
            run, _, metric = name.rpartition(" - ")
            if name.endswith(("__MIN", "__MAX")):
                notes.append("left out the __MIN and __MAX columns")
            elif cell:
                runs[run][metric] = cell
        shared = runs.pop("", {})
        for own in [values | {"trial": run} for run, values in runs.items()] or [{}]:
            yield f"{path}, line {number}", shared | own


def _find_runs(source: Path) -> list[Path]:
    if source.is_file():
        raise UsageError(f"{source} holds one run. Pass the directory that contains all runs.")
    return sorted({path.parent for name in ("metrics.csv", _EVENTS) for path in source.rglob(name)})


def _read_run(run: Path, root: Path, mapping: Mapping[str, str], notes: list[str]) -> list[Row]:
    settings = {"trial": str(run.relative_to(root))}
    if (path := run / "hparams.yaml").is_file():
        text = path.read_text(encoding="utf-8", errors="replace")
        settings |= dict(re.findall(r"(?m)^([\w./-]+): +['\"]?(.+?)['\"]?$", text))
    if (run / "metrics.csv").is_file():
        rows = list(_read_csv(run / "metrics.csv", mapping, notes))
    else:
        rows = list(_read_events(run))
    if not rows:
        notes.append(f"skipped {run}, which has no scalars")
    return [(where, cells | settings) for where, cells in rows]


def _read_events(run: Path) -> Iterator[Row]:
    try:
        from tensorboard.backend.event_processing.event_file_loader import EventFileLoader
        from tensorboard.util.tensor_util import make_ndarray
    except ImportError:
        raise UsageError("Reading event files needs `pip install tensorboard`.") from None
    for path in sorted(run.glob(_EVENTS)):
        events: Any = EventFileLoader(str(path)).Load()
        for event in events:
            for value in event.summary.value:
                array = make_ndarray(value.tensor)
                if array.ndim == 0 and array.dtype.kind in "fiu":
                    yield str(path), {"step": str(event.step), value.tag: str(array)}


def _apply_pattern(rows: Sequence[Row], pattern: str, mapping: Mapping[str, str]) -> None:
    try:
        compiled = re.compile(pattern)
    except re.error as error:
        raise UsageError(f"--run-pattern is not a regular expression: {error}.") from None
    names = [fold_name(mapping["trial"])] if "trial" in mapping else _ALIASES["trial"]
    for where, cells in rows:
        given = [cells[name] for name in names if name in cells]
        match = next(filter(None, map(compiled.search, given)), None)
        if given and match is None:
            raise UsageError(f"{where}: --run-pattern does not match the run {given[-1]!r}.")
        cells.update({k: v for k, v in match.groupdict().items() if v} if match else {})


def _rename_columns(
    rows: Sequence[Row], mapping: Mapping[str, str], notes: list[str]
) -> tuple[list[Row], bool]:
    """Return the rows under shoal's column names, and whether they are a table of steps."""
    given = list({name: 0 for _, cells in rows for name in cells})
    unused = {fold_name(name): name for name in given}
    known = f"The columns with values are {', '.join(given)}."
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
    for name in ("global_batch", "steps" if is_table else "step"):
        if name not in chosen:
            raise UsageError(
                f"Found no {name}. {known} Pass --column {name}=THEIRS. To read settings from run "
                r"names, pass a pattern such as --run-pattern 'bs(?P<global_batch>\d+)'."
            )
    if not is_table:
        chosen = name_metrics(list(unused.values())) | chosen
        if not set(chosen) - set(_ALIASES):
            raise UsageError(f"Found no metric. {known} Pass --column val/loss=THEIRS.")
    notes += [f"read {theirs} as {name}" for name, theirs in chosen.items() if theirs != name]
    if left_out := [name for name in given if name not in chosen.values()]:
        notes.append(f"left out the columns {', '.join(left_out)}")
    return [(w, {n: c[t] for n, t in chosen.items() if t in c}) for w, c in rows], is_table


def _parse_count(row: Row, name: str, least: int = 1) -> int:
    text = row[1].get(name, "")
    # "1.000" is refused because it may mean a thousand.
    if not re.fullmatch(r"\d{1,15}(\.00?)?", text) or float(text) < least:
        raise UsageError(
            f"{row[0]}: {name} is {text!r}. Write a whole number of at least {least}, without "
            "separators, or remove the row."
        )
    return int(float(text))


def _parse_number(row: Row, name: str) -> float:
    try:
        value = float(row[1][name])
    except ValueError:
        raise UsageError(
            f"{row[0]}: {name} is {row[1][name]!r}. Write a number with a decimal point."
        ) from None
    if (name == "lr" and not 0 <= value < math.inf) or (name == "momentum" and not 0 <= value < 1):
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
