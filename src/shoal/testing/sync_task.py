"""The tasks and training loop of the sync conformance suite."""

from __future__ import annotations

import io
from dataclasses import dataclass, field
from math import nan
from typing import Any, Protocol

import torch
from torch import Size, Tensor

from shoal.sync.base import Event, Exchange, Outcome, Signals, SyncRule
from shoal.sync.stacked import Stacked
from shoal.sync.states import Counters

LAYOUT = (Size([6, 5]), Size([7]), Size([12, 4]))
"""Shapes of the parameters of the test problem."""

NUMBERS = sum(shape.numel() for shape in LAYOUT)
LR = 0.125


@dataclass(frozen=True, kw_only=True, eq=False)
class Task:
    """A noisy quadratic with loss h (x - c)^2 / 2. The noise depends only on the rank and step.

    Attributes:
        dtype: Type of the weights.
        bad_losses: Ranks that report a NaN loss.
        idle: Ranks that never have samples.
        branchless: Ranks that produce no gradient for the last parameter.
        judged: Whether to provide ``Signals.judge``.
    """

    dtype: torch.dtype = torch.float32
    bad_losses: frozenset[int] = frozenset()
    idle: frozenset[int] = frozenset()
    branchless: frozenset[int] = frozenset()
    judged: bool = True

    def start(self, workers: int) -> Tensor:
        """Different weights for each rank."""
        return torch.cat([self._draw(rank, -1) for rank in range(workers)]) * 2

    def losses(self, x: Tensor, ranks: tuple[int, ...]) -> Tensor:
        """Each row's loss."""
        return torch.stack([self._loss(row, rank) for row, rank in zip(x, ranks, strict=True)])

    def gradients(self, x: Tensor, ranks: tuple[int, ...], step: int) -> Tensor:
        """Each row's gradient with its noise; zero for a worker without samples."""
        rows = [
            torch.zeros_like(row)
            if rank in self.idle
            else self._curvature() * (row - 1.0) + self._draw(rank, step)[0] * 0.1
            for row, rank in zip(x, ranks, strict=True)
        ]
        found = torch.stack(rows)
        without = [place for place, rank in enumerate(ranks) if rank in self.branchless]
        found[without, -LAYOUT[-1].numel() :] = 0.0
        return found

    def signals(self, x: Tensor, ranks: tuple[int, ...], lr: float) -> Signals:
        """Return the signals of a step that started at ``x``."""
        losses = self.losses(x, ranks)
        losses[[place for place, rank in enumerate(ranks) if rank in self.bad_losses]] = nan
        counts = torch.tensor([0 if rank in self.idle else 8 for rank in ranks])

        def judge(weights: Tensor) -> list[float]:
            return self.losses(weights, ranks).tolist()

        return Signals(
            lr=lr,
            losses=losses,
            counts=counts if self.idle else None,
            judge=judge if self.judged else None,
        )

    def _curvature(self) -> Tensor:
        return torch.linspace(0.25, 2.0, NUMBERS, dtype=self.dtype)

    def _loss(self, row: Tensor, rank: int) -> Tensor:
        if rank in self.idle:
            return torch.tensor(nan, dtype=torch.float64)
        return (self._curvature() * (row - 1.0).square()).double().sum() / 2

    def _draw(self, rank: int, step: int) -> Tensor:
        generator = torch.Generator().manual_seed(1000 * (step + 1) + rank)
        return torch.randn((1, NUMBERS), generator=generator).to(self.dtype)


class Trains(Protocol):
    """The interface of a conformance task."""

    def start(self, workers: int) -> Tensor:
        """Starting weights of all ranks."""
        ...

    def gradients(self, x: Tensor, ranks: tuple[int, ...], step: int) -> Tensor:
        """Each row's gradient."""
        ...

    def signals(self, x: Tensor, ranks: tuple[int, ...], lr: float) -> Signals:
        """Return the signals of a step that started at ``x``."""
        ...


