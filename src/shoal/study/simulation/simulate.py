"""Run a simulation with the scheduler that its rule and trigger need."""

from __future__ import annotations

from shoal.study.simulation.asynchronous import (
    AsyncLeaderScheduler,
    ParameterServerScheduler,
    check_background,
)
from shoal.study.simulation.cluster import SimulatedCluster
from shoal.study.simulation.config import SimulationConfig
from shoal.study.simulation.record import SimulatedRun
from shoal.study.simulation.synchronous import SynchronousScheduler


def simulate(setup: SimulationConfig) -> SimulatedRun:
    """Run a simulation. On one machine, the same configuration gives bit-identical results.

    Raises:
        UsageError: The rule does not support the trigger, or the model cannot be stacked.
    """
    return run_cluster(SimulatedCluster(setup))


def run_cluster(cluster: SimulatedCluster) -> SimulatedRun:
    """Like :func:`simulate`, for a new cluster that the caller wants to inspect afterwards."""
    setup = cluster.setup
    rule, trigger = setup.rule, setup.trigger
    if trigger != "background":
        return SynchronousScheduler(cluster).run()
    check_background(rule)
    if rule.center_at == "server":
        return ParameterServerScheduler(cluster).run()
    return (AsyncLeaderScheduler if rule.capabilities.follows_leader else SynchronousScheduler)(
        cluster
    ).run()
