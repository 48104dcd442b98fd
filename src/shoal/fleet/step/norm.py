"""BatchNorm modes: which samples a layer computes its batch statistics over.

``"worker"`` uses one micro-batch, ``"ghost:N"`` chunks of N samples of it, and ``"sync"`` the
micro-batches that all workers process at the same time. ``nn.SyncBatchNorm`` layers are synchronized
under ``"worker"`` too. A layer always runs its own ``forward``; a mode replaces only the call to
``torch.nn.functional.batch_norm`` inside it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from shoal._support.tensors import find_trained_device
from shoal._support.torch_internals import BatchNormBase
from shoal.distributed.base import World
from shoal.distributed.virtual import VirtualWorld
from shoal.errors import ExchangeFailed, UsageError
from shoal.fleet.step.collectives import StepCollectives
from shoal.fleet.step.method_patches import MethodPatches

logger = logging.getLogger(__name__)


def check_batch_norm(mode: str, world: World) -> None:
    """Raise UsageError unless ``mode`` is a BatchNorm mode that ``world`` supports."""
    _parse_ghost_size(mode)
    if mode == "sync" and isinstance(world, VirtualWorld):
        raise UsageError(
            'batch_norm="sync" does not work in a VirtualWorld, whose workers compute one after the '
            'other. Use "worker" or "ghost:N".'
        )


def _parse_ghost_size(mode: str) -> int:
    """Validate a ``batch_norm`` setting and return its ghost batch size, or 0 if it has none."""
    if mode in ("worker", "sync"):
        return 0
    name, _, size = str(mode).partition(":")
    if name != "ghost" or not size.isdecimal() or int(size) < 2:
        raise UsageError(
            f"batch_norm must be 'worker', 'sync' or 'ghost:N' with N >= 2, got {mode!r}."
        )
    return int(size)


def _list_layers(model: nn.Module) -> list[BatchNormBase]:
    return [module for module in model.modules() if isinstance(module, BatchNormBase)]


def _list_synchronized(model: nn.Module, mode: str) -> list[BatchNormBase]:
    return [m for m in _list_layers(model) if mode == "sync" or isinstance(m, nn.SyncBatchNorm)]


def create_synchronizer(
    model: nn.Module, mode: str, world: World | None, on_wait: Callable[[bool], None]
) -> BatchNormSynchronizer | None:
    """Return the synchronizer of the model's BatchNorm layers, if they need one and can have one.

    Args:
        world: The workers to synchronize with, or None if they do not step concurrently.
    """
    layers = _list_synchronized(model, mode)
    if not layers:
        return None
    if world is None or _parse_ghost_size(mode):
        logger.warning(
            "The model's SyncBatchNorm layers will use each worker's own samples. They synchronize "
            "only between real workers that all-reduce every step, and without ghost batches."
        )
        return None
    return BatchNormSynchronizer(world, layers, find_trained_device(model.parameters()), on_wait)


def install_norm(
    model: nn.Module, mode: str, synchronizer: BatchNormSynchronizer | None, patches: MethodPatches
) -> None:
    """Apply ``mode`` to the BatchNorm layers.

    A batch with one value per channel, which torch rejects, is normalized with the running
    statistics and does not update them. It occurs when a worker's share is a single sample.
    """
    ghost_size = _parse_ghost_size(mode)
    synced = _list_synchronized(model, mode)

    def forward(layer: Any, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        x = args[0] if args else None
        if not layer.training:
            return original(*args, **kwargs)
        if mode == "sync" or isinstance(layer, nn.SyncBatchNorm):
            return run_eagerly(layer, original, args, kwargs, ghost_size, synchronizer)
        if ghost_size or (isinstance(x, Tensor) and x.numel() == layer.num_features):
            with _ReplaceBatchNorm(partial(_normalize_locally, layer, ghost_size)):
                return original(*args, **kwargs)
        return original(*args, **kwargs)

    run_eagerly: Any = torch.compiler.disable(_run_synchronized) if synced else None
    for layer in _list_layers(model):
        patches.add(layer, "forward", forward)


class _ReplaceBatchNorm(TorchFunctionMode):
    """Redirects calls to ``functional.batch_norm``."""

    def __init__(self, replacement: Callable[..., Tensor]) -> None:
        super().__init__()
        self._replacement = replacement

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        target = self._replacement if func is functional.batch_norm else func
        return target(*args, **(kwargs or {}))


def _run_synchronized(
    layer: Any,
    forward: Callable[..., Any],
    args: Any,
    kwargs: Any,
    ghost_size: int,
    synchronizer: BatchNormSynchronizer | None,
) -> Any:
    # Given a default process group, SyncBatchNorm reaches functional.batch_norm only in eval mode.
    as_eval = isinstance(layer, nn.SyncBatchNorm) and dist.is_available() and dist.is_initialized()

    def normalize(x: Tensor, mean: Any, var: Any, **options: Any) -> Tensor:
        if as_eval:
            options["training"] = True
            if layer.track_running_stats:
                count = layer.get_buffer("num_batches_tracked").add_(1)
                if layer.momentum is None:
                    options["momentum"] = 1.0 / float(count)
            else:
                mean = var = None
        if options["training"] and synchronizer is not None and synchronizer.is_active:
            return synchronizer.normalize(layer, x, mean, var, options)
        return _normalize_locally(layer, ghost_size, x, mean, var, **options)

    layer.training = not as_eval
    try:
        with _ReplaceBatchNorm(normalize):
            return forward(*args, **kwargs)
    finally:
        layer.training = True


def _normalize_locally(
    layer: Any,
    ghost_size: int,
    x: Tensor,
    mean: Any,
    var: Any,
    weight: Tensor | None = None,
    bias: Tensor | None = None,
    training: bool = False,
    momentum: float = 0.1,
    eps: float = 1e-5,
) -> Tensor:
    if training and mean is not None and x.numel() == x.shape[1]:
        _uncount_batch(layer)
        training = False
    options = (weight, bias, training, momentum, eps)
    if not training or not 0 < ghost_size < len(x):
        return functional.batch_norm(x, mean, var, *options)
    chunks = list(x.split(ghost_size))
    if chunks[-1].numel() == x.shape[1]:
        chunks[-2:] = [torch.cat(chunks[-2:])]
    if mean is None:
        return torch.cat([functional.batch_norm(chunk, None, None, *options) for chunk in chunks])
    outputs, new_mean, new_var = [], torch.zeros_like(mean), torch.zeros_like(var)
    for chunk in chunks:
        # Autograd saves the statistics that it is given, so each chunk gets copies.
        chunk_mean, chunk_var = mean.clone(), var.clone()
        outputs.append(functional.batch_norm(chunk, chunk_mean, chunk_var, *options))
        new_mean += chunk_mean * (len(chunk) / len(x))
        new_var += chunk_var * (len(chunk) / len(x))
    mean.copy_(new_mean)
    var.copy_(new_var)
    return torch.cat(outputs)


def _uncount_batch(layer: Any) -> None:
    """Undo the increment that the layer's forward made for a batch that updates no statistics."""
    if layer.num_batches_tracked is not None:
        layer.num_batches_tracked.sub_(1)


