"""E13: equivalence of degenerate settings, resumed runs and vectorized training."""

from __future__ import annotations

import hashlib
import io
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn

from shoal.papers.reproduce.context import ExperimentContext
from shoal.papers.reproduce.leader.methods import PeriodicIndependent
from shoal.papers.reproduce.leader.training import configure
from shoal.papers.reproduce.paper import Measurement, Settings
from shoal.papers.simulation.cluster import SimulatedCluster
from shoal.papers.simulation.config import SimulationConfig
from shoal.papers.simulation.simulate import run_cluster
from shoal.study.engines.task import TrialOrder
from shoal.study.workloads.workload import Workload
from shoal.sync import Independent
from shoal.sync.base import Signals, SyncRule
from shoal.sync.stacked import Stacked

VECTORIZED = "vectorised and loop, 20 steps"
"""The one check that may differ by rounding. All others need the same bits."""


def weights_hash(x: Tensor) -> str:
    """Return a short hash of the weights."""
    data = x.detach().contiguous().numpy().tobytes()
    return hashlib.sha256(data).hexdigest()[:16]


def relative_difference(x: Tensor, other: Tensor) -> float:
    """Return the largest difference relative to the largest magnitude in ``other``."""
    return float((x - other).abs().max() / other.abs().max())


Batches = Callable[[int, int], Tensor]
"""(worker, step) -> indices of training samples."""


class PlainFleet:
    """A single-process reference with a plain module and torch optimizer for each worker.

    It shares no code with the simulator. ``sgd`` holds the arguments of ``torch.optim.SGD``.
    """

    def __init__(
        self, workload: Workload, rule: SyncRule[Any], workers: int, seed: int, **sgd: Any
    ) -> None:
        self.workload = workload
        self.rule = rule
        self.lr = sgd["lr"]
        self.models = [workload.build(seed).train() for _ in range(workers)]
        self.optimizers = [torch.optim.SGD(model.parameters(), **sgd) for model in self.models]
        self.exchange = Stacked(workers)
        self.state = rule.init(self.x, self.exchange)
        self.step = 0

    @property
    def x(self) -> Tensor:
        """Every worker's weights, ``[workers, d]``."""
        rows = [nn.utils.parameters_to_vector(model.parameters()) for model in self.models]
        return torch.stack(rows).detach()

    def advance(self, steps: int, batches: Batches) -> Tensor:
        """Step every worker ``steps`` times, synchronizing when a round is due. Return the weights."""
        inputs, targets = self.workload.split("train")
        for _ in range(steps):
            losses: list[Tensor] = []
            for worker, model in enumerate(self.models):
                rows = batches(worker, self.step)
                model.zero_grad()
                loss = self.workload.loss(model(inputs[rows]), targets[rows]).mean()
                loss.backward()
                self.optimizers[worker].step()
                losses.append(loss.detach())
            signals = Signals(lr=self.lr, losses=torch.stack(losses).double())
            outcome = self.rule.after_step(self.state, self.x, self.exchange, signals)
            self.state = outcome.state
            self.step += 1
            if outcome.is_round:
                for model, row in zip(self.models, outcome.x, strict=True):
                    nn.utils.vector_to_parameters(row.clone(), model.parameters())
        return self.x

    def resume_from(self, other: PlainFleet) -> None:
        """Take another fleet's training state, through a serialized checkpoint."""
        parts = [part.state_dict() for part in (*other.models, *other.optimizers)]
        file = io.BytesIO()
        torch.save((parts, other.rule.state_dict(other.state), other.step), file)
        parts, rule, self.step = torch.load(io.BytesIO(file.getvalue()), weights_only=True)
        for part, values in zip((*self.models, *self.optimizers), parts, strict=True):
            part.load_state_dict(values)
        self.state = self.rule.load_state_dict(rule)


def round_robin(setup: SimulationConfig) -> Batches:
    """Assign batches round-robin: worker w gets batch s * workers + w at step s."""
    count = setup.workload.samples("train")

    order = TrialOrder(seed=setup.seed, samples=count, global_batch=setup.local_batch)
    return lambda worker, step: torch.tensor(order.take(step * setup.workers + worker, 1)[0])


def _simulate(setup: SimulationConfig) -> Tensor:
    cluster = SimulatedCluster(setup)
    run_cluster(cluster)
    return cluster.x.clone()


def list_pairs(settings: Settings) -> dict[str, tuple[Tensor, Tensor]]:
    """Return the pairs of final weights that must match, by the name of the check."""
    setups = {name: configure(settings["recipe"], own) for name, own in settings["runs"].items()}

    def create_plain(setup: SimulationConfig, **sgd: Any) -> PlainFleet:
        sgd |= {key: settings["recipe"]["optimizer"][key] for key in ("lr", "momentum")}
        return PlainFleet(setup.workload, setup.rule, setup.workers, setup.seed, **sgd)

    steps = settings["steps"]
    single = setups["single"]
    # The simulator uses the fused kernel. Other kernels round differently.
    plain = create_plain(replace(single, rule=Independent()), fused=True)
    loop = plain.advance(steps, round_robin(single))
    unpulled = setups["zero_pull"]
    alone = replace(unpulled, rule=PeriodicIndependent(sync_every=unpulled.rule.period or 1))
    pulled = _simulate(setups["full_pull"])
    whole, paused, resumed = (create_plain(setups["paused"]) for _ in range(3))
    batches = round_robin(setups["paused"])
    paused.advance(settings["pause_at"], batches)
    resumed.resume_from(paused)
    resumed.advance(steps - settings["pause_at"], batches)
    short = setups["short"]
    return {
        "p = 1 and a plain torch loop": (_simulate(single), loop),
        "lambda = 0 and independent workers": (_simulate(unpulled), _simulate(alone)),
        "lambda = 1, tau = 1: every worker and the first": (pulled, pulled[:1].expand_as(pulled)),
        "paused in mid-period and not": (resumed.x, whole.advance(steps, batches)),
        VECTORIZED: (_simulate(replace(short, mode="vectorised")), _simulate(short)),
    }


def is_match(name: str, pair: tuple[Tensor, Tensor], rounding: float) -> bool:
    if name == VECTORIZED:
        return relative_difference(*pair) <= rounding
    return weights_hash(pair[0]) == weights_hash(pair[1])


def run_equivalence(context: ExperimentContext) -> None:
    """Run E13."""
    pairs = list_pairs(context.settings)
    rounding = context.paper.claims["E13"].arguments["rounding"]
    differences = context.raw["E13"] = {name: relative_difference(*pairs[name]) for name in pairs}
    rows = []
    for name, pair in pairs.items():
        needed = f"{rounding:g}" if name == VECTORIZED else "same bits"
        holds = "yes" if is_match(name, pair, rounding) else "no"
        rows.append((name, *map(weights_hash, pair), differences[name], needed, holds))
    context.table("E13", rows)
    context.judge(pairs)


def measure_pairs(pairs: Mapping[str, tuple[Tensor, Tensor]], rounding: float) -> Measurement:
    matches = [is_match(name, pair, rounding) for name, pair in pairs.items()]
    difference = relative_difference(*pairs[VECTORIZED])
    value = {"checks_that_hold": sum(matches), "of": len(matches), "_matches": matches}
    return value | {"largest_difference_vectorised": difference}
