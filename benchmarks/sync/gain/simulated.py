"""Train a script in shoal's simulator, with the rates and the end of a real run.

The simulator holds a rate for a whole period, and ends at a round. A script changes its rate in every
update, and ends after a number of them.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from benchmarks.sync.gain.scripts import SCRIPTS
from shoal.errors import DivergedError
from shoal.papers.simulation.cluster import SimulatedCluster, forecast_rule
from shoal.papers.simulation.config import SimulationConfig
from shoal.papers.simulation.synchronous import SynchronousScheduler
from shoal.papers.simulation.training import WorkerSteps
from shoal.sync import Independent, SyncRule
from shoal.sync.last_round import without_outer_step
from shoal.sync.output_models import estimate_margin, select_near
from shoal.sync.scoring import ScoringRule, choose_leader, window_score


@dataclass(frozen=True)
class Cell:
    """One run of a script. Each worker makes ``updates`` optimizer steps."""

    script: str
    workers: int
    updates: int
    seed: int


class _ScriptScheduler(SynchronousScheduler):
    def __init__(self, cluster: SimulatedCluster, rates: np.ndarray) -> None:
        super().__init__(cluster)
        self._rates = rates

    def train(self) -> None:
        cluster = self.cluster
        forecast = forecast_rule(self.rule, self.state, cluster.x, self.exchange)
        for first in range(0, len(self._rates), forecast.steps):
            rates = self._rates[first : first + forecast.steps]
            work: list[WorkerSteps] = []
            for row in range(cluster.count):
                work.append(replace(cluster.draw_steps(row, len(rates)), lr=rates))
                cluster.record_steps(row, len(rates), cluster.members[row].ready)
            self._train(work, forecast)
            if first + len(rates) == len(self._rates):
                cluster.setup = replace(cluster.setup, rule=without_outer_step(self.rule))
            self._exchange(forecast)
            cluster.leases.commit_round(range(cluster.count))

    def measure_output(self) -> float:
        """Return the held-out loss of the model that a run saves."""
        cluster, rule = self.cluster, self.rule
        rows = list(range(cluster.count))
        output = getattr(rule, "output", None) or rule.capabilities.default_output
        if output != "mean" and isinstance(rule, ScoringRule):
            windows = self.state.windows.tolist()
            scores = [window_score(losses) for losses in windows]
            rows = [choose_leader(scores, step=len(self._rates))]
            if output == "near":
                margins = [estimate_margin(losses) for losses in windows]
                rows = list(select_near(cluster.x, scores, rows[0], margins, self.exchange))
        buffers = {
            name: values[rows].mean(0) if values.is_floating_point() else values[0]
            for name, values in cluster.stack.buffers.items()
        }
        return cluster.judge.loss(cluster.x[rows].mean(0), buffers)


def simulate_loss(cell: Cell, rule: SyncRule[Any] | None) -> float:
    """Return the saved model's held-out loss. Without a rule, the workers all-reduce their gradients."""
    script = SCRIPTS[cell.script]
    workers, local_batch = cell.workers, script.local_batch
    if rule is None:  # One large batch has the same gradient, with synchronized BatchNorm.
        workers, local_batch = 1, workers * local_batch
    setup = SimulationConfig(
        workload=script.load(),
        rule=rule or Independent(),
        samples=cell.updates * workers * local_batch,
        workers=workers,
        local_batch=local_batch,
        optimizer=script.optimizer,
        seed=cell.seed,
        together=workers,
        mode="auto" if workers == 1 else "vectorised",
    )
    schedule = script.create_schedule(cell.updates).resolve(cell.updates)
    rates = script.optimizer.lr * np.array([schedule(step) for step in range(cell.updates)])
    scheduler = _ScriptScheduler(SimulatedCluster(setup), rates)
    try:
        scheduler.train()
        return scheduler.measure_output()
    except DivergedError:
        return math.nan
