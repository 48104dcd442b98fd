"""Read a study spec from a TOML file or a study directory."""

from __future__ import annotations

import dataclasses
import inspect
import json
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from shoal._support.config import ConfigTable, error_context, read_toml, suggest
from shoal.errors import UsageError
from shoal.study.directory import StudyDirectory
from shoal.study.grid import Grid
from shoal.study.spec import FORMAT, StudySpec
from shoal.study.trials.curve_spec import CurveSpec
from shoal.study.trials.optimizer_spec import OPTIMIZER_NAMES, OptimizerSpec, read_groups
from shoal.study.trials.records import Budget, Goal
from shoal.study.trials.space import SCALES, Scale, Space

_STUDY = [entry.name for entry in dataclasses.fields(StudySpec) if entry.compare]
_SYNONYMS = {"batch_size": "global_batches", "batch_sizes": "global_batches"}
_CURVE = ("optimizer", "schedule", "fixed", "space", "space_at")
_STORED_CURVE = ("groups", "options", "schedule_options", "optimizer_fingerprint")
_BUDGET = ("trials", "draw_limit", "max_steps", "kappa", "full")
_GRID = ("ratio", "stride")
_GOAL = ("metric", "value", "larger_is_better")
_DRAWS_PER_FEASIBLE = 4


def load_spec(path: Path | str) -> StudySpec:
    """Read a study from a TOML file.

    The keys are the fields of ``StudySpec``. ``budget`` has ``trials``, ``draw_limit`` (default 4 x
    trials), ``max_steps``, ``kappa`` and ``full``. A range is a table with ``scale`` (linear, log,
    reverse_log, integer or discrete) and that scale's fields. ``space_at`` overrides the space for
    single batch sizes. A curve's ``optimizer`` defaults to its name. Workload paths are relative to
    the file.

    Raises:
        UsageError: The file is unreadable or invalid. The message starts with its path.
    """
    path = Path(path)
    table = read_toml(path, "the study's TOML file")
    with error_context(path):
        return spec_from(table, base=path.parent)


def spec_from(table: Mapping[str, object], *, base: Path | None = None) -> StudySpec:
    """Build a spec from parsed TOML. Workload paths are relative to ``base``."""
    study = ConfigTable(table)
    study.check_keys(_STUDY, _SYNONYMS)
    curves, grid = study.table("curves", required=True), study.table("grid")
    grid.check_keys(_GRID)
    is_list = isinstance(table.get("goals"), list)
    goals = study.tables("goals") if is_list else [study.table("goals", required=True)]
    return StudySpec(
        name=study.require("name", str),
        workload=study.require("workload", str),
        workload_parameters=study.table("workload_parameters").values,
        curves={name: _read_curve(name, curves.table(name), base) for name in curves},
        global_batches=tuple(study.list_of("global_batches", int)),
        goals=tuple(map(_read_goal, goals)),
        budget=_read_budget(study.table("budget", required=True)),
        grid=Grid(**grid.pick(ratio=float, stride=int)),
        base=base,
        **study.pick(seed=int, repeats=int, sampler=str, allow_batch_norm=bool),
    )


def spec_from_canonical(facts: Mapping[str, object], *, base: Path | None = None) -> StudySpec:
    """Invert :meth:`StudySpec.canonical`, keeping the recorded fingerprint.

    Raises:
        UsageError: The format is unknown or the values are invalid.
    """
    if facts.get("format") != FORMAT:
        raise UsageError(
            f"study.json has format {facts.get('format')!r}, but this version reads format "
            f"{FORMAT}. Use the version of shoal that wrote it."
        )
    table = {
        key: value for key, value in facts.items() if key not in ("format", "workload_fingerprint")
    }
    spec = spec_from(table, base=base)
    recorded = facts.get("workload_fingerprint")
    object.__setattr__(spec, "recorded_fingerprint", recorded)
    return spec


def open_study(path: Path | str) -> tuple[StudyDirectory, StudySpec]:
    """Open a stored study without loading its data or the user's code.

    Raises:
        UsageError: ``path`` does not hold a study.
    """
    directory = StudyDirectory(Path(path))
    content: Any = directory.spec()
    base = directory.path / content["base"] if "base" in content else None
    spec = spec_from_canonical(content["spec"], base=base)
    return directory, replace(spec, migrated_fingerprint=content.get("migrated_fingerprint"))


def format_toml(values: Mapping[str, object]) -> str:
    """Format one line of TOML per key. Scalars use JSON syntax and tables are inline."""
    return "".join(f"{key} = {format_toml_value(value)}\n" for key, value in values.items())


