"""EAMSGD: elastic averaging with Nesterov momentum."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

import torch
from torch import Size, Tensor

from shoal.scaling.checks import below_one, fraction, integer
from shoal.sync.base import Exchange, Outcome, RuleCapabilities, Signals
from shoal.sync.easgd import pull_elastic_async
from shoal.sync.periodic import PeriodicRule
from shoal.sync.states import PER_ROW, Counters
from shoal.sync.wire import average_weights


@dataclass(frozen=True, kw_only=True, eq=False)
class EAMSGDState(Counters):
    """The ``[rows, d]`` velocity and, during a step, the weights before it."""

    velocity: Tensor = field(metadata=PER_ROW)
    before: Tensor | None = field(default=None, metadata=PER_ROW)


@dataclass(frozen=True, kw_only=True)
class EAMSGD(PeriodicRule[EAMSGDState]):
    """Asynchronous elastic averaging with Nesterov momentum inside the rule.

    The optimizer must be plain SGD *without* momentum, or momentum is applied twice. Triggers behave as
    for :class:`~shoal.sync.easgd.EASGD`. With velocity v and center x~::

        every step:   v <- delta v - lr g(x + delta v);   x <- x + v
        in a round:   x <- x - alpha (x_old - x~);        x~ <- x~ + alpha (x_old - x~)

    ``before_step`` moves the weights to x + delta v, so the SGD step lands on x + v.

    Args:
        sync_every: Optimizer steps between a worker's rounds, >= 1.
        beta: The center's moving rate per round of all workers, in [0, 1].
        alpha: A worker's moving rate, in [0, 1]. Defaults to beta / workers.
        momentum: delta, in [0, 1). The velocity is not rescaled when the learning rate changes.

    Raises:
        UsageError: An argument is out of range.

    Source: Zhang, Choromanska and LeCun 2015.

    Deviates: A round happens in the last step of its period, as in :class:`~shoal.sync.easgd.EASGD`.
    """

    sync_every: int = integer(64)
    beta: float = fraction(0.9)
    alpha: float | None = fraction(None)
    momentum: float = below_one(0.99)

    name = "eamsgd"
    alone = "Nesterov SGD tied to its own lagging average"
    is_plain_alone = False
    state_type = EAMSGDState
    center_place = "server"

    @property
    def capabilities(self) -> RuleCapabilities:
        """Cannot run between groups, because it moves the weights in every step."""
        return replace(super().capabilities, supports_groups=False)

    def init(
        self, x: Tensor, exchange: Exchange, layout: Sequence[Size] | None = None
    ) -> EAMSGDState:
        """Start the center at the mean of the initial weights, with zero velocity."""
        exchange.place(average_weights(x, exchange).clone())
        return EAMSGDState(velocity=torch.zeros_like(x))

    def before_step(self, state: EAMSGDState, x: Tensor) -> tuple[Tensor, EAMSGDState]:
        """Move to the look-ahead point x + delta v."""
        return x + state.velocity * self.momentum, replace(state, before=x.clone())

    def rest(self, state: EAMSGDState, x: Tensor, exchange: Exchange) -> Outcome[EAMSGDState]:
        """Set the velocity to the step's displacement."""
        assert state.before is not None, "before_step comes first"
        return Outcome(x=x, state=replace(state, velocity=x - state.before, before=None))

    def exchange_round(
        self, state: EAMSGDState, x: Tensor, exchange: Exchange, signals: Signals
    ) -> Outcome[EAMSGDState]:
        """Apply the elastic term, which does not enter the velocity."""
        before = x if state.before is None else state.before
        velocity = state.velocity if state.before is None else x - before
        alpha = self.beta / exchange.workers if self.alpha is None else self.alpha
        state = replace(state, since=0, before=None, velocity=velocity)
        return Outcome(x=pull_elastic_async(x, before, alpha, exchange), state=state, is_round=True)
