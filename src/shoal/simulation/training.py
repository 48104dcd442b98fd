"""The state of all simulated replicas and the interface for training them.

Workers are independent between rounds, so their steps can be computed in any order. The eager and
vectorized trainers work on the same rows and agree up to rounding.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Protocol

from torch import Tensor

from shoal.data.order import Indices
from shoal.engines.update import Floats, Settings
from shoal.simulation.faults import Faults
from shoal.simulation.stack import Optimizer


@dataclass(frozen=True, kw_only=True)
class Work:
    """Consecutive steps of one worker, starting at its step ``first``.

    ``samples`` has shape (steps, local_batch) and ``lr`` has shape (steps,).
    """

    row: int
    samples: Indices
    lr: Floats
    first: int = 0
    faults: Faults = field(default_factory=lambda: Faults(worker=0))

    @property
    def steps(self) -> int:
        return len(self.samples)

    def part(self, first: int, last: int) -> Work:
        """Return the steps ``first:last``."""
        return replace(
            self,
            samples=self.samples[first:last],
            lr=self.lr[first:last],
            first=self.first + first,
        )


class Training(Protocol):
    """Trains the rows of a stack."""

    @property
    def name(self) -> str:
        """``loop``, ``layers`` or ``vmap``."""
        ...

    def advance(self, work: Sequence[Work]) -> Mapping[int, Floats]:
        """Run the steps, at most one entry per row. Return each row's losses before each update."""
        ...

    def gradients(self, work: Sequence[Work]) -> tuple[Tensor, Mapping[int, Floats]]:
        """Compute one step's gradients for rows 0, 1, ... without updating.

        Returns gradients ``[rows, d]``, valid until the next call, and each row's loss, shape (1,).
        """
        ...

    def update(self, work: Sequence[Work], gradients: Tensor) -> None:
        """Take an optimizer step with ``gradients``, which may be one row expanded to ``[rows,
        d]``.
        """
        ...


def settings_of(optimizer: Optimizer, lr: Floats) -> Settings:
    """Combine the optimizer settings with per-step learning rates."""
    return Settings(
        lr=lambda start, steps: lr,
        momentum=0.0 if optimizer.kind in ("sgd", "adamw") else optimizer.momentum,
        weight_decay=optimizer.weight_decay,
        betas=optimizer.betas,
        eps=optimizer.eps,
    )
