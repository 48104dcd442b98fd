"""Schedule trials onto the rows of parameter stacks, and train any model on them with ``vmap``.

A program call trains the first rows of one stack. Trials are swapped only to bring those with
remaining steps together. The row count is rounded up, with zero rows as padding, to a size that was
verified to give bit-identical results.

Under ``vmap``, in-place buffer updates, such as running statistics, reach the stack. Dropout and
data-dependent branches raise. Silent differences, such as a buffer reassigned in ``forward``, are
caught by verification against eager training.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol, cast

import numpy as np
import torch
from torch import Tensor
from torch.func import functional_call, grad_and_value, vmap

from shoal._support.torch_internals import copy_all
from shoal.errors import UsageError
from shoal.study.engines.contract import SavedTrial
from shoal.study.engines.optimizers import (
    SLOTS,
    GradientConsumer,
    RowHyperparameters,
    StackedOptimizer,
)
from shoal.study.engines.parameter_stack import ParameterStack, RowLayout, initial_tensors
from shoal.study.engines.task import BatchTask, EngineBase, Task
from shoal.study.trials.records import Trial

_PLANNED_INDICES = 2**17
"""Maximum sample indices prepared at once (1 MiB)."""
_PLANNED_STEPS = 512


class StackedStep(NamedTuple):
    """The inputs of one step on the first ``rows`` rows of a stack.

    Attributes:
        samples: Training set indices, shape (rows * global_batch,), grouped by row.
        losses: Output buffer for each row's mean loss, shape (rows,).
        number: The step's index in the update's plan.
    """

    stack: ParameterStack
    rows: int
    samples: Tensor
    losses: Tensor
    update: GradientConsumer
    number: int


class StackedProgram(Protocol):
    """Trains the first rows of a stack."""

    @property
    def shares_gradients(self) -> bool:
        """Whether rows are updated one at a time through a single gradient row."""
        ...

    def step(self, call: StackedStep) -> None:
        """Run the forward pass, backward pass and update."""
        ...

    def outputs(self, stack: ParameterStack, rows: int, inputs: Tensor) -> Tensor | None:
        """Return outputs of shape (rows, samples, ...) for shared inputs, or None if unsupported."""
        ...


class _RowAddress(NamedTuple):
    stack: int
    row: int


class StackedEngine(EngineBase):
    """Trains trials in stacks of ``slots`` rows.

    ``sizes`` lists the allowed rows per call, ascending and ending with ``slots``.
    """

    def __init__(
        self,
        name: str,
        task: Task,
        layout: RowLayout,
        program: StackedProgram,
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
        self._stacks: list[ParameterStack] = []
        self._updates: list[StackedOptimizer] = []
        self._rows: list[list[int | None]] = []
        self._at: dict[int, _RowAddress] = {}
        self._idle = RowHyperparameters(lr=lambda start, steps: np.zeros(steps))

    def admit(self, trial: Trial, saved: SavedTrial | None = None) -> None:
        self._register(trial, saved, self._task)
        at = self._free_row()
        start = initial_tensors(self._task.initial(trial.seed)) if saved is None else saved.tensors
        self._stacks[at.stack].load(at.row, start)
        self._rows[at.stack][at.row] = trial.id
        self._at[trial.id] = at

    def release(self, trial: int) -> None:
        del self._progress[trial]
        at = self._at.pop(trial)
        self._rows[at.stack][at.row] = None
        self._stacks[at.stack].clear(at.row)

    def _free_row(self, *, beyond: int = 0, stack: int | None = None) -> _RowAddress:
        """Find a free row, adding a stack if needed. In ``stack``, skip rows before ``beyond``."""
        for number, rows in enumerate(self._rows):
            first = beyond if number == stack else 0
            for row in range(first, self.slots):
                if rows[row] is None:
                    return _RowAddress(number, row)
        gradients = 1 if self._program.shares_gradients else self.slots
        made = ParameterStack(
            self._layout, self.slots, SLOTS[self._task.kind], gradient_rows=gradients
        )
        self._stacks.append(made)
        self._rows.append([None] * self.slots)
        self._updates.append(made.create_optimizer(self._task.kind, decays=self._task.decays))
        return _RowAddress(len(self._stacks) - 1, 0)

    def weights(self, trial: int) -> Mapping[str, Tensor]:
        at = self._at[trial]
        return self._stacks[at.stack].weights(at.row)

    def outputs(self, trials: Sequence[int], inputs: Tensor) -> Tensor | None:
        stacks = {self._at[number].stack for number in trials}
        if len(stacks) != 1:
            return None
        stack, rows = stacks.pop(), [self._at[number].row for number in trials]
        size = next(size for size in self.sizes if size > max(rows))
        result = self._program.outputs(self._stacks[stack], size, inputs)
        if result is None:
            return None
        return result[: len(rows)] if rows == list(range(len(rows))) else result[rows]

    def save(self, trial: int) -> SavedTrial:
        at = self._at[trial]
        return self._progress[trial].saved(self._stacks[at.stack].tensors(at.row))

    def portions(self, trials: Sequence[int]) -> Sequence[Sequence[int]]:
        """Group trials by stack, at most ``slots`` per group."""
        together = sorted(trials, key=lambda number: self._at[number])
        return [together[i : i + self.slots] for i in range(0, len(together), self.slots)]

    @torch.no_grad()
    def advance(self, targets: Mapping[int, int]) -> None:
        def count_left() -> dict[int, int]:
            steps = {n: target - self._progress[n].step for n, target in targets.items()}
            return {n: count for n, count in steps.items() if count > 0}

        left = count_left()
        for number in left:
            self._progress[number].begin()
        stack = None
        while left:
            if stack is None or not self._in_stack(stack, left):
                stack = max(range(len(self._stacks)), key=lambda b: len(self._in_stack(b, left)))
            self._run(stack, self._gather(stack, left), left)
            left = count_left()

    def _in_stack(self, stack: int, left: Mapping[int, int]) -> list[int]:
        return [n for n in self._rows[stack] if n is not None and n in left]

    def _gather(self, stack: int, left: Mapping[int, int]) -> list[int | None]:
        """Move pending trials into the first rows of a stack and return those rows' trial ids."""
        chosen = self._in_stack(stack, left)
        waiting = sorted((n for n in left if n not in chosen), key=lambda n: (-left[n], n))
        chosen += waiting[: self.slots - len(chosen)]
        size = next(size for size in self.sizes if size >= len(chosen))
        wanted = set(chosen)
        rows = self._rows[stack]
        # Swap other trials out, preferably into the rows that the chosen ones vacate.
        outside = [n for n in chosen if not (self._at[n].stack == stack and self._at[n].row < size)]
        for row in range(size):
            occupant = rows[row]
            if occupant is not None and occupant in wanted:
                continue
            if outside:
                self._exchange(_RowAddress(stack, row), self._at[outside.pop()])
            elif occupant is not None:
                self._exchange(_RowAddress(stack, row), self._free_row(beyond=size, stack=stack))
        assert not outside
        return rows[:size]

    def _exchange(self, one: _RowAddress, other: _RowAddress) -> None:
        self._stacks[one.stack].swap(one.row, self._stacks[other.stack], other.row)
        rows, others = self._rows[one.stack], self._rows[other.stack]
        rows[one.row], others[other.row] = others[other.row], rows[one.row]
        for at in (one, other):
            occupant = self._rows[at.stack][at.row]
            if occupant is not None:
                self._at[occupant] = at

    def _run(self, stack: int, rows: Sequence[int | None], left: Mapping[int, int]) -> None:
        """Train rows until one reaches its target or the plan ends."""
        task, batch, size = self._task, self._task.global_batch, len(rows)
        progress = {row: self._progress[n] for row, n in enumerate(rows) if n is not None}
        steps = min(left[entry.trial.id] for entry in progress.values())
        steps = max(1, min(steps, _PLANNED_STEPS, _PLANNED_INDICES // (size * batch)))
        indices = np.zeros((steps, size, batch), dtype=np.int64)
        for row, entry in progress.items():
            indices[:, row] = entry.order.take(entry.step, steps)
        samples = torch.from_numpy(indices).view(steps, size * batch).to(task.device)
        losses = torch.empty((steps, size), dtype=self._layout.dtype, device=task.device)
        update = self._updates[stack]
        update.plan(
            [progress[r].settings if r in progress else self._idle for r in range(size)],
            [progress[r].step if r in progress else 0 for r in range(size)],
            steps,
        )
        train, memory = self._program.step, self._stacks[stack]
        for number, (part, out) in enumerate(zip(samples.unbind(0), losses.unbind(0), strict=True)):
            train(StackedStep(memory, size, part, out, update, number))
        for row, column in enumerate(losses.T.tolist()):
            if row in progress:
                progress[row].record(column)


class VmapProgram:
    """Computes the gradients of all rows with ``torch.func``."""

    shares_gradients = False

    def __init__(self, task: BatchTask, layout: RowLayout) -> None:
        self._task = task
        model = task.initial(0)
        # Attention, for example, has no batching rule. The result is still correct.
        warnings.filterwarnings("ignore", "There is a performance drop", UserWarning, r"torch\.")

        def loss(
            trained: dict[str, Tensor], others: dict[str, Tensor], x: Tensor, y: Tensor
        ) -> Tensor:
            return task.mean_loss(functional_call(model, (trained, others), (x,)), y)

        self._each = vmap(grad_and_value(loss), in_dims=(0, 0, 0, 0), randomness="error")
        self._names = list(layout.slices)

    def step(self, call: StackedStep) -> None:
        task, stack, rows = self._task, call.stack, call.rows
        x = task.inputs.index_select(0, call.samples)
        y = task.targets.index_select(0, call.samples)
        gradients, values = self._each(
            {n: v[:rows] for n, v in stack.parameter_views.items()},
            {n: v[:rows] for n, v in stack.buffers.items()},
            x.view(rows, task.global_batch, *x.shape[1:]),
            y.view(rows, task.global_batch, *y.shape[1:]),
        )
        written = [stack.gradient_views[name][:rows] for name in self._names]
        copy_all(written, [cast(dict[str, Tensor], gradients)[name] for name in self._names])
        call.losses.copy_(values)
        call.update.apply(call.number, rows)

    def outputs(self, stack: ParameterStack, rows: int, inputs: Tensor) -> Tensor | None:
        """Return None, because evaluating one model at a time is faster."""
        return None
