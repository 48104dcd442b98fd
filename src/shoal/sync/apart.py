"""Rounds that one worker has by itself, without a meeting: which rules have them, and what they may ask for."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, TypeVar

from torch import Tensor

from shoal.errors import UsageError
from shoal.sync.contract import Event, Exchange, Outcome, Pull, Signals, SyncRule
from shoal.sync.soundness import finite_rows
from shoal.sync.stacked import Stacked
from shoal.sync.states import Counters

StateT = TypeVar("StateT", bound=Counters)


class Apart:
    """An :class:`~shoal.sync.contract.Exchange` of one worker by itself: children add what it can have.

    Args:
        rank: the worker's.
        members: the number of each rank's worker.
        group_of: the group of each rank; None: all are in one.
    """

    is_together = False

    def __init__(
        self, rank: int, members: Sequence[int], group_of: Sequence[int] | None = None
    ) -> None:
        self.ranks: tuple[int, ...] = (rank,)
        self.workers = len(members)
        self.members: tuple[int, ...] = tuple(members)
        self.group_of: tuple[int, ...] = tuple(group_of or (0,) * len(members))

    def scores(self, own: Sequence[float]) -> list[float]:
        """Not by itself."""
        raise _cannot("everybody's scores")

    def from_workers(self, x: Tensor, sources: Sequence[int]) -> Tensor:
        """Not by itself."""
        raise _cannot("other workers' weights")

    def mean(self, x: Tensor, *, weights: Tensor | None = None) -> Tensor:
        """Not by itself."""
        raise _cannot("a mean of all workers")

    def largest(self, x: Tensor) -> Tensor:
        """Not by itself."""
        raise _cannot("a maximum over all workers")

    def send(self, x: Tensor, targets: Sequence[int]) -> Tensor:
        """Not by itself."""
        raise _cannot("messages between pairs")

    def place(self, value: Tensor) -> None:
        """Not by itself."""
        raise _cannot("a new server variable")

    def fetch(self, row: int) -> Tensor:
        """Not by itself."""
        raise _cannot("a server variable")

    def push(self, row: int, change: Tensor) -> None:
        """Not by itself."""
        raise _cannot("a server variable")


def _cannot(what: str) -> UsageError:
    return UsageError(
        f"trigger = 'background' with a rule that needs {what} there; a worker by itself follows a leader's "
        "snapshot or visits a server; use trigger='fixed'"
    )


# The state's type is of no concern here.
def check_apart(rule: SyncRule[Any]) -> None:
    """Refuse rules whose rounds take all workers together.

    Raises:
        UsageError: the rule has no leader to follow, and no server to visit.
    """
    if rule.capabilities.follows_leader and type(rule).own_scores is SyncRule.own_scores:
        raise UsageError(
            f"{type(rule).__name__} must implement own_scores() to follow a leader with "
            "trigger='background', because workers publish their scores before a round."
        )
    if rule.capabilities.supports_async or rule.center_at == "server":
        return
    raise UsageError(
        f"trigger = 'background' with sync = {type(rule).__name__}, whose rounds take all workers together; "
        "only Leader, EAMSGD, Downpour and EASGD (unless synchronous) have workers that do not meet; use one "
        "of them, or trigger='fixed'"
    )


def visit(
    rule: SyncRule[StateT], state: StateT, x: Tensor, exchange: Exchange, signals: Signals
) -> Outcome[StateT]:
    """One worker's round at the server.

    A worker whose weights are not finite pushes nothing, or they would soon be everybody's: it begins anew
    from what the server has.

    Args:
        rule: one with a server.
        state: of this worker, a round being due.
        x: ``[1, d]``, its weights after the complete optimizer step.
        exchange: of this one row.
        signals: what the worker knows about the step.

    Example:
        >>> import torch
        >>> from shoal.sync.easgd import EASGD
        >>> rule, exchange = EASGD(alpha=0.5), Stacked(2)
        >>> state = rule.init(torch.tensor([[1.0], [3.0]]), exchange)
        >>> outcome = visit(rule, state, torch.tensor([[torch.nan]]), exchange.only(1), Signals())
        >>> outcome.x.item(), exchange.server.item(), outcome.events[0].kind
        (2.0, 2.0, 'replaced')
    """
    if bool(finite_rows(x).all()):
        return rule.exchange_round(state, x, exchange, signals)
    fresh = exchange.fetch(0).clone()
    begun = replace(rule.init(fresh, Stacked(1)), steps=state.steps)
    worker = exchange.members[exchange.ranks[0]]
    return Outcome(
        x=fresh,
        state=begun,
        events=(Event(kind="replaced", step=state.steps, values={"worker": worker}),),
        pulls=(Pull(toward="server", fraction=1.0, rows=(0,), replaced=(0,)),),
        is_round=True,
    )
