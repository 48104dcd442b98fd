"""E10: one faulty worker among four, including one that misreports its loss."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from shoal.reproduce.harness import ExperimentResult
from shoal.reproduce.leader import criteria
from shoal.reproduce.leader.lock_in import LOCAL_BATCH, OPTIMIZER, PROBE, WORKERS
from shoal.reproduce.leader.methods import BETA, CONTROL, MODELS, MODELS_NOTE
from shoal.reproduce.leader.training import TrainedFleet, leader_shares, train
from shoal.reproduce.problems.gaussian_mixture import gaussian_mixture
from shoal.reproduce.result import ClaimResult, ResultTable, TableCell
from shoal.reproduce.statistics import format_mean_error
from shoal.study.simulation.config import SimulationConfig
from shoal.study.simulation.faults import WorkerFault
from shoal.study.workloads.workload import Workload
from shoal.sync import EASGD, AllReduce, DiLoCo, Independent, Leader, LeaderGated, LocalSGD
from shoal.sync.base import SyncRule

SEEDS = (97_000, 97_001, 97_002)
PERIOD, STEPS = 16, 600
FAULTY_WORKER = 3
"""Index of the faulty worker. In the "lr spread" scenario it has the largest learning rate."""

Faults = Mapping[int, tuple[WorkerFault, ...]]

SCENARIOS: Mapping[str, Faults] = {
    "clean": {},
    "flip": {FAULTY_WORKER: (WorkerFault(kind="flip"),)},
    "noise": {FAULTY_WORKER: (WorkerFault(kind="noise", scale=1.0),)},
    "nan": {FAULTY_WORKER: (WorkerFault(kind="nan"),)},
    "lr spread": {
        worker: (WorkerFault(kind="lr", scale=scale),)
        for worker, scale in ((0, 0.125), (2, 8.0), (3, 64.0))
    },
    "frozen": {FAULTY_WORKER: (WorkerFault(kind="frozen"),)},
}
LIAR: Faults = {FAULTY_WORKER: (WorkerFault(kind="flip"), WorkerFault(kind="lie", scale=0.0))}
LIES: Mapping[str, Leader] = {
    "own loss": Leader(sync_every=PERIOD, global_sync_every=PERIOD, pull=0.1),
    "self-evaluated probe": Leader(
        sync_every=PERIOD, global_sync_every=PERIOD, pull=0.1, score="probe"
    ),
    "verify": Leader(sync_every=PERIOD, global_sync_every=PERIOD, pull=0.1, verify=True),
}


def methods() -> Mapping[str, SyncRule[Any]]:
    return {
        "LSGD": Leader(sync_every=PERIOD, global_sync_every=PERIOD, pull=0.1),
        "LeaderGated": LeaderGated(sync_every=PERIOD),
        "all-reduce": AllReduce(),
        "DiLoCo": DiLoCo(sync_every=PERIOD),
        "Local SGD": LocalSGD(sync_every=PERIOD),
        "EASGD": EASGD(sync_every=PERIOD, beta=BETA, synchronous=True),
        CONTROL: Independent(),
    }


@dataclass(frozen=True, kw_only=True)
class FaultImpact:
    """LSGD's test errors (%) and the number of rounds led by the faulty worker, by seed."""

    leader: tuple[float, ...]
    best: tuple[float, ...]
    led: tuple[int, ...]


