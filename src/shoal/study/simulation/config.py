"""The configuration of a simulated run."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, get_args

from shoal._support.config import check_choice
from shoal.errors import UsageError
from shoal.scaling.schedules import Schedule
from shoal.study.simulation.clock import StepTimeModel, WorkerStall
from shoal.study.simulation.faults import WorkerFault
from shoal.study.simulation.leases import LossPolicy, ShardName
from shoal.study.simulation.network import BroadcastName, NetworkTopology
from shoal.study.simulation.training import OptimizerConfig
from shoal.study.simulation.triggers import TRIGGERS, TriggerName
from shoal.study.workloads.workload import Workload
from shoal.sync.base import SyncRule
from shoal.sync.groups import even_groups
from shoal.sync.wire import Wire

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
        check_choice(self.trigger, TRIGGERS, "trigger")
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
        return self.rule.capabilities.groups if self.groups is None else self.groups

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
