"""E13 in one process: what must be equal to the last bit, and what to rounding."""

from __future__ import annotations

import hashlib
import io
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn

from shoal.data.order import Order
from shoal.reproduce.claims import Claim
from shoal.reproduce.leader import criteria
from shoal.reproduce.leader.methods import Unheard
from shoal.reproduce.leader.part import Part
from shoal.reproduce.result import Table
from shoal.simulation.crew import Crew
from shoal.simulation.rounds import Rounds
from shoal.simulation.setup import Setup
from shoal.simulation.stack import Optimizer
from shoal.sync import Leader
from shoal.sync.contract import Signals, SyncRule
from shoal.sync.stacked import Stacked
from shoal.workloads.load import load_workload
from shoal.workloads.study_workload import Workload

SEED = 98_000
LR, MOMENTUM, LOCAL_BATCH = 0.05, 0.9, 8
STEPS, PERIOD, WORKERS = 40, 7, 3
PAUSE_AT = 24
"""Not a multiple of the period: the pause is in the middle of one."""


def weights_hash(x: Tensor) -> str:
    """SHA-256 over the bytes of weights, shortened."""
    data = x.detach().contiguous().numpy().tobytes()
    return hashlib.sha256(data).hexdigest()[:16]


def relative_difference(x: Tensor, other: Tensor) -> float:
    """Largest difference, relative to the largest number."""
    return float((x - other).abs().max() / other.abs().max())


# A fleet of plain modules and optimizers, one step after another ------------------------------------

Batches = Callable[[int, int], Tensor]
"""(worker, step) -> indices of training samples."""


@dataclass(kw_only=True)
class PlainFleet:
    """Workers of one process as a user would write them: a module and a torch optimizer each.

    Args:
        workload: model, loss and data.
        rule: the sync rule.
        batches: the samples of each worker's steps.
        workers: how many.
        lr, momentum: of SGD.
        model_seed: of the weights that all start from.
    """

    workload: Workload
    rule: SyncRule[Any]
    batches: Batches
    workers: int
    lr: float = LR
    momentum: float = MOMENTUM
    model_seed: int = SEED

    def __post_init__(self) -> None:
        self.models = [self.workload.build(self.model_seed).train() for _ in range(self.workers)]
        self.optimizers = [
            torch.optim.SGD(model.parameters(), lr=self.lr, momentum=self.momentum)
            for model in self.models
        ]
        self.exchange = Stacked(self.workers)
        self.state = self.rule.init(self.x, self.exchange)
        self.step = 0

    @property
    def x(self) -> Tensor:
        """Every worker's weights, ``[workers, d]``."""
        rows = [nn.utils.parameters_to_vector(model.parameters()) for model in self.models]
        return torch.stack(rows).detach()

    def advance(self, steps: int) -> None:
        """Do ``steps`` steps of every worker, with the rounds that fall due."""
        inputs, targets = self.workload.split("train")
        for _ in range(steps):
            losses: list[Tensor] = []
            for worker, (model, optimizer) in enumerate(
                zip(self.models, self.optimizers, strict=True)
            ):
                rows = self.batches(worker, self.step)
                optimizer.zero_grad(set_to_none=True)
                loss = self.workload.loss(model(inputs[rows]), targets[rows]).mean()
                loss.backward()
                optimizer.step()
                losses.append(loss.detach())
            signals = Signals(lr=self.lr, losses=torch.stack(losses).double())
            outcome = self.rule.after_step(self.state, self.x, self.exchange, signals)
            self.state = outcome.state
            self.step += 1
            if outcome.is_round:
                self._write(outcome.x)

    def _write(self, x: Tensor) -> None:
        for model, row in zip(self.models, x, strict=True):
            nn.utils.vector_to_parameters(row.clone(), model.parameters())

    def pause(self) -> bytes:
        """Everything as a file would hold it."""
        held = {
            "models": [model.state_dict() for model in self.models],
            "optimizers": [optimizer.state_dict() for optimizer in self.optimizers],
            "rule": self.rule.state_dict(self.state),
            "step": self.step,
        }
        file = io.BytesIO()
        torch.save(held, file)
        return file.getvalue()

    def resume(self, written: bytes) -> None:
        """The inverse of :meth:`pause`, in a fleet that has just been made."""
        held = torch.load(io.BytesIO(written), weights_only=True)
        for model, values in zip(self.models, held["models"], strict=True):
            model.load_state_dict(values)
        for optimizer, values in zip(self.optimizers, held["optimizers"], strict=True):
            optimizer.load_state_dict(values)
        self.state = self.rule.load_state_dict(held["rule"])
        self.step = held["step"]


