"""Train stacked MLPs and CNNs with explicit gradients and preallocated buffers.

Linear activations have shape (trials, samples, features), and gradients are written directly into
the optimizer's buffer. Images have shape (samples, trials * channels, height, width), so one
grouped convolution serves all trials. They use channels-last memory, which is two to three times
faster on CPUs.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

import torch
from torch import Tensor

from shoal.study.engines.optimizers import is_long
from shoal.study.engines.parameter_stack import NotStackable, ParameterStack, RowLayout
from shoal.study.engines.stacked import StackedStep
from shoal.study.engines.task import BatchTask
from shoal.study.engines.tracing import (
    TracedConv,
    TracedFlatten,
    TracedLayer,
    TracedLinear,
    TracedMaxPool,
    trace_layers,
)
from shoal.study.workloads.workload import cross_entropy


class LayersProgram:
    """Trains up to ``rows`` copies of a sequential model without autograd.

    Raises:
        NotStackable: The model is unsupported, does not fit the data, or has frozen parameters.
    """

    def __init__(self, task: BatchTask, layout: RowLayout, rows: int) -> None:
        self._task, self._layout = task, layout
        self.shares_gradients = is_long(layout.numel, layout.device)
        chain = trace_layers(task.initial(0))
        if isinstance(chain[0], TracedFlatten | TracedLinear):
            chain = [layer for layer in chain if not isinstance(layer, TracedFlatten)]
        self._chain = chain
        self._check()
        self._inputs = self._prepared(task.inputs)
        self._x = torch.empty(
            (rows * task.global_batch, *self._inputs.shape[1:]),
            dtype=layout.dtype,
            device=layout.device,
        )
        self._y = torch.empty(
            (rows * task.global_batch, *task.targets.shape[1:]),
            dtype=task.targets.dtype,
            device=layout.device,
        )
        self._plans: dict[tuple[int, int], _BoundLayers] = {}
        closed = task.workload.loss is cross_entropy and task.targets.dtype == torch.int64
        self._loss_gradient: Callable[[_BoundLayers, Tensor, Tensor], Tensor] = (
            self._cross_entropy if closed and task.targets.dim() == 1 else self._any_loss
        )

    def _check(self) -> None:
        layout, task, first = self._layout, self._task, self._chain[0]
        layers = [layer for layer in self._chain if isinstance(layer, TracedLinear | TracedConv)]
        used = {name for layer in layers for name in (layer.weight, layer.bias) if name}
        if used != set(layout.slices) or layout.buffers or layout.frozen:
            raise NotStackable("it has buffers, frozen parameters or parameters outside its layers")
        if task.inputs.dtype != layout.dtype:
            raise NotStackable(f"its inputs are {task.inputs.dtype}, its weights {layout.dtype}")
        if isinstance(first, TracedLinear) and task.inputs[0].numel() != first.inputs:
            raise NotStackable("its first layer's input size differs from the sample size")
        if not isinstance(first, TracedLinear) and task.inputs.dim() != 4:
            raise NotStackable("its first layer takes images, which the data does not have")

    @property
    def _has_images(self) -> bool:
        return not isinstance(self._chain[0], TracedLinear)

    def _prepared(self, inputs: Tensor) -> Tensor:
        return inputs if self._has_images else inputs.flatten(1)

    def step(self, call: StackedStep) -> None:
        """Run one step. Large rows are updated right after their gradient, while it is in the
        cache.
        """
        stack, rows, update = call.stack, call.rows, call.update
        plan = self._plans.get((id(stack), rows))
        if plan is None:
            plan = self._plans[id(stack), rows] = self._bind(stack, rows)
        torch.index_select(self._inputs, 0, call.samples, out=plan.x)
        torch.index_select(self._task.targets, 0, call.samples, out=plan.y)
        h = plan.first
        if self._has_images:
            # (trials, samples, ...) to (samples, height, width, trials, channels) in memory.
            h = h.permute(1, 3, 4, 0, 2).contiguous().flatten(3).permute(0, 3, 1, 2)
        for step in plan.steps:
            h = step.forward(h)
        d = self._loss_gradient(plan, h, call.losses)
        for step in reversed(plan.steps):
            d = step.backward(d)
        if not self.shares_gradients:
            update.apply(call.number, rows)
            return
        for row in range(rows):
            for step in plan.steps:
                step.write_row(row)
            update.apply_row(call.number, row)

    @torch.no_grad()
    def outputs(self, stack: ParameterStack, rows: int, inputs: Tensor) -> Tensor | None:
        """Batch the forward pass of small MLPs. Return None for other models."""
        if self.shares_gradients or self._has_images:
            return None
        h = inputs.flatten(1).t().expand(rows, -1, -1)
        for layer in self._chain:
            assert isinstance(layer, TracedLinear)
            weight = stack.parameter_views[layer.weight][:rows]
            if layer.bias is None:
                h = torch.bmm(weight, h)
            else:
                h = torch.baddbmm(stack.parameter_views[layer.bias][:rows, :, None], weight, h)
            if layer.relu:
                h.relu_()
        return h.transpose(1, 2)

    def _bind(self, stack: ParameterStack, rows: int) -> _BoundLayers:
        batch = self._task.global_batch
        x = self._x[: rows * batch]
        first = x.view(rows, batch, *x.shape[1:])
        steps = [
            _bind_layer(
                layer,
                stack,
                rows,
                batch,
                is_first=number == 0,
                shares_gradients=self.shares_gradients,
            )
            for number, layer in enumerate(self._chain)
        ]
        return _BoundLayers(steps=steps, x=x, first=first, y=self._y[: rows * batch])

    def _cross_entropy(self, plan: _BoundLayers, logits: Tensor, losses: Tensor) -> Tensor:
        """Return the gradient of the mean cross entropy: (softmax - one_hot) / batch."""
        rows, batch, _ = logits.shape
        wanted = plan.y.view(rows, batch, 1)
        log = torch.log_softmax(logits, 2)
        picked = log.gather(2, wanted)
        torch.mean(picked, (1, 2), out=losses).neg_()
        d = log.exp_()
        d.scatter_(2, wanted, d.gather(2, wanted).sub_(1))
        return d.div_(batch)

    def _any_loss(self, plan: _BoundLayers, outputs: Tensor, losses: Tensor) -> Tensor:
        """Differentiate a custom loss with autograd, as far as the model's outputs."""
        rows, batch, features = outputs.shape
        with torch.enable_grad():
            leaf = outputs.detach().view(rows * batch, features).requires_grad_()
            each = self._task.workload.loss(leaf, plan.y)
            (d,) = torch.autograd.grad(each.sum() / batch, leaf)
        torch.mean(each.detach().view(rows, batch), 1, out=losses)
        return d.view(rows, batch, features)


