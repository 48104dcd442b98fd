"""How workers are dealt to groups. Pure functions of the groups' sizes."""

from __future__ import annotations

from collections.abc import Sequence

NEVER, LEAVE = "never", "leave"
REBALANCE = (NEVER, LEAVE)
SIZE, MACHINE = "size", "machine"
GROUP_BY = (SIZE, MACHINE)


def smallest(sizes: Sequence[int]) -> int:
    """The group that the next worker goes to: of several the one with the lowest number.

    Example:
        >>> smallest([2, 1, 1])
        1
    """
    return min(range(len(sizes)), key=lambda group: (sizes[group], group))


def largest(sizes: Sequence[int]) -> int:
    """The group that gives a worker up: of several the one with the highest number.

    Example:
        >>> largest([2, 1, 2])
        2
    """
    return max(range(len(sizes)), key=lambda group: (sizes[group], group))


def spread(sizes: Sequence[int], more: int) -> list[int]:
    """The sizes once so many more workers have come, one after the other.

    Example:
        >>> spread([2, 0, 1], 3)
        [2, 2, 2]
    """
    found = list(sizes)
    for _ in range(more):
        found[smallest(found)] += 1
    return found
