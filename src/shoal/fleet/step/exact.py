"""Sums whose result does not depend on the order of their terms.

Each float32 term is split into two integers, ``hi`` in units of 2**-20 and ``lo`` in units of
2**-72. Integer addition is associative, so one worker that adds 16 micro-batches gets the same bits
as four workers that add four each. Up to 4,096 terms of magnitude below 2**40 are represented to
2**-72. Larger or non-finite terms are reported. The sum takes four times the bytes of float32.

Source: reproducible summation (Demmel and Nguyen 2015).

Deviates: the two scales are fixed.
"""

from __future__ import annotations

import torch
from torch import Tensor

from shoal.fleet.step.reducer import GradientReducer

_HI_BITS = 20
_LO_BITS = 72
_LARGEST = float(2**40)


class ExactSum:
    """An order-independent sum of vectors. Reduce ``parts`` (int64, ``[2, size]``) across workers."""

    def __init__(self, size: int, device: torch.device) -> None:
        self.parts = torch.zeros(2, size, dtype=torch.int64, device=device)

    def add(self, start: int, values: Tensor) -> bool:
        """Add flat ``values`` at offset ``start``. Return False if one is out of range."""
        wide = values.to(torch.float64)
        if not bool((wide.abs() < _LARGEST).all()):
            return False
        hi = torch.round(wide * 2.0**_HI_BITS)
        lo = torch.round((wide - hi * 2.0**-_HI_BITS) * 2.0**_LO_BITS)
        stop = start + values.numel()
        self.parts[0, start:stop] += hi.to(torch.int64)
        self.parts[1, start:stop] += lo.to(torch.int64)
        return True

    def read(self, start: int, size: int) -> Tensor:
        """Return ``size`` entries of the sum from offset ``start``, in float64."""
        hi, lo = self.parts[:, start : start + size].to(torch.float64)
        return hi * 2.0**-_HI_BITS + lo * 2.0**-_LO_BITS


class ExactGradients:
    """The exact sums of one step's gradients and running-statistics updates."""

    def __init__(self, reducer: GradientReducer, statistics_size: int) -> None:
        self._reducer, self._statistics_size = reducer, statistics_size
        size = statistics_size + sum(bucket.size for bucket in reducer.buckets)
        self._sum = ExactSum(size, reducer.device)
        self._unbucketed: dict[int, ExactSum] = {}

    def add_micro_batch(self, statistics_update: Tensor | None) -> bool:
        """Move the latest gradients out of the reducer. Return False if one is out of range."""
        fits = statistics_update is None or self._sum.add(0, statistics_update)
        start = self._statistics_size
        for bucket in self._reducer.buckets:
            gradients = bucket.flat[: bucket.size]
            fits &= self._sum.add(start, gradients)
            gradients.zero_()
            start += bucket.size
        for i, gradient in self._reducer.last_unbucketed.items():
            fits &= self._unbucketed_sum(i).add(0, gradient.to_dense().flatten())
        return fits

    def send(self) -> None:
        """Start summing across workers."""
        self._reducer.send(self._sum.parts)

    def write_back(self) -> None:
        """Replace the reducer's summed gradients with the exact ones."""
        reducer, start = self._reducer, self._statistics_size
        for bucket in reducer.buckets:
            bucket.flat[: bucket.size].copy_(self._sum.read(start, bucket.size))
            start += bucket.size
        for i in sorted(reducer.unbucketed):
            reducer.send(self._unbucketed_sum(i).parts)
        reducer.wait()
        for i, inexact in reducer.unbucketed.items():
            total = self._unbucketed[i].read(0, inexact.numel())
            total = total.to(inexact.dtype).view(inexact.shape)
            if inexact.is_sparse:
                total = total.sparse_mask(inexact.coalesce())
            reducer.unbucketed[i] = total

    def statistics_update(self) -> Tensor:
        """Return the summed update of the running statistics."""
        return self._sum.read(0, self._statistics_size)

    def _unbucketed_sum(self, i: int) -> ExactSum:
        if i not in self._unbucketed:
            size = self._reducer.parameters[i].numel()
            self._unbucketed[i] = ExactSum(size, self._reducer.device)
        return self._unbucketed[i]