@dataclass(kw_only=True)
class _BoundLayers:
    steps: list[StackedLayer]
    x: Tensor
    first: Tensor
    y: Tensor


_aten = torch.ops.aten


class StackedLayer(Protocol):
    """One layer, batched over the first rows of a stack."""

    def forward(self, x: Tensor) -> Tensor:
        """Return the output, valid until the next call."""
        ...

    def backward(self, d: Tensor) -> Tensor:
        """Write the parameter gradients and return the input gradient (undefined for the first
        layer).

        With a shared gradient buffer, writing is deferred to :meth:`write_row`.
        """
        ...

    def write_row(self, row: int) -> None:
        """Write one trial's parameter gradients to the shared buffer."""
        ...


def _bind_layer(
    layer: TracedLayer,
    stack: ParameterStack,
    rows: int,
    batch: int,
    *,
    is_first: bool,
    shares_gradients: bool,
) -> StackedLayer:
    """Bind a layer to the first ``rows`` rows of a stack, with ``batch`` samples per row."""
    if isinstance(layer, TracedLinear):
        step = _StackedLinear(layer, stack, rows, batch, is_first=is_first)
        return _RowwiseLinear(step, layer, stack) if shares_gradients else step
    if isinstance(layer, TracedConv):
        return _StackedConv(
            layer, stack, rows, is_first=is_first, shares_gradients=shares_gradients
        )
    return _StackedMaxPool(layer) if isinstance(layer, TracedMaxPool) else _StackedFlatten(rows)


class _StackedLinear:
    """(trials, samples, inputs) to (trials, samples, outputs)."""

    def __init__(
        self, layer: TracedLinear, stack: ParameterStack, rows: int, batch: int, *, is_first: bool
    ) -> None:
        self._weight = stack.parameter_views[layer.weight][:rows]
        self._weight_t = self._weight.transpose(1, 2)
        self._weight_gradient = stack.gradient_views[layer.weight][:rows]
        self._bias = self._bias_gradient = None
        if layer.bias is not None:
            self._bias = stack.parameter_views[layer.bias][:rows, None]
            self._bias_gradient = stack.gradient_views[layer.bias][:rows]
        self._relu = layer.relu
        self._output = self._weight.new_empty((rows, batch, layer.outputs))
        self._back = None if is_first else self._weight.new_empty((rows, batch, layer.inputs))
        self.x = self._output

    def forward(self, x: Tensor) -> Tensor:
        self.x = x
        if self._bias is None:
            torch.bmm(x, self._weight_t, out=self._output)
        else:
            torch.baddbmm(self._bias, x, self._weight_t, out=self._output)
        return self._output.relu_() if self._relu else self._output

    def backward(self, d: Tensor) -> Tensor:
        d = self.delta(d)
        torch.bmm(d.transpose(1, 2), self.x, out=self._weight_gradient)
        if self._bias_gradient is not None:
            torch.sum(d, 1, out=self._bias_gradient)
        return self.below(d)

    def delta(self, d: Tensor) -> Tensor:
        """Backpropagate through the ReLU."""
        return _aten.threshold_backward(d, self._output, 0) if self._relu else d

    def below(self, d: Tensor) -> Tensor:
        """Return the input gradient."""
        return d if self._back is None else torch.bmm(d, self._weight, out=self._back)

    def write_row(self, row: int) -> None:
        raise AssertionError("this layer has no shared gradient buffer")


