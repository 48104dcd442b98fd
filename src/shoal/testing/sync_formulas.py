"""Closed-form payloads of the built-in sync rules, as an independent check of the byte counts."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

from shoal.testing.sync_task import LAYOUT, NUMBERS

FORMULAS: dict[str, Callable[[Any, int, int, int], int | None]] = {
    "independent": lambda rule, p, size, steps: 0,
    "lookahead": lambda rule, p, size, steps: 0,
    "allreduce": lambda rule, p, size, steps: steps * 2 * (p - 1) * size,
    "leader": lambda rule, p, size, steps: (
        None  # each rejected leader costs one more broadcast
        if rule.verify
        else (steps // rule.sync_every) * ((p - 1) * size * (rule.pull > 0) + 12 * p * (p - 1))
    ),
    "leader_gated": lambda rule, p, size, steps: (
        (steps // rule.sync_every)
        * (
            (p * (p - 1) * _count_top_k_bytes(rule.density) if rule.density else 0)
            + (0 if rule.density else 2 * (p - 1) * (size + size // NUMBERS))
            + 12 * p * (p - 1)
            + rule.verify * (min(2, p - 1) * p * size + 2 * (p - 1) * 8 * p * min(3, p))
        )
    ),
    "local_sgd": lambda rule, p, size, steps: (
        (min(steps, rule.warmup_steps) + max(0, steps - rule.warmup_steps) // rule.sync_every)
        * 2
        * (p - 1)
        * size
    ),
    "easgd": lambda rule, p, size, steps: (
        (steps // rule.sync_every) * 2 * (p - 1 if rule.synchronous else p) * size
    ),
    "eamsgd": lambda rule, p, size, steps: (steps // rule.sync_every) * 2 * p * size,
    "downpour": lambda rule, p, size, steps: (steps // rule.sync_every) * 2 * p * size,
    "slowmo": lambda rule, p, size, steps: (steps // rule.sync_every) * 2 * (p - 1) * size,
    "bmuf": lambda rule, p, size, steps: (steps // rule.sync_every) * 2 * (p - 1) * size,
    "diloco": lambda rule, p, size, steps: (steps // rule.sync_every) * 2 * (p - 1) * size,
    "sparse_loco": lambda rule, p, size, steps: (
        (steps // rule.sync_every) * p * (p - 1) * _count_top_k_bytes(rule.density)
    ),
    "sgp": lambda rule, p, size, steps: (
        (steps // rule.sync_every)
        * p
        * (size + size // NUMBERS)
        * min(rule.peers, (p - 1).bit_length())
    ),
    "powersgd": lambda rule, p, size, steps: (
        min(steps, rule.warmup_steps) * 2 * (p - 1) * size
        + max(0, steps - rule.warmup_steps)
        * 2
        * (p - 1)
        * _count_powersgd_elements(rule)
        * (size // NUMBERS)
    ),
}
"""Payload for (rule, workers, model bytes, steps), assuming one group and whole periods."""


def _count_top_k_bytes(density: float) -> int:
    """Count the bytes of one message for ``LAYOUT``, which fits in one chunk."""
    kept = max(1, round(density * NUMBERS))
    low = int(math.log2(NUMBERS / kept))
    return 4 + math.ceil((kept * (low + 3) + (NUMBERS - 1) // 2**low) / 8)


def _count_powersgd_elements(rule: Any) -> int:
    """Count the elements that PowerSGD sends for ``LAYOUT``."""
    total = 0
    for shape in LAYOUT:
        a, b = shape[0], shape.numel() // shape[0]
        is_thin = len(shape) > 1 and rule.rank * (a + b) * rule.min_compression < a * b
        total += rule.rank * (a + b) if is_thin else shape.numel()
    return total
