"""E11 and E12: inter-node traffic and stragglers on a simulated cluster."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from shoal.reproduce.harness import ExperimentResult
from shoal.reproduce.leader import criteria
from shoal.reproduce.leader.methods import CONTROL, MODELS, MODELS_NOTE, format_number
from shoal.reproduce.leader.training import (
    ERROR,
    TrainedFleet,
    count_model_bytes,
    error_columns,
    train,
)
from shoal.reproduce.result import ClaimResult, ResultTable, TableCell
from shoal.reproduce.statistics import standard_error
from shoal.study.simulation.clock import StepTimeModel
from shoal.study.simulation.config import SimulationConfig
from shoal.study.simulation.network import NetworkTopology
from shoal.study.simulation.training import OptimizerConfig
from shoal.study.simulation.triggers import TRIGGERS
from shoal.study.workloads.load import load_workload
from shoal.study.workloads.workload import Workload
from shoal.sync import AllReduce, Independent, Leader
from shoal.sync.base import SyncRule
from shoal.sync.traffic import TransferRecord, link_bytes

STRAGGLER_WORKERS, STRAGGLER_PERIOD, STRAGGLER_ROUNDS = 16, 64, 8
STRAGGLER_SEED = 5


def straggler_setup(
    workload: Workload, trigger: Any, slowdown: float, rule: Any = None
) -> SimulationConfig:
    """Configure 16 workers, of which the last is slower."""
    return SimulationConfig(
        workload=workload,
        rule=Leader(sync_every=STRAGGLER_PERIOD) if rule is None else rule,
        samples=STRAGGLER_WORKERS * STRAGGLER_PERIOD * STRAGGLER_ROUNDS * 2,
        workers=STRAGGLER_WORKERS,
        local_batch=2,
        optimizer=OptimizerConfig(kind="sgd", lr=0.05),
        pace=StepTimeModel(step_seconds=0.05, jitter=0.1, seed=STRAGGLER_SEED),
        trigger=trigger,
        slowdowns={STRAGGLER_WORKERS - 1: slowdown},
        seed=STRAGGLER_SEED,
        models=(),
    )


def run_stragglers(tick: Callable[[str], None]) -> ExperimentResult:
    """Run every trigger with a 2x and a 4x straggler, twice each to check determinism."""
    workload = load_workload("digits_tiny")
    idle: dict[tuple[str, float], float] = {}
    same, rows = True, list[tuple[TableCell, ...]]()
    for slowdown in criteria.FIXED_IDLE:
        for trigger in TRIGGERS:
            setup = straggler_setup(workload, trigger, slowdown)
            found, again = train(setup), train(setup)
            same = same and found.record.to_dict() == again.record.to_dict()
            same = same and found.test == again.test
            idle[trigger, slowdown] = found.record.idle_share
            rows.append(_straggler_row(f"leader, {trigger}", slowdown, found))
            tick(f"E12, {trigger}, {slowdown:g}x")
        for name, rule in (("all-reduce", AllReduce()), (CONTROL, Independent())):
            found = train(straggler_setup(workload, "fixed", slowdown, rule))
            rows.append(_straggler_row(name, slowdown, found))
            tick(f"E12, {name}, {slowdown:g}x")
    table = ResultTable(
        title="E12: one of 16 workers is slower, tau 64 (simulated clock)",
        columns=(
            "method",
            "slower",
            *(f"{m}, %" for m in MODELS),
            "idle share",
            "slow worker's steps",
        ),
        rows=tuple(rows),
        note=(
            "Test error of each model after the same samples; the slow worker's steps relative to the others'. "
            + MODELS_NOTE
        ),
    )
    return ExperimentResult(
        claims=(judge_stragglers(idle, same=same),),
        tables=(table,),
        raw={"E12": {f"{t} {s:g}x": value for (t, s), value in idle.items()}},
    )


def _straggler_row(name: str, slowdown: float, found: TrainedFleet) -> tuple[TableCell, ...]:
    steps = [worker.steps for worker in found.record.workers]
    share = steps[-1] / (sum(steps[:-1]) / (len(steps) - 1))
    return (
        name,
        f"{slowdown:g}x",
        *error_columns(found),
        format_number(found.record.idle_share),
        round(share, 2),
    )


def judge_stragglers(idle: Mapping[tuple[str, float], float], *, same: bool) -> ClaimResult:
    """Judge E12 from the idle fractions and whether repeated runs were identical."""
    fixed = all(
        abs(idle["fixed", slowdown] - expected) <= criteria.FIXED_IDLE_WITHIN
        for slowdown, expected in criteria.FIXED_IDLE.items()
    )
    total = all(
        idle["total-count", slowdown] <= criteria.TOTAL_IDLE_AT_MOST
        for slowdown in criteria.FIXED_IDLE
    )
    value = {f"{trigger}_{slowdown:g}x": share for (trigger, slowdown), share in idle.items()}
    value["same_seed_same_run"] = float(same)
    return criteria.E12.judge(holds=fixed and total and same, value=value, seeds=(STRAGGLER_SEED,))


GROUPS, GROUP_WORKERS = 4, 4
GROUP_PERIOD = 4
GROUP_SEEDS = (94_000, 94_001, 94_002, 94_003, 94_004, 94_005)
GROUP_TUNING_SEEDS = (93_000, 93_001)
GROUP_RATES = (0.05, 0.1, 0.2, 0.4, 0.8)
GROUP_SAMPLES = 32_768
TARGET = 0.05
_STEP_SECONDS = 0.002


@dataclass(frozen=True, kw_only=True)
class GroupMethod:
    """A method in E11. ``global_every`` counts the rounds per global round, or is None for one group."""

    name: str
    rule: SyncRule[Any]
    groups: int = 1
    global_every: int | None = None


def group_methods() -> tuple[GroupMethod, ...]:
    """List the methods: one leader, four leaders at two global periods, and the control."""
    several = [
        GroupMethod(
            name=f"4 leaders, tau_G = {every} tau",
            rule=Leader(
                sync_every=GROUP_PERIOD, global_sync_every=every * GROUP_PERIOD, groups=GROUPS
            ),
            groups=GROUPS,
            global_every=every,
        )
        for every in (2, 4)
    ]
    return (
        GroupMethod(name=SINGLE, rule=Leader(sync_every=GROUP_PERIOD)),
        *several,
        GroupMethod(name=CONTROL, rule=Independent()),
    )


SINGLE = "1 leader"


def group_setup(workload: Workload, method: GroupMethod, lr: float, seed: int) -> SimulationConfig:
    """Configure 16 workers on 4 nodes. Steps take 2 ms so that the links matter for this small model."""
    return SimulationConfig(
        workload=workload,
        rule=method.rule,
        samples=GROUP_SAMPLES,
        workers=GROUPS * GROUP_WORKERS,
        local_batch=4,
        optimizer=OptimizerConfig(kind="sgd", lr=lr),
        pace=StepTimeModel(step_seconds=_STEP_SECONDS, jitter=0.1, seed=seed),
        network=NetworkTopology(workers_per_node=GROUP_WORKERS),
        seed=seed,
        models=(),
        evaluate_every_samples=512,
        target=(ERROR, TARGET),
    )


@dataclass(frozen=True, kw_only=True)
class GroupRuns:
    """The results of one E11 method, with one list entry per seed.

    Attributes:
        models: test error in percent, by model.
        seconds: virtual time to the target, or the run's duration if it was not reached.
        inter_bytes, formula_bytes: measured and predicted inter-node traffic.
        per_sample: inter-node bytes per sample.
    """

    lr: float
    models: Mapping[str, list[float]]
    seconds: list[float]
    inter_bytes: list[int]
    formula_bytes: list[int]
    per_sample: float


def run_groups(
    tick: Callable[[str], None], *, seeds: Sequence[int] = GROUP_SEEDS
) -> ExperimentResult:
    """Compare one leader with one leader per node."""
    workload = load_workload("digits_mlp")
    found = {m.name: _group_runs(workload, m, seeds, tick) for m in group_methods()}
    rows = tuple(
        (
            name,
            format_number(runs.lr),
            *(_mean(runs.models.get(model)) for model in MODELS),
            format_number(runs.per_sample),
            format_number(float(np.mean(runs.seconds))),
        )
        for name, runs in found.items()
    )
    table = ResultTable(
        title="E11: 16 workers on 4 nodes, tau 4 (simulated clock)",
        columns=(
            "method",
            "lr",
            *(f"{m}, %" for m in MODELS),
            "inter-node bytes / sample",
            "s to 5 %",
        ),
        rows=rows,
        note=(
            f"Test error; virtual seconds until the leader's validation error is 5 %, {len(seeds)} seeds, "
            "steps of 2 ms. " + MODELS_NOTE
        ),
    )
    raw = {
        name: {"lr": r.lr, "models": r.models, "seconds": r.seconds} for name, r in found.items()
    }
    return ExperimentResult(claims=(judge_groups(found, seeds),), tables=(table,), raw={"E11": raw})


def _mean(values: list[float] | None) -> TableCell:
    return None if not values else round(float(np.mean(values)), 2)


def _group_runs(
    workload: Workload, method: GroupMethod, seeds: Sequence[int], tick: Callable[[str], None]
) -> GroupRuns:
    lr = _tuned(workload, method, tick)
    models: dict[str, list[float]] = {}
    seconds, counted, formula = list[float](), list[int](), list[int]()
    per_sample = 0.0
    for seed in seeds:
        setup = replace(group_setup(workload, method, lr, seed), models=("leader", "best"))
        trained = train(setup)
        for model in MODELS:
            error = trained.error(model)
            if error is not None:
                models.setdefault(model, []).append(error)
        watched = "best" if isinstance(method.rule, Independent) else "leader"
        reached = trained.record.reached[watched].virtual_seconds
        seconds.append(trained.record.virtual_seconds if reached is None else reached)
        counted.append(trained.record.counted_bytes["inter"])
        formula.append(inter_formula(setup, method, trained.record.rounds))
        per_sample = counted[-1] / trained.record.used
        tick(f"E11, {method.name}, seed {seed}")
    return GroupRuns(
        lr=lr,
        models=models,
        seconds=seconds,
        inter_bytes=counted,
        formula_bytes=formula,
        per_sample=per_sample,
    )


def _tuned(workload: Workload, method: GroupMethod, tick: Callable[[str], None]) -> float:
    """Pick the learning rate with the lowest validation error, breaking ties by loss."""
    scores: dict[float, tuple[float, float]] = {}
    for lr in GROUP_RATES:
        runs = [train(group_setup(workload, method, lr, seed)) for seed in GROUP_TUNING_SEEDS]
        found = [run.validation["leader"] for run in runs]
        means = [float(np.mean([f[key] for f in found])) for key in (ERROR, "cross_entropy_error")]
        scores[lr] = (means[0], means[1] if np.isfinite(means[1]) else np.inf)
        tick(f"E11, tuning {method.name}")
    return min(scores, key=scores.__getitem__)


def inter_formula(setup: SimulationConfig, method: GroupMethod, rounds: int) -> int:
    """Predict inter-node bytes: (nodes - 1) N per global broadcast, plus the scores."""
    if isinstance(method.rule, Independent):
        return 0
    everyone = tuple(range(setup.workers))
    nodes = {worker: setup.resolved_network.node(worker) for worker in everyone}
    scores = link_bytes(TransferRecord(kind="scores", workers=everyone, size=12), nodes)["inter"]
    broadcasts = rounds if method.global_every is None else rounds // method.global_every
    return rounds * scores + broadcasts * (GROUPS - 1) * count_model_bytes(setup.workload)


def judge_groups(found: Mapping[str, GroupRuns], seeds: Sequence[int]) -> ClaimResult:
    """Judge E11."""
    single = found[SINGLE]
    holds = all(runs.inter_bytes == runs.formula_bytes for runs in found.values())
    value: dict[str, float] = {"bytes_exact": float(holds)}
    for name, runs in found.items():
        if not name.startswith("4 leaders"):
            continue
        time = float(np.mean(runs.seconds) / np.mean(single.seconds))
        difference = np.array(runs.models["leader"]) - np.array(single.models["leader"])
        error = standard_error(difference)
        holds = holds and time < 1
        holds = holds and float(difference.mean()) <= criteria.STANDARD_ERRORS_EQUAL * error
        value |= {
            f"{name}, time ratio": time,
            f"{name}, error less that of 1 leader": float(difference.mean()),
            f"{name}, its standard error": error,
            f"{name}, inter-node bytes ratio": runs.per_sample / single.per_sample,
        }
    return criteria.E11.judge(holds=holds, value=value, seeds=seeds)
