"""Avoid slow arithmetic on denormal floats."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager

import torch

_SMALL = 1e-40


@contextmanager
def flushed_denormals() -> Generator[None, None, None]:
    """Flush denormal floats to zero inside the block, if torch uses one thread.

    The momentum of a weight without gradient (a dead unit, a constant pixel) decays to a denormal
    and stays there, which doubles the step time. Flushing does not affect weights of normal size.
    The setting is per thread, so with several threads it would make results depend on scheduling.
    """
    if torch.get_num_threads() != 1 or _flushes():
        yield
        return
    torch.set_flush_denormal(True)
    try:
        yield
    finally:
        torch.set_flush_denormal(False)


def _flushes() -> bool:
    return float(torch.tensor(_SMALL, dtype=torch.float32).mul(1.0)) == 0.0
