"""An epoch's length and the script's place in it, in batches and in steps.

A script plans its schedules once, for the workers that the run starts with, as it would under DDP.
A step of that many workers is a *reference step*. After a resize a step counts as more or less than one.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable
from dataclasses import dataclass
from fractions import Fraction
from typing import Any

from torch.utils.data import DataLoader

from shoal.ports.accelerate.batch_modes import BatchMode
from shoal.ports.accelerate.loaders import count_batches


@dataclass
class EpochPosition:
    """The committed steps of an epoch, and the batches that all workers used in them."""

    epoch: int = -1
    steps: int = 0
    batches: int = 0


class BatchCounter:
    """Counts the batches of all workers.

    Args:
        script_batch: the script's batch size times its accumulation, before the launcher changed either.
        count_workers: returns the fleet's present size.

    Attributes:
        planned_workers: the workers of a reference step. A run keeps the number that it began with.
        epoch_batches: batches in an epoch; infinite for a stream without a length.
    """

    def __init__(
        self,
        mode: BatchMode,
        loader: DataLoader[Any],
        planned_workers: int,
        *,
        script_batch: int,
        count_workers: Callable[[], int],
    ) -> None:
        self.mode = mode
        self.planned_workers = planned_workers
        self.position = EpochPosition()
        self.script_batch = script_batch
        self._count_workers = count_workers
        self.epoch_batches = count_batches(loader)
        self._drops_last = loader.drop_last

    # The planned workers

    @property
    def reference_batches(self) -> int:
        """Batches in a reference step."""
        return self.mode.count_batches(self.planned_workers)

    @property
    def epoch_steps(self) -> int:
        """Reference steps in an epoch of known length."""
        rounded = math.floor if self._drops_uneven_batches else math.ceil
        # The length that DDP's loader would have on each planned worker.
        batches = rounded(self.epoch_batches * self.mode.accumulation / self.reference_batches)
        return max(1, math.ceil(batches / self.mode.accumulation))

    @property
    def _drops_uneven_batches(self) -> bool:
        return self._drops_last and self.mode.has_worker_per_rank

    # The present workers

    @property
    def step_batches(self) -> int:
        """Batches in a full step."""
        return self.mode.count_step_batches(self._count_workers())

    @property
    def batches_left(self) -> float:
        """Batches left in the epoch. An estimate where workers do not step together."""
        batches = self.epoch_batches - self.position.batches
        if (
            self._drops_uneven_batches and batches < math.inf
        ):  # Every worker has a batch in the last step.
            return batches - batches % (self.step_batches // self.mode.accumulation)
        return batches

    def advance(self, batches: int) -> int:
        """Count one step over ``batches`` batches, and return the reference steps that it began."""
        position, before = self.position, self._reference_steps
        position.steps += 1
        position.batches += int(min(batches, self.batches_left))
        if not self.batches_left:
            position.batches = int(self.epoch_batches)
        return self._reference_steps - before

    def preview_advance(self, batches: int) -> int:
        """Return what :meth:`advance` will return."""
        trial = copy.copy(self)
        trial.position = copy.copy(self.position)
        return trial.advance(batches)

    # Schedules

    @property
    def _reference_steps(self) -> int:
        if self.batches_left:
            steps = self.mode.count_begun_steps(self.position.batches, self.reference_batches)
        else:
            steps = math.ceil(self.position.batches / self.reference_batches)
        return steps if self.epoch_batches == math.inf else min(steps, self.epoch_steps)

    @property
    def local_batches(self) -> int:
        """The script's own local batches that this epoch has completed, over all workers."""
        rounded = math.floor if self.batches_left else math.ceil
        return rounded(self.position.batches * self.mode.batch_size / self.script_batch)

    def count_local_steps(self, earlier_batches: int, limit: float, epochs: int | None) -> int:
        """Count the :attr:`local_batches` since then, slowed so that ``epochs`` have at most ``limit``."""
        if not epochs or math.inf in (limit, self.epoch_batches):
            return self.local_batches - earlier_batches
        length = math.ceil(self.epoch_batches * self.mode.batch_size / self.script_batch)
        pace = min(1, Fraction(limit) / (epochs * length))
        start = self.position.epoch * length
        before = math.floor(pace * (start + earlier_batches))
        return math.floor(pace * (start + self.local_batches)) - before
