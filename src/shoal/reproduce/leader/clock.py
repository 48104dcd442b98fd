"""E11 and E12: bytes between nodes and waiting for stragglers, on the simulated clock."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from shoal.reproduce.claims import Claim
from shoal.reproduce.leader import criteria
from shoal.reproduce.leader.fleets import ERROR, Trained, cells, model_bytes, train
from shoal.reproduce.leader.part import CONTROL, MODELS, MODELS_NOTE, Part, short, standard_error
from shoal.reproduce.result import Cell, Table
from shoal.simulation.clock import Pace
from shoal.simulation.links import Network
from shoal.simulation.setup import Setup
from shoal.simulation.stack import Optimizer
from shoal.simulation.triggers import TRIGGERS
from shoal.sync import AllReduce, Independent, Leader
from shoal.sync.contract import SyncRule
from shoal.sync.traffic import Transfer, link_bytes
from shoal.workloads.load import load_workload
from shoal.workloads.study_workload import Workload

Tick = Callable[[str], None]

# E12 ------------------------------------------------------------------------------------------------

STRAGGLER_WORKERS, STRAGGLER_PERIOD, STRAGGLER_ROUNDS = 16, 64, 8
STRAGGLER_SEED = 5


def straggler_setup(workload: Workload, trigger: Any, slowdown: float, rule: Any = None) -> Setup:
    """16 workers, tau 64, 50 ms steps, jitter 10 %, the last worker slower."""
    return Setup(
        workload=workload,
        rule=Leader(sync_every=STRAGGLER_PERIOD) if rule is None else rule,
        samples=STRAGGLER_WORKERS * STRAGGLER_PERIOD * STRAGGLER_ROUNDS * 2,
        workers=STRAGGLER_WORKERS,
        local_batch=2,
        optimizer=Optimizer(kind="sgd", lr=0.05),
        pace=Pace(step_seconds=0.05, jitter=0.1, seed=STRAGGLER_SEED),
        trigger=trigger,
        slowdowns={STRAGGLER_WORKERS - 1: slowdown},
        seed=STRAGGLER_SEED,
        models=(),
    )


def run_stragglers(tick: Tick) -> Part:
    """Every trigger with one worker 2x and 4x slower, each run twice.

    Args:
        tick: told of every run.
    """
    workload = load_workload("digits_tiny")
    idle: dict[tuple[str, float], float] = {}
    same, rows = True, list[tuple[Cell, ...]]()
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
    table = Table(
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
    return Part(
        claims=(judge_stragglers(idle, same=same),),
        tables=(table,),
        raw={"E12": {f"{t} {s:g}x": value for (t, s), value in idle.items()}},
    )


def _straggler_row(name: str, slowdown: float, found: Trained) -> tuple[Cell, ...]:
    steps = [worker.steps for worker in found.record.workers]
    share = steps[-1] / (sum(steps[:-1]) / (len(steps) - 1))
    return (name, f"{slowdown:g}x", *cells(found), short(found.record.idle_share), round(share, 2))


def judge_stragglers(idle: Mapping[tuple[str, float], float], *, same: bool) -> Claim:
    """E12 from idle shares by trigger and slowdown, and whether equal seeds gave equal runs."""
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


# E11 ------------------------------------------------------------------------------------------------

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
    """One row of E11.

    Args:
        name: as it stands in the table.
        rule: of the fleet.
        groups: it forms.
        global_every: rounds from one global round to the next; None: there is no global leader.
    """

    name: str
    rule: SyncRule[Any]
    groups: int = 1
    global_every: int | None = None


def group_methods() -> tuple[GroupMethod, ...]:
    """One leader, several leaders with two global periods, and the controls."""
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


def group_setup(workload: Workload, method: GroupMethod, lr: float, seed: int) -> Setup:
    """16 workers on 4 nodes, tau 4, 2 ms steps so that the links matter at this size of model."""
    return Setup(
        workload=workload,
        rule=method.rule,
        samples=GROUP_SAMPLES,
        workers=GROUPS * GROUP_WORKERS,
        local_batch=4,
        optimizer=Optimizer(kind="sgd", lr=lr),
        pace=Pace(step_seconds=_STEP_SECONDS, jitter=0.1, seed=seed),
        network=Network(workers_per_node=GROUP_WORKERS),
        seed=seed,
        models=(),
        evaluate_every_samples=512,
        target=(ERROR, TARGET),
    )


@dataclass(frozen=True, kw_only=True)
class GroupRuns:
    """What one row of E11 gave; lists have one entry per seed.

    Args:
        lr: as tuned.
        models: test error in percent, by model.
        seconds: virtual, of the leader to the target; the run's length where it was not reached.
        inter_bytes, formula_bytes: between nodes, counted and by formula.
        per_sample: inter-node bytes per sample.
    """

    lr: float
    models: Mapping[str, list[float]]
    seconds: list[float]
    inter_bytes: list[int]
    formula_bytes: list[int]
    per_sample: float


def run_groups(tick: Tick, *, seeds: Sequence[int] = GROUP_SEEDS) -> Part:
    """One leader against several on 4 nodes of 4 workers.

    Args:
        tick: told of every run.
        seeds: of the paired runs.
    """
    workload = load_workload("digits_mlp")
    found = {m.name: _group_runs(workload, m, seeds, tick) for m in group_methods()}
    rows = tuple(
        (
            name,
            short(runs.lr),
            *(_mean(runs.models.get(model)) for model in MODELS),
            short(runs.per_sample),
            short(float(np.mean(runs.seconds))),
        )
        for name, runs in found.items()
    )
    table = Table(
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
    return Part(claims=(judge_groups(found, seeds),), tables=(table,), raw={"E11": raw})


def _mean(values: list[float] | None) -> Cell:
    return None if not values else round(float(np.mean(values)), 2)


def _group_runs(
    workload: Workload, method: GroupMethod, seeds: Sequence[int], tick: Tick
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


def _tuned(workload: Workload, method: GroupMethod, tick: Tick) -> float:
    """The learning rate with the lowest mean validation error of the leader; ties by its loss."""
    scores: dict[float, tuple[float, float]] = {}
    for lr in GROUP_RATES:
        runs = [train(group_setup(workload, method, lr, seed)) for seed in GROUP_TUNING_SEEDS]
        found = [run.validation["leader"] for run in runs]
        means = [float(np.mean([f[key] for f in found])) for key in (ERROR, "cross_entropy_error")]
        scores[lr] = (means[0], means[1] if np.isfinite(means[1]) else np.inf)
        tick(f"E11, tuning {method.name}")
    return min(scores, key=scores.__getitem__)


def inter_formula(setup: Setup, method: GroupMethod, rounds: int) -> int:
    """Inter-node bytes of ``rounds`` rounds: (n - 1) N for each broadcast to all, and the scores' share.

    Args:
        setup: the run.
        method: what it ran.
        rounds: held.
    """
    if isinstance(method.rule, Independent):
        return 0
    everyone = tuple(range(setup.workers))
    nodes = {worker: setup.resolved_network.node(worker) for worker in everyone}
    scores = link_bytes(Transfer(kind="scores", workers=everyone, size=12), nodes)["inter"]
    broadcasts = rounds if method.global_every is None else rounds // method.global_every
    return rounds * scores + broadcasts * (GROUPS - 1) * model_bytes(setup)


def judge_groups(found: Mapping[str, GroupRuns], seeds: Sequence[int]) -> Claim:
    """E11: bytes exact, less time to the target, accuracy within a standard error."""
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
