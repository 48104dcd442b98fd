"""E13: equivalence of degenerate settings, resumed runs and vectorized training."""

from __future__ import annotations

import hashlib
import io
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn

from shoal.data.order import Order
from shoal.reproduce.harness import ExperimentResult
from shoal.reproduce.leader import criteria
from shoal.reproduce.leader.methods import PeriodicIndependent
from shoal.reproduce.result import ClaimResult, ResultTable
from shoal.study.simulation.cluster import SimulatedCluster
from shoal.study.simulation.config import SimulationConfig
from shoal.study.simulation.synchronous import SynchronousScheduler
from shoal.study.simulation.training import OptimizerConfig
from shoal.study.workloads.load import load_workload
from shoal.study.workloads.workload import Workload
from shoal.sync import Leader
from shoal.sync.base import Signals, SyncRule
from shoal.sync.stacked import Stacked

SEED = 98_000
LR, MOMENTUM, LOCAL_BATCH = 0.05, 0.9, 8
STEPS, PERIOD, WORKERS = 40, 7, 3
PAUSE_AT = 24
"""Not a multiple of the period, so that the checkpoint falls between rounds."""


def weights_hash(x: Tensor) -> str:
    """Return a short hash of the weights."""
    data = x.detach().contiguous().numpy().tobytes()
    return hashlib.sha256(data).hexdigest()[:16]


def relative_difference(x: Tensor, other: Tensor) -> float:
    """Return the largest difference relative to the largest magnitude in ``other``."""
    return float((x - other).abs().max() / other.abs().max())


Batches = Callable[[int, int], Tensor]
"""(worker, step) -> indices of training samples."""


@dataclass(kw_only=True)
class PlainFleet:
    """A single-process reference with a plain module and torch optimizer for each worker."""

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
        """Step every worker ``steps`` times, synchronizing when a round is due."""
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
        """Serialize the training state."""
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
        """Load the state saved by :meth:`pause`."""
        held = torch.load(io.BytesIO(written), weights_only=True)
        for model, values in zip(self.models, held["models"], strict=True):
            model.load_state_dict(values)
        for optimizer, values in zip(self.optimizers, held["optimizers"], strict=True):
            optimizer.load_state_dict(values)
        self.state = self.rule.load_state_dict(held["rule"])
        self.step = held["step"]


