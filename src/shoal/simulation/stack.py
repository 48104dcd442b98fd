from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Size, Tensor, nn

from shoal.engines.block import Block, Layout, NotStackable, initial_tensors
from shoal.engines.update import SLOTS
from shoal.errors import UsageError
from shoal.sync.policies import AuxiliaryState
from shoal.trials.curve_spec import OptimizerName


@dataclass(frozen=True, kw_only=True)
class Optimizer:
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


class Stack(Block):
    """The replicas of up to ``capacity`` workers. Active workers occupy the first rows.

    Rows have no padding, so a sync rule transfers exactly the bytes of the parameters.
    ``steps`` holds the optimizer's step count for each row.
    """

    def __init__(self, model: nn.Module, optimizer: Optimizer, capacity: int) -> None:
        try:
            layout = Layout(model, alignment=1)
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
        return [Size(place.shape) for place in self.layout.places.values()]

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

    def carried(self, rows: int, slow: Mapping[str, Tensor], *, first: int = 0) -> AuxiliaryState:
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
    def take(self, carried: AuxiliaryState, rows: int, *, first: int = 0) -> None:
        """Write back the state that the policies returned."""
        part = slice(first, first + rows)
        for name, value in carried.momentum.items():
            if name == "step":
                self.steps[part] = [round(step) for step in value[:, 0].tolist()]
            else:
                _put(self.slots[name][part], value)
        for name, value in carried.statistics.items():
            _put(self.buffers[name][part], value)

    def named(self, vector: Tensor, buffers: Mapping[str, Tensor]) -> Mapping[str, Tensor]:
        """Build a state dict from a flat parameter vector and buffers."""
        return {**self.layout.views(vector), **buffers}


def _put(rows: Tensor, value: Tensor) -> None:
    """Copy ``value`` unless it already aliases ``rows``."""
    if value.data_ptr() != rows.data_ptr():
        rows.copy_(value)
