"""E14: simulated worker failures, a late join and a slow link."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from shoal.reproduce.harness import ExperimentResult
from shoal.reproduce.leader import criteria
from shoal.reproduce.leader.methods import CONTROL, MODELS, MODELS_NOTE, format_number
from shoal.reproduce.leader.training import TrainedFleet, error_columns, train
from shoal.reproduce.result import ClaimResult, ResultTable
from shoal.study.simulation.clock import StepTimeModel
from shoal.study.simulation.config import ClusterEvent, SimulationConfig
from shoal.study.simulation.network import LinkClass, NetworkTopology
from shoal.study.simulation.training import OptimizerConfig
from shoal.study.workloads.load import load_workload
from shoal.sync import Independent, Leader

SEED = 99_000
WORKERS, PERIOD, LOCAL_BATCH, ROUNDS = 4, 16, 4, 48
FAULT_ROUND = 20
BEFORE_END_SECONDS = 0.05
"""A broadcast takes 0.3 s, so a failure at this offset interrupts it."""

BASELINE = "undisturbed"


def base_setup() -> SimulationConfig:
    """Configure 4 workers with slow links, on which a round takes about 0.3 s."""
    return SimulationConfig(
        workload=load_workload("digits_mlp"),
        rule=Leader(sync_every=PERIOD, global_sync_every=PERIOD),
        samples=WORKERS * PERIOD * LOCAL_BATCH * ROUNDS,
        workers=WORKERS,
        local_batch=LOCAL_BATCH,
        optimizer=OptimizerConfig(kind="sgd", lr=0.1),
        pace=StepTimeModel(step_seconds=0.05, seed=SEED),
        network=NetworkTopology(inter=LinkClass(latency_seconds=0.1, bytes_per_second=1e6)),
        seed=SEED,
        models=(),
    )


def scenarios(baseline: TrainedFleet) -> dict[str, dict[str, Any]]:
    """Return each scenario's overrides, using the fault-free run to pick the victim and the time."""
    fault_round = baseline.rounds[FAULT_ROUND]
    end, leader = float(fault_round["virtual_seconds"]), int(fault_round["leader"])
    follower = (leader + 1) % WORKERS

    def kill(worker: int, at: float) -> dict[str, Any]:
        return {"events": (ClusterEvent(kind="kill", at_seconds=at, worker=worker),)}

    during = end - BEFORE_END_SECONDS
    slow = LinkClass(latency_seconds=0.1, bytes_per_second=1e4)
    return {
        "leader killed in its broadcast": kill(leader, during),
        "follower killed in a broadcast": kill(follower, during),
        "follower killed between rounds": kill(follower, end + 0.2),
        "late join": {"events": (ClusterEvent(kind="join", at_seconds=end + 0.2),)},
        "slow link to one worker": {
            "network": NetworkTopology(
                inter=slow, nodes={w: int(w == WORKERS - 1) for w in range(WORKERS)}
            )
        },
    }


@dataclass(frozen=True, kw_only=True)
class RecoveryResult:
    """One scenario's lost rounds, end status, used and required samples, and virtual duration."""

    lost: int
    ended: str
    used: int
    wanted: int
    seconds: float


def run_faults(tick: Callable[[str], None]) -> ExperimentResult:
    """Run E14, including a fault-free baseline and the control."""
    base = base_setup()
    baseline = train(base)
    tick(f"E14, {BASELINE}")
    found: dict[str, RecoveryResult] = {BASELINE: _summarize(baseline, base)}
    trained: dict[str, TrainedFleet] = {BASELINE: baseline}
    for name, changes in scenarios(baseline).items():
        setup = replace(base, **changes)
        trained[name] = train(setup)
        found[name] = _summarize(trained[name], setup)
        tick(f"E14, {name}")
    control = train(replace(base, rule=Independent()))
    rows = tuple(
        (
            name,
            *error_columns(trained[name]),
            recovery.lost,
            len(trained[name].rounds),
            recovery.ended,
            format_number(recovery.seconds),
        )
        for name, recovery in found.items()
    )
    alone = (CONTROL, *error_columns(control), None, None, control.record.ended)
    table = ResultTable(
        title="E14: faults, 4 workers, tau 16 (simulated)",
        columns=(
            "scenario",
            *(f"{m}, %" for m in MODELS),
            "rounds lost",
            "held",
            "ended",
            "virtual s",
        ),
        rows=(*rows, (*alone, format_number(control.record.virtual_seconds))),
        note="Test error in percent. " + MODELS_NOTE,
    )
    return ExperimentResult(
        claims=(judge_faults(found),), tables=(table,), raw={"E14": _raw(found)}
    )


def _summarize(trained: TrainedFleet, setup: SimulationConfig) -> RecoveryResult:
    record = trained.record
    return RecoveryResult(
        lost=record.lost_rounds,
        ended=record.ended,
        used=record.used,
        wanted=setup.samples,
        seconds=record.virtual_seconds,
    )


def _raw(found: Mapping[str, RecoveryResult]) -> dict[str, object]:
    return {
        name: {"rounds_lost": s.lost, "ended": s.ended, "virtual_seconds": s.seconds}
        for name, s in found.items()
    }


def judge_faults(found: Mapping[str, RecoveryResult]) -> ClaimResult:
    """Judge E14."""
    timeout = criteria.TIMEOUT_FACTOR * found[BASELINE].seconds
    holds = all(
        s.lost <= criteria.LOST_ROUNDS_AT_MOST
        and s.ended == "finished"
        and s.used >= s.wanted
        and s.seconds <= timeout
        for s in found.values()
    )
    value: dict[str, float] = {f"{name}, rounds lost": s.lost for name, s in found.items()}
    value["longest / undisturbed"] = (
        max(s.seconds for s in found.values()) / found[BASELINE].seconds
    )
    return criteria.E14.judge(holds=holds, value=value, seeds=(SEED,))