def round_robin(samples: int, workers: int, local_batch: int, seed: int) -> Batches:
    """Assign batches round-robin: worker w gets batch s * workers + w at step s."""

    def batch(worker: int, step: int) -> Tensor:
        first = (step * workers + worker) * local_batch
        rows = [
            int(Order(n=samples, seed=seed, epoch=at // samples)[at % samples])
            for at in range(first, first + local_batch)
        ]
        return torch.tensor(rows)

    return batch


@dataclass(frozen=True, kw_only=True)
class EquivalenceCheck:
    """Two sets of weights that must match, bitwise if ``is_exact``."""

    name: str
    left: Tensor
    right: Tensor
    is_exact: bool = True

    @property
    def difference(self) -> float:
        return relative_difference(self.left, self.right)

    @property
    def holds(self) -> bool:
        """Whether the weights match."""
        if self.is_exact:
            return weights_hash(self.left) == weights_hash(self.right)
        return self.difference <= criteria.ROUNDING


def run_equivalence() -> ExperimentResult:
    """Run E13."""
    workload = load_workload("digits_tiny")
    checks = (
        check_single_worker(workload),
        check_zero_pull(workload),
        check_full_pull(workload),
        check_resume(workload),
        check_vectorized(workload),
    )
    table = ResultTable(
        title="E13: equivalent configurations, one process",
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
        note="Each row compares the final weights of two runs.",
    )
    return ExperimentResult(
        claims=(judge_equivalence(checks),),
        tables=(table,),
        raw={"E13": {check.name: check.difference for check in checks}},
    )


def judge_equivalence(checks: Sequence[EquivalenceCheck]) -> ClaimResult:
    """Judge E13."""
    value: Mapping[str, float] = {
        "checks_that_hold": sum(check.holds for check in checks),
        "of": len(checks),
        "largest_difference_vectorised": max(c.difference for c in checks if not c.is_exact),
    }
    return criteria.E13.judge(
        holds=all(check.holds for check in checks), value=value, seeds=(SEED,)
    )


def _setup(
    workload: Workload, rule: SyncRule[Any], *, workers: int, steps: int
) -> SimulationConfig:
    return SimulationConfig(
        workload=workload,
        rule=rule,
        samples=steps * workers * LOCAL_BATCH,
        workers=workers,
        local_batch=LOCAL_BATCH,
        optimizer=OptimizerConfig(kind="heavy_ball", lr=LR, momentum=MOMENTUM),
        seed=SEED,
        mode="loop",
        models=(),
    )


def _simulated(setup: SimulationConfig) -> Tensor:
    cluster = SimulatedCluster(setup)
    SynchronousScheduler(cluster).run()
    return cluster.x.clone()


def _leader(**settings: Any) -> Leader:
    every = settings.pop("sync_every", PERIOD)
    return Leader(sync_every=every, global_sync_every=every, **settings)


def check_single_worker(workload: Workload) -> EquivalenceCheck:
    """Compare one Leader worker with a plain torch loop."""
    found = _simulated(_setup(workload, _leader(sync_every=8), workers=1, steps=STEPS))
    model = workload.build(SEED).train()
    # The simulator uses the fused kernel. Other kernels round differently.
    optimizer = torch.optim.SGD(model.parameters(), lr=LR, momentum=MOMENTUM, fused=True)
    inputs, targets = workload.split("train")
    batches = round_robin(len(inputs), 1, LOCAL_BATCH, SEED)
    for step in range(STEPS):
        rows = batches(0, step)
        optimizer.zero_grad()
        workload.loss(model(inputs[rows]), targets[rows]).mean().backward()
        optimizer.step()
    plain = nn.utils.parameters_to_vector(model.parameters()).detach().unsqueeze(0)
    return EquivalenceCheck(name="p = 1 and a plain torch loop", left=found, right=plain)


def check_zero_pull(workload: Workload) -> EquivalenceCheck:
    """Compare pull 0 with independent workers."""
    setup = _setup(workload, _leader(sync_every=8, pull=0.0), workers=WORKERS, steps=STEPS)
    other = replace(setup, rule=PeriodicIndependent(sync_every=8))
    return EquivalenceCheck(
        name="lambda = 0 and independent workers", left=_simulated(setup), right=_simulated(other)
    )


def check_full_pull(workload: Workload) -> EquivalenceCheck:
    """Check that pull 1 on every step makes all workers equal."""
    rule = _leader(sync_every=1, pull=1.0)
    found = _simulated(_setup(workload, rule, workers=WORKERS, steps=STEPS))
    return EquivalenceCheck(
        name="lambda = 1, tau = 1: every worker and the first",
        left=found,
        right=found[:1].expand_as(found).clone(),
    )


def check_resume(workload: Workload) -> EquivalenceCheck:
    """Compare a run resumed between rounds with an uninterrupted one."""
    batches = round_robin(workload.samples("train"), WORKERS, LOCAL_BATCH, SEED)

    def fleet() -> PlainFleet:
        return PlainFleet(workload=workload, rule=_leader(), batches=batches, workers=WORKERS)

    whole, first, second = fleet(), fleet(), fleet()
    whole.advance(STEPS)
    first.advance(PAUSE_AT)
    second.resume(first.pause())
    second.advance(STEPS - PAUSE_AT)
    return EquivalenceCheck(name="paused in mid-period and not", left=second.x, right=whole.x)


def check_vectorized(workload: Workload) -> EquivalenceCheck:
    """Compare vectorized and sequential training."""
    steps = criteria.ROUNDING_STEPS
    setup = _setup(workload, _leader(sync_every=5), workers=WORKERS, steps=steps)
    return EquivalenceCheck(
        name="vectorised and loop, 20 steps",
        left=_simulated(replace(setup, mode="vectorised")),
        right=_simulated(setup),
        is_exact=False,
    )