def in_turn(samples: int, workers: int, local_batch: int, seed: int) -> Batches:
    """Batches dealt in turn from one order per epoch: step s of worker w is batch s x workers + w."""

    def batch(worker: int, step: int) -> Tensor:
        first = (step * workers + worker) * local_batch
        rows = [
            int(Order(n=samples, seed=seed, epoch=at // samples)[at % samples])
            for at in range(first, first + local_batch)
        ]
        return torch.tensor(rows)

    return batch


# The checks -----------------------------------------------------------------------------------------


@dataclass(frozen=True, kw_only=True)
class Check:
    """Two ways to the same weights.

    Args:
        name: what is compared.
        left, right: the weights of both.
        is_exact: whether they must be equal to the last bit.
    """

    name: str
    left: Tensor
    right: Tensor
    is_exact: bool = True

    @property
    def difference(self) -> float:
        """Largest, relative to the largest number."""
        return relative_difference(self.left, self.right)

    @property
    def holds(self) -> bool:
        """Whether they are as equal as they must be."""
        if self.is_exact:
            return weights_hash(self.left) == weights_hash(self.right)
        return self.difference <= criteria.ROUNDING


def run_exactness() -> Part:
    """All checks of E13 that one process can make."""
    workload = load_workload("digits_tiny")
    checks = (
        alone(workload),
        no_pull(workload),
        whole_pull(workload),
        paused(workload),
        vectorised(workload),
    )
    table = Table(
        title="E13: two ways to the same weights, one process",
        columns=("check", "hash", "hash", "largest difference", "needed", "holds"),
        rows=tuple(
            (
                check.name,
                weights_hash(check.left),
                weights_hash(check.right),
                f"{check.difference:.2g}",
                "same bits" if check.is_exact else f"{criteria.ROUNDING:g}",
                "yes" if check.holds else "no",
            )
            for check in checks
        ),
        note="Weights are compared here, not accuracies, so there is no center, mean or control to show.",
    )
    return Part(
        claims=(judge_exactness(checks),),
        tables=(table,),
        raw={"E13": {check.name: check.difference for check in checks}},
    )


def judge_exactness(checks: Sequence[Check]) -> Claim:
    """E13 from its checks."""
    value: Mapping[str, float] = {
        "checks_that_hold": sum(check.holds for check in checks),
        "of": len(checks),
        "largest_difference_vectorised": max(c.difference for c in checks if not c.is_exact),
    }
    return criteria.E13.judge(
        holds=all(check.holds for check in checks), value=value, seeds=(SEED,)
    )


def _setup(workload: Workload, rule: SyncRule[Any], *, workers: int, steps: int) -> Setup:
    return Setup(
        workload=workload,
        rule=rule,
        samples=steps * workers * LOCAL_BATCH,
        workers=workers,
        local_batch=LOCAL_BATCH,
        optimizer=Optimizer(kind="heavy_ball", lr=LR, momentum=MOMENTUM),
        seed=SEED,
        mode="loop",
        models=(),
    )


def _simulated(setup: Setup) -> Tensor:
    crew = Crew(setup)
    Rounds(crew).run()
    return crew.x.clone()


def _leader(**settings: Any) -> Leader:
    every = settings.pop("sync_every", PERIOD)
    return Leader(sync_every=every, global_sync_every=every, **settings)


def alone(workload: Workload) -> Check:
    """One worker under the leader rule, and torch's own loop."""
    found = _simulated(_setup(workload, _leader(sync_every=8), workers=1, steps=STEPS))
    model = workload.build(SEED).train()
    # The virtual cluster's own loop takes torch's fused kernel; another one rounds otherwise.
    optimizer = torch.optim.SGD(model.parameters(), lr=LR, momentum=MOMENTUM, fused=True)
    inputs, targets = workload.split("train")
    batches = in_turn(len(inputs), 1, LOCAL_BATCH, SEED)
    for step in range(STEPS):
        rows = batches(0, step)
        optimizer.zero_grad()
        workload.loss(model(inputs[rows]), targets[rows]).mean().backward()
        optimizer.step()
    plain = nn.utils.parameters_to_vector(model.parameters()).detach().unsqueeze(0)
    return Check(name="p = 1 and a plain torch loop", left=found, right=plain)


def no_pull(workload: Workload) -> Check:
    """Pull 0 and no communication, on the same samples."""
    setup = _setup(workload, _leader(sync_every=8, pull=0.0), workers=WORKERS, steps=STEPS)
    other = replace(setup, rule=Unheard(sync_every=8))
    return Check(
        name="lambda = 0 and independent workers", left=_simulated(setup), right=_simulated(other)
    )


def whole_pull(workload: Workload) -> Check:
    """After a whole pull in every step all workers are the leader."""
    rule = _leader(sync_every=1, pull=1.0)
    found = _simulated(_setup(workload, rule, workers=WORKERS, steps=STEPS))
    return Check(
        name="lambda = 1, tau = 1: every worker and the first",
        left=found,
        right=found[:1].expand_as(found).clone(),
    )


def paused(workload: Workload) -> Check:
    """A run that is written to a file in mid-period and read again, and one that is not."""
    batches = in_turn(workload.samples("train"), WORKERS, LOCAL_BATCH, SEED)

    def fleet() -> PlainFleet:
        return PlainFleet(workload=workload, rule=_leader(), batches=batches, workers=WORKERS)

    whole, first, second = fleet(), fleet(), fleet()
    whole.advance(STEPS)
    first.advance(PAUSE_AT)
    second.resume(first.pause())
    second.advance(STEPS - PAUSE_AT)
    return Check(name="paused in mid-period and not", left=second.x, right=whole.x)


def vectorised(workload: Workload) -> Check:
    """Rows trained as one program, and worker after worker, after 20 steps."""
    steps = criteria.ROUNDING_STEPS
    setup = _setup(workload, _leader(sync_every=5), workers=WORKERS, steps=steps)
    return Check(
        name="vectorised and loop, 20 steps",
        left=_simulated(replace(setup, mode="vectorised")),
        right=_simulated(setup),
        is_exact=False,
    )
