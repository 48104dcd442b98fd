"""One virtual fleet, trained and measured: what E7 to E12 and E14 are made of. All times are simulated."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from math import inf, isfinite
from typing import Any

from torch import Tensor

from shoal.errors import DivergedError
from shoal.reproduce.leader.part import MODELS
from shoal.reproduce.result import Cell
from shoal.simulation.crew import Crew
from shoal.simulation.record import SimulatedRun
from shoal.simulation.rounds import Rounds
from shoal.simulation.server import ServerRun
from shoal.simulation.setup import Setup
from shoal.simulation.simulate import run_crew
from shoal.sync.delivered import deliver
from shoal.sync.traffic import SCORE_BYTES

ERROR = "classification_error"
LOSS = "cross_entropy_error"


@dataclass(frozen=True, kw_only=True, eq=False)
class Trained:
    """A fleet at its end.

    Args:
        record: what the virtual cluster has to tell.
        validation, test: by model (see ``MODELS``) and metric; a model that the method does not have is
            missing, errors are shares.
        workers: every worker's validation error.
        leader: number of the worker that is the leader.
    """

    record: SimulatedRun
    validation: Mapping[str, Mapping[str, float]]
    test: Mapping[str, Mapping[str, float]]
    workers: tuple[float, ...]
    leader: int

    def error(self, model: str) -> float | None:
        """Test error of a model in percent; None where the method does not have it."""
        return 100 * self.test[model][ERROR] if model in self.test else None

    @property
    def rounds(self) -> list[dict[str, Any]]:
        """The events of its rounds with a leader."""
        return [event for event in self.record.events if event["kind"] == "round"]


def train(setup: Setup) -> Trained:
    """Train a virtual fleet and measure its models once it has ended.

    Args:
        setup: a workload with a classification error and a test split, without buffers.

    Returns:
        The fleet's models. Nothing of the training is touched by measuring them.
    """
    crew = Crew(setup)
    record, center = _run(crew)
    assert crew.members, "nobody is left to be measured"
    x = crew.x.clone()
    validation = [crew.judge.metrics(row, {}, "val") for row in x]
    leader, mean = _leader_and_mean(crew, x, record)
    errors = [m[ERROR] if isfinite(m[LOSS]) else inf for m in validation]
    vectors = {"mean": mean, "best worker": x[min(range(len(x)), key=errors.__getitem__)]}
    vectors["leader"] = x[leader]
    if center is not None:
        vectors["center"] = center[0]
    return Trained(
        record=record,
        validation={n: crew.judge.metrics(v, {}, "val") for n, v in vectors.items()},
        test={n: crew.judge.metrics(v, {}, "test") for n, v in vectors.items()},
        workers=tuple(errors),
        leader=crew.members[leader].number,
    )


def _run(crew: Crew) -> tuple[SimulatedRun, Tensor | None]:
    """The record and the rule's own average ``[1, d]``."""
    if crew.setup.trigger == "background":
        if crew.setup.rule.center_at != "server":
            return run_crew(crew), None
        run = ServerRun(crew)
        return run.run(), run.exchange.server
    rounds = Rounds(crew)
    return rounds.run(), rounds.center


def _leader_and_mean(crew: Crew, x: Tensor, record: SimulatedRun) -> tuple[int, Tensor]:
    """The leader's row, by the rule's last choice or else by the probe, and the mean of sound workers."""
    losses = crew.judge.losses(x, [crew.probe] * len(x))
    try:
        delivered = deliver(x, losses, crew.exchange(), step=record.steps)
    except DivergedError:
        return 0, x.double().mean(dim=0).to(x.dtype)
    chosen = [event["leader"] for event in record.events if event["kind"] == "round"]
    row = crew.rank(int(str(chosen[-1]))) if chosen else None
    return delivered.leader_rank if row is None else row, delivered.mean[0]


def cells(trained: Trained) -> tuple[Cell, ...]:
    """Test errors in percent, in the order of ``MODELS``."""
    return tuple(
        None if error is None else round(error, 2)
        for error in (trained.error(model) for model in MODELS)
    )


def leader_shares(trained: Trained) -> dict[int, float]:
    """Each worker's share of the rounds, of those that led any."""
    leaders = [int(event["leader"]) for event in trained.rounds]
    return {who: leaders.count(who) / len(leaders) for who in sorted(set(leaders))}


def round_bytes(workers: int, message: int) -> int:
    """Payload of one round of the leader rule in one group: (p - 1) N + 12 p (p - 1).

    Args:
        workers: p.
        message: N, bytes of a model.
    """
    return (workers - 1) * message + SCORE_BYTES * workers * (workers - 1)


def model_bytes(setup: Setup) -> int:
    """N: bytes of one model's parameters."""
    return sum(p.numel() * p.element_size() for p in setup.workload.build(0).parameters())
