"""Lookahead: slow weights that follow the fast ones; no communication."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from torch import Size, Tensor

from shoal.scaling.checks import choice, fraction, integer
from shoal.sync.base import Exchange, MomentumPolicy, Outcome, Pull, Signals
from shoal.sync.periodic import MOMENTUM_POLICIES, PeriodicRule
from shoal.sync.pulling import interpolate
from shoal.sync.states import PER_ROW, Counters


@dataclass(frozen=True, kw_only=True, eq=False)
class LookaheadState(Counters):
    """The ``[rows, d]`` slow weights."""

    slow: Tensor = field(metadata=PER_ROW)


@dataclass(frozen=True, kw_only=True)
class Lookahead(PeriodicRule[LookaheadState]):
    """Every ``sync_every`` steps, move slow weights toward the fast ones and restart from them.

    Workers do not communicate. Use it as a control for DiLoCo, to isolate the effect of an outer step::

        s <- s + a (x - s);   x <- s

    Args:
        sync_every: Optimizer steps between slow updates (k), >= 1.
        step_size: a, in [0, 1]. A value of 1 is plain SGD, and 0 makes no progress.
        momentum_policy: ``"keep"``, ``"reset"`` or ``"interpolate"``; see :mod:`shoal.sync.policies`.

    Raises:
        UsageError: An argument is out of range.

    Source: Zhang et al. 2019.

    Example:
        >>> import torch
        >>> from shoal.sync.stacked import Stacked
        >>> rule, exchange, x = Lookahead(sync_every=1), Stacked(1), torch.zeros(1, 1)
        >>> rule.after_step(rule.init(x, exchange), x + 4.0, exchange, Signals()).x.item()
        2.0
    """

    sync_every: int = integer(5)
    step_size: float = fraction(0.5)
    momentum_policy: MomentumPolicy = choice(*MOMENTUM_POLICIES)

    name = "lookahead"
    alone = "Lookahead, which is a rule for one worker"
    is_plain_alone = False
    state_type = LookaheadState

    def init(
        self, x: Tensor, exchange: Exchange, layout: Sequence[Size] | None = None
    ) -> LookaheadState:
        """Copy the initial weights as the slow weights."""
        return LookaheadState(slow=x.clone())

    def exchange_round(
        self, state: LookaheadState, x: Tensor, exchange: Exchange, signals: Signals
    ) -> Outcome[LookaheadState]:
        """Update the slow weights locally."""
        slow = interpolate(state.slow, x, self.step_size)
        rows = tuple(range(x.shape[0]))
        return Outcome(
            x=slow.clone(),
            state=replace(state, since=0, slow=slow),
            pulls=(Pull(toward="past", fraction=1 - self.step_size, rows=rows),),
            is_round=True,
        )

    def center(self, state: LookaheadState) -> Tensor:
        """Return the slow weights, one row per worker."""
        return state.slow