class BatchNormSynchronizer:
    """Sums the batch statistics of ``layers`` across workers.

    Forward sums (x, x^2, count) and backward sums (dy, dy * x_hat), in float64 because the variance
    is a small difference of large numbers. All reductions have one size, so a worker that has run
    out of micro-batches can contribute zeros without knowing which layer the others are in.

    Losing a peer does not raise inside the user's forward pass. The layer uses its local
    statistics instead, and the step is retried.

    Args:
        on_wait: Called with True before waiting for peers and with False afterwards.

    Attributes:
        is_active: Whether this worker is in a step with peers.
        failed: Whether a reduction of this step failed.
        collectives: If the script has collectives of its own, they share one protocol with these.
    """

    def __init__(
        self,
        world: World,
        layers: Sequence[BatchNormBase],
        device: torch.device,
        on_wait: Callable[[bool], None],
    ) -> None:
        self._world = world
        self._indices = {layer: i for i, layer in enumerate(layers)}
        # Two sums per feature, the count, the layer index and the number of contributors.
        size = 2 * max(layer.num_features for layer in layers) + 3
        self._zeros = torch.zeros(size, dtype=torch.float64, device=device)
        self._outputs: list[Tensor] = []
        self.is_active = self.failed = False
        self._on_wait = on_wait
        self.collectives: StepCollectives | None = None

    def begin(self, workers: int) -> None:
        """Start a step."""
        self.is_active, self.failed = workers > 1, False

    def end_micro_batch(self, *, skipped: bool) -> None:
        """If the micro-batch's own backward was ``skipped``, still serve the peers' backward."""
        outputs, self._outputs = self._outputs, []
        if skipped and outputs:
            torch.autograd.backward(outputs, [torch.zeros_like(y) for y in outputs])
            self._outputs = []  # Activation checkpointing repeats the forward pass.

    def end(self) -> None:
        """Contribute zeros until every worker has finished its micro-batches."""
        while self.is_active and not self.failed and self.collectives is None:
            self.is_active = bool(self._all_reduce(self._zeros.clone())[-1])
        self.is_active, self._outputs = False, []

    def normalize(
        self, layer: Any, x: Tensor, running_mean: Any, running_var: Any, options: dict[str, Any]
    ) -> Tensor:
        """Compute ``functional.batch_norm`` in training mode over all workers' micro-batches."""
        reduce = partial(self._sum, self._indices[layer])
        result: Any = _SyncBatchNorm.apply(
            x, options["weight"], options["bias"], options["eps"], reduce
        )
        y, mean, var, count = result
        if y.requires_grad:
            self._outputs.append(y)
        if running_mean is not None and count > 1:
            momentum = options["momentum"]
            running_mean.mul_(1 - momentum).add_(mean, alpha=momentum)
            running_var.mul_(1 - momentum).add_(var * (count / (count - 1)), alpha=momentum)
        elif running_mean is not None:
            _uncount_batch(layer)
        return y

    def _sum(self, layer_index: int, values: Tensor) -> Tensor:
        if self.failed or not self.is_active:
            return values
        packed = self._zeros.clone()
        packed[: len(values)] = values
        packed[-2].fill_(layer_index)
        packed[-1].fill_(1)
        index_sum, contributors = self._all_reduce(packed)[-2:].tolist()
        if self.failed:
            return values
        if index_sum != layer_index * contributors:
            raise UsageError(
                f"Synchronized BatchNorm layer {layer_index} ran while a peer was in another layer. "
                "Call the layers in the same order on all workers, or use plain BatchNorm layers "
                'with batch_norm="worker".'
            )
        return packed[: len(values)]

    def _all_reduce(self, packed: Tensor) -> Tensor:
        if self.collectives is not None:
            total = self.collectives.sum("a synchronized BatchNorm layer", packed, workers=0)
            return packed if total is None else packed.copy_(total)
        self._on_wait(True)
        try:
            self._world.all_reduce(packed).wait()
        except ExchangeFailed:
            self.failed = True
        finally:
            self._on_wait(False)
        return packed


