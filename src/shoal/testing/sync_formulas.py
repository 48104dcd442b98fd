"""Closed-form payloads of the built-in sync rules, as an independent check of the byte counts."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

from shoal.testing.sync_task import LAYOUT, NUMBERS

Formula = Callable[[Any, int, int, int], int | None]
"""Payload for (rule, workers, model bytes, steps), assuming one group and whole periods."""


def _every_round(payload: Callable[[Any, int, int], int]) -> Formula:
    """Make a formula from one round's payload for (rule, workers, model bytes)."""
    return lambda rule, p, size, steps: steps // rule.sync_every * payload(rule, p, size)


def _count_ring(p: int, size: int) -> int:
    return 2 * (p - 1) * size


def _count_leader(rule: Any, p: int, size: int, steps: int) -> int | None:
    if rule.verify:  # each rejected leader costs one more broadcast
        return None
    return steps // rule.sync_every * ((p - 1) * size * (rule.pull > 0) + 12 * p * (p - 1))


def _count_gated_round(rule: Any, p: int, size: int) -> int:
    updates = _count_ring(p, size + size // NUMBERS)
    if rule.density:
        updates = p * (p - 1) * _count_top_k_bytes(rule.density)
    votes = min(2, p - 1) * p * size + _count_ring(p, 8 * p * min(3, p))
    columns = 3 if rule.margin is None else 2  # the update's size, the steps and the spread
    return updates + 12 * p * (p - 1) + _count_ring(p, 8 * columns * p) + rule.verify * votes


def _count_local_sgd(rule: Any, p: int, size: int, steps: int) -> int:
    warmup = min(steps, rule.warmup_steps)
    return (warmup + (steps - warmup) // rule.sync_every) * _count_ring(p, size)


def _count_powersgd(rule: Any, p: int, size: int, steps: int) -> int:
    warmup = min(steps, rule.warmup_steps)
    compressed = _count_powersgd_elements(rule) * (size // NUMBERS)
    return warmup * _count_ring(p, size) + (steps - warmup) * _count_ring(p, compressed)


_AVERAGING = _every_round(lambda rule, p, size: _count_ring(p, size))
_SERVER = _every_round(lambda rule, p, size: 2 * p * size)

FORMULAS: dict[str, Formula] = {
    "independent": lambda rule, p, size, steps: 0,
    "lookahead": lambda rule, p, size, steps: 0,
    "allreduce": lambda rule, p, size, steps: steps * _count_ring(p, size),
    "leader": _count_leader,
    "leader_gated": _every_round(_count_gated_round),
    "local_sgd": _count_local_sgd,
    "easgd": lambda rule, *rest: (_AVERAGING if rule.synchronous else _SERVER)(rule, *rest),
    "eamsgd": _SERVER,
    "downpour": _SERVER,
    "slowmo": _AVERAGING,
    "bmuf": _AVERAGING,
    "diloco": _AVERAGING,
    "sparse_loco": _every_round(lambda rule, p, _: p * (p - 1) * _count_top_k_bytes(rule.density)),
    "sgp": _every_round(
        lambda rule, p, size: p * (size + size // NUMBERS) * min(rule.peers, (p - 1).bit_length())
    ),
    "powersgd": _count_powersgd,
}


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
