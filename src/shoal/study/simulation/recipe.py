"""Read simulation recipes from TOML files."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import MISSING, dataclass, fields, replace
from pathlib import Path
from typing import Any, TypeVar, cast

from shoal._support.config import ConfigTable, check_type, error_context, read_toml
from shoal.errors import UsageError
from shoal.scaling import schedules
from shoal.study.simulation.clock import StepTimeModel, WorkerStall
from shoal.study.simulation.config import ClusterEvent, SimulationConfig
from shoal.study.simulation.faults import WorkerFault
from shoal.study.simulation.network import LinkClass, NetworkTopology
from shoal.study.simulation.training import OptimizerConfig
from shoal.study.trials.optimizer_spec import OptimizerSpec, read_groups
from shoal.study.workloads.load import load_workload
from shoal.study.workloads.workload import Workload
from shoal.sync.pulling import scalings_of
from shoal.sync.registry import by_name

T = TypeVar("T")

_RUN_KEYS = tuple(entry.name for entry in fields(SimulationConfig) if entry.name != "workload")
_RECIPE_KEYS = ("name", "workload", "workload_parameters", "runs")
_TOML_TYPES = {"int": int, "float": float, "bool": bool, "tuple": list}
_MAY_BE_FRACTIONAL = ("at_samples", "from_step", "workers_per_node")


@dataclass(frozen=True, kw_only=True)
class SimulationRecipe:
    """A recipe's runs by name, both parsed and as written in the file."""

    name: str
    setups: Mapping[str, SimulationConfig]
    settings: Mapping[str, Mapping[str, object]]


def read_recipe(path: Path | str) -> SimulationRecipe:
    """Read a recipe. A relative ``workload`` path is resolved against the file's directory.

    Keys are the fields of ``SimulationConfig``. ``rule``, ``optimizer`` and ``schedule`` are tables
    with a ``name`` and settings. ``slowdowns`` is keyed by worker id. Each entry of ``stalls`` and
    ``faults`` has a ``worker`` or a list of ``workers``. Each entry of ``runs`` has a ``name`` and
    overrides top-level keys.

    Raises:
        UsageError: The file is unreadable or invalid. The message starts with the path.
    """
    path = Path(path)
    table = read_toml(path, "the recipe's TOML file")
    try:
        return parse_recipe(table, default_name=path.stem, base=path.parent)
    except (UsageError, TypeError) as error:
        raise UsageError(f"{path}: {error}") from error


def parse_recipe(
    values: Mapping[str, object], *, default_name: str = "simulation", base: Path | None = None
) -> SimulationRecipe:
    """Build a recipe from parsed TOML. A relative ``workload`` path is resolved against ``base``."""
    table = ConfigTable(values)
    table.check_keys((*_RECIPE_KEYS, *_RUN_KEYS))
    reference = table.require("workload", str)
    workload = load_workload(reference, table.table("workload_parameters").values, base=base)
    runs = table.tables("runs") if "runs" in table else [ConfigTable({})]
    if not runs:
        raise UsageError("runs is empty. List at least one run, or omit the key for a single run.")
    setups: dict[str, SimulationConfig] = {}
    settings: dict[str, Mapping[str, object]] = {}
    for run in runs:
        run.check_keys(("name", *_RUN_KEYS))
        merged = ConfigTable(
            {k: v for k, v in (table.values | run.values).items() if k in _RUN_KEYS}
        )
        name = str(run.values.get("name", merged.table("rule").get("name", str, "run")))
        if name in setups:
            raise UsageError(f"Two runs are named {name!r}. Give each run its own name.")
        with error_context(f"run {name}") if len(runs) > 1 else nullcontext():
            setups[name] = setup = _parse_run(merged, workload, base)
        pulls = scalings_of(setup.rule, setup.optimizer.lr)
        settings[name] = (
            {"workload": reference} | merged.values | {k: str(v) for k, v in pulls.items()}
        )
    return SimulationRecipe(
        name=str(values.get("name", default_name)), setups=setups, settings=settings
    )


def _parse_run(table: ConfigTable, workload: Workload, base: Path | None) -> SimulationConfig:
    parsers: Mapping[str, Callable[[str], object]] = {
        "rule": lambda key: _parse_named(table.table(key), by_name),
        "optimizer": lambda key: _parse_optimizer(table.table(key), base),
        "pace": lambda key: _build(StepTimeModel, table.table(key)),
        "network": lambda key: _parse_network(table.table(key)),
        "slowdowns": lambda key: _parse_slowdowns(table.table(key)),
        "stalls": lambda key: _parse_per_worker(WorkerStall, table.tables(key)),
        "faults": lambda key: _parse_per_worker(WorkerFault, table.tables(key)),
        "events": lambda key: tuple(map(_parse_event, table.tables(key))),
        "target": lambda key: _parse_target(table.table(key)),
    }
    parsed = {key: parse(key) for key, parse in parsers.items() if key in table}
    setup = _build(SimulationConfig, table, workload=workload, schedule=None, **parsed)
    if "schedule" not in table:
        return setup
    table.table("schedule").require("name", str)
    schedule = schedules.from_table(
        table.table("schedule").values,
        epoch_samples=workload.samples("train"),
        step_samples=setup.workers * setup.local_batch,
    )
    return replace(setup, schedule=schedule)


