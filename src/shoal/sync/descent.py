"""Run a sync rule on an analytic objective, with all workers in one process."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Protocol

from torch import Tensor

from shoal.sync.base import Event, Signals, SyncRule
from shoal.sync.stacked import Stacked


class Objective(Protocol):
    """A function of ``[rows, d]`` points."""

    def losses(self, points: Tensor, /) -> Tensor:
        """The value at each row, ``[rows]``."""
        ...

    def gradients(self, points: Tensor, /) -> Tensor:
        """The gradient at each row, ``[rows, d]``."""
        ...


@dataclass(frozen=True, kw_only=True, eq=False)
class DescentResult:
    """The final ``[workers, d]`` points and state, and the lowest loss after each step."""

    x: Tensor
    state: Any
    exchange: Stacked
    best: tuple[float, ...]
    events: tuple[Event, ...]

    @property
    def leaders(self) -> list[int]:
        """The leader of each round, for a rule that has leaders."""
        values = [event.values for event in self.events if event.kind == "round"]
        return [leader for leader in (v["leader"] for v in values) if isinstance(leader, int)]

    def center(self, rule: SyncRule[Any]) -> Tensor | None:
        """Return the rule's center variable from its state or the server, if it has one."""
        own = rule.center(self.state)
        if own is not None:
            return own
        return self.exchange.server if self.exchange.has_server else None


def descend(
    rule: SyncRule[Any],
    objective: Objective,
    starts: Tensor,
    *,
    lr: float,
    steps: int,
    exchange: Stacked | None = None,
    gradients: Callable[[int, Tensor], Tensor] | None = None,
    scores: Callable[[int, Tensor], Tensor] | None = None,
) -> DescentResult:
    """Run gradient descent from the ``[workers, d]`` points ``starts``.

    A worker's score is its loss after the step. ``gradients`` and ``scores`` are functions of (step,
    points) that override the objective's, for example to add noise or a faulty worker. The default
    exchange has one group on one node.

    Example:
        >>> import torch
        >>> from shoal.sync.leader import Leader
        >>> from shoal.papers.reproduce.leader.landscapes import DoubleWell
        >>> rule = Leader(sync_every=1, global_sync_every=1, pull=0.1)
        >>> found = descend(rule, DoubleWell(), torch.tensor([[-0.9], [0.5]]), lr=0.1, steps=300)
        >>> [round(x, 4) for x in found.x.flatten().tolist()]     # the follower has changed wells
        [-1.0, -1.0]
    """
    exchange = exchange or Stacked(len(starts))
    x, best, events = starts, [], []
    state = rule.init(x, exchange)
    for number in range(steps):
        at, state = rule.before_step(state, x)
        slope = objective.gradients(at) if gradients is None else gradients(number, at)
        plain = Signals(lr=lr, losses=objective.losses(at))
        slope, state = rule.reduce_gradients(state, slope, exchange, plain)
        stepped = at - slope * lr
        signals = Signals(
            lr=lr,
            losses=plain.losses,
            scores=objective.losses(stepped) if scores is None else scores(number, stepped),
            judge=lambda points: objective.losses(points).tolist(),
        )
        outcome = rule.after_step(state, stepped, exchange, signals)
        x, state = outcome.x, outcome.state
        best.append(float(objective.losses(x).min()))
        events += outcome.events
    return DescentResult(
        x=x, state=state, exchange=exchange, best=tuple(best), events=tuple(events)
    )
