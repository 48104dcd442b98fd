"""The configuration of a simulated run, and the TOML recipes that hold several."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import MISSING, dataclass, field, fields, replace
from pathlib import Path
from typing import Any, Literal, cast, get_args

from shoal._support.config import ConfigTable, check_choice, check_type, error_context, read_toml
from shoal.errors import UsageError
from shoal.papers.simulation.clock import StepTimeModel, WorkerStall
from shoal.papers.simulation.faults import WorkerFault
from shoal.papers.simulation.leases import LossPolicy, ShardName
from shoal.papers.simulation.training import OptimizerConfig
from shoal.scaling import schedules
from shoal.scaling.schedules import Schedule
from shoal.study.network import BroadcastName, LinkClass, NetworkTopology
from shoal.study.trials.optimizer_spec import OptimizerSpec, read_groups
from shoal.study.workloads.load import load_workload
from shoal.study.workloads.workload import Workload
from shoal.sync.base import SyncRule
from shoal.sync.groups import even_groups
from shoal.sync.periodic import PeriodicRule
from shoal.sync.pulling import scalings_of
from shoal.sync.registry import by_name
from shoal.sync.wire import Wire

TriggerName = Literal["fixed", "total-count", "background"]
ModeName = Literal["auto", "vectorised", "loop"]
ModelName = Literal["leader", "mean", "near_best", "best", "center"]
ClusterEventKind = Literal["join", "leave", "kill"]

MAX_WORKERS = 16_384


@dataclass(frozen=True, kw_only=True)
class ClusterEvent:
    """A scripted join, leave or kill. Set exactly one of ``at_seconds`` and ``at_samples``.

    Events apply at the first round once they are due. A kill of a named worker with ``at_seconds``
    applies at exactly that time.

    Attributes:
        worker: The worker to remove. Default: the newest.
        workers, slowdown, faults: The number and properties of joining workers.
    """

    kind: ClusterEventKind
    at_seconds: float | None = None
    at_samples: int | None = None
    worker: int | None = None
    workers: int = 1
    slowdown: float = 1.0
    faults: tuple[WorkerFault, ...] = ()

    def __post_init__(self) -> None:
        check_choice(self.kind, get_args(ClusterEventKind), "event kind")
        marks = [mark for mark in (self.at_seconds, self.at_samples) if mark is not None]
        if len(marks) != 1 or not 0 <= marks[0] < math.inf:
            raise UsageError(
                "An event needs exactly one of at_seconds and at_samples, at least 0, got "
                f"{self.at_seconds} and {self.at_samples}."
            )
        if self.workers < 1 or (self.kind != "join" and self.workers != 1):
            raise UsageError(
                "An event's workers must be at least 1 for a join and exactly 1 otherwise, got "
                f"{self.workers}. List one event per leave or kill."
            )
        if self.kind == "join" and self.worker is not None:
            raise UsageError(
                f"A joining worker gets the next number. Remove worker = {self.worker} from the "
                "event."
            )
        object.__setattr__(self, "faults", tuple(self.faults))

    def due(self, seconds: float, samples: int) -> bool:
        if self.at_seconds is not None:
            return seconds >= self.at_seconds
        return samples >= (self.at_samples or 0)

    @property
    def is_timed_kill(self) -> bool:
        """Whether this kills a named worker at an exact time, which its ``kill_time`` handles."""
        return self.kind == "kill" and self.at_seconds is not None and self.worker is not None


@dataclass(frozen=True, kw_only=True, eq=False)
class SimulationConfig:
    """The settings of one simulated run.

    Attributes:
        rule: The keys that it leaves out are chosen as in a real run.
        samples: The run ends at the first round by which this many samples are used.
        workers: The initial number of workers.
        schedule: Learning-rate factor as a function of samples used. Default: constant.
        network: Default: one node per group, or per worker if there are no groups.
        slowdowns, stalls, faults: Keyed by worker id.
        groups: Must divide ``workers``. Default: the rule's setting.
        seed: Seeds everything except step times.
        mode: ``auto`` picks ``vectorised`` or ``loop`` from the model and local batch, without
            timing them, so results are reproducible.
        together: Workers per vectorized call. Default: chosen from the model size.
        shards: ``shared`` leases samples from one order; ``fixed`` gives each worker a shard.
        lost: What happens to samples that a killed worker drew since its last round.
        lease_steps: Lease size in steps.
        probe_samples: Size of the common training subset used to score workers.
        detection_seconds: Time until survivors notice a kill.
        evaluate_every_samples: Default: a tenth of ``samples``.
        models, split: What to evaluate, and on which data.
        target: (metric, value). The result records when each model first reaches it.
        margin: ``near_best`` averages workers whose probe loss is this close to the lowest.
        different_starts: Initialize each worker with its own seed.

    Raises:
        UsageError: A value is out of range or conflicts with another.
    """

    workload: Workload
    rule: SyncRule[Any]
    samples: int
    workers: int = 4
    local_batch: int = 8
    optimizer: OptimizerConfig = field(default_factory=OptimizerConfig)
    schedule: Schedule | None = None
    trigger: TriggerName = "fixed"
    pace: StepTimeModel = field(default_factory=StepTimeModel)
    network: NetworkTopology | None = None
    slowdowns: Mapping[int, float] = field(default_factory=dict[int, float])
    stalls: Mapping[int, tuple[WorkerStall, ...]] = field(default_factory=dict)
    faults: Mapping[int, tuple[WorkerFault, ...]] = field(default_factory=dict)
    events: tuple[ClusterEvent, ...] = ()
    groups: int | None = None
    seed: int = 0
    mode: ModeName = "auto"
    together: int | None = None
    shards: ShardName = "shared"
    lost: LossPolicy = "discard"
    lease_steps: int = 8
    probe_samples: int = 256
    broadcast: BroadcastName = "chain"
    wire: Wire = "full"
    detection_seconds: float = 1.0
    evaluate_every_samples: int | None = None
    models: tuple[ModelName, ...] = ("leader", "mean", "best")
    split: Literal["val", "test"] = "val"
    target: tuple[str, float] | None = None
    margin: float = 0.1
    different_starts: bool = False

    def __post_init__(self) -> None:
        for name in ("events", "models"):
            object.__setattr__(self, name, tuple(getattr(self, name)))
        for name in ("workers", "samples", "local_batch", "lease_steps", "probe_samples"):
            if getattr(self, name) < 1:
                raise UsageError(f"{name} must be at least 1, got {getattr(self, name)}.")
        if self.capacity > MAX_WORKERS:
            raise UsageError(
                f"Cannot simulate {self.capacity:,} workers. Use at most {MAX_WORKERS:,}, "
                "including those that join."
            )
        if isinstance(self.rule, PeriodicRule) and self.rule.left_out:
            updates = max(1, self.samples // (self.workers * self.local_batch))
            chosen = self.rule.choose(updates=updates, workers=self.workers)
            object.__setattr__(self, "rule", self.rule.with_choice(chosen))
        check_choice(self.trigger, get_args(TriggerName), "trigger")
        check_choice(self.mode, get_args(ModeName), "mode")
        check_choice(self.shards, get_args(ShardName), "shards")
        check_choice(self.broadcast, get_args(BroadcastName), "broadcast")
        check_choice(self.split, ("val", "test"), "split")
        for model in self.models:
            if model not in get_args(ModelName):
                raise UsageError(
                    f"Unknown entry {model!r} in models. Expected one of: "
                    f"{', '.join(get_args(ModelName))}."
                )
        self._check_numbers()
        even_groups(self.workers, self.group_count)
        if self.target is not None and self.target[0] not in self.workload.metrics:
            raise UsageError(
                f"Unknown target metric {self.target[0]!r}. {self.workload.name} measures "
                f"{', '.join(sorted(self.workload.metrics))}."
            )
        goal = self.target[0] if self.target else None
        if goal and getattr(self.workload.metrics[goal], "larger_is_better", False):
            raise UsageError(
                f"The target needs a metric where smaller is better, but {goal} is a score. Use "
                "SetMetric(metric, value=lambda score: 1 - score)."
            )
        if self.split == "test" and self.workload.test is None:
            raise UsageError(f"{self.workload.name} has no test split. Use split = 'val'.")

    def _check_numbers(self) -> None:
        if not (0 <= self.detection_seconds < math.inf and 0 <= self.margin < math.inf):
            raise UsageError(
                "detection_seconds and margin must be non-negative and finite, got "
                f"{self.detection_seconds:g} and {self.margin:g}."
            )
        if not 0 <= self.seed < 2**32:
            raise UsageError(f"seed must be in [0, 2**32), got {self.seed}.")
        if self.evaluate_every_samples is not None and self.evaluate_every_samples < 1:
            raise UsageError(
                f"evaluate_every_samples must be at least 1, got {self.evaluate_every_samples}."
            )
        named = {name: tuple(getattr(self, name)) for name in ("slowdowns", "stalls", "faults")}
        named["events"] = tuple(e.worker for e in self.events if e.worker is not None)
        for name, workers in named.items():
            for worker in workers:
                if not 0 <= worker < self.capacity:
                    raise UsageError(
                        f"{name} refers to worker {worker}, but workers are numbered 0 to "
                        f"{self.capacity - 1} in order of joining."
                    )

    @property
    def group_count(self) -> int:
        count = self.rule.capabilities.groups if self.groups is None else self.groups
        if count == "machine":
            raise UsageError(
                'The rule has groups="machine". Give the number of machines as the simulation\'s groups.'
            )
        return count

    @property
    def capacity(self) -> int:
        """Initial workers plus all that join."""
        return self.workers + sum(e.workers for e in self.events if e.kind == "join")

    @property
    def resolved_network(self) -> NetworkTopology:
        """The configured network or its default."""
        if self.network is not None:
            return self.network
        each = self.workers // self.group_count if self.group_count > 1 else None
        return NetworkTopology(workers_per_node=each)

    @property
    def evaluation_samples(self) -> int:
        """Samples between evaluations."""
        return self.evaluate_every_samples or max(1, self.samples // 10)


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


def _build[T](cls: type[T], table: ConfigTable, **parsed: object) -> T:
    """Create a dataclass, reading the fields that are not ``parsed`` by their annotations."""
    entries = fields(cast(Any, cls))
    table.check_keys(entry.name for entry in entries)
    for entry in entries:
        name, is_required = entry.name, entry.default is entry.default_factory is MISSING
        if name in parsed or not (name in table or is_required):
            continue
        kind = _TOML_TYPES.get(str(entry.type).split()[0].partition("[")[0], str)
        value = table.values.get(name)
        if kind is int and isinstance(value, float) and value.is_integer():  # such as 1e5
            parsed[name] = int(value)
        else:
            parsed[name] = table.require(name, float if name in _MAY_BE_FRACTIONAL else kind)
    return cls(**parsed)


def _parse_named[T](table: ConfigTable, create: Callable[..., T]) -> T:
    settings = {key: value for key, value in table.values.items() if key != "name"}
    return create(table.require("name", str), **settings)


def _parse_optimizer(table: ConfigTable, base: Path | None) -> OptimizerConfig:
    kind = table.get("name", str, table.get("kind", str, OptimizerConfig.kind))
    if "betas" in table and kind.startswith("adam") and len(table.list_of("betas", float)) != 2:
        raise UsageError(f"optimizer.betas must be two numbers, got {table.values['betas']}.")
    table.values |= table.table("options").values
    for key in ("lr", "clip", *OptimizerSpec(name=kind, base=base).numeric_options):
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
    return {_parse_worker(key, table): float(table.require(key, float)) for key in table}


def _parse_per_worker[T](cls: type[T], tables: Sequence[ConfigTable]) -> dict[int, tuple[T, ...]]:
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
