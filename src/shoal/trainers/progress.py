"""Where a training is in its data, while the batches of its steps change.

An epoch always has the same batches, those of the training's first size. A *step* takes ``batches`` of them,
a number that only a restart changes. The script's schedules are planned in *reference steps*, which have the
first size's number.

A restart with another number need not begin at one of its own steps' boundaries. The epoch is then *shifted*:
the loader puts some batches in front of it, which the loop counts as trained.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

from shoal.trainers.options import TrainerOptions


class Plan(Protocol):
    """What a training's first start has fixed."""

    size: int
    local_batch: int

    @property
    def batches(self) -> int: ...


@dataclass(frozen=True, kw_only=True)
class Length:
    """A training's length.

    Attributes:
        epoch_batches: Those of all ranks together, or None for a stream.
        steps: The reference steps of the whole training, or None if it has no known end.
        is_in_steps: It ends after that many steps at any batch, and not with its epochs.
    """

    epoch_batches: int | None = None
    steps: int | None = None
    is_in_steps: bool = False


class Position(NamedTuple):
    """Where a step is. ``step`` counts the trainer's steps before it, and ``index`` those of its epoch."""

    step: int
    epoch: int
    index: int  # pyright: ignore[reportIncompatibleMethodOverride]


class SampleProgress:
    """Its methods take the fields of a :class:`Position`.

    Args:
        stored: The :meth:`state_dict` of the checkpoint, if there is one.

    Attributes:
        length: Set it once the trainer has its loader.
        shift: The batches in front of the present epoch.
    """

    def __init__(
        self, options: TrainerOptions, plan: Plan, size: int, stored: dict[str, Any] | None
    ) -> None:
        self.length = Length()
        self.shift = 0
        self._options = options
        self._plan = plan
        self._size = size
        self._stored = stored
        self._next_batches = 0
        self._scheduled_steps: int | None = stored["scheduled_steps"] if stored else None
        # Where the step before a restart began, which may have had other batches.
        self._earlier_start: dict[int, int] = {}

    @property
    def batches(self) -> int:
        """Those of a step of this process, on all ranks together."""
        options, plan = self._options, self._plan
        if options.follows_workers:
            return plan.batches // plan.size * self._size
        if options.growth is None:
            return plan.batches
        first = options.growth.batches[0] // plan.local_batch
        return self._stored["next_batches"] if self._stored else first

    @property
    def has_other_batches(self) -> bool:
        """Whether the steps before the restart had another number."""
        return self._stored is not None and self._stored["batches"] != self.batches

    def count_most_workers(self) -> int:
        """Return the largest size of a batch that follows the workers, and 0 for any other batch."""
        if not self._options.follows_workers:
            return 0
        worker_batch = self._plan.batches // self._plan.size * self._plan.local_batch
        cap = getattr(self._options.policy, "samples", None)
        return max(1, cap // worker_batch) if cap and worker_batch else sys.maxsize

    def state_dict(self) -> dict[str, Any]:
        return {
            "batches": self.batches,
            "next_batches": self._next_batches or self.batches,
            "shift": self.shift,
            "scheduled_steps": self._scheduled_steps,
        }

    # The position

    def resume(self, index: int, *, can_shift: bool, least: int = 0) -> int:
        """Convert the checkpoint's index. Without a shift, it is rounded down, but not below ``least``."""
        assert self._stored is not None
        old, self.shift = self._stored["batches"], self._stored["shift"]
        if old == self.batches:
            return index
        start, position = (self._cap(n * old - self.shift) for n in (index - 1, index))
        index = math.ceil(position / self.batches)
        self.shift = index * self.batches - position
        if self.shift and not can_shift:
            index, self.shift = max(least, index - 1), 0
        self._earlier_start = {index - 1: start}
        return index

    def convert_reference_steps(self, steps: int) -> tuple[int, int]:
        """Return the epoch and the index after that many, as of a checkpoint that the script has given."""
        epoch, index = divmod(steps, self._count_epoch_steps(self._plan.batches))
        return epoch, index * self._plan.batches // self.batches

    def end_epoch(self) -> None:
        self.shift = 0
        self._earlier_start = {}

    def locate(self, index: int) -> int:
        """Return how many of the epoch's batches those steps have trained."""
        return self._earlier_start.get(index, self._cap(index * self.batches - self.shift))

    def _cap(self, position: int) -> int:
        return max(0, min(position, self.length.epoch_batches or position))

    def count_samples(self, step: int, epoch: int, index: int) -> int:
        """A stream's are estimated from the present batch."""
        total = self.length.epoch_batches
        batches = epoch * total + self.locate(index) if total else step * self.batches
        return batches * self._plan.local_batch

    def measure_share(self, step: int, epoch: int, index: int) -> float:
        """Return the share of the training's samples that precede a step."""
        length, growth = self.length, self._options.growth
        assert length.steps is not None
        if length.is_in_steps:
            steps = self._count_spanned_steps()
            return float(growth.share_at_step(step, steps) if growth else step / steps)
        assert length.epoch_batches is not None
        epochs, batches = self._find_end()
        total = epochs * length.epoch_batches + batches
        return (epoch * length.epoch_batches + self.locate(index)) / total

    def _count_spanned_steps(self) -> int:
        """Return the steps over which a growth and a recorded schedule are spread."""
        assert self.length.steps is not None
        return self._options.overrides.schedule_steps or self.length.steps

    def _count_epoch_steps(self, batches: int) -> int:
        assert self.length.epoch_batches is not None
        return math.ceil(self.length.epoch_batches / batches)

    def _find_end(self) -> tuple[int, int]:
        """Return the training's whole epochs, and the batches of a further one."""
        assert self.length.steps is not None
        epochs, steps = divmod(self.length.steps, self._count_epoch_steps(self._plan.batches))
        return epochs, steps * self._plan.batches

    def predict_last_step(self, step: int, epoch: int, index: int) -> int | None:
        """Return the steps that the training will have at its end, if its batch stays as it is."""
        length = self.length
        if length.steps is None or length.is_in_steps or not self._options.changes_batch:
            return length.steps
        assert length.epoch_batches is not None
        epochs, last_batches = self._find_end()
        position = self.locate(index)
        if epoch >= epochs:
            left = max(0, last_batches - position) if epoch == epochs else 0
            return step + math.ceil(left / self.batches)
        step += math.ceil((length.epoch_batches - position) / self.batches)
        step += (epochs - epoch - 1) * self._count_epoch_steps(self.batches)
        return step + math.ceil(last_batches / self.batches)

    # Schedules

    def _count_reference_steps(self, step: int, epoch: int, index: int) -> int:
        length, growth = self.length, self._options.growth
        if length.is_in_steps and growth is not None:
            assert length.steps is not None
            return math.floor(
                length.steps * growth.share_at_step(step, self._count_spanned_steps())
            )
        if length.is_in_steps or length.epoch_batches is None:
            return step
        position, reference = self.locate(index), self._plan.batches
        if position == length.epoch_batches:
            epoch, position = epoch + 1, 0
        steps = epoch * self._count_epoch_steps(reference) + position // reference
        return min(steps, length.steps or steps)

    def count_scheduler_steps(self, step: int, epoch: int, index: int) -> int:
        """Return how far the update of this step advances a scheduler. Call it once per step."""
        if not self._options.changes_batch:
            return 1
        before = self._scheduled_steps
        if before is None:
            before = self._count_reference_steps(step, epoch, index)
        self._scheduled_steps = max(before, self._count_reference_steps(step + 1, epoch, index + 1))
        return self._scheduled_steps - before

    # A growing batch

    def plan_growth(self, step: int, epoch: int, index: int) -> int:
        """Return the batches with which this step has to restart, or 0 if it has the right ones.

        A doubling waits until it needs no shift, which not every loader allows.
        """
        growth, length = self._options.growth, self.length
        if growth is None:
            return 0
        assert length.steps is not None
        if length.is_in_steps:
            samples = growth.batch_at_step(step, self._count_spanned_steps())
        else:
            samples = growth.batch_at(self.measure_share(step, epoch, index))
        batches = samples // self._plan.local_batch
        if batches != self.batches and self.locate(index) % batches == 0:
            self._next_batches = batches
        return self._next_batches

    def cancel_growth(self) -> None:
        self._next_batches = 0


def shift_batches[Batch](batches: Iterable[Batch], shift: int) -> Iterator[Batch]:
    """Put that many copies of an epoch's first batch in front of it."""
    for number, batch in enumerate(batches):
        yield from [batch] * (1 if number else shift + 1)
