"""Sum gradients in a 16-bit type, as DDP's ``bf16_compress_hook`` and ``fp16_compress_hook`` do."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from shoal.distributed.base import Work

hook_dtypes = WeakIdKeyDictionary()
"""For each parameter of a DDP wrapper that has such a hook, the hook's type."""


@dataclass(frozen=True, slots=True)
class Compression:
    """How one step's buckets travel.

    Attributes:
        dtype: The type for parameters without a hook, or None for their own.
        divisor: Makes the sum a mean while it travels, so that float16 overflows no sooner than in DDP.
    """

    dtype: torch.dtype | None
    divisor: float

    def select_dtype(self, gradients: Tensor, parameters: Iterable[Tensor]) -> torch.dtype | None:
        """Return the type that a bucket is rounded to, if that is smaller and all its parameters agree."""
        if not gradients.is_floating_point() or gradients.itemsize <= 2:
            return None
        dtypes = {hook_dtypes.get(parameter, self.dtype) for parameter in parameters}
        return dtypes.pop() if len(dtypes) == 1 else self.dtype


class CompressedSum:
    """A sum in progress. ``gradients`` keeps its values unless :meth:`wait` succeeds."""

    def __init__(
        self,
        gradients: Tensor,
        dtype: torch.dtype,
        divisor: float,
        all_reduce: Callable[[Tensor], Work],
    ) -> None:
        self._gradients = gradients
        self._divisor = divisor
        self._sent = gradients.to(dtype)
        if divisor != 1:
            self._sent.div_(divisor)
        self._work = all_reduce(self._sent)

    def wait(self) -> None:
        self._work.wait()
        self._gradients.copy_(self._sent)
        if self._divisor != 1:
            self._gradients.mul_(self._divisor)
