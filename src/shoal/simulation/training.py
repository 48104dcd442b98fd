"""The state of all simulated replicas and the interface for training them.

Workers are independent between rounds, so their steps can be computed in any order. The eager and
vectorized trainers work on the same rows and agree up to rounding.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Protocol

import numpy as np
import torch
from torch import Size, Tensor, nn

from shoal.data.order import Indices
from shoal.engines.eager import TORCH_SLOTS, create_torch_optimizer, train_step
from shoal.engines.optimizers import SLOTS, Floats, RowHyperparameters
from shoal.engines.parameter_stack import NotStackable, ParameterStack, RowLayout, initial_tensors
from shoal.errors import UsageError
from shoal.simulation.faults import FaultInjector
from shoal.sync.policies import AuxiliaryState
from shoal.trials.curve_spec import OptimizerName
from shoal.workloads.study_workload import Workload


@dataclass(frozen=True, kw_only=True)
class WorkerSteps:
    """Consecutive steps of one worker, starting at its step ``first``.

    ``samples`` has shape (steps, local_batch) and ``lr`` has shape (steps,).
    """

    row: int
    samples: Indices
    lr: Floats
    first: int = 0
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
            first=self.first + first,
        )


class ReplicaTrainer(Protocol):
    """Trains the rows of a stack."""

    @property
    def name(self) -> str:
        """``loop``, ``layers`` or ``vmap``."""
        ...

    def advance(self, work: Sequence[WorkerSteps]) -> Mapping[int, Floats]:
        """Run the steps, at most one entry per row. Return each row's losses before each update."""
        ...

    def gradients(self, work: Sequence[WorkerSteps]) -> tuple[Tensor, Mapping[int, Floats]]:
        """Compute one step's gradients for rows 0, 1, ... without updating.

        Returns gradients ``[rows, d]``, valid until the next call, and each row's loss, shape (1,).
        """
        ...

    def update(self, work: Sequence[WorkerSteps], gradients: Tensor) -> None:
        """Take an optimizer step with ``gradients``, which may be one row expanded to ``[rows,
        d]``.
        """
        ...


def to_hyperparameters(optimizer: OptimizerConfig, lr: Floats) -> RowHyperparameters:
    """Combine the optimizer settings with per-step learning rates."""
    return RowHyperparameters(
        lr=lambda start, steps: lr,
        momentum=0.0 if optimizer.kind in ("sgd", "adamw") else optimizer.momentum,
        weight_decay=optimizer.weight_decay,
        betas=optimizer.betas,
        eps=optimizer.eps,
    )


@dataclass(frozen=True, kw_only=True)
class OptimizerConfig:
    """The optimizer of all workers, with the semantics of ``torch.optim``.

    ``momentum`` applies to ``heavy_ball`` and ``nesterov``. ``betas`` and ``eps`` apply to
    ``adamw``.
    """

    kind: OptimizerName = "heavy_ball"
    lr: float = 0.1
    momentum: float = 0.9
    weight_decay: float = 0.0
    betas: tuple[float, float] = (0.9, 0.999)
    eps: float = 1e-8

    def __post_init__(self) -> None:
        if self.kind not in SLOTS:
            raise UsageError(
                f"Unknown optimizer {self.kind!r}. Expected one of: {', '.join(SLOTS)}."
            )
        if not (self.lr >= 0 and 0 <= self.momentum < 1 and self.weight_decay >= 0):
            raise UsageError(
                "The optimizer needs lr >= 0, 0 <= momentum < 1 and weight_decay >= 0, got "
                f"{self.lr:g}, {self.momentum:g} and {self.weight_decay:g}."
            )
        object.__setattr__(self, "betas", tuple(self.betas))

    @property
    def slots(self) -> tuple[str, ...]:
        return SLOTS[self.kind]


class ReplicaStack(ParameterStack):
    """The replicas of up to ``capacity`` workers. Active workers occupy the first rows.

    Rows have no padding, so a sync rule transfers exactly the bytes of the parameters.
    ``steps`` holds the optimizer's step count for each row.
    """

    def __init__(self, model: nn.Module, optimizer: OptimizerConfig, capacity: int) -> None:
        try:
            layout = RowLayout(model, alignment=1)
            if layout.frozen:
                raise NotStackable(f"it has frozen parameters ({', '.join(layout.frozen)})")
        except NotStackable as error:
            raise UsageError(f"Cannot simulate {type(model).__name__}: {error}.") from error
        super().__init__(layout, capacity, optimizer.slots)
        self.steps = [0] * capacity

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
        self.load(row, initial_tensors(model))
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
        return {**self.layout.views(vector), **buffers}


