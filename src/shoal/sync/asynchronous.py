"""Asynchronous rounds, which a worker runs without waiting for its peers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from torch import Tensor

from shoal.errors import UsageError
from shoal.sync.base import Counters, Event, Exchange, Outcome, Pull, Signals, SyncRule
from shoal.sync.conflicts import Feature, check_features, list_features
from shoal.sync.scoring import finite_rows
from shoal.sync.stacked import Stacked


class AsyncExchange:
    """An ``Exchange`` for one worker. Each operation raises unless a subclass implements it."""

    is_together = False

    def __init__(
        self, rank: int, members: Sequence[int], group_of: Sequence[int] | None = None
    ) -> None:
        self.ranks: tuple[int, ...] = (rank,)
        self.workers = len(members)
        self.members: tuple[int, ...] = tuple(members)
        self.group_of: tuple[int, ...] = tuple(group_of or (0,) * len(members))

    def scores(self, own: Sequence[float]) -> list[float]:
        """Raise UsageError."""
        raise _unsupported("all workers' scores")

    def from_workers(self, x: Tensor, sources: Sequence[int]) -> Tensor:
        """Raise UsageError."""
        raise _unsupported("other workers' weights")

    def mean(self, x: Tensor, *, weights: Tensor | None = None) -> Tensor:
        """Raise UsageError."""
        raise _unsupported("a mean of all workers")

    def largest(self, x: Tensor) -> Tensor:
        """Raise UsageError."""
        raise _unsupported("a maximum over all workers")

    def gather(self, messages: Tensor) -> Tensor:
        """Raise UsageError."""
        raise _unsupported("all workers' messages")

    def send(self, x: Tensor, targets: Sequence[int]) -> Tensor:
        """Raise UsageError."""
        raise _unsupported("messages between pairs")

    def place(self, value: Tensor) -> None:
        """Raise UsageError."""
        raise _unsupported("a new server variable")

    def fetch(self, row: int) -> Tensor:
        """Raise UsageError."""
        raise _unsupported("a server variable")

    def push(self, row: int, change: Tensor) -> None:
        """Raise UsageError."""
        raise _unsupported("a server variable")


def _unsupported(what: str) -> UsageError:
    return UsageError(
        f"The sync rule needs {what}, which trigger='background' does not provide. Use "
        "trigger='fixed'."
    )


def check_supports_async(rule: SyncRule[Any]) -> None:
    """Raise UsageError if the rule cannot run with ``trigger="background"``."""
    if rule.capabilities.follows_leader and type(rule).own_scores is SyncRule.own_scores:
        raise UsageError(
            f"{type(rule).__name__} must implement own_scores() to follow a leader with "
            "trigger='background', because workers publish their scores before a round."
        )
    features = list_features(rule, "background") & {Feature.COLLECTIVE_RULE, Feature.BACKGROUND}
    check_features(features, f"{type(rule).__name__}: ")


def sync_with_server[StateT: Counters](
    rule: SyncRule[StateT], state: StateT, x: Tensor, exchange: Exchange, signals: Signals
) -> Outcome[StateT]:
    """Run one worker's round with the parameter server.

    A worker with non-finite weights restarts from the server's value instead of pushing, which would
    corrupt every other worker.

    Example:
        >>> import torch
        >>> from shoal.sync.easgd import EASGD
        >>> rule, exchange = EASGD(alpha=0.5), Stacked(2)
        >>> state = rule.init(torch.tensor([[1.0], [3.0]]), exchange)
        >>> outcome = sync_with_server(rule, state, torch.tensor([[torch.nan]]), exchange.only(1), Signals())
        >>> outcome.x.item(), exchange.server.item(), outcome.events[0].kind
        (2.0, 2.0, 'replaced')
    """
    if bool(finite_rows(x).all()):
        return rule.exchange_round(state, x, exchange, signals)
    fresh = exchange.fetch(0).clone()
    initial_state = replace(rule.init(fresh, Stacked(1)), steps=state.steps)
    worker = exchange.members[exchange.ranks[0]]
    return Outcome(
        x=fresh,
        state=initial_state,
        events=(Event(kind="replaced", step=state.steps, values={"worker": worker}),),
        pulls=(Pull(toward="server", fraction=1.0, rows=(0,), replaced=(0,)),),
        is_round=True,
    )