def _build(cls: type[T], table: ConfigTable, **parsed: object) -> T:
    """Create a dataclass, reading the fields that are not ``parsed`` by their annotations."""
    entries = fields(cast(Any, cls))
    table.check_keys(entry.name for entry in entries)
    for entry in entries:
        name, is_required = entry.name, entry.default is entry.default_factory is MISSING
        if name in parsed or not (name in table or is_required):
            continue
        kind = _TOML_TYPES.get(str(entry.type).split()[0].partition("[")[0], str)
        if kind in (int, float) and table.path:
            _convert_number(table, name)
        value = table.values.get(name)
        if kind is int and isinstance(value, float) and value.is_integer():  # such as 1e5
            parsed[name] = int(value)
        else:
            parsed[name] = table.require(name, float if name in _MAY_BE_FRACTIONAL else kind)
    return cls(**parsed)


def _convert_number(table: ConfigTable, key: str) -> None:
    """Accept a quoted number or a boolean, as shoal 0.1.0 did in some nested tables."""
    if isinstance(table.values.get(key), str | bool):
        with suppress(ValueError):
            table.values[key] = float(table.values[key])


def _parse_named(table: ConfigTable, create: Callable[..., T]) -> T:
    settings = {key: value for key, value in table.values.items() if key != "name"}
    return create(table.require("name", str), **settings)


def _parse_optimizer(table: ConfigTable, base: Path | None) -> OptimizerConfig:
    kind = table.get("name", str, table.get("kind", str, OptimizerConfig.kind))
    if "betas" in table and kind.startswith("adam") and len(table.list_of("betas", float)) != 2:
        raise UsageError(f"optimizer.betas must be two numbers, got {table.values['betas']}.")
    table.values |= table.table("options").values
    for key in ("lr", "clip", *OptimizerSpec(name=kind, base=base).numeric_options):
        _convert_number(table, key)
        table.get(key, float)
    own = ("name", "kind", "options", "groups", "lr", "clip")
    return OptimizerConfig(
        kind=kind,
        options={key: value for key, value in table.values.items() if key not in own},
        groups=read_groups(table),
        base=base,
        **table.pick(lr=float, clip=float),
    )


def _parse_network(table: ConfigTable) -> NetworkTopology:
    links = {key: _build(LinkClass, table.table(key)) for key in ("intra", "inter") if key in table}
    nodes = table.table("nodes")
    # A node is only a label, so it may also be a host name.
    placement = {
        _parse_worker(key, nodes): node
        if isinstance(node, str | float | bool)
        else nodes.require(key, int)
        for key, node in nodes.values.items()
    }
    return _build(NetworkTopology, table, nodes=placement, **links)


def _parse_slowdowns(table: ConfigTable) -> dict[int, float]:
    for key in table:
        _convert_number(table, key)
    return {_parse_worker(key, table): float(table.require(key, float)) for key in table}


def _parse_per_worker(cls: type[T], tables: Sequence[ConfigTable]) -> dict[int, tuple[T, ...]]:
    by_worker: dict[int, tuple[T, ...]] = {}
    for table in tables:
        if ("worker" in table) == ("workers" in table):
            raise UsageError(f"{table.path} needs either worker or a list of workers.")
        keys = [table.values.pop("worker")] if "worker" in table else table.values.pop("workers")
        for key in check_type(keys, list, table.path_of("workers")):
            worker = _parse_worker(key, table)
            by_worker[worker] = (*by_worker.get(worker, ()), _build(cls, table))
    return by_worker


def _parse_event(table: ConfigTable) -> ClusterEvent:
    return _build(
        ClusterEvent, table, faults=[_build(WorkerFault, row) for row in table.tables("faults")]
    )


def _parse_target(table: ConfigTable) -> tuple[str, float]:
    table.check_keys(("metric", "value"))
    return table.require("metric", str), float(table.require("value", float))


def _parse_worker(key: object, table: ConfigTable) -> int:
    if not str(key).isdecimal():
        raise UsageError(f"{table.path} refers to worker {key!r}. Workers are numbered 0, 1, ...")
    return int(str(key))
