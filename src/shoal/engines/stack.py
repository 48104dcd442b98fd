"""Schedule trials onto the rows of parameter stacks.

A program call trains the first rows of one stack. Trials are swapped only to bring those with
remaining steps together. The row count is rounded up, with zero rows as padding, to a size that was
verified to give bit-identical results.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol

import numpy as np
import torch
from torch import Tensor

from shoal.engines.block import Block, Layout, initial_tensors
from shoal.engines.contract import SavedTrial
from shoal.engines.held import HeldTrials
from shoal.engines.task import Task
from shoal.engines.update import SLOTS, Floats, GradientConsumer, RowUpdate, Settings
from shoal.errors import UsageError
from shoal.trials.records import Trial

_PLANNED_INDICES = 2**17
"""Maximum sample indices prepared at once (1 MiB)."""
_PLANNED_STEPS = 512


class Call(NamedTuple):
    """The inputs of one step on the first ``rows`` rows of a stack.

    Attributes:
        samples: Training set indices, shape (rows * global_batch,), grouped by row.
        losses: Output buffer for each row's mean loss, shape (rows,).
        number: The step's index in the update's plan.
    """

    block: Block
    rows: int
    samples: Tensor
    losses: Tensor
    update: GradientConsumer
    number: int


class Program(Protocol):
    """Trains the first rows of a stack."""

    @property
    def takes_turns(self) -> bool:
        """Whether rows are updated one at a time through a single gradient row."""
        ...

    def step(self, call: Call) -> None:
        """Run the forward pass, backward pass and update."""
        ...

    def outputs(self, block: Block, rows: int, inputs: Tensor) -> Tensor | None:
        """Return outputs of shape (rows, samples, ...) for shared inputs, or None if unsupported."""
        ...


class _At(NamedTuple):
    block: int
    row: int


class StackEngine(HeldTrials):
    """Trains trials in stacks of ``slots`` rows.

    ``sizes`` lists the allowed rows per call, ascending and ending with ``slots``.
    """

    def __init__(
        self,
        name: str,
        task: Task,
        layout: Layout,
        program: Program,
        *,
        slots: int,
        sizes: Sequence[int] | None = None,
    ) -> None:
        super().__init__()
        sizes = tuple(sizes or (slots,))
        if slots < 1 or sizes[-1] != slots or list(sizes) != sorted(set(sizes)) or sizes[0] < 1:
            raise UsageError(
                f"sizes must be positive, ascending and end with slots ({slots}), got {sizes}."
            )
        self.name = name
        self.slots, self.sizes = slots, sizes
        self._task, self._layout, self._program = task, layout, program
        self._blocks: list[Block] = []
        self._updates: list[RowUpdate] = []
        self._rows: list[list[int | None]] = []
        self._at: dict[int, _At] = {}
        self._idle = Settings(lr=_no_rates)

    def admit(self, trial: Trial, saved: SavedTrial | None = None) -> None:
        self._hold(trial, saved, self._task)
        at = self._free_row()
        start = initial_tensors(self._task.initial(trial.seed)) if saved is None else saved.tensors
        self._blocks[at.block].load(at.row, start)
        self._rows[at.block][at.row] = trial.id
        self._at[trial.id] = at

    def release(self, trial: int) -> None:
        del self._held[trial]
        at = self._at.pop(trial)
        self._rows[at.block][at.row] = None
        self._blocks[at.block].clear(at.row)

    def _free_row(self, *, beyond: int = 0, block: int | None = None) -> _At:
        """Find a free row, adding a stack if needed. In ``block``, skip rows before ``beyond``."""
        for number, rows in enumerate(self._rows):
            first = beyond if number == block else 0
            for row in range(first, self.slots):
                if rows[row] is None:
                    return _At(number, row)
        made = Block(
            self._layout,
            self.slots,
            SLOTS[self._task.kind],
            gradient_rows=1 if self._program.takes_turns else self.slots,
        )
        self._blocks.append(made)
        self._rows.append([None] * self.slots)
        self._updates.append(made.create_optimizer(self._task.kind, decays=self._task.decays))
        return _At(len(self._blocks) - 1, 0)

    def weights(self, trial: int) -> Mapping[str, Tensor]:
        at = self._at[trial]
        return self._blocks[at.block].weights(at.row)

    def outputs(self, trials: Sequence[int], inputs: Tensor) -> Tensor | None:
        blocks = {self._at[number].block for number in trials}
        if len(blocks) != 1:
            return None
        block, rows = blocks.pop(), [self._at[number].row for number in trials]
        size = next(size for size in self.sizes if size > max(rows))
        found = self._program.outputs(self._blocks[block], size, inputs)
        if found is None:
            return None
        return found[: len(rows)] if rows == list(range(len(rows))) else found[rows]

    def save(self, trial: int) -> SavedTrial:
        at = self._at[trial]
        return self._held[trial].saved(self._blocks[at.block].tensors(at.row))

    def portions(self, trials: Sequence[int]) -> Sequence[Sequence[int]]:
        """Group trials by stack, at most ``slots`` per group."""
        together = sorted(trials, key=lambda number: self._at[number])
        return [together[i : i + self.slots] for i in range(0, len(together), self.slots)]

    @torch.no_grad()
    def advance(self, targets: Mapping[int, int]) -> None:
        left = {n: t - self._held[n].step for n, t in targets.items() if self._held[n].step < t}
        for number in left:
            self._held[number].begin()
        block = None
        while left:
            if block is None or not self._in_block(block, left):
                block = max(range(len(self._blocks)), key=lambda b: len(self._in_block(b, left)))
            steps = self._run(block, self._gather(block, left), left)
            assert steps > 0
            left = {n: t - self._held[n].step for n, t in targets.items() if self._held[n].step < t}

    def _in_block(self, block: int, left: Mapping[int, int]) -> list[int]:
        return [n for n in self._rows[block] if n is not None and n in left]

    def _gather(self, block: int, left: Mapping[int, int]) -> list[int | None]:
        """Move pending trials into the first rows of a stack and return those rows' trial ids."""
        chosen = self._in_block(block, left)
        waiting = sorted((n for n in left if n not in chosen), key=lambda n: (-left[n], n))
        chosen += waiting[: self.slots - len(chosen)]
        size = next(size for size in self.sizes if size >= len(chosen))
        wanted = set(chosen)
        rows = self._rows[block]
        # Swap other trials out, preferably into the rows that the chosen ones vacate.
        outside = [n for n in chosen if not (self._at[n].block == block and self._at[n].row < size)]
        for row in range(size):
            occupant = rows[row]
            if occupant is not None and occupant in wanted:
                continue
            if outside:
                self._exchange(_At(block, row), self._at[outside.pop()])
            elif occupant is not None:
                self._exchange(_At(block, row), self._free_row(beyond=size, block=block))
        assert not outside
        return rows[:size]

    def _exchange(self, one: _At, other: _At) -> None:
        self._blocks[one.block].swap(one.row, self._blocks[other.block], other.row)
        rows, others = self._rows[one.block], self._rows[other.block]
        rows[one.row], others[other.row] = others[other.row], rows[one.row]
        for at in (one, other):
            occupant = self._rows[at.block][at.row]
            if occupant is not None:
                self._at[occupant] = at

    def _run(self, block: int, rows: Sequence[int | None], left: Mapping[int, int]) -> int:
        """Train rows until one reaches its target or the plan ends. Return the steps taken."""
        task, batch, size = self._task, self._task.global_batch, len(rows)
        held = {row: self._held[n] for row, n in enumerate(rows) if n is not None}
        steps = min(left[entry.trial.id] for entry in held.values())
        steps = max(1, min(steps, _PLANNED_STEPS, _PLANNED_INDICES // (size * batch)))
        indices = np.zeros((steps, size, batch), dtype=np.int64)
        for row, entry in held.items():
            indices[:, row] = entry.order.take(entry.step, steps)
        samples = torch.from_numpy(indices).view(steps, size * batch).to(task.device)
        losses = torch.empty((steps, size), dtype=self._layout.dtype, device=task.device)
        update = self._updates[block]
        update.plan(
            [held[r].settings if r in held else self._idle for r in range(size)],
            [held[r].step if r in held else 0 for r in range(size)],
            steps,
        )
        train, memory = self._program.step, self._blocks[block]
        for number, (part, out) in enumerate(zip(samples.unbind(0), losses.unbind(0), strict=True)):
            train(Call(memory, size, part, out, update, number))
        for row, column in enumerate(losses.T.tolist()):
            if row in held:
                held[row].record(column)
        return steps


def _no_rates(start: int, steps: int) -> Floats:
    return np.zeros(steps)