class _SyncBatchNorm(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Any, bias: Any, eps: float, reduce: Any) -> Any:
        features = x.shape[1]
        dims, shape = [0, *range(2, x.dim())], [1, features, *[1] * (x.dim() - 2)]
        wide = x.to(torch.promote_types(x.dtype, torch.float32))
        local_count = x.numel() // features
        local_mean = wide.mean(dims) if local_count else wide.sum(dims)
        squares = (wide - local_mean.view(shape)).square().sum(dims).double()
        local_mean = local_mean.double()
        squares += local_count * local_mean.square()
        counts = squares.new_full((1,), local_count)
        sums = reduce(torch.cat([local_mean * local_count, squares, counts]))
        count = max(1.0, float(sums[-1]))
        mean = sums[:features] / count
        var = (sums[features:-1] / count - mean.square()).clamp_(min=0).to(wide.dtype)
        mean = mean.to(wide.dtype)
        inverse_std = torch.rsqrt(var + eps).view(shape)
        x_hat = (wide - mean.view(shape)) * inverse_std
        ctx.save_for_backward(x_hat, weight, inverse_std)
        ctx.reduce, ctx.count, ctx.shape, ctx.dims = reduce, count, shape, dims
        # An in-place activation must not overwrite the saved tensor.
        y = x_hat.clone() if weight is None else x_hat * weight.view(shape)
        if bias is not None:
            y += bias.view(shape)
        ctx.mark_non_differentiable(mean, var)
        return y.to(x.dtype), mean, var, count

    @staticmethod
    def backward(ctx: Any, *grads: Any) -> Any:
        x_hat, weight, inverse_std = ctx.saved_tensors
        dy = grads[0].to(x_hat.dtype)
        dbias, dweight = dy.sum(ctx.dims), (dy * x_hat).sum(ctx.dims)
        # Each loss is already weighted by its share of the step, so plain sums are correct.
        sums = ctx.reduce(torch.cat([dbias, dweight]).double()).to(dy.dtype)
        mean_dy, mean_dy_x_hat = (sums / ctx.count).view(2, *ctx.shape)
        scale = inverse_std if weight is None else inverse_std * weight.view(ctx.shape)
        dx = ((dy - mean_dy - x_hat * mean_dy_x_hat) * scale).to(grads[0].dtype)
        _, needs_weight, needs_bias, *_ = ctx.needs_input_grad
        return dx, dweight if needs_weight else None, dbias if needs_bias else None, None, None
