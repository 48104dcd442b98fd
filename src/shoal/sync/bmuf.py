"""BMUF: blockwise model-update filtering."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import torch
from torch import Size, Tensor

from shoal.scaling.checks import below_one, boolean, integer, positive
from shoal.sync.base import Exchange, Outcome, Signals
from shoal.sync.periodic import PeriodicRule, restart_from
from shoal.sync.states import Counters
from shoal.sync.wire import average_weights


@dataclass(frozen=True, kw_only=True, eq=False)
class BMUFState(Counters):
    """The filtered model W, the block's starting point s and the last update D, each ``[1, d]``."""

    weights: Tensor
    start: Tensor
    change: Tensor


@dataclass(frozen=True, kw_only=True)
class BMUF(PeriodicRule[BMUFState]):
    """Average every ``sync_every`` steps and apply momentum to the block's update.

    This resembles SlowMo but does not depend on the learning rate. One bad worker corrupts the average.
    With filtered model W and the block's starting point s::

        D <- zeta D + eta (mean x - s);   W <- W + D;   x <- s <- W  (``nesterov``: W + zeta D)

    Args:
        sync_every: Optimizer steps per block, >= 1.
        block_momentum: zeta, in [0, 1).
        block_lr: eta, > 0.
        nesterov: Start the next block at the look-ahead point.

    Raises:
        UsageError: An argument is out of range.

    Source: BMUF (Chen and Huo 2016).

    Deviates: With ``nesterov``, the update is measured from W + zeta D rather than W. Otherwise momentum
        would count twice and diverge at the default settings.

    Example:
        >>> from shoal.sync.stacked import Stacked
        >>> rule, exchange, x = BMUF(sync_every=1, block_momentum=0.5), Stacked(2), torch.zeros(2, 1)
        >>> outcome = rule.after_step(rule.init(x, exchange), x - 2.0, exchange, Signals())
        >>> outcome.x.tolist()
        [[-2.0], [-2.0]]
    """

    sync_every: int = integer(50)
    block_momentum: float = below_one(0.875)
    block_lr: float = positive(1.0)
    nesterov: bool = boolean(False)

    name = "bmuf"
    alone = "SGD with momentum over its own blocks"
    is_plain_alone = False
    state_type = BMUFState
    center_place = "state"

    def init(
        self, x: Tensor, exchange: Exchange, layout: Sequence[Size] | None = None
    ) -> BMUFState:
        """Start at the mean of the initial weights, with zero momentum."""
        start = average_weights(x, exchange).clone()
        return BMUFState(weights=start, start=start, change=torch.zeros_like(start))

    def center(self, state: BMUFState) -> Tensor:
        """Return the filtered model."""
        return state.weights

    def exchange_round(
        self, state: BMUFState, x: Tensor, exchange: Exchange, signals: Signals
    ) -> Outcome[BMUFState]:
        """Average the weights and filter the update."""
        moved = average_weights(x, exchange, state.start) - state.start
        change = state.change * self.block_momentum + moved * self.block_lr
        weights = state.weights + change
        start = weights + change * self.block_momentum if self.nesterov else weights
        state = replace(state, since=0, weights=weights, start=start, change=change)
        return restart_from(start, x, state)
