"""Train and evaluate a simulated fleet."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from math import inf, isfinite
from typing import Any, Literal

from torch import Tensor

from shoal.errors import DivergedError
from shoal.papers.reproduce.leader.methods import MODELS
from shoal.papers.reproduce.paper import Settings
from shoal.papers.simulation.cluster import SimulatedCluster
from shoal.papers.simulation.config import SimulationConfig, parse_recipe
from shoal.papers.simulation.record import SimulatedRun
from shoal.papers.simulation.simulate import create_scheduler
from shoal.study.workloads.workload import Workload
from shoal.sync.output_models import compute_output_weights
from shoal.sync.traffic import SCORE_BYTES

ERROR = "classification_error"
LOSS = "cross_entropy_error"


@dataclass(frozen=True, eq=False)
class TrainedFleet:
    """The final metrics of a simulated fleet.

    Attributes:
        validation: Metrics by model (see ``MODELS``), with errors as fractions.
        errors: The test error in percent of each model that the method has.
    """

    setup: SimulationConfig
    record: SimulatedRun
    validation: Mapping[str, Mapping[str, float]]
    errors: Mapping[str, float]

    def events(self, kind: str) -> list[dict[str, Any]]:
        return [event for event in self.record.events if event["kind"] == kind]

    @property
    def leaders(self) -> list[int]:
        """The leader of each round. It is empty for rules without one."""
        return [int(event["leader"]) for event in self.events("round")]

    @property
    def shares(self) -> dict[int, float]:
        """The fraction of rounds led by each worker that led any."""
        leaders = self.leaders
        return {who: leaders.count(who) / len(leaders) for who in sorted(set(leaders))}


def train(setup: SimulationConfig) -> TrainedFleet:
    """Train and evaluate. The workload needs a classification error, a test split and no buffers."""
    cluster, record, center = _run(setup)
    assert cluster.members, "no workers survived"
    x = cluster.x.clone()
    workers = [cluster.judge.metrics(row, {}, "val") for row in x]
    leader, mean = _leader_and_mean(cluster, x, record)
    errors = [m[ERROR] if isfinite(m[LOSS]) else inf for m in workers]
    models = {"mean": mean, "best worker": x[errors.index(min(errors))], "leader": x[leader]}
    if center is not None:
        models["center"] = center[0]
    validation = {name: cluster.judge.metrics(row, {}, "val") for name, row in models.items()}
    test = {
        name: 100 * cluster.judge.metrics(row, {}, "test")[ERROR] for name, row in models.items()
    }
    return TrainedFleet(setup, record, validation, test)


def configure(*tables: Settings) -> SimulationConfig:
    """Read a recipe of ``shoal simulate`` from tables of settings. Later keys replace earlier ones."""
    (setup,) = parse_recipe({k: v for table in tables for k, v in table.items()}).setups.values()
    return setup


def reseed(setup: SimulationConfig, seed: int) -> SimulationConfig:
    """Set the seed of the training and that of the step times."""
    return replace(setup, seed=seed, pace=replace(setup.pace, seed=seed))


def collect_errors(runs: Sequence[Any]) -> list[list[float]]:
    """Return each of ``MODELS``' test errors by run. A model that the method lacks has none."""
    return [[run.errors[model] for run in runs if model in run.errors] for model in MODELS]


def evaluate_model(setup: SimulationConfig, model: Literal["mean", "center"]) -> dict[str, Any]:
    """Train, then evaluate the workers' mean or the center, with recomputed BatchNorm statistics."""
    cluster, record, center = _run(setup)
    rows = cluster.x if model == "mean" else center
    assert rows is not None, "the rule has no center"
    weights = rows.mean(dim=0)
    if buffers := cluster.stack.row_buffers(0):
        buffers = cluster.judge.recomputed(weights, buffers, cluster.probe)
    val, test = (cluster.judge.metrics(weights, buffers, split) for split in ("val", "test"))
    return {
        "error": 100 * test[ERROR],
        "megabytes": sum(record.counted_bytes.values()) / 1e6,
        "score": (val[ERROR], val[LOSS]),
    }


def _run(setup: SimulationConfig) -> tuple[SimulatedCluster, SimulatedRun, Tensor | None]:
    """Return the trained cluster, its record and the rule's center variable, of shape ``[1, d]``."""
    scheduler = create_scheduler(SimulatedCluster(setup))
    return scheduler.cluster, scheduler.run(), scheduler.get_center()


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


def round_bytes(workers: int, model_bytes: int) -> int:
    """Return the bytes of one Leader round, (p - 1) N + 12 p (p - 1), where N is ``model_bytes``."""
    return (workers - 1) * model_bytes + SCORE_BYTES * workers * (workers - 1)


def count_model_bytes(workload: Workload) -> int:
    """Return the model size N in bytes."""
    return sum(p.numel() * p.element_size() for p in workload.build(0).parameters())
