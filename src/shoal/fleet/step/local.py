"""A worker's own optimizer step, between the rounds of a sync rule."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import torch
from torch import nn

from shoal.distributed.single import SingleWorld
from shoal.fleet.progress import TrainingProgress, extend_lineage
from shoal.fleet.step.executor import CommittedStep, StepExecutor
from shoal.fleet.step.header import LOSS, SAMPLES, summed_weight
from shoal.fleet.step.plan import StepPlan
from shoal.scaling.base import Rule
from shoal.sync import AllReduce


class LocalProgress:
    """The progress that a worker's own step sees: the fleet's at the last meeting, and what came since.

    Args:
        progress: the fleet's.

    Attributes:
        since: samples that the fleet is taken to have trained since the last meeting.
        nominal: samples that the fleet is taken to train while this worker makes a step.
        token: of the present membership.
    """

    def __init__(self, progress: TrainingProgress) -> None:
        self._progress = progress
        self.since = 0
        self.nominal = 0
        self.token = ""
        self._steps = 0

    @property
    def step(self) -> int:
        """Optimizer steps of this worker's history."""
        return self._progress.step

    @property
    def cursor(self) -> int:
        """Samples trained by the fleet, as far as can be known between two meetings."""
        limit = self._progress.samples or 1
        left = limit - self._progress.cursor % limit
        return self._progress.cursor + min(self.since, left)

    @property
    def samples(self) -> int | None:
        """Length of the training set."""
        return self._progress.samples

    @property
    def row(self) -> str:
        """Id of the last step."""
        return self._progress.row

    def commit(self, *, token: str, cursor: int | None = None) -> None:
        """Count one optimizer step."""
        self.since += self.nominal
        self._steps += 1
        self._progress.step += 1
        self._progress.row = extend_lineage(self._progress.row, self.token, self._progress.step)

    def met(self, token: str, nominal: int) -> None:
        """A meeting is over."""
        self.since, self.token, self.nominal, self._steps = 0, token, nominal, 0

    def heard(self, drawn: int) -> None:
        """The fleet has drawn so many samples in all; it goes on at the pace that it had since the meeting.

        The clock never goes back, though a quick worker may have been ahead of the others.
        """
        since = drawn - self._progress.cursor
        if since > 0 and self._steps:
            self.since, self.nominal = max(self.since, since), round(since / self._steps)


class LocalStepExecutor(StepExecutor):
    """Steps of one replica by itself; its gradients go to nobody unless the rule reduces them.

    A loss that is not finite changes nothing here: the step is counted and skipped, and the next round
    decides what becomes of the worker.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        *,
        rule: Rule[Any],
        clock: LocalProgress,
    ) -> None:
        super().__init__(
            model,
            optimizer,
            world=SingleWorld(started=True),
            rule=rule,
            progress=clock,  # pyright: ignore[reportArgumentType] - it stands in for the fleet's
            sync=AllReduce(),
            deterministic=False,
        )
        self.clock = clock
        self.reduce: Callable[[float, int], bool] | None = None
        """Given the loss and the samples of the step, exchanges its gradients; False: give it up."""
        self.own_batch = 1
        """Samples of a full step behind one update: this worker's, or all workers' under a rule that
        reduces gradients."""

    @property
    def present_plan(self) -> StepPlan | None:
        """The step under way."""
        return self._plan

    def open(self, plan: StepPlan) -> None:
        """Begin a step; the batch that scaling rules see is the one behind this worker's gradient."""
        super().open(plan)
        self._at = replace(self._at, global_batch=self.own_batch)

    def launch(self, *, void: bool) -> None:
        """End backward; with gradients that are exchanged, every parameter takes part."""
        if self.reduce is not None:
            self.reducer.used = [True] * len(self.reducer.parameters)
        super().launch(void=void)

    def _exchanged(self) -> bool:
        good = super()._exchanged()
        assert self._summed is not None
        if self.reduce is None:
            return good
        samples = int(self._summed[SAMPLES])
        loss = math.nan if not good else self._mean_loss() if samples else 0.0
        return self.reduce(loss, samples)

    def finish(self) -> CommittedStep | None:
        """Update, or skip the step; None if its exchange was given up."""
        good = self.conclude()
        self.world.settle(torch.zeros(0))
        if good:
            return self._update()
        if self.reduce is not None:
            self._abandon()
            return None
        return self._skip()

    def _skip(self) -> CommittedStep:
        assert self._plan is not None and self.rate is not None
        held = self.rule.init(self._at) if self.rule_state is None else self.rule_state
        _, factor, multiplier, _ = self.rate.before_step(held, self._at)
        parent = self.progress.row
        plan = self._plan
        self.progress.commit(token="")
        self._abandon()
        return CommittedStep(
            plan=plan,
            loss=math.nan,
            lr=self.base_lrs[0] * factor * multiplier,
            lr_target=self.base_lrs[0] * factor * multiplier,
            multiplier=multiplier,
            ramp_end=None,
            parent_row=parent,
        )

    def _mean_loss(self) -> float:
        assert self._summed is not None
        weight = summed_weight(self._summed)
        return self._summed[LOSS] / weight if weight else math.nan
