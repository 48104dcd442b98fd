"""Device placement, memory layout and mixed precision."""

from __future__ import annotations

import ctypes
import logging
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from shoal._support.torch_internals import input_metadata_of
from shoal._support.trees import map_children, map_tensors
from shoal.errors import UsageError
from shoal.fleet.step.method_patches import MethodPatches

logger = logging.getLogger(__name__)

AUTOCAST_DTYPES = {"bf16": torch.bfloat16, "fp16": torch.float16}
_ENTRY_POINTS = ("forward", "training_step", "validation_step", "test_step", "predict_step")
_MATMUL_NODES = ("AddmmBackward", "MmBackward", "ConvolutionBackward")


def to_device(batch: Any, device: torch.device) -> Any:
    """Move the tensors of a batch, keeping its container types. Objects with ``to`` move themselves."""
    if device.type == "cpu":
        return batch
    if isinstance(batch, Tensor):
        return batch.to(device, non_blocking=True)
    if callable(move := getattr(batch, "to", None)):
        return move(device)
    return map_children(lambda child: to_device(child, device), batch)


def upload(values: Sequence[float] | Tensor, target: Tensor) -> None:
    """Copy numbers from the host into ``target``, without waiting for a GPU's queued kernels."""
    source = torch.as_tensor(values, dtype=target.dtype, device="cpu")
    target.copy_(source.pin_memory() if target.is_cuda else source, non_blocking=target.is_cuda)


class Download:
    """A copy of a CUDA tensor. Reading it waits only for the kernels that were queued before it."""

    def __init__(self, tensor: Tensor) -> None:
        self._copy = tensor.to("cpu", non_blocking=True)
        self._arrived = torch.cuda.Event()
        self._arrived.record(torch.cuda.current_stream(tensor.device))

    def read(self) -> list[float]:
        self._arrived.synchronize()
        return self._copy.tolist()


def warm_up(device: torch.device) -> None:
    """Trigger lazy initialization before joining, so the first step does not stall other workers.

    Leaves the user's model, the random generators and the gradient mode untouched.
    """
    with torch.enable_grad():
        weight = nn.Parameter(torch.ones(4, 4, device=device))
        hidden = torch.relu(torch.ones(2, 4, device=device) @ weight)
        loss = nn.functional.cross_entropy(hidden, torch.zeros(2, dtype=torch.long, device=device))
        loss.backward()
        torch.optim.SGD([weight], lr=0.0, momentum=0.9).step()
        float(loss.detach())


def trim_heap() -> None:
    """Return the heap's free pages to the operating system, where the C library can."""
    if sys.platform == "linux" and (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)):
        trim(ctypes.c_size_t(0))


def check_precision(precision: str, model: nn.Module) -> None:
    """Raise UsageError unless ``model`` can train in ``precision``."""
    if precision not in ("fp32", *AUTOCAST_DTYPES):
        raise UsageError(f"precision must be 'fp32', 'bf16' or 'fp16', got {precision!r}.")
    trained = {p.dtype for p in model.parameters() if p.requires_grad}
    if precision == "fp16" and torch.float16 in trained:
        raise UsageError(
            'precision="fp16" cannot unscale the gradients of float16 parameters. Keep the trainable '
            "parameters in float32, for example with model.float()."
        )


def install_autocast(
    model: nn.Module, device_type: str, dtype: torch.dtype, patches: MethodPatches
) -> None:
    """Run ``forward`` and Lightning-style step methods under autocast, with float32 outputs.

    Parameters, gradients and their reduction keep their dtype.
    """

    def to_float32(tensor: Tensor) -> Tensor:
        return tensor.float() if tensor.dtype == dtype else tensor

    def run(module: nn.Module, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        with torch.autocast(device_type, dtype=dtype):
            output = method(*args, **kwargs)
        return map_tensors(to_float32, output)

    for name in _ENTRY_POINTS:
        if callable(getattr(type(model), name, None)):
            patches.add(model, name, run)
    vars(model)["forward"].__func__.autocast = device_type, dtype


def inherit_autocast(copied: nn.Module, model: nn.Module) -> None:
    """Make a copy of ``model`` compute in the same precision."""
    if autocast := getattr(model.forward, "autocast", None):
        device_type, dtype = autocast
        install_autocast(copied, device_type, dtype, MethodPatches())


def warn_if_autocast_was_bypassed(loss: Tensor, precision: str) -> None:
    """Warn if the graph of ``loss`` has matrix products and nothing in ``precision``."""
    nodes, dtype = list(walk_graph(loss)), AUTOCAST_DTYPES[precision]
    if any(node.name().startswith(_MATMUL_NODES) for node in nodes) and not any(
        "Compiled" in node.name() or any(m.dtype == dtype for m in input_metadata_of(node))
        for node in nodes
    ):
        logger.warning(
            'precision="%s" had no effect on this loss, because it applies only inside '
            "model(...) and model.training_step(...). Call submodules and other methods under "
            "torch.autocast(%r, dtype=%s).",
            precision,
            loss.device.type,
            dtype,
        )


def walk_graph(loss: Tensor) -> Iterator[Any]:
    """Yield each autograd node that ``loss`` depends on."""
    pending: list[Any] = [loss.grad_fn]
    seen: set[Any] = {None}
    while pending:
        if (node := pending.pop()) not in seen:
            seen.add(node)
            pending += [parent for parent, _ in node.next_functions]
            yield node