def run_faulty_worker(
    tick: Callable[[str], None], *, seeds: Sequence[int] = SEEDS, steps: int = STEPS
) -> ExperimentResult:
    """Run every method with every fault, then the leader rules with a misreported loss."""
    workload = gaussian_mixture()
    rows: list[tuple[TableCell, ...]] = []
    faults: dict[str, FaultImpact] = {}
    lies: dict[str, FaultImpact] = {}
    for scenario, bad in SCENARIOS.items():
        for name, rule in methods().items():
            runs = [train(_setup(workload, rule, bad, seed, steps)) for seed in seeds]
            rows.append(_row(scenario, name, runs))
            if name == "LSGD":
                faults[scenario] = _measure_impact(runs)
            tick(f"E10, {scenario}, {name}")
    for name, rule in LIES.items():
        runs = [train(_setup(workload, rule, LIAR, seed, steps)) for seed in seeds]
        rows.append(_row("flip and lie", f"LSGD, {name}", runs))
        lies[name] = _measure_impact(runs)
        tick(f"E10, lie, {name}")
    for name, verify in (("LeaderGated, own loss", False), ("LeaderGated, verify", True)):
        rule = LeaderGated(sync_every=PERIOD, verify=verify)
        runs = [train(_setup(workload, rule, LIAR, seed, steps)) for seed in seeds]
        rows.append(_row("flip and lie", name, runs))
        tick(f"E10, lie, {name}")
    table = ResultTable(
        title=f"E10: Gaussian mixture, one bad worker of 4, tau 16, {steps} steps, {len(seeds)} seeds",
        columns=("fault", "method", *MODELS, "rounds led by it", "refused"),
        rows=tuple(rows),
        note=(
            "Test error in percent, mean (standard error). Rounds led by the faulty worker "
            "and refused pulls are totals over all runs. If a misreporting worker leads, "
            "compare the best worker instead. " + MODELS_NOTE
        ),
    )
    raw = {
        name: {"leader": found.leader, "best_worker": found.best, "led": found.led}
        for name, found in (faults | {f"lie, {n}": f for n, f in lies.items()}).items()
    }
    return ExperimentResult(
        claims=(judge_faulty_worker(faults, lies, seeds),),
        tables=(table,),
        raw={"E10": raw},
    )


def _setup(
    workload: Workload, rule: SyncRule[Any], faults: Faults, seed: int, steps: int
) -> SimulationConfig:
    rounds = -(-steps // PERIOD)
    return SimulationConfig(
        workload=workload,
        rule=rule,
        samples=rounds * PERIOD * WORKERS * LOCAL_BATCH,
        workers=WORKERS,
        local_batch=LOCAL_BATCH,
        optimizer=OPTIMIZER,
        faults=faults,
        seed=seed,
        probe_samples=PROBE,
        models=(),
    )


def _count_rounds_led(run: TrainedFleet) -> int:
    return round(leader_shares(run).get(FAULTY_WORKER, 0.0) * len(run.rounds)) if run.rounds else 0


def _measure_impact(runs: Sequence[TrainedFleet]) -> FaultImpact:
    def errors(model: str) -> tuple[float, ...]:
        return tuple(float(run.error(model) or 0.0) for run in runs)

    return FaultImpact(
        leader=errors("leader"),
        best=errors("best worker"),
        led=tuple(_count_rounds_led(run) for run in runs),
    )


def _row(scenario: str, name: str, runs: Sequence[TrainedFleet]) -> tuple[TableCell, ...]:
    models: list[TableCell] = []
    for model in MODELS:
        errors = [error for error in (run.error(model) for run in runs) if error is not None]
        models.append(format_mean_error(errors))
    if not runs[0].rounds:
        return (scenario, name, *models, None, None)
    refused = sum(event["kind"] == "refused" for run in runs for event in run.record.events)
    return (scenario, name, *models, sum(_count_rounds_led(run) for run in runs), refused)


def judge_faulty_worker(
    faults: Mapping[str, FaultImpact], lies: Mapping[str, FaultImpact], seeds: Sequence[int]
) -> ClaimResult:
    """Judge E10."""
    clean_leader = float(np.mean(faults["clean"].leader))
    clean_best = float(np.mean(faults["clean"].best))
    value: dict[str, float] = {"clean, %": clean_leader}
    holds = True
    for name, found in faults.items():
        if name == "clean":
            continue
        excess = float(np.mean(found.leader)) - clean_leader
        holds = holds and excess <= criteria.BAD_WITHIN_POINTS and sum(found.led) == 0
        value |= {f"{name}, excess": excess, f"{name}, rounds led": sum(found.led)}
    for name, found in lies.items():
        excess = float(np.mean(found.best)) - clean_best
        harmed = excess > criteria.BAD_WITHIN_POINTS
        holds = holds and harmed == (name != "verify")
        value[f"lie, {name}, excess"] = excess
    return criteria.E10.judge(holds=holds, value=value, seeds=seeds)
