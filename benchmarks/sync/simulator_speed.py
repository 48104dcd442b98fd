"""The vectorized simulator against a Python loop over its workers, on the same trajectories.

- ``virtual_MODEL_bB_full``: all workers take the same number of steps between rounds.
- ``virtual_MODEL_b8_total``: total-count rounds with four worker speeds, so step counts differ.
- ``virtual_MODEL_b8_background``: workers never wait for each other.
- ``virtual_MODEL_b8_allreduce``: gradients are averaged on every step.

Both sides run the whole simulation except evaluation. The baseline has one module and one fused
optimizer per worker. Before timing, both sides must produce the same models. Rounding can flip a
ReLU whose input is near zero, so a few seeds are tried.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import replace

import torch

from benchmarks.pairing import Row, paired, print_row
from shoal.papers.simulation.cluster import SimulatedCluster
from shoal.papers.simulation.config import SimulationConfig
from shoal.papers.simulation.simulate import run_cluster
from shoal.papers.simulation.training import OptimizerConfig
from shoal.study.workloads.load import load_workload
from shoal.study.workloads.workload import Workload
from shoal.sync import AllReduce, Leader

MODELS: Mapping[str, str] = {
    "digits3k": "digits_mlp",
    "mlp200k": "fashion_fc",
    "cnn20k": "fashion_cnn",
}
BATCHES = (1, 8, 64, 512)
ALL_CASES_BATCH = 8
"""The only batch size at which all cases are measured."""
WORKERS = 16
SYNC_EVERY = 64
"""Steps per round and per run. Reduced if the baseline would exceed SIDE_SECONDS."""
SIDE_SECONDS = 0.7
PEER = "a plain Python loop over the workers"
UNIT = "CPU seconds per virtual-worker step"
TOLERANCE = 1e-4
"""Relative tolerance for the mean model after two short rounds."""
SEEDS = 4
SHORT_STEPS = 8
"""Steps per short round. Longer runs cannot be compared, because training is chaotic."""


def rows(quick: bool) -> list[Row]:
    """Measure each model and batch size. The ``_full`` target is 0.5 for mlp200k and 0.7 for cnn20k."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        found: list[Row] = []
        for name, workload_name in MODELS.items():
            workload = load_workload(workload_name)
            for batch in BATCHES:
                every = _calibrate_steps(workload, batch)
                for case, config in _cases(workload, batch, every).items():
                    if case != "full" and batch != ALL_CASES_BATCH:
                        continue
                    name_of_row = f"virtual_{name}_b{batch}_{case}"
                    found.append(_compare(name_of_row, config, 3 if quick else 9))
                    print_row(found[-1])
        return found
    finally:
        torch.set_num_threads(threads)


def _calibrate_steps(workload: Workload, batch: int) -> int:
    """Return the steps per worker for which the baseline takes about SIDE_SECONDS."""
    config = replace(_cases(workload, batch, 1)["full"], mode="loop")
    seconds = min(_time_step(config) for _ in range(2))
    return max(1, min(SYNC_EVERY, round(SIDE_SECONDS / (WORKERS * seconds))))


def _cases(workload: Workload, batch: int, every: int) -> dict[str, SimulationConfig]:
    period = WORKERS * every * batch
    speeds = {worker: (1.0, 1.3, 2.0, 4.0)[worker % 4] for worker in range(WORKERS)}
    full = SimulationConfig(
        workload=workload,
        rule=Leader(sync_every=every, pull=0.1),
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


def _compare(name: str, config: SimulationConfig, pairs: int) -> Row:
    ours, difference = _find_agreeing_seed(name, config)
    theirs = replace(ours, mode="loop")
    costs: tuple[list[float], list[float]] = ([], [])
    for number in range(pairs):
        sides = list(zip(costs, (ours, theirs), strict=True))
        for kept, side in sides if number % 2 else reversed(sides):
            kept.append(_time_step(side))
    rate = sum(costs[0]) and len(costs[0]) / sum(costs[0])
    note = f"{rate:,.0f} virtual-worker steps per CPU-second; models agree to {difference:.0e}"
    return paired(name, UNIT, *costs, peer=PEER, note=note)


def _find_agreeing_seed(name: str, config: SimulationConfig) -> tuple[SimulationConfig, float]:
    """Return the config with the first seed at which both sides agree, and their difference."""
    differences: list[float] = []
    for seed in range(SEEDS):
        ours = replace(config, seed=seed)
        differences.append(_difference(_shorten(ours), _shorten(replace(ours, mode="loop"))))
        if differences[-1] <= TOLERANCE:
            return ours, differences[-1]
    raise AssertionError(f"{name}: models differ by {differences}")


def _shorten(config: SimulationConfig) -> SimulationConfig:
    """Shorten a simulation to two short rounds."""
    rule, steps = config.rule, SHORT_STEPS
    if isinstance(rule, Leader):
        steps = min(SHORT_STEPS, rule.sync_every)
        rule = Leader(sync_every=steps, pull=0.1)
    return replace(config, rule=rule, samples=2 * steps * config.workers * config.local_batch)


def _time_step(config: SimulationConfig) -> float:
    """Return the CPU seconds per step, excluding setup."""
    cluster = SimulatedCluster(config)
    started = time.process_time()
    record = run_cluster(cluster)
    return (time.process_time() - started) / record.steps


def _difference(ours: SimulationConfig, theirs: SimulationConfig) -> float:
    """Return the relative difference between the mean models."""
    means: list[torch.Tensor] = []
    for config in (ours, theirs):
        cluster = SimulatedCluster(config)
        run_cluster(cluster)
        means.append(cluster.x.double().mean(0))
    return float((means[0] - means[1]).norm() / means[1].norm())
