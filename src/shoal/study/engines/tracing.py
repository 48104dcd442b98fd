"""Trace a model into a sequence of layers that have explicit gradient formulas."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TypeAlias

import torch
from torch import fx, nn
from torch.nn import functional

from shoal.study.engines.parameter_stack import NotStackable

Pair: TypeAlias = tuple[int, int]


@dataclass(frozen=True, kw_only=True)
class TracedLinear:
    """A linear layer with an optional ReLU. ``weight`` and ``bias`` are parameter names."""

    weight: str
    bias: str | None
    inputs: int
    outputs: int
    relu: bool = False


@dataclass(frozen=True, kw_only=True)
class TracedConv:
    """A zero-padded 2D convolution with an optional ReLU."""

    weight: str
    bias: str | None
    inputs: int
    outputs: int
    kernel: Pair
    stride: Pair
    padding: Pair
    dilation: Pair
    relu: bool = False


@dataclass(frozen=True, kw_only=True)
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


TracedLayer: TypeAlias = TracedLinear | TracedConv | TracedMaxPool | TracedFlatten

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
    _check(chain)
    return chain


def _check(chain: list[TracedLayer]) -> None:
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
        chain.append(
            TracedLinear(
                weight=f"{prefix}.weight",
                bias=bias,
                inputs=module.in_features,
                outputs=module.out_features,
            )
        )
    elif type(module) is nn.Conv2d:
        chain.append(_convolution(prefix, module))
    elif type(module) is nn.MaxPool2d and not module.ceil_mode and not module.return_indices:
        _append_pool(chain, module.kernel_size, module.stride, module.padding, module.dilation)
    elif node.target in _POOL_CALLS:
        given = dict(zip(_POOL_ARGUMENTS, node.args, strict=False)) | node.kwargs
        if given.get("ceil_mode") or given.get("return_indices"):
            raise NotStackable("it has max_pool2d with ceil_mode or return_indices")
        _append_pool(
            chain,
            given["kernel_size"],
            given.get("stride"),
            given.get("padding", 0),
            given.get("dilation", 1),
        )
    elif _flattens(node, module):
        chain.append(TracedFlatten())
    elif type(module) is nn.Identity:
        pass
    elif _is_relu(node, module) and chain and not isinstance(chain[-1], TracedFlatten):
        chain[-1] = replace(chain[-1], relu=True)
    else:
        what = (
            type(module).__name__
            if module is not None
            else getattr(node.target, "__name__", prefix)
        )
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
        inputs=module.in_channels,
        outputs=module.out_channels,
        kernel=_pair(module.kernel_size),
        stride=_pair(module.stride),
        padding=_pair(module.padding),
        dilation=_pair(module.dilation),
    )


def _append_pool(
    chain: list[TracedLayer], kernel: object, stride: object, padding: object, dilation: object
) -> None:
    relu = False
    if chain and isinstance(chain[-1], TracedConv | TracedMaxPool) and chain[-1].relu:
        relu, chain[-1] = True, replace(chain[-1], relu=False)
    chain.append(
        TracedMaxPool(
            kernel=_pair(kernel),
            stride=_pair(kernel if stride is None else stride),
            padding=_pair(padding),
            dilation=_pair(dilation),
            relu=relu,
        )
    )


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
