"""SlowMo: a slow momentum on top of local SGD."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import torch
from torch import Size, Tensor

from shoal.scaling.checks import below_one, choice, integer, positive
from shoal.sync.base import Exchange, MomentumPolicy, Outcome, Signals, StatisticsPolicy
from shoal.sync.periodic import (
    MEAN_STATISTICS_POLICIES,
    MOMENTUM_POLICIES,
    PeriodicRule,
    restart_from,
)
from shoal.sync.states import Counters
from shoal.sync.wire import average_weights


@dataclass(frozen=True, kw_only=True, eq=False)
class SlowMoState(Counters):
    """The ``[1, d]`` weights after the last round, and the slow momentum u in gradient units."""

    previous: Tensor
    slow: Tensor


@dataclass(frozen=True, kw_only=True)
class SlowMo(PeriodicRule[SlowMoState]):
    """Average every ``sync_every`` steps, and treat the mean update as a gradient with momentum.

    Use it when local SGD loses accuracy at long periods. One bad worker corrupts the average. With
    weights x_0 after the last round and current learning rate gamma::

        u <- beta u + (x_0 - mean x) / gamma;     x <- x_0 - alpha gamma u

    Args:
        sync_every: Optimizer steps between rounds, >= 1.
        slow_momentum: beta, in [0, 1). Published values are 0 below 4 nodes, 0.2 at 4, 0.5 at 8 and 0.6
            at 16.
        slow_lr: alpha, > 0.
        momentum_policy: ``"keep"``, ``"reset"`` or ``"interpolate"`` (average) the inner momentum.
        statistics_policy: ``"own"``, ``"mean"`` or ``"recompute"``, for BatchNorm statistics.

    Raises:
        UsageError: An argument is out of range.

    Source: SlowMo (Wang et al. 2020).

    Deviates: At learning rate 0, the slow momentum stays unchanged instead of becoming infinite.

    Example:
        >>> from shoal.sync.stacked import Stacked
        >>> rule, exchange, x = SlowMo(sync_every=1), Stacked(2), torch.zeros(2, 1)
        >>> state = rule.init(x, exchange)
        >>> for _ in range(3):
        ...     outcome = rule.after_step(state, x - 1.0, exchange, Signals(lr=1.0))
        ...     x, state = outcome.x, outcome.state
        ...     print(x[0].item())
        -1.0
        -2.5
        -4.25
    """

    sync_every: int = integer(48)
    slow_momentum: float = below_one(0.5)
    slow_lr: float = positive(1.0)
    momentum_policy: MomentumPolicy = choice(*MOMENTUM_POLICIES)
    statistics_policy: StatisticsPolicy = choice(*MEAN_STATISTICS_POLICIES)

    name = "slowmo"
    alone = "SGD with a slow momentum over its own periods"
    is_plain_alone = False
    state_type = SlowMoState
    center_place = "state"

    def init(
        self, x: Tensor, exchange: Exchange, layout: Sequence[Size] | None = None
    ) -> SlowMoState:
        """Start at the mean of the initial weights, with zero momentum."""
        start = average_weights(x, exchange).clone()
        return SlowMoState(previous=start, slow=torch.zeros_like(start))

    def center(self, state: SlowMoState) -> Tensor:
        """Return the weights after the last round."""
        return state.previous

    def exchange_round(
        self, state: SlowMoState, x: Tensor, exchange: Exchange, signals: Signals
    ) -> Outcome[SlowMoState]:
        """Average the weights and take the slow momentum step."""
        moved = state.previous - average_weights(x, exchange, state.previous)
        slow = state.slow
        momentum = slow * (self.slow_momentum * signals.lr)
        new = state.previous - (momentum + moved) * self.slow_lr
        if signals.lr > 0:
            slow = slow * self.slow_momentum + moved / signals.lr
        return restart_from(new, x, replace(state, since=0, previous=new, slow=slow))
