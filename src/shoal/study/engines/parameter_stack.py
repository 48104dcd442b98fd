"""Store many copies of a model as the rows of a few tensors."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import NamedTuple

import torch
from torch import Tensor, nn

from shoal.study.engines.optimizers import StackedOptimizer
from shoal.study.trials.curve_spec import OptimizerName

# With parameters padded to this many elements, kernels see the same alignment in every row and no
# remainder loop. A trial's result is then bit-identical in any row.
_ALIGNMENT = 32


class NotStackable(Exception):
    """The engine cannot train this model. The message gives the reason as a clause."""


class ParameterSlice(NamedTuple):
    """A parameter's position in a row: ``row[offset : offset + size].view(shape)``."""

    offset: int
    size: int
    shape: tuple[int, ...]


class RowLayout:
    """Packs a model's trainable parameters into one row, each padded to ``alignment`` elements.

    Raises:
        NotStackable: The trainable parameters do not have exactly one dtype.
    """

    def __init__(self, model: nn.Module, *, alignment: int = _ALIGNMENT) -> None:
        named = dict(model.named_parameters())
        trained = {name: p for name, p in named.items() if p.requires_grad}
        types = {p.dtype for p in trained.values()}
        if len(types) != 1:
            raise NotStackable(
                f"its trainable parameters have the dtypes {sorted(map(str, types))}"
            )
        self.dtype = types.pop()
        self.device = next(iter(trained.values())).device
        self.slices: dict[str, ParameterSlice] = {}
        offset = 0
        for name, parameter in trained.items():
            shape = tuple(parameter.shape)
            self.slices[name] = ParameterSlice(offset=offset, size=parameter.numel(), shape=shape)
            offset += -(-parameter.numel() // alignment) * alignment
        self.numel = offset
        """Elements per row, including padding."""
        self.frozen = {n: p.detach() for n, p in named.items() if not p.requires_grad}
        self.buffers = dict(model.named_buffers())

    def views(self, rows: Tensor) -> dict[str, Tensor]:
        """Split ``rows`` of shape (..., numel) into a (..., *shape) view per parameter."""
        return {
            name: rows[..., at.offset : at.offset + at.size].view(*rows.shape[:-1], *at.shape)
            for name, at in self.slices.items()
        }


def initial_tensors(model: nn.Module) -> dict[str, Tensor]:
    """Return a model's parameters and buffers under their ``SavedTrial`` names, without copying."""
    parameters = {f"p/{n}": p.detach() for n, p in model.named_parameters()}
    return parameters | {f"b/{n}": b for n, b in model.named_buffers()}


class ParameterStack:
    """Parameters, gradients, optimizer state and buffers of ``rows`` models. Unused rows are zero.

    ``slots`` names the optimizer state. ``gradient_rows`` is 1 if all rows share one gradient
    buffer. ``buffers`` includes frozen parameters.
    """

    def __init__(
        self, layout: RowLayout, rows: int, slots: tuple[str, ...], *, gradient_rows: int = 0
    ) -> None:
        self.layout = layout

        def zeros(count: int) -> Tensor:
            shape = (count, layout.numel)
            return torch.zeros(shape, dtype=layout.dtype, device=layout.device)

        self.parameters, self.gradients = zeros(rows), zeros(gradient_rows)
        self.slots = {name: zeros(rows) for name in slots}
        self.buffers = {
            name: torch.zeros((rows, *t.shape), dtype=t.dtype, device=layout.device)
            for name, t in (layout.frozen | layout.buffers).items()
        }
        self._bind_views()

    def _bind_views(self) -> None:
        self.parameter_views = self.layout.views(self.parameters)
        self.gradient_views = self.layout.views(self.gradients)
        self._state = [self.parameters, *self.slots.values(), *self.buffers.values()]

    def view(self, start: int, stop: int, gradients: Tensor) -> ParameterStack:
        """Return a stack that aliases rows ``start:stop`` and uses the given gradient buffer."""
        view = copy.copy(self)
        view.parameters, view.gradients = self.parameters[start:stop], gradients[: stop - start]
        view.slots = {name: rows[start:stop] for name, rows in self.slots.items()}
        view.buffers = {name: rows[start:stop] for name, rows in self.buffers.items()}
        view._bind_views()
        return view

    def create_optimizer(self, kind: OptimizerName, *, decays: bool) -> StackedOptimizer:
        """Create an optimizer that updates this stack in place."""
        return StackedOptimizer(
            kind,
            decays=decays,
            parameters=self.parameters,
            gradients=self.gradients,
            slots=list(self.slots.values()),
        )

    def row_buffers(self, row: int) -> dict[str, Tensor]:
        return {name: rows[row] for name, rows in self.buffers.items()}

    def get_gradient(self, row: int) -> Tensor:
        """Return where a row's gradient is written, which may be the buffer that all rows share."""
        return self.gradients[0 if len(self.gradients) == 1 else row]

    def copy_from(self, row: int, other: ParameterStack, other_row: int) -> None:
        """Overwrite a row with a row of ``other``."""
        for target, source in zip(self._state, other._state, strict=True):
            target[row].copy_(source[other_row])

    def load(self, row: int, tensors: Mapping[str, Tensor]) -> None:
        """Fill a row from tensors with ``SavedTrial`` names. Missing ones become zero."""
        self.clear(row)
        for name, part in self.tensors(row).items():
            if name in tensors:
                part.copy_(tensors[name])

    def tensors(self, row: int) -> dict[str, Tensor]:
        """Return views of a row under their ``SavedTrial`` names."""
        layout = self.layout
        named = {f"p/{n}": v[row] for n, v in self.parameter_views.items()}
        named |= {f"p/{n}": self.buffers[n][row] for n in layout.frozen}
        named |= {f"b/{n}": self.buffers[n][row] for n in layout.buffers}
        for slot, rows in self.slots.items():
            named |= {f"o/{slot}/{n}": v for n, v in layout.views(rows[row]).items()}
        return named

    def weights(self, row: int) -> Mapping[str, Tensor]:
        """Return views of a row's parameters and buffers under their module names."""
        parts = {name: view[row] for name, view in self.parameter_views.items()}
        return parts | self.row_buffers(row)

    def clear(self, row: int) -> None:
        """Zero a row, except for its gradients, which every step overwrites."""
        for tensor in self._state:
            tensor[row].zero_()

    def swap(self, row: int, other: ParameterStack, other_row: int) -> None:
        """Swap a row with a row of ``other``."""
        for mine, theirs in zip(self._state, other._state, strict=True):
            kept = mine[row].clone()
            mine[row].copy_(theirs[other_row])
            theirs[other_row].copy_(kept)
