"""Parse the archive layout of the measurements released by Shallue et al. (2019).

    [group/]dataset/model/optimizer/BATCH/study.json
    [group/]dataset/model/optimizer/BATCH/TRIAL/metadata.json
    [group/]dataset/model/optimizer/BATCH/TRIAL/measurements.csv

The archive's "study" is shoal's search, and its "workload" is shoal's curve. Exports add a
``_shoal`` key to both JSON files and a ``bounds.csv`` per trial. The paper's loader ignores them.
"""

from __future__ import annotations

import json
import math
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from operator import itemgetter
from pathlib import Path
from typing import Any, NamedTuple

from shoal.errors import UsageError

COMPLETE, INFEASIBLE, INCOMPLETE = "COMPLETE", "INFEASIBLE", "INCOMPLETE"
STATUSES = (COMPLETE, INFEASIBLE, INCOMPLETE)
EXTENSION_KEY = "_shoal"
_MAX_JSON_BYTES = 256 << 20

_PARAMETERS: dict[str, str] = {
    "learning_rate": "lr",
    "learning_rate_decay_steps": "decay_steps",
    "end_learning_rate_factor": "end_factor",
}
_RELEASED_PARAMETERS: dict[str, str] = {ours: theirs for theirs, ours in _PARAMETERS.items()}
_OPTIMIZERS = {"heavy_ball": "momentum", "nesterov": "nesterov_momentum"}
_SCALES = {name: f"{name.upper()}_SCALE" for name in ("linear", "log", "reverse_log")}
_OUR_SCALES = {theirs: ours for ours, theirs in _SCALES.items()}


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
        content = json.loads(check_json_size(path / "study.json").read_bytes())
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


def check_json_size(path: Path) -> Path:
    """Return the path, or raise ``UsageError`` if parsing the file could exhaust the memory."""
    if path.is_file() and (size := path.stat().st_size) > _MAX_JSON_BYTES:
        raise UsageError(
            f"has {size / 2**20:,.0f} MiB, and a JSON file may have {_MAX_JSON_BYTES >> 20} MiB"
        )
    return path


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


def released_parameters(parameters: Mapping[str, float]) -> dict[str, float]:
    return {_RELEASED_PARAMETERS.get(name, name): value for name, value in parameters.items()}


def released_optimizer(optimizer: str) -> str:
    return _OPTIMIZERS.get(optimizer, optimizer)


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
        found[_RELEASED_PARAMETERS.get(name, name)] = config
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