def format_toml_value(value: object) -> str:
    if isinstance(value, Mapping):
        pairs = (f"{format_toml_value(str(k))} = {format_toml_value(v)}" for k, v in value.items())
        return "{" + ", ".join(pairs) + "}"
    if isinstance(value, list | tuple):
        return "[" + ", ".join(map(format_toml_value, value)) + "]"
    # ASCII is valid in any locale. JSON's own escapes use surrogate pairs, which TOML lacks.
    text = json.dumps(value, ensure_ascii=False)
    return "".join(c if c.isascii() else f"\\U{ord(c):08x}" for c in text)


def _read_curve(name: str, table: ConfigTable, base: Path | None) -> CurveSpec:
    table.check_keys(_CURVE + _STORED_CURVE)
    if "optimizer" not in table and name not in OPTIMIZER_NAMES:
        raise UsageError(
            f"{table.path} is not named after an optimizer. Set its `optimizer` to one of "
            f"{', '.join(OPTIMIZER_NAMES)}."
        )
    space_at, fixed = table.table("space_at"), table.table("fixed")
    for key in space_at:
        if not key.isdecimal():
            raise UsageError(f"The keys of {space_at.path} must be batch sizes, got {key!r}.")
    fields: dict[str, Any] = {
        "optimizer": name,
        "space": _read_space(table.table("space", required=True)),
        "spaces": {int(key): _read_space(space_at.table(key)) for key in space_at},
        "fixed": {key: fixed.require(key, float) for key in fixed},
        "groups": read_groups(table),
        **table.pick(options=dict, schedule_options=dict, optimizer_fingerprint=str),
    }
    for key in ("optimizer", "schedule"):
        if isinstance(table.values.get(key), Mapping):
            fields[key] = table.table(key).require("name", str)
        elif key in table:
            fields[key] = table.require(key, str)
    with error_context(table.path):
        if isinstance(table.values.get("optimizer"), Mapping):
            _read_optimizer(table.table("optimizer"), fields, base)
        if isinstance(table.values.get("schedule"), Mapping):
            _read_schedule(table.table("schedule"), fields)
        return CurveSpec(**fields, base=base)


def _fix(fields: dict[str, Any], values: Mapping[str, float]) -> None:
    if repeated := sorted(values.keys() & fields["fixed"].keys()):
        raise UsageError(f"The parameter {repeated[0]!r} is also in `fixed`. Remove one of them.")
    fields["fixed"] |= values


def _read_optimizer(table: ConfigTable, fields: dict[str, Any], base: Path | None) -> None:
    """Add a recipe's optimizer table to a curve's fields. Its numbers become fixed parameters."""
    spec = OptimizerSpec.from_table(table.values, base)
    numbers, fields["options"] = spec.split_options()
    _fix(fields, numbers | table.pick(clip=float))
    fields["groups"] += spec.groups


def _read_schedule(table: ConfigTable, fields: dict[str, Any]) -> None:
    """Add a recipe's schedule table to a curve's fields."""
    numbers = table.pick(warmup_steps=float, decay_steps=float, end_factor=float)
    options = {k: v for k, v in table.values.items() if k not in ("name", "floor", *numbers)}
    if "floor" in table:
        numbers["end_factor"] = table.require("floor", float)
    _fix(fields, numbers)
    fields["schedule_options"] = options
    if fields["schedule"] == "linear_decay" and "end_factor" not in fields["space"]:
        fields["fixed"].setdefault("end_factor", 0.0)


def _read_space(table: ConfigTable) -> Space:
    scales = {name: _read_scale(table.table(name)) for name in table}
    with error_context(table.path):
        return Space(scales)


def _read_scale(table: ConfigTable) -> Scale:
    kind = table.require("scale", str)
    if kind not in SCALES:
        raise UsageError(f"Unknown scale {kind!r} in {table.path}. {suggest(kind, SCALES)}")
    table.check_keys(["scale", *inspect.signature(SCALES[kind]).parameters])
    fields = table.pick(log=bool)
    if kind != "discrete":
        fields |= {end: table.require(end, float) for end in ("min", "max")}
    elif isinstance(table.values.get("values"), list):
        fields["values"] = table.list_of("values", float)
    else:
        fields["values"] = [table.require("values", float)]
    with error_context(table.path):
        return SCALES[kind](**fields)


def _read_goal(table: ConfigTable) -> Goal:
    table.check_keys(_GOAL)
    return Goal(
        metric=table.require("metric", str),
        value=table.require("value", float),
        **table.pick(larger_is_better=bool),
    )


def _read_budget(table: ConfigTable) -> Budget:
    table.check_keys(_BUDGET)
    trials = table.require("trials", int)
    return Budget(
        feasible=trials,
        draws=table.get("draw_limit", int, _DRAWS_PER_FEASIBLE * trials),
        steps=table.require("max_steps", int),
        **table.pick(kappa=float, full=bool),
    )
