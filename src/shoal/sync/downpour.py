"""Downpour SGD: workers push updates to a parameter server and continue from its weights."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

import torch
from torch import Size, Tensor

from shoal.scaling.checks import integer
from shoal.sync.base import Exchange, Outcome, Signals
from shoal.sync.periodic import PeriodicRule
from shoal.sync.states import PER_ROW, Counters
from shoal.sync.wire import average_weights


@dataclass(frozen=True, kw_only=True, eq=False)
class DownpourState(Counters):
    """The ``[rows, d]`` server weights that each worker last pulled."""

    fetched: Tensor = field(metadata=PER_ROW)


@dataclass(frozen=True, kw_only=True)
class Downpour(PeriodicRule[DownpourState]):
    """Push the accumulated update and pull the server's weights every ``sync_every`` steps.

    This is mainly a baseline. Updates add up, so the learning rate must fall as workers are added.
    ``trigger="background"`` gives the asynchronous algorithm. With ``"fixed"``, workers wait for the
    slowest. With server weights s and last pulled weights f::

        s <- s + (x - f);   f <- s;   x <- s

    Args:
        sync_every: Optimizer steps between pushes, >= 1. A value of 1 is asynchronous SGD.

    Raises:
        UsageError: An argument is out of range.

    Source: Dean et al. 2012, with the period used by Teng et al. 2019.

    Deviates: The server adds updates rather than running Adagrad. Workers push x - f, which equals the
        accumulated -lr g for plain SGD and also works for other optimizers.

    Example:
        >>> from shoal.sync.stacked import Stacked
        >>> rule, exchange, x = Downpour(), Stacked(2), torch.zeros(2, 1)
        >>> outcome = rule.after_step(rule.init(x, exchange), x - 1.0, exchange, Signals())
        >>> outcome.x.tolist()   # the second worker already sees the first one's step
        [[-1.0], [-2.0]]

    Note:
        - With ``trigger="background"``, rank 0 hosts the server, as for ``EASGD`` and ``EAMSGD``. Its
          link carries every worker's pushes and pulls.
        - Each worker keeps a copy of its last push and pull. If the server is lost, the newest copy
          takes over.
    """

    sync_every: int = integer(1)

    name = "downpour"
    alone = "plain SGD: the server has what the only worker has"
    state_type = DownpourState
    center_place = "server"

    def init(
        self, x: Tensor, exchange: Exchange, layout: Sequence[Size] | None = None
    ) -> DownpourState:
        """Start the server at the mean of the initial weights."""
        exchange.place(average_weights(x, exchange).clone())
        return DownpourState(fetched=x.clone())

    def welcome(
        self, state: DownpourState, x: Tensor, rows: Sequence[int], exchange: Exchange
    ) -> tuple[Tensor, DownpourState]:
        """Start joiners from the server, because their donor may still push its own update."""
        x, fetched = x.clone(), state.fetched.clone()
        for row in rows:
            x[row] = fetched[row] = exchange.fetch(row)[0]
        return x, replace(state, fetched=fetched)

    def exchange_round(
        self, state: DownpourState, x: Tensor, exchange: Exchange, signals: Signals
    ) -> Outcome[DownpourState]:
        """Push, then pull, for each local row in turn."""
        state = replace(state, since=0)
        if exchange.workers == 1:
            change = x - state.fetched
            exchange.push(0, change)
            server = exchange.fetch(0)
            # Keep x to avoid rounding, unless a departed worker has also pushed.
            x = x if torch.equal(server, state.fetched + change) else server
            return Outcome(x=x, state=replace(state, fetched=server.clone()), is_round=True)
        rows: list[Tensor] = []
        for row in range(x.shape[0]):
            exchange.push(row, x[row : row + 1] - state.fetched[row : row + 1])
            rows.append(exchange.fetch(row))
        fetched = torch.cat(rows)
        return Outcome(x=fetched, state=replace(state, fetched=fetched.clone()), is_round=True)
