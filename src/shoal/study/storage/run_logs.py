"""Read the logs of trainers and experiment trackers as rows of text cells. Nothing is written."""

from __future__ import annotations

import json
import math
import re
import sqlite3
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from shoal._support.config import MAX_DATA_BYTES, ConfigTable, check_size, error_context, read_utf8
from shoal.errors import UsageError
from shoal.study.storage.csv_rows import detect_format, is_total_row, read_rows

Row = tuple[str, dict[str, str]]
"""A row's location, for messages, and its cells."""

EVENTS = "*.tfevents.*"
_TRAINER_STATE = "trainer_state.json"
_CHECKPOINT = re.compile(r"checkpoint-\d+")
_SPEED_ROUNDING = 5e-4  # A Trainer rounds its speeds to three decimals.


@dataclass(frozen=True)
class RunLog:
    """One run's settings and logged rows. ``is_batch_per_device`` casts doubt on its batch size."""

    name: str
    settings: dict[str, str]
    rows: list[Row]
    is_batch_per_device: bool = False


def read_table(path: Path, known: Sequence[str], notes: list[str]) -> Iterator[Row]:
    """Yield the non-empty cells of a CSV file's rows. ``known`` names identify the header."""
    form = detect_format(check_size(path, MAX_DATA_BYTES), (), known)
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


def is_database(path: Path) -> bool:
    """Return whether a file is an SQLite database, as MLflow writes it."""
    with path.open("rb") as file:
        return file.read(16) == b"SQLite format 3\0"


def read_runs(source: Path, known: Sequence[str], notes: list[str]) -> list[RunLog]:
    """Read every run below a directory or in an MLflow database, or one Trainer's state."""
    if source.is_file():
        if source.suffix == ".json":
            folder = source.resolve().parent
            run = folder.parent if _CHECKPOINT.fullmatch(folder.name) else folder
            return [_read_trainer_state(source, run.name, notes)]
        if not is_database(source):
            raise UsageError(f"{source} holds one run. Pass the directory that contains all runs.")
        return _name_mlflow_runs(list(_read_mlflow_database(source)))
    # A Trainer's directory may also hold the same values as TensorBoard logs.
    trainers = _find_trainer_states(source)
    runs = [
        _read_trainer_state(path, str(run.relative_to(source)), notes)
        for run, path in trainers.items()
    ]
    tracked = list(_read_mlflow_files(source))
    if not tracked and (source / "mlflow.db").is_file():
        tracked = list(_read_mlflow_database(source / "mlflow.db"))
    folders = {path.parent for name in ("metrics.csv", EVENTS) for path in source.rglob(name)}
    for folder in sorted(folders):
        if trainers.keys().isdisjoint([folder, *folder.parents]):
            is_csv = (folder / "metrics.csv").is_file()
            rows = (
                read_table(folder / "metrics.csv", known, notes) if is_csv else _read_events(folder)
            )
            settings = _read_yaml_values(folder / "hparams.yaml")
            runs.append(RunLog(str(folder.relative_to(source)), settings, list(rows)))
    if runs and tracked:
        notes.append("ignored the MLflow runs, which may repeat the others; import them separately")
    return runs or _name_mlflow_runs(tracked)


def _read_yaml_values(path: Path) -> dict[str, str]:
    """Read top-level scalars. A YAML parser would refuse the Python tags that Lightning writes."""
    if not path.is_file():
        return {}
    text = check_size(path, MAX_DATA_BYTES).read_text(encoding="utf-8-sig", errors="replace")
    return dict(re.findall(r"(?m)^([\w./-]+): +['\"]?(.+?)['\"]?$", text))


def _read_events(run: Path) -> Iterator[Row]:
    try:
        from tensorboard.backend.event_processing.event_file_loader import EventFileLoader
        from tensorboard.util.tensor_util import make_ndarray
    except ImportError:
        raise UsageError("Reading event files needs `pip install tensorboard`.") from None
    for path in sorted(run.glob(EVENTS)):
        events: Any = EventFileLoader(str(path)).Load()
        for event in events:
            for value in event.summary.value:
                array = make_ndarray(value.tensor)
                if array.ndim == 0 and array.dtype.kind in "fiu":
                    yield str(path), {"step": str(event.step), value.tag: str(array)}


def _find_trainer_states(source: Path) -> dict[Path, Path]:
    """Map each output directory to its newest state, which holds the whole history."""
    states: dict[Path, list[Path]] = defaultdict(list)
    for path in sorted(source.rglob(_TRAINER_STATE)):
        is_checkpoint = path.parent != source and _CHECKPOINT.fullmatch(path.parent.name)
        states[path.parents[1] if is_checkpoint else path.parent].append(path)

    def count_steps(path: Path) -> float:
        return float("inf") if path.parent in states else int(path.parent.name.partition("-")[2])

    return {run: max(paths, key=count_steps) for run, paths in states.items()}


