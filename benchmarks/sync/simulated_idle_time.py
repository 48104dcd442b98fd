"""Simulated idle time per sync rule and trigger, with one straggler.

``still_RULE_TRIGGER`` is the share of worker time without computation: 16 virtual workers, 50 ms
steps with 10 % jitter, one worker 4x slower, period 64, 1 Gbit/s links and 13.9 kB of weights. No
hardware is measured. ``Independent`` never waits and is the control. The total-count and background
triggers have a target of 5 %.
"""

from __future__ import annotations

from collections.abc import Mapping

from benchmarks.pairing import Row, bounded, measured
from shoal.papers.simulation.clock import StepTimeModel
from shoal.papers.simulation.config import SimulationConfig, TriggerName
from shoal.papers.simulation.simulate import simulate
from shoal.study.workloads.load import load_workload
from shoal.sync import (
    EASGD,
    AllReduce,
    DiLoCo,
    Downpour,
    Independent,
    Leader,
    LocalSGD,
    ShippedRule,
    SlowMo,
)

WORKERS, SLOWDOWN, PERIOD, ROUNDS = 16, 4.0, 64, 6
BOUND = 0.05
UNIT = "share of worker time (simulated)"

CASES: Mapping[str, tuple[ShippedRule, TriggerName]] = {
    "independent": (Independent(), "fixed"),
    "leader_background": (Leader(sync_every=PERIOD, pull=0.1), "background"),
    "leader_total_count": (Leader(sync_every=PERIOD, pull=0.1), "total-count"),
    "leader_fixed": (Leader(sync_every=PERIOD, pull=0.1), "fixed"),
    "local_sgd_total_count": (LocalSGD(sync_every=PERIOD), "total-count"),
    "local_sgd_fixed": (LocalSGD(sync_every=PERIOD), "fixed"),
    "slowmo_fixed": (SlowMo(sync_every=PERIOD), "fixed"),
    "diloco_fixed": (DiLoCo(sync_every=PERIOD, outer_lr=0.7, outer_momentum=0.9), "fixed"),
    "easgd_background": (EASGD(sync_every=PERIOD), "background"),
    "downpour_background": (Downpour(sync_every=PERIOD), "background"),
    "allreduce_fixed": (AllReduce(), "fixed"),
}


def rows(quick: bool) -> list[Row]:
    workload = load_workload("digits_mlp")
    found: list[Row] = []
    for name, (rule, trigger) in CASES.items():
        shares: list[float] = []
        for seed in range(2 if quick else 5):
            setup = SimulationConfig(
                workload=workload,
                rule=rule,
                trigger=trigger,
                workers=WORKERS,
                local_batch=1,
                samples=WORKERS * PERIOD * ROUNDS,
                pace=StepTimeModel(step_seconds=0.05, jitter=0.1, seed=seed),
                slowdowns={WORKERS - 1: SLOWDOWN},
                seed=seed,
                models=(),
            )
            shares.append(simulate(setup).idle_share)
        label, note = f"still_{name}", f"{len(shares)} seeds; simulated"
        if trigger == "fixed":
            found.append(measured(label, UNIT, shares, note))
        else:
            found.append(bounded(label, UNIT, shares, [BOUND] * len(shares), note))
    return found
