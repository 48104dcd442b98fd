"""Train and evaluate a simulated fleet."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from math import inf, isfinite
from typing import Any, Literal

from torch import Tensor

from shoal.errors import DivergedError
from shoal.reproduce.leader.methods import MODELS
from shoal.reproduce.result import TableCell
from shoal.study.simulation.asynchronous import ParameterServerScheduler
from shoal.study.simulation.cluster import SimulatedCluster
from shoal.study.simulation.config import SimulationConfig
from shoal.study.simulation.record import SimulatedRun
from shoal.study.simulation.simulate import run_cluster
from shoal.study.simulation.synchronous import SynchronousScheduler
from shoal.study.workloads.workload import Workload
from shoal.sync.output_models import compute_output_weights
from shoal.sync.traffic import SCORE_BYTES

ERROR = "classification_error"
LOSS = "cross_entropy_error"


@dataclass(frozen=True, kw_only=True, eq=False)
class TrainedFleet:
    """The final metrics of a simulated fleet.

    Attributes:
        validation, test: metrics by model (see ``MODELS``), with errors as fractions.
        workers: each worker's validation error.
        leader: the leader's worker number.
    """

    record: SimulatedRun
    validation: Mapping[str, Mapping[str, float]]
    test: Mapping[str, Mapping[str, float]]
    workers: tuple[float, ...]
    leader: int

    def error(self, model: str) -> float | None:
        """Return a model's test error in percent, or None if the method has no such model."""
        return 100 * self.test[model][ERROR] if model in self.test else None

    @property
    def rounds(self) -> list[dict[str, Any]]:
        """The events of the leader rounds."""
        return [event for event in self.record.events if event["kind"] == "round"]


def train(setup: SimulationConfig) -> TrainedFleet:
    """Train and evaluate. The workload needs a classification error, a test split and no buffers."""
    cluster = SimulatedCluster(setup)
    record, center = _run(cluster)
    assert cluster.members, "no workers survived"
    x = cluster.x.clone()
    validation = [cluster.judge.metrics(row, {}, "val") for row in x]
    leader, mean = _leader_and_mean(cluster, x, record)
    errors = [m[ERROR] if isfinite(m[LOSS]) else inf for m in validation]
    vectors = {"mean": mean, "best worker": x[min(range(len(x)), key=errors.__getitem__)]}
    vectors["leader"] = x[leader]
    if center is not None:
        vectors["center"] = center[0]
    return TrainedFleet(
        record=record,
        validation={n: cluster.judge.metrics(v, {}, "val") for n, v in vectors.items()},
        test={n: cluster.judge.metrics(v, {}, "test") for n, v in vectors.items()},
        workers=tuple(errors),
        leader=cluster.members[leader].number,
    )


def evaluate_model(setup: SimulationConfig, model: Literal["mean", "center"]) -> dict[str, Any]:
    """Train, then evaluate the workers' mean or the center, with recomputed BatchNorm statistics."""
    cluster = SimulatedCluster(setup)
    record, center = _run(cluster)
    rows = cluster.x if model == "mean" else center
    assert rows is not None, "the rule has no center"
    weights, buffers = rows.mean(dim=0), cluster.stack.row_buffers(0)
    if buffers:
        buffers = cluster.judge.recomputed(weights, buffers, cluster.probe)
    val, test = (cluster.judge.metrics(weights, buffers, split) for split in ("val", "test"))
    return {
        "error": 100 * test[ERROR],
        "megabytes": sum(record.counted_bytes.values()) / 1e6,
        "score": (val[ERROR], val[LOSS]),
    }


def _run(cluster: SimulatedCluster) -> tuple[SimulatedRun, Tensor | None]:
    """Return the run record and the rule's center variable, of shape ``[1, d]``."""
    if cluster.setup.trigger == "background":
        if cluster.setup.rule.center_at != "server":
            return run_cluster(cluster), None
        run = ParameterServerScheduler(cluster)
        return run.run(), run.exchange.server
    rounds = SynchronousScheduler(cluster)
    return rounds.run(), rounds.center


def _leader_and_mean(
    cluster: SimulatedCluster, x: Tensor, record: SimulatedRun
) -> tuple[int, Tensor]:
    """Return the last leader's row (or the best on the probe) and the mean of the finite workers."""
    losses = cluster.judge.losses(x, [cluster.probe] * len(x))
    try:
        output = compute_output_weights(x, losses, cluster.exchange(), step=record.steps)
    except DivergedError:
        return 0, x.double().mean(dim=0).to(x.dtype)
    chosen = [event["leader"] for event in record.events if event["kind"] == "round"]
    row = cluster.rank(int(str(chosen[-1]))) if chosen else None
    return output.leader_rank if row is None else row, output.mean[0]


def error_columns(trained: TrainedFleet) -> tuple[TableCell, ...]:
    """Return test errors in percent, in the order of ``MODELS``."""
    return tuple(
        None if error is None else round(error, 2)
        for error in (trained.error(model) for model in MODELS)
    )


def leader_shares(trained: TrainedFleet) -> dict[int, float]:
    """Return the fraction of rounds led by each worker that led any."""
    leaders = [int(event["leader"]) for event in trained.rounds]
    return {who: leaders.count(who) / len(leaders) for who in sorted(set(leaders))}


def round_bytes(workers: int, model_bytes: int) -> int:
    """Return the bytes of one Leader round, (p - 1) N + 12 p (p - 1), where N is ``model_bytes``."""
    return (workers - 1) * model_bytes + SCORE_BYTES * workers * (workers - 1)


def count_model_bytes(workload: Workload) -> int:
    """Return the model size N in bytes."""
    return sum(p.numel() * p.element_size() for p in workload.build(0).parameters())