def _put(rows: Tensor, value: Tensor) -> None:
    """Copy ``value`` unless it already aliases ``rows``."""
    if value.data_ptr() != rows.data_ptr():
        rows.copy_(value)


class EagerTrainer:
    """Reference trainer. Each worker has a module and a torch optimizer that alias its row."""

    name = "loop"

    def __init__(self, stack: ReplicaStack, workload: Workload, optimizer: OptimizerConfig) -> None:
        self._stack, self._workload, self._optimizer = stack, workload, optimizer
        self._inputs, self._targets = workload.split("train")
        self._settings = to_hyperparameters(optimizer, np.zeros(1))
        self._at: dict[int, tuple[nn.Module, torch.optim.Optimizer]] = {}

    def advance(self, work: Sequence[WorkerSteps]) -> Mapping[int, Floats]:
        return {one.row: self._run(one) for one in work}

    def gradients(self, work: Sequence[WorkerSteps]) -> tuple[Tensor, Mapping[int, Floats]]:
        layout = self._stack.layout
        result = torch.zeros((len(work), layout.numel), dtype=layout.dtype)
        losses: dict[int, Floats] = {}
        for one in work:
            model, optimizer = self._get_replica(one.row)
            optimizer.zero_grad(set_to_none=True)
            loss = self._forward(model, torch.from_numpy(one.samples[0]))
            loss.backward()
            losses[one.row] = np.array([loss.item()])
            views = list(layout.views(result[one.row]).values())
            for view, parameter in zip(views, model.parameters(), strict=True):
                if parameter.grad is not None:
                    view.copy_(parameter.grad)
            one.faults.corrupt(views, one.first)
        return result, losses

    def update(self, work: Sequence[WorkerSteps], gradients: Tensor) -> None:
        for one, row in zip(work, gradients, strict=True):
            model, optimizer = self._get_replica(one.row)
            for group in optimizer.param_groups:
                group["lr"] = float(one.lr[0])
            views = self._stack.layout.views(row.contiguous())
            for name, parameter in model.named_parameters():
                parameter.grad = views[name]
            optimizer.step()
            self._stack.steps[one.row] += 1

    def _forward(self, model: nn.Module, rows: Tensor) -> Tensor:
        x, y = self._inputs.index_select(0, rows), self._targets.index_select(0, rows)
        return self._workload.loss(model(x), y).mean()

    def _run(self, work: WorkerSteps) -> Floats:
        model, optimizer = self._get_replica(work.row)

        def corrupt(step: int) -> None:
            work.faults.corrupt([p.grad for p in model.parameters() if p.grad is not None], step)

        is_faulty = work.faults.touch_gradients
        losses: list[Tensor] = []
        samples = torch.from_numpy(work.samples)
        for step, (rows, rate) in enumerate(zip(samples.unbind(0), work.lr.tolist(), strict=True)):
            edit = partial(corrupt, work.first + step) if is_faulty else None
            losses.append(train_step(optimizer, rate, partial(self._forward, model, rows), edit))
        self._stack.steps[work.row] += work.steps
        return torch.stack(losses).double().numpy() if losses else np.zeros(0)

    def _get_replica(self, row: int) -> tuple[nn.Module, torch.optim.Optimizer]:
        """Return the module and optimizer of a row."""
        if row not in self._at:
            self._at[row] = self._build_replica(row)
        model, optimizer = self._at[row]
        if self._optimizer.kind == "adamw":
            for parameter in model.parameters():
                optimizer.state[parameter]["step"].fill_(float(self._stack.steps[row]))
        return model, optimizer

    def _build_replica(self, row: int) -> tuple[nn.Module, torch.optim.Optimizer]:
        stack = self._stack
        model = self._workload.build(0).train()
        views = stack.layout.views(stack.parameters[row])
        for name, parameter in model.named_parameters():
            parameter.data = views[name]
        for name, rows in stack.buffers.items():
            owner, _, leaf = name.rpartition(".")
            model.get_submodule(owner)._buffers[leaf] = rows[row]
        optimizer = create_torch_optimizer(self._optimizer.kind, self._settings, model)
        for name, parameter in model.named_parameters():
            state = optimizer.state[parameter]
            for slot, rows in stack.slots.items():
                state[TORCH_SLOTS[slot]] = stack.layout.views(rows[row])[name]
            if self._optimizer.kind == "adamw":
                state["step"] = torch.zeros(())
        return model, optimizer
