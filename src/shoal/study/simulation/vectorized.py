"""Train several simulated workers per tensor operation.

Adjacent rows are trained in place. Rows with steps left over are copied into a scratch stack while
that is faster, and the remainder is trained one row at a time.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np
import torch
from torch import Tensor

from shoal.study.engines.layers import LayersProgram
from shoal.study.engines.optimizers import LONG_ROW, Floats, GradientConsumer, StackedOptimizer
from shoal.study.engines.parameter_stack import NotStackable, ParameterStack, initial_tensors
from shoal.study.engines.stacked import StackedProgram, StackedStep
from shoal.study.engines.task import BatchTask
from shoal.study.engines.verification import summarize_error
from shoal.study.engines.vmap import VmapProgram
from shoal.study.simulation.training import (
    OptimizerConfig,
    ReplicaStack,
    WorkerSteps,
    to_hyperparameters,
)
from shoal.study.workloads.workload import Workload

_COSTLY_ROW = 65536
"""Row size from which copying costs more than one batched step saves."""
_MIN_COPY_STEPS = 4
"""Steps from which copying such rows is still worthwhile."""
_MEMORY_BOUND_NUMEL = 131072
"""Row size from which a small-batch step is limited by memory bandwidth."""
_FEW_SAMPLES = 16
_MAX_SAMPLES = 2048
"""Samples per call, summed over rows."""
_VMAP_SAMPLES = 32
"""Local batch from which ``torch.func`` is no faster than the eager loop."""


@dataclass
class _FaultyUpdate:
    """Applies gradient faults before each update. ``work`` has one entry per row."""

    update: GradientConsumer
    chunk: ParameterStack
    work: Sequence[WorkerSteps]

    def apply(self, step: int, rows: int) -> None:
        for row in range(rows):
            self._corrupt(step, row)
        self.update.apply(step, rows)

    def apply_row(self, step: int, row: int) -> None:
        self._corrupt(step, row)
        self.update.apply_row(step, row)

    def _corrupt(self, step: int, row: int) -> None:
        work = self.work[row]
        if work.faults.touch_gradients:
            views = self.chunk.layout.views(self.chunk.get_gradient(row))
            work.faults.corrupt(list(views.values()), work.first + step)


@dataclass
class _GradientCollector:
    """Copies gradients into ``kept`` instead of updating."""

    chunk: ParameterStack
    kept: Tensor

    def apply(self, step: int, rows: int) -> None:
        self.kept[:rows].copy_(self.chunk.gradients[:rows])

    def apply_row(self, step: int, row: int) -> None:
        self.kept[row].copy_(self.chunk.get_gradient(row))


class VectorizedTrainer:
    """Trains up to ``together`` rows per call. Raises ``NotStackable`` for unsupported models."""

    def __init__(
        self,
        stack: ReplicaStack,
        workload: Workload,
        optimizer: OptimizerConfig,
        *,
        local_batch: int,
        together: int | None = None,
    ) -> None:
        self._stack, self._optimizer, self._local_batch = stack, optimizer, local_batch
        if not workload.is_stackable or stack.frozen:
            raise NotStackable("its data, model or loss needs the eager loop")
        if optimizer.stacked_kind is None or optimizer.clip is not None:
            raise NotStackable("its optimizer or clipping needs the eager loop")
        task = BatchTask(workload=workload, global_batch=local_batch, device=stack.layout.device)
        self._program, self.name, self._together = _choose_program(task, stack, together)
        turns = 1 if self._program.shares_gradients else self._together
        self._gradients = torch.zeros((turns, stack.layout.numel), dtype=stack.layout.dtype)
        self._chunks: dict[tuple[bool, int, int], tuple[ParameterStack, StackedOptimizer]] = {}

    @cached_property
    def _scratch(self) -> ParameterStack:
        return ParameterStack(self._stack.layout, self._together, self._optimizer.slots)

    @cached_property
    def _whole(self) -> tuple[Tensor, StackedOptimizer]:
        """A gradient for every row, and an optimizer that applies them all at once."""
        gradients = torch.zeros_like(self._stack.parameters)
        return gradients, self._create_optimizer(self._stack.view(0, len(gradients), gradients))

    @property
    def is_faster(self) -> bool:
        """Whether this is expected to be faster than the eager trainer."""
        return self.name == "layers" or self._local_batch < _VMAP_SAMPLES

    @torch.no_grad()
    def advance(self, work: Sequence[WorkerSteps]) -> Mapping[int, Floats]:
        losses = {one.row: np.zeros(one.steps) for one in work}
        left = {one.row: one for one in work if one.steps}
        for first in range(0, self._stack.capacity, self._together):
            rows = [row for row in range(first, first + self._together) if row in left]
            if len(rows) > 1 and rows == list(range(rows[0], rows[-1] + 1)):
                self._run(rows, left, losses, self._chunk(rows))
        while (rows := self._worth_copying(left)) and len(rows) > 1:
            self._run_copied(rows, left, losses)
        for row in sorted(left):
            self._run([row], left, losses, self._chunk([row]))
        return losses

    def _worth_copying(self, left: Mapping[int, WorkerSteps]) -> list[int]:
        """Pick the rows with the most steps left, down to half of the maximum."""
        least = _MIN_COPY_STEPS if self._stack.layout.numel >= _COSTLY_ROW else 1
        rows = sorted((r for r in left if left[r].steps >= least), key=lambda r: -left[r].steps)
        half = left[rows[0]].steps / 2 if rows else 0
        return [row for row in rows[: self._together] if left[row].steps >= half]

    def _run_copied(
        self, rows: Sequence[int], left: dict[int, WorkerSteps], losses: Mapping[int, Floats]
    ) -> None:
        for index, row in enumerate(rows):
            self._scratch.copy_from(index, self._stack, row)
        self._run(rows, left, losses, self._chunk(range(len(rows)), self._scratch))
        for index, row in enumerate(rows):
            self._stack.copy_from(row, self._scratch, index)

    def _run(
        self,
        rows: Sequence[int],
        left: dict[int, WorkerSteps],
        losses: Mapping[int, Floats],
        chunk: tuple[ParameterStack, StackedOptimizer],
    ) -> None:
        """Train rows together until one finishes, leaving the remaining steps in ``left``."""
        parts, (memory, update) = [left[row] for row in rows], chunk
        steps = min(one.steps for one in parts)
        chosen = np.stack([one.samples[:steps] for one in parts], axis=1)
        samples = torch.from_numpy(np.ascontiguousarray(chosen)).view(steps, -1)
        self._plan(update, parts, steps)
        applied = update
        if any(one.faults.touch_gradients for one in parts):
            applied = _FaultyUpdate(update, memory, parts)
        result = torch.empty((steps, len(rows)), dtype=self._stack.layout.dtype)
        for number, (part, out) in enumerate(zip(samples.unbind(0), result.unbind(0), strict=True)):
            self._program.step(StackedStep(memory, len(rows), part, out, applied, number))
        for one, column in zip(parts, result.double().numpy().T, strict=True):
            kept = losses[one.row]
            at = len(kept) - one.steps
            kept[at : at + steps] = column
            self._stack.steps[one.row] += steps
            del left[one.row]
            if one.steps > steps:
                left[one.row] = one.part(steps, one.steps)

    def _plan(self, update: StackedOptimizer, work: Sequence[WorkerSteps], steps: int) -> None:
        settings = [to_hyperparameters(self._optimizer, one.lr[:steps]) for one in work]
        update.plan(settings, [self._stack.steps[one.row] for one in work], steps)

    @torch.no_grad()
    def gradients(self, work: Sequence[WorkerSteps]) -> tuple[Tensor, Mapping[int, Floats]]:
        kept = self._whole[0][: len(work)]
        losses: dict[int, Floats] = {}
        for first in range(0, len(work), self._together):
            rows = range(first, min(first + self._together, len(work)))
            parts = [work[row] for row in rows]
            chunk, _ = self._chunk(rows)
            samples = torch.from_numpy(np.concatenate([one.samples[0] for one in parts]))
            out = torch.empty(len(rows), dtype=self._stack.layout.dtype)
            keep = _FaultyUpdate(_GradientCollector(chunk, kept[first:]), chunk, parts)
            self._program.step(StackedStep(chunk, len(rows), samples, out, keep, 0))
            losses |= {row: out[row - first : row - first + 1].double().numpy() for row in rows}
        return kept, losses

    @torch.no_grad()
    def update(self, work: Sequence[WorkerSteps], gradients: Tensor) -> None:
        kept, optimizer = self._whole
        if gradients.data_ptr() != kept.data_ptr() or not gradients.is_contiguous():
            kept[: len(work)].copy_(gradients)
        self._plan(optimizer, work, 1)
        optimizer.apply(0, len(work))
        for one in work:
            self._stack.steps[one.row] += 1

    def _chunk(
        self, rows: Sequence[int], stack: ParameterStack | None = None
    ) -> tuple[ParameterStack, StackedOptimizer]:
        stack = stack or self._stack
        key = (stack is self._stack, rows[0], rows[-1] + 1)
        if key not in self._chunks:
            chunk = stack.view(rows[0], rows[-1] + 1, self._gradients)
            self._chunks[key] = chunk, self._create_optimizer(chunk)
        return self._chunks[key]

    def _create_optimizer(self, stack: ParameterStack) -> StackedOptimizer:
        config = self._optimizer
        assert config.stacked_kind is not None
        return stack.create_optimizer(config.stacked_kind, decays=config.resolved_weight_decay > 0)


def _choose_program(
    task: BatchTask, stack: ReplicaStack, together: int | None
) -> tuple[StackedProgram, str, int]:
    """Return the program, its name and the rows per call. Prefer explicit layers to ``torch.func``."""
    numel = stack.layout.numel
    rows = min(together or _choose_rows(numel, task.global_batch), stack.capacity)
    try:
        return LayersProgram(task, stack.layout, rows), "layers", rows
    except NotStackable:
        rows = min(together or _amortizing_rows(numel), stack.capacity)
        return _create_vmap_program(task, stack), "vmap", rows


@torch.no_grad()
def _create_vmap_program(task: BatchTask, stack: ReplicaStack) -> VmapProgram:
    """Take a step on a scratch row, since vmap rejects dropout and branches only when it runs."""
    program = VmapProgram(task, stack.layout)
    scratch = ParameterStack(stack.layout, 1, (), gradient_rows=1)
    scratch.load(0, initial_tensors(task.initial(0)))
    samples = torch.arange(task.global_batch) % len(task.inputs)
    collector = _GradientCollector(scratch, scratch.gradients.clone())
    try:
        program.step(StackedStep(scratch, 1, samples, torch.empty(1), collector, 0))
    except Exception as error:  # User models can raise anything under vmap.
        raise NotStackable(summarize_error(error)) from error
    return program


def _choose_rows(numel: int, local_batch: int) -> int:
    """Choose rows per call from measured thresholds. More amortize call overhead but overflow the
    cache.
    """
    if numel >= _MEMORY_BOUND_NUMEL and local_batch <= _FEW_SAMPLES:
        return 2
    return min(_amortizing_rows(numel), max(4, _MAX_SAMPLES // local_batch))


def _amortizing_rows(numel: int) -> int:
    """Return enough rows to amortize the call overhead."""
    return 8 if numel >= LONG_ROW else 16
