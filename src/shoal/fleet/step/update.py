"""Update the weights at a step's learning rate, and move the run's position."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, NamedTuple

from shoal.fleet.optim.optimizer import ManagedOptimizer
from shoal.fleet.optim.scaling import RateScaling
from shoal.fleet.state.progress import TrainingProgress
from shoal.fleet.step.attempt import CommittedStep, StepAttempt
from shoal.scaling.base import At, GradientNoise
from shoal.scaling.learning_rate import LearningRate
from shoal.scaling.schedules import Schedule


class RateFactors(NamedTuple):
    """What a step multiplies the optimizer's own settings by.

    Attributes:
        rule_state: The scaling rule's state in this step. It is kept only if the step commits.
        schedule: The schedule's factor on the learning rate.
        multiplier: The scaling rule's.
        momentum: The scaling rule's factor on the momentum.
    """

    rule_state: Any
    schedule: float
    multiplier: float
    momentum: float


class WeightUpdate:
    """The last part of a step, which needs no other worker unless the optimizer communicates."""

    def __init__(
        self, optimizer: ManagedOptimizer, scaling: RateScaling, progress: TrainingProgress
    ) -> None:
        self._optimizer = optimizer
        self._scaling = scaling
        self._progress = progress
        self._rate: LearningRate[Any] | None = None

    @property
    def has_schedule(self) -> bool:
        return self._rate is not None

    def use_schedule(self, schedule: Schedule) -> None:
        """Follow this schedule from the next step on. Its length changes with the run's expected samples."""
        self._rate = LearningRate(rule=self._scaling.rule, schedule=schedule)

    def find_factors(self, at: At) -> RateFactors:
        """Return the factors of a step. This changes no state, so a retry gets the same."""
        assert self._rate is not None, "use_schedule() comes before the first step"
        rule = self._scaling.rule
        # The rule's state starts with the first committed step, not with the first attempt.
        state = self._scaling.state
        if state is None:
            state = rule.init(at)
        if self._rate.rule is not rule:  # It has taken its reference batch from the first step.
            self._rate = replace(self._rate, rule=rule)
        return RateFactors(*self._rate.before_step(state, at))

    def step_optimizer(
        self, attempt: StepAttempt, factors: RateFactors, *, is_skipped: bool
    ) -> float:
        """Make the update, and return the first group's rate before the factors."""
        if is_skipped:
            return self._optimizer.rates.unscaled()[0]
        return self._optimizer.step(
            factors.schedule,
            factors.multiplier,
            momentum_factor=factors.momentum,
            run=attempt.update,
        )

    def describe(
        self, attempt: StepAttempt, factors: RateFactors, *, rate: float, is_accumulated: bool
    ) -> CommittedStep:
        """Return the record of a step. Call this before :meth:`advance`."""
        rule = self._scaling.rule
        return CommittedStep(
            plan=attempt.plan,
            loss=attempt.mean_loss,
            weight=attempt.summed_weight,
            lr=rate * factors.schedule * factors.multiplier,
            lr_target=rate * factors.schedule * rule.target(factors.rule_state, attempt.at),
            multiplier=factors.multiplier,
            ramp_end=rule.ramp_end(factors.rule_state, attempt.at),
            parent_row=self._progress.row,
            noise=attempt.noise,
            deferred=tuple(attempt.deferred),
            is_accumulated=is_accumulated,
            awaits_update=attempt.awaits_update,
        )

    def advance(
        self,
        attempt: StepAttempt,
        factors: RateFactors,
        *,
        is_skipped: bool,
        nominal_batch: int,
        steps_with_peers: bool,
    ) -> None:
        """Move the scaling rule, the run's position and the schedulers past the step."""
        plan = attempt.plan
        scaling = self._scaling
        # With --scaling, a ramp also begins in a step whose update is the script's own, or comes later.
        if not (is_skipped and scaling.sees_accumulation):
            noise = self._read_noise(attempt)
            scaling.state = scaling.rule.commit(factors.rule_state, attempt.at, noise)
        scaling.commit_step(nominal_batch, plan.membership.workers)
        scaling.count_steps(1 + len(attempt.deferred), ends_update=not attempt.awaits_update)
        self._progress.commit(token=plan.membership.token, cursor=plan.stop)
        if (clock := self._optimizer.rates.clock) is not None:
            global_batch = plan.global_batch if steps_with_peers else None
            clock.advance(self._progress.cursor, attempt.samples, global_batch)

    def _read_noise(self, attempt: StepAttempt) -> GradientNoise | None:
        if not self._scaling.rule.needs_noise:
            return None
        assert attempt.sums is not None
        return GradientNoise(
            weighted_squares=attempt.sums.squared_gradients,
            pieces=round(attempt.sums.micro_batches),
            samples=round(attempt.sums.samples),
            mean_square=attempt.mean_square,
        )