def _read_trainer_state(path: Path, name: str, notes: list[str]) -> RunLog:
    with error_context(path):
        try:
            state = ConfigTable(json.loads(read_utf8(path, _TRAINER_STATE, MAX_DATA_BYTES)))
        except UsageError:
            raise
        except (ValueError, RecursionError) as error:
            raise UsageError(f"is not JSON ({error}). Restore or remove it.") from None
        state.require("log_history", list)
        entries = state.tables("log_history")
    rows: list[Row] = []
    batches: Sequence[int] = ()
    for entry in entries:
        if "train_runtime" in entry:  # This entry summarizes the whole run.
            batches = _list_global_batches(state.values | entry.values)
        else:
            cells = {"train/loss" if k == "loss" else k: str(v) for k, v in entry.values.items()}
            if "step" in cells:
                cells["global_step"] = cells.pop("step")
            rows.append((f"{path}, {entry.path}", cells))
    if not batches:
        batch = str(state.values.get("train_batch_size"))
        return RunLog(name, {"train_batch_size": batch}, rows, is_batch_per_device=True)
    batch = batches[0]
    notes.append(
        "a finished Trainer run's batch is its samples per second over its steps per second"
    )
    if len(batches) > 1:
        notes.append(
            f"run {name} has a global batch from {min(batches)} to {max(batches)}; took {batch}. If "
            "that is wrong, give it with --runs"
        )
    return RunLog(name, {"train_batch_size": str(batch)}, rows)


def _list_global_batches(summary: Mapping[str, Any]) -> Sequence[int]:
    """Return the multiples of the device's batch that fit a Trainer's speeds, the likeliest first."""
    known = {k: v for k, v in summary.items() if type(v) in (int, float) and 1e-9 < v < 1e12}
    samples, steps = (known.get(f"train_{unit}_per_second", 0) for unit in ("samples", "steps"))
    error = _SPEED_ROUNDING
    for total in (known.get("max_steps", 0), known.get("step", 0)):
        exact = total / known.get("train_runtime", math.inf)
        if exact and abs(exact - steps) <= error:  # A slow run's rounded speed has few digits.
            steps, error = exact, exact * _SPEED_ROUNDING / known["train_runtime"]
    if not samples or steps <= error:
        return ()
    unit = math.ceil(known.get("train_batch_size", 1))
    low = (samples - _SPEED_ROUNDING) / (steps + error)
    high = (samples + _SPEED_ROUNDING) / (steps - error)
    # The ratio is exact under max_steps. Otherwise an epoch's last step is partial or uncounted.
    slack = 1 / max(known.get("step", 0) / known.get("epoch", math.inf), 2)
    least = max(math.ceil(low / (1 + slack) / unit), 1) * unit
    batches = range(least, math.floor(min(high / (1 - slack), 1e15)) + 1, unit)[: 10**5]
    return sorted(batches, key=lambda size: (low <= size <= high, size & -size), reverse=True)


def _read_mlflow_files(source: Path) -> Iterator[tuple[str, RunLog]]:
    """Yield the experiment and the log of each run in a file store."""
    for path in sorted(source.rglob("meta.yaml")):
        meta = _read_yaml_values(path)
        run = path.parent
        name = meta.get("run_id", meta.get("run_uuid"))
        if name is None or meta.get("lifecycle_stage") == "deleted" or ".trash" in run.parts:
            continue
        rows: list[Row] = []
        for key, file in _list_files(run / "metrics"):
            lines = read_utf8(file, "a metric", MAX_DATA_BYTES).splitlines()
            for number, line in enumerate(lines, start=1):
                if len(words := line.split()) >= 3:
                    rows.append((f"{file}, line {number}", {"step": words[2], key: words[1]}))
                elif words:
                    raise UsageError(
                        f"{file}, line {number}: expected a time, a value and a step. Correct or "
                        "remove the line."
                    )
        settings = {k: read_utf8(f, "a parameter").strip() for k, f in _list_files(run / "params")}
        experiment = _read_yaml_values(run.parent / "meta.yaml").get("name", run.parent.name)
        yield experiment, RunLog(meta.get("run_name", name), settings, rows)


def _list_files(folder: Path) -> list[tuple[str, Path]]:
    files = sorted(path for path in folder.rglob("*") if path.is_file())
    return [(path.relative_to(folder).as_posix(), path) for path in files if path.name[0] != "."]


def _read_mlflow_database(path: Path) -> Iterator[tuple[str, RunLog]]:
    # MLflow's own client would create or migrate tables, so the file is opened read-only here.
    try:
        with closing(sqlite3.connect(f"{path.resolve().as_uri()}?mode=ro", uri=True)) as database:
            for key, name, experiment in database.execute(
                "SELECT r.run_uuid, r.name, e.name FROM runs r JOIN experiments e USING "
                "(experiment_id) WHERE r.lifecycle_stage = 'active' ORDER BY r.start_time, 1"
            ).fetchall():
                settings = database.execute(
                    "SELECT key, value FROM params WHERE run_uuid = ?", [key]
                )
                rows: list[Row] = [
                    (
                        f"{path}, run {name}",
                        {"step": str(step), metric: "nan" if nan else str(value)},
                    )
                    for metric, value, step, nan in database.execute(
                        "SELECT key, value, step, is_nan FROM metrics WHERE run_uuid = ? ORDER BY "
                        "timestamp",
                        [key],
                    )
                ]
                yield experiment, RunLog(name or key, dict(settings.fetchall()), rows)
    except sqlite3.Error as error:
        raise UsageError(f"{path}: cannot read MLflow's runs ({error}). Pass mlflow.db.") from None


def _name_mlflow_runs(runs: Sequence[tuple[str, RunLog]]) -> list[RunLog]:
    """Make each of several experiments a study, and number runs that share a name."""
    is_several = len({experiment for experiment, run in runs if run.rows}) > 1
    seen: Counter[str] = Counter()
    named: list[RunLog] = []
    for experiment, run in runs:
        seen[run.name] += 1
        name = run.name if seen[run.name] == 1 else f"{run.name} ({seen[run.name]})"
        study = {"study": experiment} if is_several else {}
        named.append(RunLog(name, run.settings | study, run.rows))
    return named
