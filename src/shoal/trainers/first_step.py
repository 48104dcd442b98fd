"""Compare the first step after a restart with the same step of the attempt that was interrupted."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor
from torch.utils._pytree import tree_map_only

from shoal._support.trees import checksum

_SAMPLED_VALUES = 1 << 12
_TOKENS = " tokens"
# Some kernels of a GPU add in an order that varies.
_LOSS_TOLERANCE = 1e-5

Digest = dict[str, int]
"""A checksum of each field of a batch."""


def digest_batch(batch: Any) -> Digest:
    fields = batch if isinstance(batch, Mapping) else {"": batch}
    digest = {str(name): checksum(tree_map_only(Tensor, _thin, v)) for name, v in fields.items()}
    sums = [_add_tokens(fields, name) for name in fields if str(name).endswith("input_ids")]
    return digest | ({_TOKENS: sum(sums)} if sums else {})


def _thin(tensor: Tensor) -> Tensor:
    """Keep a batch of images from being copied to the host."""
    if tensor.numel() <= _SAMPLED_VALUES or not tensor.is_contiguous():
        return tensor
    return tensor.view(-1)[:: tensor.numel() // _SAMPLED_VALUES | 1]


def _add_tokens(fields: Mapping[Any, Any], name: str) -> int:
    """Return a sum that depends neither on the padding, nor on how the samples are divided."""
    tokens = fields[name]
    mask = fields.get(name.replace("input_ids", "attention_mask"))
    if not isinstance(tokens, Tensor):
        return 0
    is_padded = isinstance(mask, Tensor) and mask.shape == tokens.shape
    return int((tokens * (mask != 0) if is_padded else tokens).sum())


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
            fields = ", ".join(sorted(names - {"", _TOKENS}))
            differences.append(f"rank {rank} has other batches" + f" ({fields})" * bool(fields))
    return differences


def _have_same_samples(old: Sequence[Sequence[Digest]], new: Sequence[Sequence[Digest]]) -> bool:
    steps = [[batch for batches in ranks for batch in batches] for ranks in (old, new)]
    if all(_TOKENS in batch for step in steps for batch in step):
        return len({sum(batch[_TOKENS] for batch in step) for step in steps}) == 1
    before, now = (Counter(frozenset(batch.items()) for batch in step) for step in steps)
    return before == now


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
