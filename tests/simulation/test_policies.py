"""Momentum and BatchNorm policies in simulations, and their traffic."""

import pytest
import torch
from torch import nn

from shoal.errors import UsageError
from shoal.papers.simulation.cluster import SimulatedCluster
from shoal.papers.simulation.faults import WorkerFault
from shoal.papers.simulation.simulate import run_cluster, simulate
from shoal.study.workloads.workload import Workload, cross_entropy
from shoal.sync import Leader, LocalSGD
from tests.simulation.tiny_simulation import run as _run
from tests.simulation.tiny_simulation import setup, tiny

pytestmark = [pytest.mark.slow, pytest.mark.release_check]

STATISTICS = 4 * (6 + 6) + 8
"""Bytes of a mean, a variance and a count."""
TWO_ROUNDS = 2 * 16 * 4 * 4
"""Samples of two periods of 16 steps, on four workers with a local batch of four."""


def normed():
    base = tiny()
    return Workload(
        name="normed",
        model=lambda: nn.Sequential(
            nn.Linear(8, 6, bias=False), nn.BatchNorm1d(6), nn.ReLU(), nn.Linear(6, 3)
        ),
        loss=cross_entropy,
        train=base.split("train"),
        val=base.split("val"),
        allow_batch_norm=True,
    )


def run(rule, **changes):
    from dataclasses import replace

    return simulate(replace(setup(rule, **changes), workload=normed()))


@pytest.mark.parametrize("trigger", ["fixed", "total-count", "background"])
@pytest.mark.parametrize("policy", ["own", "leader", "recompute"])
def test_leader_statistics_are_copied_and_counted(policy, trigger):
    found = run(Leader(sync_every=16, statistics_policy=policy), trigger=trigger, samples=3200)
    own = run(Leader(sync_every=16), trigger=trigger, samples=3200)
    assert found.engine == "vmap"
    assert found.counted_bytes == found.payload_bytes
    more = sum(found.counted_bytes.values()) - sum(own.counted_bytes.values())
    assert (more > 0) == (policy == "leader")
    if policy == "leader" and trigger == "fixed":
        assert more == found.rounds * 3 * STATISTICS
    assert found.evaluations[-1].scores["leader"]["cross_entropy_error"] < 0.7


def test_mean_statistics_are_the_same_on_all_workers():
    from dataclasses import replace

    rule = LocalSGD(sync_every=16, statistics_policy="mean")
    cluster = SimulatedCluster(replace(setup(rule, samples=TWO_ROUNDS), workload=normed()))
    run_cluster(cluster)
    for rows in cluster.stack.buffers.values():
        assert all(torch.equal(row, rows[0]) for row in rows)
    rule = LocalSGD(sync_every=16)
    cluster = SimulatedCluster(replace(setup(rule, samples=TWO_ROUNDS), workload=normed()))
    run_cluster(cluster)
    assert not torch.equal(
        cluster.stack.buffers["1.running_mean"][0], cluster.stack.buffers["1.running_mean"][1]
    )


@pytest.mark.parametrize("mode", ["vectorised", "loop"])
def test_momentum_policies_and_their_traffic(mode):
    bytes_by = {}
    for policy in ("keep", "reset", "interpolate"):
        rule = Leader(sync_every=16, momentum_policy=policy)
        cluster = SimulatedCluster(setup(rule, mode=mode, samples=TWO_ROUNDS))
        record = run_cluster(cluster)
        bytes_by[policy] = sum(record.counted_bytes.values())
        zero = [not bool(row.any()) for row in cluster.stack.slots["momentum"]]
        assert sum(zero) == (3 if policy == "reset" else 0)
    assert bytes_by["keep"] == bytes_by["reset"] < bytes_by["interpolate"]


@pytest.mark.parametrize("trigger", ["fixed", "background"])
def test_replaced_worker_resets_momentum_and_copies_statistics(trigger):
    from dataclasses import replace

    faults = {1: (WorkerFault(kind="nan", from_step=20),)}
    cluster = SimulatedCluster(
        replace(setup(Leader(sync_every=16), faults=faults), workload=normed(), trigger=trigger)
    )
    record = run_cluster(cluster)
    assert any(event["kind"] == "replaced" for event in record.events)
    if trigger == "fixed":
        assert all(bool(rows.isfinite().all()) for rows in cluster.stack.buffers.values())
        assert bool(cluster.x.isfinite().all())


def test_background_snapshots_cannot_average():
    with pytest.raises(UsageError, match="all workers at once"):
        _run(Leader(statistics_policy="mean"), trigger="background")


def test_background_followers_take_the_leaders_momentum_and_anchor():
    def run(**settings):
        rule = Leader(sync_every=16, pull=0.2, **settings)
        cluster = SimulatedCluster(setup(rule, trigger="background"))
        sent = sum(run_cluster(cluster).counted_bytes.values())
        return cluster.x, sent

    (plain, plain_bytes), (anchored, _) = run(), run(anchor=1.0)
    interpolated, more_bytes = run(momentum_policy="interpolate")
    assert anchored.std(0).mean() < plain.std(0).mean()
    assert interpolated.isfinite().all() and not torch.equal(interpolated, plain)
    assert more_bytes > 1.5 * plain_bytes
