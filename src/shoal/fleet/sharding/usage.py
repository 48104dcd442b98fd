"""Track which layers and parameters of a sharded model this worker uses in a step.

FSDP matches collectives only by their order and size, and packs only the gradients that exist. Workers that
take different branches would mix the shards of different layers, or the gradients of different parameters.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from shoal._support.patches import Patch, Undo
from shoal._support.torch_internals import pair_gathered

PASSES = Patch(
    "`pre_forward` and `post_backward` of FSDP's parameter groups",
    active="under `--replica-size`, from `shoal.init` to `fleet.close()`",
    purpose="The workers of a replica must gather the same layers, and reduce the same parameters.",
)


class ShardedUsage:
    """One step's record.

    Attributes:
        checksum: Covers the order of the layers, and the parameters in each reduction.
        fills_unused: Whether a parameter without a gradient is reduced as zeros, so that workers may differ.
        used: The parameters for which this worker has had a gradient of its own.
        scales: By group, a factor for the gradients of the present pass. 0 also removes NaN.
    """

    def __init__(self) -> None:
        self.checksum = 0
        self.fills_unused = False
        self.used: set[Tensor] = set()
        self.scales: dict[Any, float] = {}
        self._awaiting_backward: set[int] = set()

    def watch(self, groups: Sequence[Any]) -> list[Undo]:
        undo = []
        for number, group in enumerate(groups):
            forward = partial(self._pre_forward, number, group.pre_forward)
            backward = partial(self._post_backward, number, group, group.post_backward)
            undo.append(PASSES.set(group, "pre_forward", forward))
            undo.append(PASSES.set(group, "post_backward", backward))
        return undo

    def begin_step(self) -> None:
        self.checksum = 0
        self.fills_unused = False
        self.used.clear()
        self._awaiting_backward.clear()

    def _pre_forward(self, number: int, run: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self.checksum = zlib.crc32(number.to_bytes(4), self.checksum)
        self._awaiting_backward.add(number)
        return run(*args, **kwargs)

    def _post_backward(self, number: int, group: Any, run: Callable[..., Any], *args: Any) -> None:
        script_fills = getattr(group, "reduce_scatter_unused_params", None)
        pairs = pair_gathered(group)
        is_used = [script_fills or copy.grad is not None for _, copy in pairs]
        self.used.update(pair[0] for pair, flag in zip(pairs, is_used, strict=True) if flag)
        if (scale := self.scales.get(group)) is not None:
            for _, copy in pairs:
                if copy.grad is not None:
                    copy.grad = copy.grad * scale if scale else copy.grad.zero_()
        # FSDP also calls this for layers that have not run.
        fills = script_fills or (self.fills_unused and number in self._awaiting_backward)
        self._awaiting_backward.discard(number)
        if any(is_used) and not fills:
            self.checksum = zlib.crc32(bytes(is_used), self.checksum)
        if fills and script_fills is None:  # torch 2.11 lacks that switch.
            for _, copy in pairs:
                if copy.requires_grad and copy.grad is None:
                    copy.grad = torch.zeros_like(copy)
        group.reduce_scatter_unused_params = fills
        try:
            run(*args)
        finally:
            group.reduce_scatter_unused_params = script_fills