class _RowwiseLinear:
    """A linear layer that writes parameter gradients one trial at a time."""

    def __init__(self, step: _StackedLinear, layer: TracedLinear, stack: ParameterStack) -> None:
        self._step = step
        self._weight_gradient = stack.gradient_views[layer.weight][0]
        self._bias_gradient = None
        if layer.bias is not None:
            self._bias_gradient = stack.gradient_views[layer.bias][0]
        self._deltas: tuple[Tensor, ...] = ()
        self._inputs: tuple[Tensor, ...] = ()
        self._sums: tuple[Tensor, ...] = ()

    def forward(self, x: Tensor) -> Tensor:
        return self._step.forward(x)

    def backward(self, d: Tensor) -> Tensor:
        d = self._step.delta(d)
        self._deltas = d.transpose(1, 2).unbind(0)
        self._inputs = self._step.x.unbind(0)
        if self._bias_gradient is not None:
            self._sums = d.sum(1).unbind(0)
        return self._step.below(d)

    def write_row(self, row: int) -> None:
        torch.mm(self._deltas[row], self._inputs[row], out=self._weight_gradient)
        if self._bias_gradient is not None:
            self._bias_gradient.copy_(self._sums[row])


class _StackedConv:
    """(samples, trials * inputs, ...) to (samples, trials * outputs, ...), a group for each trial."""

    def __init__(
        self,
        layer: TracedConv,
        stack: ParameterStack,
        rows: int,
        *,
        is_first: bool,
        shares_gradients: bool,
    ) -> None:
        self._rows = rows
        self._takes_turns = shares_gradients
        self._weight = stack.parameter_views[layer.weight][:rows]
        self._weight_gradient = stack.gradient_views[layer.weight][:rows]
        self._bias = self._bias_gradient = None
        if layer.bias is not None:
            self._bias = stack.parameter_views[layer.bias][:rows]
            self._bias_gradient = stack.gradient_views[layer.bias][:rows]
        self._sizes = [rows * layer.outputs]
        self._how = [layer.stride, layer.padding, layer.dilation, False, (0, 0), rows]
        self._wanted = [not is_first, True, layer.bias is not None]
        self._relu = layer.relu
        self._x = self._output = self._stacked = self._weight
        self._found: tuple[Tensor, Tensor | None] = (self._weight, None)

    def forward(self, x: Tensor) -> Tensor:
        self._x = x
        self._stacked = self._weight.flatten(0, 1).contiguous(memory_format=torch.channels_last)
        bias = None if self._bias is None else self._bias.flatten()
        self._output = _aten.convolution(x, self._stacked, bias, *self._how)
        return self._output.relu_() if self._relu else self._output

    def backward(self, d: Tensor) -> Tensor:
        if self._relu:
            d = _aten.threshold_backward(d, self._output, 0)
        back, weight, bias = _aten.convolution_backward(
            d, self._x, self._stacked, self._sizes, *self._how, self._wanted
        )
        weight = weight.unflatten(0, (self._rows, -1))
        bias = None if bias is None else bias.view(self._rows, -1)
        if self._takes_turns:
            self._found = weight, bias
        else:
            self._weight_gradient.copy_(weight)
            if self._bias_gradient is not None and bias is not None:
                self._bias_gradient.copy_(bias)
        return d if back is None else back

    def write_row(self, row: int) -> None:
        weight, bias = self._found
        self._weight_gradient[0].copy_(weight[row])
        if self._bias_gradient is not None and bias is not None:
            self._bias_gradient[0].copy_(bias[row])


class _StackedMaxPool:
    """Max pooling. Ties go to the first element, as in eager PyTorch."""

    def __init__(self, layer: TracedMaxPool) -> None:
        self._how = [layer.kernel, layer.stride, layer.padding, layer.dilation, False]
        self._relu = layer.relu
        self._x = self._output = self._where = torch.empty(0)

    def forward(self, x: Tensor) -> Tensor:
        self._x = x
        self._output, self._where = _aten.max_pool2d_with_indices(x, *self._how)
        return self._output.relu_() if self._relu else self._output

    def backward(self, d: Tensor) -> Tensor:
        if self._relu:
            d = _aten.threshold_backward(d, self._output, 0)
        return _aten.max_pool2d_with_indices_backward(d, self._x, *self._how, self._where)

    def write_row(self, row: int) -> None:
        pass


class _StackedFlatten:
    """(samples, trials * channels, height, width) to (trials, samples, channels * height * width)."""

    def __init__(self, rows: int) -> None:
        self._rows = rows
        self._shape = torch.Size()

    def forward(self, x: Tensor) -> Tensor:
        parts = x.unflatten(1, (self._rows, -1))
        self._shape = parts.shape
        return parts.transpose(0, 1).flatten(2)

    def backward(self, d: Tensor) -> Tensor:
        samples, rows, channels, height, width = self._shape
        parts = d.view(rows, samples, channels, height, width).permute(1, 3, 4, 0, 2)
        return parts.contiguous().flatten(3).permute(0, 3, 1, 2)

    def write_row(self, row: int) -> None:
        pass
