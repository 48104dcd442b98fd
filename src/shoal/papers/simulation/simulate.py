"""Run a simulation with the scheduler that its rule and trigger need."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import torch

from shoal.papers.simulation.asynchronous import AsyncLeaderScheduler, ParameterServerScheduler
from shoal.papers.simulation.checkpoint import SimulationCheckpoint
from shoal.papers.simulation.cluster import Scheduler, SimulatedCluster
from shoal.papers.simulation.config import SimulationConfig
from shoal.papers.simulation.record import SimulatedRun
from shoal.papers.simulation.synchronous import SynchronousScheduler
from shoal.study.engines.eager import seed_step
from shoal.sync.asynchronous import check_supports_async
from shoal.sync.conflicts import check_features, list_features


def simulate(
    setup: SimulationConfig,
    checkpoints: Path | str | None = None,
    *,
    on_progress: Callable[[int], None] = lambda samples: None,
) -> SimulatedRun:
    """Run a simulation. On one machine, the same configuration gives bit-identical results.

    Args:
        checkpoints: A directory in which the simulation saves itself every minute, and from which
            it resumes. The file stays until you delete it.
            A model with state besides its parameters and buffers gets a warning instead. Other
            state of your code is not saved, except for the datasets' random generators.
        on_progress: Called after each sync point with the number of samples used so far.

    Raises:
        UsageError: The rule does not support the trigger, or the model cannot be stacked.
    """
    with seed_step(setup.seed, 0, torch.device("cpu")):  # for dropout on tensor data
        checkpoint = None if checkpoints is None else SimulationCheckpoint(Path(checkpoints), setup)

        def after_sync(scheduler: Scheduler) -> None:
            if checkpoint is not None:
                checkpoint.save_if_due(scheduler)
            on_progress(scheduler.cluster.leases.used)

        resumed = None if checkpoint is None else checkpoint.load()
        scheduler = resumed or create_scheduler(SimulatedCluster(setup))
        return scheduler.run(after_sync)


def run_cluster(cluster: SimulatedCluster) -> SimulatedRun:
    """Like :func:`simulate`, for a new cluster that the caller wants to inspect afterwards."""
    return create_scheduler(cluster).run()


def create_scheduler(cluster: SimulatedCluster) -> Scheduler:
    """Create the scheduler that the cluster's rule and trigger need."""
    rule = cluster.setup.rule
    if cluster.setup.trigger == "background":
        check_supports_async(rule)
        if rule.capabilities.follows_leader:
            check_features(list_features(rule, "background"), f"{type(rule).__name__}: ")
        if rule.center_at == "server":
            return ParameterServerScheduler(cluster)
        if rule.capabilities.follows_leader:
            return AsyncLeaderScheduler(cluster)
    return SynchronousScheduler(cluster)
