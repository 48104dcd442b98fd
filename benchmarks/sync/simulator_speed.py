"""The virtual cluster against a plain Python loop over its workers, on the same trajectories.

`virtual_MODEL_bB_full`    every worker makes the same number of steps between rounds: all rows are filled.
Of batch 8 alone:

`virtual_MODEL_bB_total`   total-count rounds with workers of four speeds: rows make unequal numbers of steps.
`virtual_MODEL_bB_background`  every worker keeps its own time, none waits.
`virtual_MODEL_bB_allreduce`   gradients are exchanged in every step.

Both sides are whole simulations: clock, links, prices, rounds of the leader rule and the account of samples,
without evaluations; ours is as it is by default, the other one trains one worker after another with a
module and a fused `torch.optim` optimizer each. A unit of cost is the processor's seconds for one step of one
virtual worker. Before anything is timed, the two are run side by side, and their models must agree. Where a
unit's input is zero to rounding they may part ways honestly; another seed is then taken.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import replace

import torch

from benchmarks.pairing import Row, paired, print_row
from shoal.simulation.cluster import SimulatedCluster
from shoal.simulation.config import SimulationConfig
from shoal.simulation.simulate import run_cluster
from shoal.simulation.training import OptimizerConfig
from shoal.sync import AllReduce, Leader
from shoal.workloads.load import load_workload
from shoal.workloads.study_workload import Workload

MODELS: Mapping[str, str] = {
    "digits3k": "digits_mlp",
    "mlp200k": "fashion_fc",
    "cnn20k": "fashion_cnn",
}
BATCHES = (1, 8, 64, 512)
OTHERS_BATCH = 8
"""At which more than `_full` is measured."""
WORKERS = 16
SYNC_EVERY = 64
"""Steps between rounds, and of a run; fewer where the plain loop takes longer than SIDE_SECONDS for them."""
SIDE_SECONDS = 0.7
PEER = "a plain Python loop over the workers"
UNIT = "CPU seconds per virtual-worker step"
AGREE = 1e-4
"""Largest relative difference of the mean model after two short rounds: rounding, grown by training."""
SEEDS = 4
SHORT = 8
"""Steps of such a round. Later steps say nothing: training is chaotic."""


def rows(quick: bool) -> list[Row]:
    """Rows for each model and batch; the goal of `_full` is 0.5 at mlp200k and 0.7 at cnn20k."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        found: list[Row] = []
        for name, workload_name in MODELS.items():
            workload = load_workload(workload_name)
            for batch in BATCHES:
                every = _steps_of(workload, batch)
                for case, setup in _cases(workload, batch, every).items():
                    if case != "full" and batch != OTHERS_BATCH:
                        continue
                    name_of_row = f"virtual_{name}_b{batch}_{case}"
                    found.append(_compare(name_of_row, setup, 3 if quick else 9))
                    print_row(found[-1])
        return found
    finally:
        torch.set_num_threads(threads)


def _steps_of(workload: Workload, batch: int) -> int:
    """Steps of every worker for which the plain loop takes about SIDE_SECONDS."""
    setup = replace(_cases(workload, batch, 1)["full"], mode="loop")
    seconds = min(_cost(setup) for _ in range(2))
    return max(1, min(SYNC_EVERY, round(SIDE_SECONDS / (WORKERS * seconds))))


def _cases(workload: Workload, batch: int, every: int) -> dict[str, SimulationConfig]:
    period = WORKERS * every * batch
    speeds = {worker: (1.0, 1.3, 2.0, 4.0)[worker % 4] for worker in range(WORKERS)}
    full = SimulationConfig(
        workload=workload,
        rule=Leader(sync_every=every),
        samples=period,
        workers=WORKERS,
        local_batch=batch,
        optimizer=OptimizerConfig(kind="nesterov", lr=0.01, momentum=0.9),
        models=(),
    )
    return {
        "full": full,
        "total": replace(full, trigger="total-count", slowdowns=speeds),
        "background": replace(full, trigger="background"),
        "allreduce": replace(full, rule=AllReduce()),
    }


def _compare(name: str, setup: SimulationConfig, pairs: int) -> Row:
    ours, difference = _agreeing(name, setup)
    theirs = replace(ours, mode="loop")
    costs: tuple[list[float], list[float]] = ([], [])
    for number in range(pairs):
        sides = list(zip(costs, (ours, theirs), strict=True))
        for kept, side in sides if number % 2 else reversed(sides):
            kept.append(_cost(side))
    rate = sum(costs[0]) and len(costs[0]) / sum(costs[0])
    note = f"{rate:,.0f} virtual-worker steps per CPU-second; models agree to {difference:.0e}"
    return paired(name, UNIT, *costs, peer=PEER, note=note)


def _agreeing(name: str, setup: SimulationConfig) -> tuple[SimulationConfig, float]:
    """The first seed with which both sides come to the same models, and by how much these differ."""
    differences: list[float] = []
    for seed in range(SEEDS):
        ours = replace(setup, seed=seed)
        differences.append(_difference(_short(ours), _short(replace(ours, mode="loop"))))
        if differences[-1] <= AGREE:
            return ours, differences[-1]
    raise AssertionError(f"{name}: models differ by {differences}")


def _short(setup: SimulationConfig) -> SimulationConfig:
    """Two rounds of few steps."""
    rule, steps = setup.rule, SHORT
    if isinstance(rule, Leader):
        steps = min(SHORT, rule.sync_every)
        rule = Leader(sync_every=steps)
    return replace(setup, rule=rule, samples=2 * steps * setup.workers * setup.local_batch)


def _cost(setup: SimulationConfig) -> float:
    """CPU seconds per step; memory, modules and programs are made before."""
    crew = SimulatedCluster(setup)
    begun = time.process_time()
    record = run_cluster(crew)
    return (time.process_time() - begun) / record.steps


def _difference(ours: SimulationConfig, theirs: SimulationConfig) -> float:
    """Of the mean models, relative."""
    means: list[torch.Tensor] = []
    for setup in (ours, theirs):
        crew = SimulatedCluster(setup)
        run_cluster(crew)
        means.append(crew.x.double().mean(0))
    return float((means[0] - means[1]).norm() / means[1].norm())
