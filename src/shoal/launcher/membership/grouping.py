"""Assign workers to groups by size."""

from __future__ import annotations

from collections.abc import Sequence

NEVER, LEAVE = "never", "leave"
REBALANCE = (NEVER, LEAVE)
SIZE, MACHINE = "size", "machine"
GROUP_BY = (SIZE, MACHINE)


def smallest(sizes: Sequence[int]) -> int:
    """Return the smallest group. Ties go to the lowest index.

    Example:
        >>> smallest([2, 1, 1])
        1
    """
    return min(range(len(sizes)), key=lambda group: (sizes[group], group))


def largest(sizes: Sequence[int]) -> int:
    """Return the largest group. Ties go to the highest index.

    Example:
        >>> largest([2, 1, 2])
        2
    """
    return max(range(len(sizes)), key=lambda group: (sizes[group], group))


def spread(sizes: Sequence[int], more: int) -> list[int]:
    """Return the sizes after adding ``more`` workers, each to the smallest group.

    Example:
        >>> spread([2, 0, 1], 3)
        [2, 2, 2]
    """
    result = list(sizes)
    for _ in range(more):
        result[smallest(result)] += 1
    return result
