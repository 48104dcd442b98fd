"""Run a worker's local optimizer steps between the rounds of a sync rule."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

import torch
from torch import nn

from shoal.distributed.single import SingleWorld
from shoal.fleet.optim.scaling import RateScaling
from shoal.fleet.state.progress import TrainingProgress, extend_lineage
from shoal.fleet.step.attempt import CommittedStep
from shoal.fleet.step.executor import StepExecutor, StepSettings
from shoal.fleet.step.plan import StepPlan

Reduction = Callable[[float, float], bool]
"""Exchanges the gradients, given the step's loss and weight. It returns False to abort the step."""


class LocalProgress:
    """Estimates the fleet's progress between two sync points.

    Attributes:
        since: The estimated samples that the fleet has trained since the last sync point.
        nominal: The estimated samples that the fleet trains during one local step.
        token: The token of the current membership.
    """

    def __init__(self, progress: TrainingProgress) -> None:
        self._progress = progress
        self.since = 0
        self.nominal = 0
        self.token = ""
        self._steps = self._leased = 0

    @property
    def cursor(self) -> int:
        """The estimated samples that the fleet has trained, capped at the end of the epoch."""
        left = self._leased or (self._progress.samples or 1) - self._progress.offset
        return self._progress.cursor + min(self.since, left)

    def __getattr__(self, name: str) -> Any:
        """Read what needs no estimate, such as ``step`` and ``epoch``, from the run's progress."""
        return getattr(self._progress, name)

    def commit(self, *, token: str, cursor: int | None = None) -> None:
        """Count one local step."""
        self.since += self.nominal
        self._steps += 1
        self._progress.step += 1
        self._progress.row = extend_lineage(self._progress.row, self.token, self._progress.step)

    def restart(self, token: str, nominal: int, leased: int = 0) -> None:
        """Restart the estimate after a sync point. ``leased`` caps it where an epoch may end early."""
        self._leased = leased
        self.token = token
        self.nominal = nominal
        self.since = 0
        self._steps = 0

    def correct(self, drawn: int) -> None:
        """Correct the estimate with the total samples ``drawn``, without ever moving it back."""
        since = drawn - self._progress.cursor
        if since > 0 and self._steps:
            self.since = max(self.since, since)
            self.nominal = round(since / self._steps)


class LocalStepExecutor(StepExecutor):
    """Steps one replica on its own gradients, unless the sync rule reduces them.

    A step with a non-finite loss is counted and skipped. The next round deals with the worker.
    On a GPU, the host therefore waits for the forward pass's loss, but only once backward is queued, and
    never for backward itself unless float16 needs its overflow check.

    Attributes:
        reduce: That of the latest step, if the rule exchanges gradients.
        effective_batch: The samples behind a full update: this worker's, or with ``reduce`` all workers'.
    """

    _steps_with_peers = False

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        *,
        scaling: RateScaling,
        clock: LocalProgress,
        settings: StepSettings,
        on_wait: Callable[[bool], None],
    ) -> None:
        super().__init__(
            model,
            optimizer,
            world=SingleWorld(started=True),
            scaling=scaling,
            progress=clock,  # pyright: ignore[reportArgumentType] - it has all that a step uses
            settings=replace(settings, deterministic=False),
            on_wait=on_wait,
        )
        self.clock: Final = clock
        self.reduce: Reduction | None = None
        self.effective_batch = 1

    @property
    def nominal_batch(self) -> int:
        return self.effective_batch

    def begin_period(self, effective_batch: int) -> None:
        """Give the steps until the next sync point their batch."""
        self.effective_batch = effective_batch

    def prepare_step(self, reduce: Reduction | None) -> None:
        """Say how the next step exchanges its gradients, or that it keeps its own."""
        self.reduce = reduce

    def begin(self, plan: StepPlan) -> None:
        """Start a step whose scaling rule sees ``effective_batch`` as the batch size."""
        super().begin(plan)
        if len(plan.micro_batches) == 1:
            self.reducer.skip_copy()
        self.attempt.at = replace(self.attempt.at, global_batch=self.effective_batch)

    def note_reduced_gradients(self, *, are_finite: bool) -> None:
        """Under loss scaling, let the exchanged gradients decide about an overflow, so that all agree."""
        self.attempt.has_overflowed = not are_finite

    def finish(self) -> CommittedStep | None:
        """Commit or skip the step. Return None if its gradient exchange was aborted."""
        can_commit = self.wait()
        self._world.finish_step(torch.zeros(0))
        if can_commit:
            return self._commit()
        skipped = self._skip() if self.reduce is None else None
        self._roll_back(is_retried=skipped is None)
        return skipped

    @property
    def _may_defer_loss(self) -> bool:
        return self.reduce is None  # Peers would receive the gradients of a non-finite loss.

    def _reduce(self) -> bool:
        is_finite = super()._reduce()
        if self.reduce is None:
            return is_finite
        loss = self.attempt.mean_loss if self.attempt.summed_weight else 0.0
        reduced = self.reduce(loss if is_finite else math.nan, self.attempt.summed_weight)
        self._on_wait(False)
        return reduced

    def _skip(self) -> CommittedStep:
        factors = self.update.find_factors(self.attempt.at)
        lr = self.rates.unscaled()[0] * factors.schedule * factors.multiplier
        parent_row = self.progress.row
        self.progress.commit(token="")
        return CommittedStep(
            plan=self.attempt.plan,
            loss=math.nan,
            weight=self.attempt.summed_weight,
            lr=lr,
            lr_target=lr,
            multiplier=factors.multiplier,
            ramp_end=None,
            parent_row=parent_row,
            awaits_update=self.attempt.awaits_update,
        )
