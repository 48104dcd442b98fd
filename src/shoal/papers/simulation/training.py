"""The state of all simulated replicas, and the eager and vectorized trainers.

Workers are independent between rounds, so their steps can be computed in any order. The eager and
vectorized trainers work on the same rows and agree up to rounding.

The vectorized one trains adjacent rows in place. It copies rows with steps left to a scratch stack while
that is faster, and trains the remainder one row at a time.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Size, Tensor, nn

from shoal._support.torch_internals import own_buffers
from shoal.data.order import Indices
from shoal.errors import UsageError
from shoal.papers.simulation.faults import FaultInjector
from shoal.papers.simulation.model_state import have_same_state
from shoal.study.engines import eager
from shoal.study.engines.autotuning import summarize_error
from shoal.study.engines.layers import LayersProgram
from shoal.study.engines.optimizers import (
    LONG_ROW,
    SLOTS,
    Floats,
    GradientConsumer,
    RowHyperparameters,
    StackedOptimizer,
)
from shoal.study.engines.parameter_stack import (
    NotStackable,
    ParameterStack,
    RowLayout,
    initial_tensors,
)
from shoal.study.engines.stacked import StackedProgram, StackedStep, VmapProgram
from shoal.study.engines.task import BatchTask
from shoal.study.trials.curve_spec import OptimizerName
from shoal.study.trials.optimizer_spec import OptimizerSpec, ParameterGroup
from shoal.study.workloads.workload import Workload
from shoal.sync.policies import AuxiliaryState

_log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class WorkerSteps:
    """Consecutive steps of one worker, starting at its step ``first``.

    ``samples`` and their ``epochs`` have shape (steps, local_batch) and ``lr`` has shape (steps,).
    """

    row: int
    samples: Indices
    lr: Floats
    first: int = 0
    epochs: Indices | None = None
    faults: FaultInjector = field(default_factory=lambda: FaultInjector(worker=0))

    @property
    def steps(self) -> int:
        return len(self.samples)

    def part(self, first: int, last: int) -> WorkerSteps:
        """Return the steps ``first:last``."""
        return replace(
            self,
            samples=self.samples[first:last],
            lr=self.lr[first:last],
            epochs=None if self.epochs is None else self.epochs[first:last],
            first=self.first + first,
        )


def to_hyperparameters(optimizer: OptimizerConfig, lr: Floats) -> RowHyperparameters:
    """Combine the optimizer settings with per-step learning rates."""
    given = optimizer.spec.arguments
    return RowHyperparameters(
        lr=lambda start, steps: lr,
        momentum=given.get("momentum", 0.0),
        weight_decay=optimizer.resolved_weight_decay,
        betas=given.get("betas", (0.9, 0.999)),
        eps=given.get("eps", 1e-8),
    )


@dataclass(frozen=True, kw_only=True)
class OptimizerConfig:
    """The optimizer of all workers. Its settings mean what they mean in a recipe or a study.

    ``kind`` is the name of an ``OptimizerSpec``. A field that is None keeps the class's default,
    and ``options`` holds the class's other arguments. ``clip`` is the maximum gradient norm,
    applied after any exchange of gradients.
    """

    kind: OptimizerName = "heavy_ball"
    lr: float = 0.1
    momentum: float | None = None
    weight_decay: float | None = None
    betas: tuple[float, float] | None = None
    eps: float | None = None
    clip: float | None = None
    options: Mapping[str, Any] = field(default_factory=dict[str, Any], hash=False)
    groups: tuple[ParameterGroup, ...] = ()
    base: Path | None = field(default=None, compare=False, repr=False)

    def __post_init__(self) -> None:
        given = self.spec.arguments
        momentum = given.get("momentum", 0.0)
        decay = given.get("weight_decay", 0.0)
        if not (self.lr >= 0 and 0 <= momentum < 1 and decay >= 0):
            raise UsageError(
                "The optimizer needs lr >= 0, 0 <= momentum < 1 and weight_decay >= 0, got "
                f"{self.lr:g}, {momentum:g} and {decay:g}."
            )
        if self.clip is not None and not self.clip > 0:
            raise UsageError(f"optimizer.clip must be positive, got {self.clip}.")

    @cached_property
    def spec(self) -> OptimizerSpec:
        """These settings in the shared form."""
        names = ("lr", "momentum", "weight_decay", "betas", "eps")
        given = {name: getattr(self, name) for name in names if getattr(self, name) is not None}
        options = {**given, **self.options}
        return OptimizerSpec(name=self.kind, options=options, groups=self.groups, base=self.base)

    @cached_property
    def stacked_kind(self) -> OptimizerName | None:
        """The key of ``SLOTS`` that implements these settings, if there is one."""
        return self.spec.stacked_kind

    @property
    def resolved_weight_decay(self) -> float:
        """The weight decay of an optimizer that has a stacked form."""
        return self.spec.arguments.get("weight_decay", self.spec.signature["weight_decay"].default)

    @property
    def slots(self) -> tuple[str, ...]:
        return SLOTS.get(self.stacked_kind or "", ())


class ReplicaStack(ParameterStack):
    """The replicas of up to ``capacity`` workers. Active workers occupy the first rows.

    Rows have no padding, so a sync rule transfers exactly the bytes of the parameters.
    ``steps`` holds the optimizer's step count for each row. All rows share ``frozen``.
    """

    def __init__(self, model: nn.Module, optimizer: OptimizerConfig, capacity: int) -> None:
        try:
            layout = RowLayout(model, alignment=1)
        except NotStackable as error:
            raise UsageError(f"Cannot simulate {type(model).__name__}: {error}.") from error
        self.frozen, layout.frozen = layout.frozen, {}
        super().__init__(layout, capacity, optimizer.slots)
        self.steps = [0] * capacity
        self._state_examples: dict[str, dict[str, Any]] = {}
        if optimizer.stacked_kind is None:
            self._add_slots(optimizer)

    def _add_slots(self, config: OptimizerConfig) -> None:
        """Find an optimizer's state by stepping it once on placeholders."""
        views = self.layout.views(self.parameters[0])
        parameters = {
            name: torch.ones_like(view, requires_grad=True) for name, view in views.items()
        }
        for parameter in parameters.values():
            parameter.grad = torch.ones_like(parameter)
        optimizer = config.spec.build(parameters.items())
        settings = _describe_groups(optimizer)
        optimizer.step()
        is_movable = settings == _describe_groups(optimizer)
        for name, parameter in parameters.items():
            for key, value in optimizer.state[parameter].items():
                is_movable &= isinstance(value, Tensor | int | float)
                self._state_examples.setdefault(key, {})[name] = value
        if not is_movable:
            raise UsageError(
                f"Cannot simulate {config.kind}, because its state is not only tensors and numbers "
                "per parameter. Train a recipe with it instead."
            )
        for key, examples in self._state_examples.items():
            if key != "step":
                size = sum(torch.as_tensor(value).numel() for value in examples.values())
                self.slots[key] = self.parameters.new_zeros(self.capacity, size)
        self._bind_views()

    def _view_state(self, row: int) -> Iterator[tuple[str, str, Tensor]]:
        """Yield the parameter's name, the key and the view of each entry of a row's state."""
        for key, examples in self._state_examples.items():
            shapes = {name: torch.as_tensor(value).shape for name, value in examples.items()}
            if key == "step":
                parts = [torch.tensor(float(self.steps[row])) for _ in shapes]
            else:
                parts = self.slots[key][row].split([shape.numel() for shape in shapes.values()])
            for (name, shape), part in zip(shapes.items(), parts, strict=True):
                yield name, key, part.view(shape)

    def get_torch_state(self, row: int) -> dict[str, dict[str, Any]]:
        """Return a row's state by parameter, in the types of an optimizer without a stacked form."""
        state: dict[str, dict[str, Any]] = {name: {} for name in self.layout.slices}
        for name, key, view in self._view_state(row):
            like = self._state_examples[key][name]
            state[name][key] = view.to(like.dtype) if isinstance(like, Tensor) else type(like)(view)
        return state

    def set_torch_state(self, row: int, state: Mapping[str, Mapping[str, Any]]) -> None:
        """Write back the state that the optimizer replaced instead of updating in place."""
        for name, key, view in self._view_state(row):
            if key in state[name]:
                _put(view, torch.as_tensor(state[name][key]))

    @property
    def capacity(self) -> int:
        return len(self.parameters)

    @property
    def shapes(self) -> list[Size]:
        return [Size(part.shape) for part in self.layout.slices.values()]

    @property
    def snapshot_bytes(self) -> int:
        """Bytes sent to a joining worker: parameters, optimizer state, buffers."""
        return sum(tensor[0].numel() * tensor.element_size() for tensor in self._state)

    @torch.no_grad()
    def load_model(self, row: int, model: nn.Module) -> None:
        """Load a model's weights into a row and reset its optimizer state."""
        self.clear(row)
        weights = eager.get_weights(model)
        for name, view in self.weights(row).items():
            view.copy_(weights[name])
        self.steps[row] = 0

    @torch.no_grad()
    def reorder(self, rows: Sequence[int]) -> None:
        """Move row ``rows[i]`` to row i."""
        if list(rows) == list(range(len(rows))):
            return
        order = torch.as_tensor(rows, device=self.layout.device)
        for tensor in self._state:
            tensor[: len(rows)] = tensor[order]
        self.steps[: len(rows)] = [self.steps[row] for row in rows]

    @torch.no_grad()
    def clone_row(self, source: int, target: int) -> None:
        self.copy_from(target, self, source)
        self.steps[target] = self.steps[source]

    def get_auxiliary(
        self, rows: int, slow: Mapping[str, Tensor], *, first: int = 0
    ) -> AuxiliaryState:
        """Return the optimizer state and buffers of ``rows`` rows from ``first``, for a rule's
        policies.
        """
        part = slice(first, first + rows)
        momentum = {name: slot[part] for name, slot in self.slots.items()}
        if momentum:
            steps = torch.tensor(self.steps[part], dtype=torch.float64)
            momentum["step"] = steps.unsqueeze(1)
        statistics = {name: buffer[part] for name, buffer in self.buffers.items()}
        return AuxiliaryState(momentum=momentum, statistics=statistics, slow_momentum=slow)

    @torch.no_grad()
    def set_auxiliary(self, auxiliary: AuxiliaryState, rows: int, *, first: int = 0) -> None:
        """Write back the state that the policies returned."""
        part = slice(first, first + rows)
        for name, value in auxiliary.momentum.items():
            if name == "step":
                self.steps[part] = [round(step) for step in value[:, 0].tolist()]
            else:
                _put(self.slots[name][part], value)
        for name, value in auxiliary.statistics.items():
            _put(self.buffers[name][part], value)

    def named(self, vector: Tensor, buffers: Mapping[str, Tensor]) -> Mapping[str, Tensor]:
        """Build a state dict from a flat parameter vector and buffers."""
        return {**self.layout.views(vector), **self.frozen, **buffers}


