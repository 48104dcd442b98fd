"""Trace MLPs and CNNs into layers, and train stacks of them with explicit gradients.

Linear activations have shape (trials, samples, features), and gradients are written directly into
the optimizer's buffer. Images have shape (samples, trials * channels, height, width), so one
grouped convolution serves all trials. They use channels-last memory, which is two to three times
faster on CPUs.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple, cast

import torch
from torch import Tensor, fx, nn
from torch.nn import functional

from shoal.study.engines.optimizers import is_long
from shoal.study.engines.parameter_stack import NotStackable, ParameterStack, RowLayout
from shoal.study.engines.stacked import StackedStep
from shoal.study.engines.task import BatchTask
from shoal.study.workloads.workload import cross_entropy

type Pair = tuple[int, int]


@dataclass(frozen=True, kw_only=True)
class TracedLinear:
    """A linear layer with an optional ReLU. ``weight`` and ``bias`` are parameter names."""

    weight: str
    bias: str | None
    relu: bool = False


@dataclass(frozen=True, kw_only=True)
class TracedConv:
    """A zero-padded 2D convolution with an optional ReLU."""

    weight: str
    bias: str | None
    stride: Pair
    padding: Pair
    dilation: Pair
    relu: bool = False


@dataclass(frozen=True)
class TracedMaxPool:
    """2D max pooling with an optional ReLU."""

    kernel: Pair
    stride: Pair
    padding: Pair
    dilation: Pair
    relu: bool = False


@dataclass(frozen=True, kw_only=True)
class TracedFlatten:
    """Flattens all dimensions except the batch."""


type TracedLayer = TracedLinear | TracedConv | TracedMaxPool | TracedFlatten

_RELU_CALLS: tuple[object, ...] = (torch.relu, functional.relu, "relu", "relu_")
_POOL_CALLS: tuple[object, ...] = (functional.max_pool2d, torch.max_pool2d)
_POOL_ARGUMENTS = ("input", "kernel_size", "stride", "padding", "dilation", "ceil_mode")
_FLATTEN_CALLS: tuple[object, ...] = (torch.flatten, "flatten")


def trace_layers(model: nn.Module) -> list[TracedLayer]:
    """Return the model's layers, with each ReLU fused into the layer before it.

    A ReLU before max pooling is moved after it, which is equivalent and cheaper.

    Raises:
        NotStackable: The model has other layers, branches, reuses a layer, or cannot be traced.
    """
    try:
        graph = fx.Tracer().trace(model)
    except Exception as error:  # tracing user code can raise anything
        reason = str(error).strip().splitlines() or [type(error).__name__]
        raise NotStackable(f"its forward cannot be traced: {reason[0]}") from error
    modules = dict(model.named_modules())
    nodes = list(graph.nodes)
    chain: list[TracedLayer] = []
    previous = nodes[0]
    for node in nodes[1:]:
        if node.all_input_nodes != [previous] or len(previous.users) != 1:
            raise NotStackable(f"it is not a chain at {node.name}")
        previous = node
        if node.op == "output":
            break
        _append_node(
            chain, node, modules.get(str(node.target)) if node.op == "call_module" else None
        )
    _check_order(chain)
    return chain


def _check_order(chain: list[TracedLayer]) -> None:
    """Require image layers first, then a flatten, then linear layers."""
    names = [layer.weight for layer in chain if isinstance(layer, TracedLinear | TracedConv)]
    if len(set(names)) != len(names):
        raise NotStackable("it uses a layer twice")
    if not chain or not isinstance(chain[-1], TracedLinear):
        raise NotStackable("it does not end with a linear layer")
    is_flat = [
        isinstance(layer, TracedLinear) for layer in chain if not isinstance(layer, TracedFlatten)
    ]
    if is_flat != sorted(is_flat):
        raise NotStackable("it has an image layer after a linear one")
    images = is_flat.count(False)
    if images:
        if images >= len(chain) or not isinstance(chain[images], TracedFlatten):
            raise NotStackable("its linear layers act on images that were not flattened")
        if any(isinstance(layer, TracedFlatten) for layer in chain[:images]):
            raise NotStackable("it flattens before an image layer")


def _append_node(chain: list[TracedLayer], node: fx.Node, module: nn.Module | None) -> None:
    """Append a graph node to the chain."""
    prefix = str(node.target)
    if type(module) is nn.Linear:
        bias = None if module.bias is None else f"{prefix}.bias"
        chain.append(TracedLinear(weight=f"{prefix}.weight", bias=bias))
    elif type(module) is nn.Conv2d:
        chain.append(_convolution(prefix, module))
    elif type(module) is nn.MaxPool2d and not module.ceil_mode and not module.return_indices:
        _append_pool(chain, vars(module))
    elif node.target in _POOL_CALLS:
        given = dict(zip(_POOL_ARGUMENTS, node.args, strict=False)) | node.kwargs
        if given.get("ceil_mode") or given.get("return_indices"):
            raise NotStackable("it has max_pool2d with ceil_mode or return_indices")
        _append_pool(chain, given)
    elif _flattens(node, module):
        chain.append(TracedFlatten())
    elif type(module) is nn.Identity:
        pass
    elif _is_relu(node, module) and chain and not isinstance(chain[-1], TracedFlatten):
        chain[-1] = replace(chain[-1], relu=True)
    else:
        what = getattr(node.target if module is None else type(module), "__name__", prefix)
        raise NotStackable(
            f"it has {what}, but only Linear, Conv2d, MaxPool2d, Flatten and ReLU after a layer "
            "are supported"
        )


def _convolution(prefix: str, module: nn.Conv2d) -> TracedConv:
    if module.groups != 1 or module.padding_mode != "zeros" or isinstance(module.padding, str):
        raise NotStackable(
            f"it has {module}, but only ungrouped convolutions with numeric zero padding are "
            "supported"
        )
    return TracedConv(
        weight=f"{prefix}.weight",
        bias=None if module.bias is None else f"{prefix}.bias",
        stride=_pair(module.stride),
        padding=_pair(module.padding),
        dilation=_pair(module.dilation),
    )


def _append_pool(chain: list[TracedLayer], arguments: Mapping[str, object]) -> None:
    """Append max pooling with the ``arguments`` of a call or the attributes of a module."""
    relu = False
    if chain and isinstance(chain[-1], TracedConv | TracedMaxPool) and chain[-1].relu:
        relu, chain[-1] = True, replace(chain[-1], relu=False)
    kernel = _pair(arguments["kernel_size"])
    stride = kernel if arguments.get("stride") is None else _pair(arguments["stride"])
    padding = _pair(arguments.get("padding", 0))
    dilation = _pair(arguments.get("dilation", 1))
    chain.append(TracedMaxPool(kernel, stride, padding, dilation, relu))


def _flattens(node: fx.Node, module: nn.Module | None) -> bool:
    if type(module) is nn.Flatten:
        return (module.start_dim, module.end_dim) == (1, -1)
    return node.target in _FLATTEN_CALLS and node.args[1:] == (1,) and not node.kwargs


def _is_relu(node: fx.Node, module: nn.Module | None) -> bool:
    is_call = node.op in ("call_function", "call_method") and node.target in _RELU_CALLS
    return is_call or type(module) is nn.ReLU


def _pair(value: object) -> Pair:
    if isinstance(value, int):
        return (value, value)
    if isinstance(value, tuple | list) and len(value) == 2 and all(type(v) is int for v in value):
        return (value[0], value[1])
    raise NotStackable(f"it has a layer size {value} that is not an integer or a pair")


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
        self._has_images = not isinstance(chain[0], TracedLinear)
        self._inputs = task.inputs if self._has_images else task.inputs.flatten(1)
        samples = rows * task.global_batch
        self._x = self._inputs.new_empty((samples, *self._inputs.shape[1:]))
        self._y = task.targets.new_empty((samples, *task.targets.shape[1:]))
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
        if not isinstance(first, TracedLinear):
            if task.inputs.dim() != 4:
                raise NotStackable("its first layer takes images, which the data does not have")
        elif task.inputs[0].numel() != layout.slices[first.weight].shape[1]:
            raise NotStackable("its first layer's input size differs from the sample size")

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
        steps: list[StackedLayer] = []
        for layer in self._chain:
            binding = _Binding(stack, rows, batch, not steps, self.shares_gradients)
            if isinstance(layer, TracedLinear):
                create = _RowwiseLinear if self.shares_gradients else _StackedLinear
                steps.append(create(layer, binding))
            elif isinstance(layer, TracedConv):
                steps.append(_StackedConv(layer, binding))
            elif isinstance(layer, TracedMaxPool):
                steps.append(_StackedMaxPool(layer))
            else:
                steps.append(_StackedFlatten(rows))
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


class StackedLayer(ABC):
    """One layer, batched over the first rows of a stack."""

    @abstractmethod
    def forward(self, x: Tensor) -> Tensor:
        """Return the output, valid until the next call."""

    @abstractmethod
    def backward(self, d: Tensor) -> Tensor:
        """Write the parameter gradients and return the input gradient (undefined for the first
        layer).

        With a shared gradient buffer, writing is deferred to :meth:`write_row`.
        """

    def write_row(self, row: int) -> None:  # noqa: B027
        """Write one trial's parameter gradients to the shared buffer, if it has parameters."""