@dataclass
class Integers:
    """The task of :func:`integer_trace`."""

    workers: int
    _step: int = 0

    def start(self, workers: int) -> Tensor:
        """Zeros."""
        return torch.zeros((workers, 3), dtype=torch.float64)

    def gradients(self, x: Tensor, ranks: tuple[int, ...], step: int) -> Tensor:
        """Return small integers."""
        self._step = step
        rank = torch.tensor(ranks, dtype=torch.float64)
        return torch.stack([rank + 1, (step + rank) % 3 - 1, x[:, 2] - rank], dim=1)

    def signals(self, x: Tensor, ranks: tuple[int, ...], lr: float) -> Signals:
        """Return losses that select a different leader on each step."""
        rank = torch.tensor(ranks, dtype=torch.float64)
        losses = (x[:, 2] - rank).abs() + (self._step + rank) % self.workers
        return Signals(lr=1.0, losses=losses, judge=lambda weights: weights.sum(dim=1).tolist())


@dataclass(frozen=True, kw_only=True, eq=False)
class Place[StateT: Counters]:
    """The weights, rule state and step count of a run."""

    x: Tensor
    state: StateT
    step: int = 0


@dataclass(frozen=True, kw_only=True, eq=False)
class Row:
    """What one step did: the weights after it, whether it ended in a round, and its events."""

    x: Tensor
    is_round: bool
    events: tuple[Event, ...] = field(default=())


def begin[StateT: Counters](
    rule: SyncRule[StateT], task: Task, exchange: Exchange
) -> Place[StateT]:
    """Initialize the local rows and the rule."""
    x = task.start(exchange.workers)[list(exchange.ranks)]
    return Place(x=x, state=rule.init(x, exchange, LAYOUT))


def step[StateT: Counters](
    rule: SyncRule[StateT], task: Trains, exchange: Exchange, place: Place[StateT], lr: float = LR
) -> tuple[Place[StateT], Outcome[StateT]]:
    """Take one plain SGD step under the rule."""
    at, state = rule.before_step(place.state, place.x)
    gradients = task.gradients(at, exchange.ranks, place.step)
    signals = task.signals(at, exchange.ranks, lr)
    gradients, state = rule.reduce_gradients(state, gradients, exchange, signals)
    outcome = rule.after_step(state, at - gradients * lr, exchange, signals)
    return Place(x=outcome.x, state=outcome.state, step=place.step + 1), outcome


def walk[StateT: Counters](
    rule: SyncRule[StateT], task: Trains, exchange: Exchange, place: Place[StateT], steps: int
) -> tuple[list[Row], Place[StateT]]:
    """Take several steps. Return a record of each, and the final position."""
    rows: list[Row] = []
    for _ in range(steps):
        place, outcome = step(rule, task, exchange, place)
        rows.append(Row(x=outcome.x, is_round=outcome.is_round, events=outcome.events))
    return rows, place


def run[StateT: Counters](
    rule: SyncRule[StateT], *, workers: int, steps: int, task: Task | None = None
) -> tuple[list[Row], Place[StateT], Stacked]:
    """Train stacked workers from the start. Return the step records, final position and exchange."""
    task = task or Task()
    exchange = Stacked(workers)
    rows, place = walk(rule, task, exchange, begin(rule, task, exchange), steps)
    return rows, place, exchange


def integer_trace(rule: SyncRule[Any], *, workers: int, steps: int) -> list[list[float]]:
    """Return all workers' flattened weights after each step of an integer-valued problem.

    At learning rate 1, worker r's gradient in step t is (r + 1, (t + r) mod 3 - 1, x_2 - r), and its loss
    is |x_2 - r| + (t + r) mod workers. The arithmetic is exact if the rule's fractions are powers of two.
    """
    return run_integers(rule, workers, steps)[0]


def run_integers(
    rule: SyncRule[Any], workers: int, steps: int
) -> tuple[list[list[float]], Stacked]:
    """Return the :func:`integer_trace`, and the exchange that it ran on."""
    task, exchange = Integers(workers), Stacked(workers)
    x = task.start(workers)
    place = Place(x=x, state=rule.init(x, exchange))
    trace: list[list[float]] = []
    for _ in range(steps):
        place, _ = step(rule, task, exchange, place, lr=1.0)
        trace.append(place.x.flatten().tolist())
    return trace, exchange


def save_and_load[StateT: Counters](rule: SyncRule[StateT], state: StateT) -> StateT:
    """Return a state as it is after a restart."""
    file = io.BytesIO()
    torch.save(rule.state_dict(state), file)
    file.seek(0)
    return rule.load_state_dict(torch.load(file, weights_only=True))
