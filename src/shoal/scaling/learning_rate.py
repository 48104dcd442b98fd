"""Compute a step's learning rate as base x schedule(progress) x multiplier."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from shoal.scaling.base import At, Rule
from shoal.scaling.schedules import Schedule


class StepRate[StateT](NamedTuple):
    """The learning-rate factors of one step.

    Attributes:
        state: the rule's state. Keep it only if the step is committed.
        factor: the schedule's factor, in [0, 1].
        multiplier: the rule's multiplier, > 0.
        momentum_factor: scales the momentum buffers before the step; usually 1.0.
    """

    state: StateT
    factor: float
    multiplier: float
    momentum_factor: float

    def lr(self, base_lr: float) -> float:
        """Return the learning rate of a parameter group."""
        return base_lr * self.factor * self.multiplier


@dataclass(frozen=True, kw_only=True)
class LearningRate[StateT]:
    """A scaling rule combined with a resolved schedule (one whose length is known)."""

    rule: Rule[StateT]
    schedule: Schedule

    def before_step(self, state: StateT, at: At) -> StepRate[StateT]:
        """Compute the next step's factors from the last committed state, without side effects.

        Pass the returned state to ``rule.commit`` if the step is committed. Otherwise discard it.
        """
        advanced = self.rule.advance(state, at)
        return StepRate(
            state=advanced,
            factor=self.schedule(self.rule.progress(advanced, at)),
            multiplier=self.rule.multiplier(advanced, at),
            momentum_factor=self.rule.momentum_factor(advanced, at),
        )

    def target_lr(self, state: StateT, at: At, base_lr: float) -> float:
        """Return the learning rate that would apply if no ramp were pending."""
        return base_lr * self.schedule(self.rule.progress(state, at)) * self.rule.target(state, at)