def _describe_groups(optimizer: torch.optim.Optimizer) -> str:
    return repr([{**group, "params": None} for group in optimizer.param_groups])


def _put(rows: Tensor, value: Tensor) -> None:
    """Copy ``value`` unless it already aliases ``rows``."""
    if value.data_ptr() != rows.data_ptr():
        rows.copy_(value)


def _set_buffer(model: nn.Module, name: str, value: Tensor) -> None:
    owner, _, leaf = name.rpartition(".")
    own_buffers(model.get_submodule(owner))[leaf] = value


class EagerTrainer:
    """Reference trainer. Each worker has a module and a torch optimizer that alias its row.

    ``VectorizedTrainer`` has the same methods for training. ``name`` is ``loop``, ``layers`` or ``vmap``.
    """

    name = "loop"

    def __init__(
        self, stack: ReplicaStack, workload: Workload, optimizer: OptimizerConfig, seed: int = 0
    ) -> None:
        self._stack, self._workload, self._optimizer = stack, workload, optimizer
        self._seed = seed
        self._tensors = workload.split("train") if workload.is_stackable else None
        self._at: dict[int, tuple[nn.Module, torch.optim.Optimizer]] = {}

    def advance(self, work: Sequence[WorkerSteps]) -> Mapping[int, Floats]:
        """Run the steps, at most one entry per row. Return each row's losses before each update."""
        return {one.row: self._run(one) for one in work}

    def gradients(self, work: Sequence[WorkerSteps]) -> tuple[Tensor, Mapping[int, Floats]]:
        """Compute one step's gradients for rows 0, 1, ... without updating.

        Returns gradients ``[rows, d]``, valid until the next call, and each row's loss, shape (1,).
        """
        layout = self._stack.layout
        result = torch.zeros((len(work), layout.numel), dtype=layout.dtype)
        losses: dict[int, Floats] = {}
        weights: list[float] = []
        for one in work:
            model, optimizer = self._get_replica(one.row)
            loss, weight = self._backward(model, optimizer, one, 0)
            self._store_buffers(model, one.row)
            weights.append(weight)
            losses[one.row] = np.array([loss.item()])
            views = list(layout.views(result[one.row]).values())
            for view, parameter in zip(views, eager.get_trained(model).values(), strict=True):
                if parameter.grad is not None:
                    view.copy_(parameter.grad)
            one.faults.corrupt(views, one.first)
        if len(set(weights)) > 1:
            # The mean of the rows then is the gradient of the mean over all workers' tokens.
            result *= result.new_tensor(weights).unsqueeze(1) * (len(weights) / sum(weights))
        return result, losses

    def update(self, work: Sequence[WorkerSteps], gradients: Tensor) -> None:
        """Take an optimizer step. ``gradients`` may be one row expanded to ``[rows, d]``."""
        for one, row in zip(work, gradients, strict=True):
            model, optimizer = self._get_replica(one.row)
            # Clipping works in place, and the rows may share memory.
            views = self._stack.layout.views(
                row.clone() if self._optimizer.clip else row.contiguous()
            )
            for parameter, view in zip(
                eager.get_trained(model).values(), views.values(), strict=True
            ):
                parameter.grad = view
            self._step(one.row, optimizer, float(one.lr[0]))

    def _backward(
        self, model: nn.Module, optimizer: torch.optim.Optimizer, work: WorkerSteps, step: int
    ) -> tuple[Tensor, float]:
        workload, samples = self._workload, work.samples[step]
        if self._tensors is None:
            epochs = 0 if work.epochs is None else work.epochs[step]
            batches = workload.batches("train", samples, seed=self._seed, epochs=epochs)
            with eager.seed_step(
                self._seed, work.first + step, self._stack.layout.device, work.faults.worker
            ):
                return workload.backward(model, batches)
        (x, y), rows = self._tensors, torch.from_numpy(samples)
        optimizer.zero_grad(set_to_none=True)
        loss = workload.loss(model(x.index_select(0, rows)), y.index_select(0, rows)).mean()
        loss.backward()
        return loss.detach(), len(rows)

    def _step(self, row: int, optimizer: torch.optim.Optimizer, lr: float) -> None:
        stack, config = self._stack, self._optimizer
        if config.stacked_kind:
            eager.apply_gradients(optimizer, lr, config.clip)
        else:
            named = eager.get_trained(self._at[row][0])
            # A new or reset row is all zeros, but an optimizer's initial state need not be.
            if any(slot[row].any() for slot in stack.slots.values()) or (
                stack.steps[row] and not stack.slots
            ):
                optimizer.state.update({named[n]: s for n, s in stack.get_torch_state(row).items()})
            else:
                optimizer = config.spec.build(named.items())
            eager.apply_gradients(optimizer, lr, config.clip)
            stack.set_torch_state(row, {name: optimizer.state[p] for name, p in named.items()})
        stack.steps[row] += 1

    def _run(self, work: WorkerSteps) -> Floats:
        model, optimizer = self._get_replica(work.row)
        is_faulty = work.faults.touch_gradients
        losses: list[Tensor] = []
        for step, rate in enumerate(work.lr.tolist()):
            losses.append(self._backward(model, optimizer, work, step)[0])
            if is_faulty:
                gradients = [p.grad for p in model.parameters() if p.grad is not None]
                work.faults.corrupt(gradients, work.first + step)
            self._step(work.row, optimizer, rate)
        self._store_buffers(model, work.row)
        return torch.stack(losses).double().numpy() if losses else np.zeros(0)

    def check_stateless(self) -> None:
        """Raise ``UsageError`` if a module differs from a new one on its row, such as by a counter."""
        for row, (model, _) in list(self._at.items())[:1]:
            if not have_same_state(model, self._build_worker_state(row)[0]):
                raise UsageError("The model changes its attributes.")

    @torch.no_grad()
    def _store_buffers(self, model: nn.Module, row: int) -> None:
        """Copy into the row the buffers that the model replaced instead of updating in place."""
        for name, value in model.named_buffers():
            rows = self._stack.buffers.get(name)
            if rows is not None and (value.shape, value.dtype) == (rows.shape[1:], rows.dtype):
                _put(rows[row], value)
                _set_buffer(model, name, rows[row])

    def _get_replica(self, row: int) -> tuple[nn.Module, torch.optim.Optimizer]:
        """Return the module and optimizer of a row."""
        if row not in self._at:
            self._at[row] = self._build_worker_state(row)
        model, optimizer = self._at[row]
        if self._optimizer.stacked_kind == "adamw":
            for parameter in optimizer.param_groups[0]["params"]:
                optimizer.state[parameter]["step"].fill_(float(self._stack.steps[row]))
        return model, optimizer

    def _build_worker_state(self, row: int) -> tuple[nn.Module, torch.optim.Optimizer]:
        stack = self._stack
        model = self._workload.build(0).train()
        views = stack.named(stack.parameters[row], {})
        for name, parameter in model.named_parameters():
            parameter.data = views[name]
        for name, rows in stack.buffers.items():
            _set_buffer(model, name, rows[row])
        if (kind := self._optimizer.stacked_kind) is None:
            return model, self._optimizer.spec.build(eager.get_trained(model).items())
        settings = to_hyperparameters(self._optimizer, np.zeros(1))
        optimizer = eager.create_torch_optimizer(kind, settings, model)
        for name, parameter in eager.get_trained(model).items():
            state = optimizer.state[parameter]
            for slot, rows in stack.slots.items():
                state[eager.TORCH_SLOTS[slot]] = stack.layout.views(rows[row])[name]
            if kind == "adamw":
                state["step"] = torch.zeros(())
        return model, optimizer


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
