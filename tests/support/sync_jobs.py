"""Pairs of a rule and a task, for the multi-process conformance suites."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from shoal.sync.base import SyncRule
from shoal.testing.sync import span
from shoal.testing.sync_task import LR, Integers, Task, Trains

TRACE_STEPS = 10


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