class _Binding(NamedTuple):
    """The first ``rows`` rows of a stack, with ``batch`` samples each, and a layer's place."""

    stack: ParameterStack
    rows: int
    batch: int
    is_first: bool
    shares_gradients: bool

    def view(self, name: str) -> tuple[Tensor, Tensor]:
        """Return a parameter's values and gradients in these rows."""
        stack = self.stack
        return stack.parameter_views[name][: self.rows], stack.gradient_views[name][: self.rows]


class _StackedLinear(StackedLayer):
    """(trials, samples, inputs) to (trials, samples, outputs)."""

    def __init__(self, layer: TracedLinear, binding: _Binding) -> None:
        self._weight, self._weight_gradient = binding.view(layer.weight)
        self._weight_t = self._weight.transpose(1, 2)
        bias, self._bias_gradient = binding.view(layer.bias) if layer.bias else (None, None)
        self._bias = None if bias is None else bias[:, None]
        self._relu = layer.relu
        rows, outputs, inputs = self._weight.shape
        self._x = self._output = self._weight.new_empty((rows, binding.batch, outputs))
        # The first layer needs no input gradient.
        self._back = None if binding.is_first else self._x.new_empty((rows, binding.batch, inputs))

    def forward(self, x: Tensor) -> Tensor:
        self._x = x
        if self._bias is None:
            torch.bmm(x, self._weight_t, out=self._output)
        else:
            torch.baddbmm(self._bias, x, self._weight_t, out=self._output)
        return self._output.relu_() if self._relu else self._output

    def backward(self, d: Tensor) -> Tensor:
        if self._relu:
            d = _aten.threshold_backward(d, self._output, 0)
        self._write_gradients(d)
        return d if self._back is None else torch.bmm(d, self._weight, out=self._back)

    def _write_gradients(self, d: Tensor) -> None:
        torch.bmm(d.transpose(1, 2), self._x, out=self._weight_gradient)
        if self._bias_gradient is not None:
            torch.sum(d, 1, out=self._bias_gradient)


