"""Elastic averaging SGD: workers and a center variable pull on each other."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

import torch
from torch import Size, Tensor

from shoal.scaling.checks import boolean, fraction, integer
from shoal.sync.base import CenterPlace, Exchange, Outcome, Signals
from shoal.sync.periodic import PeriodicRule
from shoal.sync.states import PER_ROW, Counters
from shoal.sync.wire import average_weights


@dataclass(frozen=True, kw_only=True, eq=False)
class EASGDState(Counters):
    """The ``[1, d]`` center (synchronous form only) and the weights before a round's step."""

    center: Tensor | None = None
    before: Tensor | None = field(default=None, metadata=PER_ROW)


@dataclass(frozen=True, kw_only=True)
class EASGD(PeriodicRule[EASGDState]):
    """Pull workers and a center variable toward each other every ``sync_every`` optimizer steps.

    Workers can explore more than under full averaging. The center lags behind them, and one bad worker
    drags it along. A fleet evaluates and saves the workers' mean, or the center with ``which="center"``.

    ``trigger="background"`` gives the asynchronous algorithm. With ``"fixed"``, workers wait for each
    other and update the center in rank order.

    With weights x before the step, center x~, and old values on every right-hand side::

        asynchronous    d = alpha (x - x~);  x~ <- x~ + d;  x <- step(x) - d
        synchronous     x <- step(x) - alpha (x - x~);  x~ <- (1 - beta) x~ + beta mean x

    Args:
        sync_every: Optimizer steps between a worker's rounds (tau), >= 1.
        beta: The center's moving rate per round of all workers, in [0, 1].
        alpha: A worker's moving rate, in [0, 1]. Defaults to beta over the current number of workers.
        synchronous: Replicate the center on every worker instead of using a parameter server.

    Raises:
        UsageError: An argument is out of range.

    Source: Zhang, Choromanska and LeCun 2015. The reproduction of Teng et al. 2019 uses beta 0.43.

    Deviates: A round happens in the last step of its period rather than the first, when workers would
        initially equal the center. The center starts at the mean of the initial weights.

    Example:
        >>> from shoal.sync.stacked import Stacked
        >>> rule = EASGD(sync_every=1, alpha=0.25, beta=0.5, synchronous=True)
        >>> exchange, x = Stacked(2), torch.tensor([[0.0], [8.0]])
        >>> x, state = rule.before_step(rule.init(x, exchange), x)
        >>> outcome = rule.after_step(state, x - 1.0, exchange, Signals())   # the step moved by -1
        >>> outcome.x.tolist(), outcome.state.center.tolist()
        ([[0.0], [6.0]], [[4.0]])
    """

    sync_every: int = integer(64)
    beta: float = fraction(0.9)
    alpha: float | None = fraction(None)
    synchronous: bool = boolean(False)

    name = "easgd"
    alone = "SGD tied to its own lagging average: worker and center pull at each other"
    is_plain_alone = False
    state_type = EASGDState

    @property
    def center_at(self) -> CenterPlace:
        """The center is replicated in the synchronous form, and otherwise on the server."""
        return "state" if self.synchronous else "server"

    def init(
        self, x: Tensor, exchange: Exchange, layout: Sequence[Size] | None = None
    ) -> EASGDState:
        """Start the center at the mean of the initial weights."""
        start = average_weights(x, exchange).clone()
        if self.synchronous:
            return EASGDState(center=start)
        exchange.place(start)
        return EASGDState()

    def before_step(self, state: EASGDState, x: Tensor) -> tuple[Tensor, EASGDState]:
        """Keep the weights before a step that ends in a round."""
        if state.since + 1 < self.sync_every:
            return x, state
        return x, replace(state, before=x.clone())

    def center(self, state: EASGDState) -> Tensor | None:
        """Return the center of the synchronous form."""
        return state.center

    def exchange_round(
        self, state: EASGDState, x: Tensor, exchange: Exchange, signals: Signals
    ) -> Outcome[EASGDState]:
        """Apply the elastic term, using the pre-step weights if they were saved."""
        before = x if state.before is None else state.before
        alpha = self.beta / exchange.workers if self.alpha is None else self.alpha
        state = replace(state, since=0, before=None)
        if self.synchronous:
            x, center = pull_elastic_sync(x, before, state, alpha, self.beta, exchange)
            return Outcome(x=x, state=replace(state, center=center), is_round=True)
        return Outcome(x=pull_elastic_async(x, before, alpha, exchange), state=state, is_round=True)


def pull_elastic_sync(
    x: Tensor, before: Tensor, state: EASGDState, alpha: float, beta: float, exchange: Exchange
) -> tuple[Tensor, Tensor]:
    """Return the weights and center after a synchronous elastic update."""
    assert state.center is not None
    center = state.center
    mean = average_weights(before, exchange, center)
    return x - (before - center) * alpha, center + (mean - center) * beta


def pull_elastic_async(x: Tensor, before: Tensor, alpha: float, exchange: Exchange) -> Tensor:
    """Apply the elastic update through the server, for each local row in turn."""
    rows: list[Tensor] = []
    for row in range(x.shape[0]):
        difference = (before[row : row + 1] - exchange.fetch(row)) * alpha
        exchange.push(row, difference)
        rows.append(x[row : row + 1] - difference)
    return torch.cat(rows)
