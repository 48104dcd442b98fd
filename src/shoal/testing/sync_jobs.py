"""Pairs of a rule and a task, for the multi-process conformance suites."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Protocol

import torch
from torch import Tensor

from shoal.sync.base import Signals, SyncRule
from shoal.testing.sync import span
from shoal.testing.sync_task import LR, Task

TRACE_STEPS = 10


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
    """The per-row form of the task in :func:`shoal.testing.sync_task.integer_trace`."""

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


@dataclass(frozen=True, kw_only=True)
class Job:
    """A rule and a task.

    ``kind`` is ``"plain"``, ``"trace"``, or ``"ill"``, which adds a NaN loss, an idle worker and an
    unused parameter.
    """

    label: str
    rule: SyncRule[Any]
    kind: str

    @property
    def key(self) -> str:
        """A unique name for the job."""
        return f"{self.label} / {self.kind}"

    @property
    def steps(self) -> int:
        """Number of optimizer steps."""
        return TRACE_STEPS if self.kind == "trace" else span(self.rule)

    @property
    def lr(self) -> float:
        """Learning rate of its plain SGD."""
        return 1.0 if self.kind == "trace" else LR

    def task(self, workers: int) -> Trains:
        """Create the task."""
        if self.kind == "trace":
            return Integers(workers)
        if self.kind == "ill":
            last, middle = frozenset({workers - 1}), frozenset({workers // 2})
            return Task(bad_losses=frozenset({0}), idle=last, branchless=middle)
        return Task()