class _RowwiseLinear(_StackedLinear):
    """A linear layer that writes parameter gradients one trial at a time."""

    def __init__(self, layer: TracedLinear, binding: _Binding) -> None:
        super().__init__(layer, binding)
        self._weight_gradient = self._weight_gradient[0]
        self._bias_gradient = None if self._bias_gradient is None else self._bias_gradient[0]
        self._deltas = self._inputs = self._sums = cast("Sequence[Tensor]", ())

    def _write_gradients(self, d: Tensor) -> None:
        self._deltas = d.transpose(1, 2).unbind(0)
        self._inputs = self._x.unbind(0)
        if self._bias_gradient is not None:
            self._sums = d.sum(1).unbind(0)

    def write_row(self, row: int) -> None:
        torch.mm(self._deltas[row], self._inputs[row], out=self._weight_gradient)
        if self._bias_gradient is not None:
            self._bias_gradient.copy_(self._sums[row])


class _StackedConv(StackedLayer):
    """(samples, trials * inputs, ...) to (samples, trials * outputs, ...), a group for each trial."""

    def __init__(self, layer: TracedConv, binding: _Binding) -> None:
        self._rows = binding.rows
        self._takes_turns = binding.shares_gradients
        self._weight, self._weight_gradient = binding.view(layer.weight)
        self._bias, self._bias_gradient = binding.view(layer.bias) if layer.bias else (None, None)
        self._sizes = [self._rows * self._weight.shape[1]]
        self._how = [layer.stride, layer.padding, layer.dilation, False, (0, 0), self._rows]
        self._wanted = [not binding.is_first, True, layer.bias is not None]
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


class _StackedMaxPool(StackedLayer):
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


class _StackedFlatten(StackedLayer):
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
