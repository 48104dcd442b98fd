"""Local SGD and post-local SGD: periodic weight averaging."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from torch import Size, Tensor

from shoal.scaling.checks import choice, integer
from shoal.sync.base import Exchange, MomentumPolicy, Outcome, Signals, StatisticsPolicy
from shoal.sync.defaults import AUTO
from shoal.sync.periodic import (
    MEAN_STATISTICS_POLICIES,
    MOMENTUM_POLICIES,
    PeriodicRule,
    restart_from,
)
from shoal.sync.states import Counters
from shoal.sync.wire import average_weights, is_rounding


@dataclass(frozen=True, kw_only=True, eq=False)
class LocalSGDState(Counters):
    """The last round's ``[1, d]`` mean, which is kept only for a bfloat16 wire."""

    mean: Tensor | None = None


@dataclass(frozen=True, kw_only=True)
class LocalSGD(PeriodicRule[LocalSGDState]):
    """Replace all weights by their mean every ``sync_every`` optimizer steps.

    Use it for equal, reliable workers on slow links. One bad worker corrupts the mean.

    Args:
        sync_every: Optimizer steps between averages (H), >= 1. By default the run
            [chooses](sync-rules.md#what-the-run-chooses) it.
        warmup_steps: Initial steps that all-reduce gradients instead (post-local SGD), >= 0. The first
            period starts after them.
        momentum_policy: ``"keep"``, ``"reset"`` or ``"interpolate"`` (average) the momentum.
        statistics_policy: ``"own"``, ``"mean"`` or ``"recompute"``, for BatchNorm statistics.

    Raises:
        UsageError: An argument is out of range.

    Source: Local SGD (Stich 2019) and post-local SGD (Lin et al. 2020).

    Deviates: PyTorch's averager also averages in the first step after the warmup.

    Example:
        >>> import torch
        >>> from shoal.sync.stacked import Stacked
        >>> rule, exchange, x = LocalSGD(sync_every=1), Stacked(2), torch.tensor([[1.0], [3.0]])
        >>> rule.after_step(rule.init(x, exchange), x, exchange, Signals()).x.tolist()
        [[2.0], [2.0]]
    """

    sync_every: int = integer(AUTO)
    warmup_steps: int = integer(0, at_least=0)
    momentum_policy: MomentumPolicy = choice(*MOMENTUM_POLICIES)
    statistics_policy: StatisticsPolicy = choice(*MEAN_STATISTICS_POLICIES)

    name = "local_sgd"
    alone = "plain SGD: the mean over one worker is itself"
    state_type = LocalSGDState

    def init(
        self, x: Tensor, exchange: Exchange, layout: Sequence[Size] | None = None
    ) -> LocalSGDState:
        """Start the step counters."""
        return LocalSGDState()

    def reduce_gradients(
        self, state: LocalSGDState, gradients: Tensor, exchange: Exchange, signals: Signals
    ) -> tuple[Tensor, LocalSGDState]:
        """Average the gradients during the warmup only."""
        if state.steps >= self.warmup_steps or exchange.workers == 1:
            return gradients, state
        mean = exchange.mean(gradients, weights=signals.counts)
        return mean.expand_as(gradients), state

    def observe(self, state: LocalSGDState, signals: Signals) -> LocalSGDState:
        """Count the step. Warmup steps do not count toward the period."""
        state = super().observe(state, signals)
        return replace(state, since=0) if state.steps <= self.warmup_steps else state

    def exchange_round(
        self, state: LocalSGDState, x: Tensor, exchange: Exchange, signals: Signals
    ) -> Outcome[LocalSGDState]:
        """Average the weights."""
        state = replace(state, since=0)
        if exchange.workers == 1:
            return Outcome(x=x, state=replace(state, mean=None))
        mean = average_weights(x, exchange, state.mean)
        return restart_from(mean, x, replace(state, mean=mean if is_rounding(exchange) else None))
