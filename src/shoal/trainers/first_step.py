"""Compare the first step after a restart with the same step of the attempt that was interrupted."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor
from torch.utils._pytree import tree_map_only

from shoal._support.tensors import byte_view, is_dense
from shoal._support.trees import checksum

_SAMPLED_VALUES = 1 << 12
_VALUES_PER_SAMPLE = 16
_SUM = " sum"
# Some kernels of a GPU add in an order that varies.
_LOSS_TOLERANCE = 1e-5

Digest = dict[str, int]
"""A checksum of each field of a batch, and a sum over its samples."""


def digest_batch(batch: Any) -> Digest:
    fields = batch if isinstance(batch, Mapping) else {"": batch}
    digest = {str(name): checksum(tree_map_only(Tensor, _thin, v)) for name, v in fields.items()}
    return digest | {_SUM: _add_samples(fields)}


def _thin(tensor: Tensor) -> Tensor:
    """Keep a batch of images from being copied to the host."""
    if tensor.numel() <= _SAMPLED_VALUES or not tensor.is_contiguous():
        return tensor
    return tensor.view(-1)[:: tensor.numel() // _SAMPLED_VALUES | 1]


def _add_samples(fields: Mapping[Any, Any]) -> int:
    """Return a sum that depends neither on the padding, nor on how the samples are divided."""
    tensors = {str(n): t for n, t in fields.items() if is_dense(t) and t.dim() and t.numel()}
    if names := [name for name in tensors if name.endswith("input_ids")]:
        return sum(_add_tokens(tensors, name) for name in names)
    starts = (each.reshape(len(each), -1)[:, :_VALUES_PER_SAMPLE] for each in tensors.values())
    return sum(int(byte_view(start).sum()) for start in starts)


def _add_tokens(tensors: Mapping[str, Tensor], name: str) -> int:
    tokens = tensors[name]
    mask = tensors.get(name.replace("input_ids", "attention_mask"))
    if mask is not None and mask.shape == tokens.shape:
        tokens = tokens * (mask != 0)
    return int(tokens.sum())


def compare_batches(old: Sequence[Sequence[Digest]], new: Sequence[Sequence[Digest]]) -> list[str]:
    """Describe the differences between two attempts' batches, which are given for each rank."""
    if len(old) != len(new):
        return [] if _have_same_samples(old, new) else ["the ranks together have other samples"]
    differences = []
    for rank, (before, now) in enumerate(zip(old, new, strict=True)):
        if len(before) != len(now):
            differences.append(f"rank {rank} has {len(now)} batches instead of {len(before)}")
        elif list(before) != list(now):
            pairs = zip(before, now, strict=True)
            names = {n for a, b in pairs for n in a.keys() | b.keys() if a.get(n) != b.get(n)}
            fields = ", ".join(sorted(names - {"", _SUM}))
            differences.append(f"rank {rank} has other batches" + f" ({fields})" * bool(fields))
    return differences


def _have_same_samples(old: Sequence[Sequence[Digest]], new: Sequence[Sequence[Digest]]) -> bool:
    sums = {sum(batch[_SUM] for batches in ranks for batch in batches) for ranks in (old, new)}
    return len(sums) == 1


def compare_losses(old: Mapping[str, Sequence[str]], new: Sequence[Sequence[float]]) -> list[str]:
    """Describe the differences. ``old`` has the passes that some ranks had finished, by rank."""
    differences = []
    for rank, losses in sorted(old.items()):
        for before, now in zip(map(float, losses), new[int(rank)], strict=False):
            are_nan = math.isnan(before) and math.isnan(now)
            if not (are_nan or math.isclose(before, now, rel_tol=_LOSS_TOLERANCE)):
                differences.append(f"rank {rank} has a loss of {now:.7g} instead of {before:.7g}")
                break
    return differences
