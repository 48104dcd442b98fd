"""Update momentum buffers and BatchNorm statistics after a round has moved the weights.

A rule describes its movements in ``Outcome.pulls``. Tensors have shape ``[rows, ...]``.

Momentum policies, for the rows that moved::

    keep         unchanged, but zeroed if the row's weights were replaced
    reset        zeroed
    interpolate  moved by the same fraction, toward the same source, as the weights

Statistics policies::

    own          unchanged; a replaced row copies its leader's, or resets if replaced by a server
    leader       rows that moved copy their leader's
    mean         pooled over all workers' inputs
    recompute    like own during training, then measured again for each output model
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import Tensor, nn

from shoal._support.torch_internals import BatchNormBase
from shoal.errors import UsageError
from shoal.sync.base import Exchange, Outcome, Pull, SyncRule
from shoal.sync.pulling import interpolate

type Tensors = Mapping[str, Tensor]

MEAN, VARIANCE, COUNT = "running_mean", "running_var", "num_batches_tracked"


@dataclass(frozen=True, kw_only=True, eq=False)
class AuxiliaryState:
    """The optimizer state and buffers that accompany the weights through a round.

    Attributes:
        momentum: Optimizer buffers by name. Names that end in ``step`` are counters, which are reset but
            never interpolated.
        statistics: Model buffers by ``state_dict`` name. Buffers other than BatchNorm's can be copied,
            but are never averaged or reset.
        slow_momentum: Momentum after the last pull toward the row's own past. Empty means zero.
    """

    momentum: Tensors = field(default_factory=dict[str, Tensor])
    statistics: Tensors = field(default_factory=dict[str, Tensor])
    slow_momentum: Tensors = field(default_factory=dict[str, Tensor])


def apply_policies(
    rule: SyncRule[Any], outcome: Outcome[Any], auxiliary: AuxiliaryState, exchange: Exchange
) -> AuxiliaryState:
    """Apply the rule's policies to each pull. Without pulls, return the input itself."""
    for pull in outcome.pulls:
        if pull.toward == "past":
            auxiliary = _look_back(rule.momentum_policy, auxiliary, pull)
        else:
            momentum = merge_momentum(rule.momentum_policy, auxiliary.momentum, pull, exchange)
            auxiliary = replace(auxiliary, momentum=momentum)
        if rule.statistics_policy != "mean":
            statistics = merge_statistics(
                rule.statistics_policy, auxiliary.statistics, pull, exchange
            )
            auxiliary = replace(auxiliary, statistics=statistics)
    if rule.statistics_policy == "mean" and outcome.pulls:
        # Pool only once, since that makes all workers' statistics equal.
        last = outcome.pulls[-1]
        statistics = merge_statistics("mean", auxiliary.statistics, last, exchange)
        auxiliary = replace(auxiliary, statistics=statistics)
    return auxiliary


def merge_momentum(policy: str, buffers: Tensors, pull: Pull, exchange: Exchange) -> Tensors:
    """Return the momentum after a pull. Only ``"interpolate"`` communicates."""
    if not buffers:
        return buffers
    if policy != "interpolate":
        rows = pull.rows if policy == "reset" else pull.replaced
        if not rows:
            return buffers
        return {name: _copy_rows(own, torch.zeros_like(own), rows) for name, own in buffers.items()}
    moving = {name: buffer for name, buffer in buffers.items() if not name.endswith("step")}
    sources = _receive(moving, pull, exchange)
    return {
        name: _interpolate_rows(buffer, sources[name], pull) if name in sources else buffer
        for name, buffer in buffers.items()
    }


def merge_statistics(policy: str, statistics: Tensors, pull: Pull, exchange: Exchange) -> Tensors:
    """Return the BatchNorm statistics after a pull.

    ``"mean"`` gives the mean of the means, the mean of the variances plus the variance of the means, and
    the largest batch count. Averaging the variances alone would ignore that workers' means differ.
    Communication happens for ``"leader"``, ``"mean"`` and replaced rows.
    """
    if not statistics or pull.toward == "past":
        return statistics
    if pull.toward == "server":
        return _reset_statistics(statistics, pull.replaced)
    if policy == "mean":
        return _pool_statistics(statistics, exchange, is_repairing=pull.is_repairing)
    if pull.toward != "workers" or (policy != "leader" and not pull.is_repairing):
        return statistics
    rows = pull.rows if policy == "leader" else pull.replaced
    sources = _receive(statistics, pull, exchange)
    return {name: _copy_rows(own, sources[name], rows) for name, own in statistics.items()}


def _call(model: nn.Module, batch: Any) -> object:
    return model(batch)


def recompute_statistics(
    model: nn.Module,
    inputs: Iterable[Any],
    forward: Callable[[nn.Module, Any], object] = _call,
) -> dict[str, Tensor]:
    """Measure BatchNorm statistics on a copy of the model, keyed as in its ``state_dict``.

    Each statistic is the plain mean over the batches. Other layers run in evaluation mode, so no random
    numbers are drawn.

    Raises:
        UsageError: ``inputs`` is empty.

    Deviates: The code of Teng et al. leaves dropout on in this pass, although evaluation has it off.
    """
    copied = clone_module(
        model, shared=[p for p in model.parameters() if not p.requires_grad]
    ).eval()
    layers = {
        name: layer for name, layer in copied.named_modules() if isinstance(layer, BatchNormBase)
    }
    for layer in layers.values():
        layer.reset_running_stats()
        layer.momentum = None
        layer.train()
    seen = 0
    with torch.no_grad():
        for batch in inputs:
            forward(copied, batch)
            seen += 1
    if not seen:
        raise UsageError("Cannot recompute statistics from 0 batches. Provide at least one.")
    return {
        f"{name}.{key}" if name else key: value
        for name, layer in layers.items()
        for key, value in layer.named_buffers(recurse=False)
    }


def _look_back(policy: str, auxiliary: AuxiliaryState, pull: Pull) -> AuxiliaryState:
    buffers = auxiliary.momentum
    if not buffers or policy == "keep":
        return auxiliary
    if policy == "reset":
        zero = {name: torch.zeros_like(buffer) for name, buffer in buffers.items()}
        return replace(auxiliary, momentum=zero)
    slow = {
        name: interpolate(
            buffer,
            auxiliary.slow_momentum.get(name, torch.zeros_like(buffer)),
            0.0 if name.endswith("step") else pull.fraction,
        )
        for name, buffer in buffers.items()
    }
    copies = {name: buffer.clone() for name, buffer in slow.items()}
    return replace(auxiliary, momentum=copies, slow_momentum=slow)


def _receive(tensors: Tensors, pull: Pull, exchange: Exchange) -> dict[str, Tensor]:
    """Receive each row's source tensors, in one message per dtype."""
    found: dict[str, Tensor] = {}
    for dtype in sorted({tensor.dtype for tensor in tensors.values()}, key=str):
        names = [name for name, tensor in tensors.items() if tensor.dtype == dtype]
        packed = _pack([tensors[name] for name in names])
        if pull.toward == "workers":
            source = exchange.from_workers(packed, pull.sources)
        else:
            source = exchange.mean(packed).expand_as(packed)
        found.update(_unpack(source, {name: tensors[name] for name in names}))
    return found


def _pool_statistics(statistics: Tensors, exchange: Exchange, *, is_repairing: bool) -> Tensors:
    means = {name: value for name, value in statistics.items() if name.endswith(MEAN)}
    variances = {name: value for name, value in statistics.items() if name.endswith(VARIANCE)}
    if not means:
        return dict(statistics)
    weights = None
    if is_repairing:
        weights = torch.isfinite(_pack([*means.values(), *variances.values()])).all(dim=1)
    common = _unpack(_mean(means, exchange, weights), means)
    spread: dict[str, Tensor] = {}
    for name, variance in variances.items():
        mean_name = name.removesuffix(VARIANCE) + MEAN
        spread[name] = variance + (means[mean_name] - common[mean_name]).square()
    common.update(_unpack(_mean(spread, exchange, weights), spread))
    counts = {name: value for name, value in statistics.items() if name.endswith(COUNT)}
    if counts:
        packed = _pack(list(counts.values()))
        common.update(_unpack(exchange.largest(packed).expand_as(packed), counts))
    return {name: common.get(name, value).clone() for name, value in statistics.items()}


def _mean(tensors: Tensors, exchange: Exchange, weights: Tensor | None) -> Tensor:
    packed = _pack(list(tensors.values()))
    return exchange.mean(packed, weights=weights).expand_as(packed)


def _pack(tensors: Sequence[Tensor]) -> Tensor:
    return torch.cat([tensor.reshape(tensor.shape[0], -1) for tensor in tensors], dim=1)


def _unpack(packed: Tensor, like: Tensors) -> dict[str, Tensor]:
    sizes = [tensor[0].numel() for tensor in like.values()]
    pieces = packed.split(sizes, dim=1)
    return {
        name: piece.reshape(tensor.shape)
        for (name, tensor), piece in zip(like.items(), pieces, strict=True)
    }


def _reset_statistics(statistics: Tensors, rows: Sequence[int]) -> Tensors:
    fresh = {
        name: torch.full_like(own, name.endswith(VARIANCE))
        for name, own in statistics.items()
        if name.endswith((MEAN, VARIANCE, COUNT))
    }
    return {name: _copy_rows(own, fresh.get(name, own), rows) for name, own in statistics.items()}


def _copy_rows(own: Tensor, source: Tensor, rows: Sequence[int]) -> Tensor:
    taken = own.clone()
    taken[list(rows)] = source[list(rows)]
    return taken


def _interpolate_rows(buffer: Tensor, source: Tensor, pull: Pull) -> Tensor:
    part = [row for row in pull.rows if row not in pull.replaced]
    moved = buffer.clone()
    moved[part] = interpolate(buffer[part], source[part], pull.fraction)
    return _copy_rows(moved, source, pull.replaced)


def clone_module[ModuleT: nn.Module](model: ModuleT, shared: Iterable[Tensor] = ()) -> ModuleT:
    """Deep-copy a model, detaching any cached non-leaf tensors.

    ``deepcopy`` rejects such tensors. ``weight_norm`` and ``spectral_norm`` cache one, as do modules that
    keep a hidden state or attention maps. The copies of the ``shared`` parameters use the same memory.

    Example:
        >>> import torch
        >>> layer = torch.nn.Linear(2, 1)
        >>> layer.last = layer(torch.ones(1, 2))
        >>> torch.equal(clone_module(layer).last, layer.last)
        True
    """
    kept = [vars(module) for module in model.modules()]
    memo = {id(result): result.detach().clone() for result in _find_nonleaf_tensors(kept)}
    for parameter in shared:
        if type(parameter) is nn.Parameter:
            # A separate object, so that casting or moving the copy leaves the original alone.
            memo[id(parameter)] = nn.Parameter(parameter.data, parameter.requires_grad)
    return deepcopy(model, memo)


def _find_nonleaf_tensors(value: Any) -> Iterator[Tensor]:
    waiting, seen = [value], set[int]()
    while waiting:
        found = waiting.pop()
        if isinstance(found, Tensor):
            if not found.is_leaf:
                yield found
        elif isinstance(found, dict | list | tuple) and id(found) not in seen:
            seen.add(id(found))
            waiting += found.values() if isinstance(found, dict) else found
