"""Assign ranks to groups."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Literal

from shoal.errors import UsageError

GroupCount = int | Literal["machine"]
"""A number of groups, or one for each machine that has workers at the time."""


def even_groups(workers: int, groups: int) -> tuple[int, ...]:
    """Split consecutive ranks into equal groups, and return each rank's group.

    Raises:
        UsageError: ``groups`` is not a positive divisor of ``workers``.

    Example:
        >>> even_groups(4, 2)
        (0, 0, 1, 1)
    """
    if groups < 1 or workers % groups:
        divisors = ", ".join(str(n) for n in range(1, workers + 1) if workers % n == 0)
        raise UsageError(
            f"Cannot split {workers} workers evenly into {groups} groups. Set groups to one of "
            f"{divisors}."
        )
    return tuple(rank * groups // workers for rank in range(workers))


def group_by_node(nodes: Sequence[int], groups: GroupCount) -> tuple[int, ...]:
    """Return each rank's group, keeping the workers of a node together where possible.

    With as many nodes as groups, each node is a group. Otherwise group sizes differ by at most one.

    Example:
        >>> group_by_node([0, 0, 1, 0], 2), group_by_node([0, 0, 0], 2), group_by_node([0], 2)
        ((0, 0, 1, 0), (0, 0, 1), (0,))
    """
    known, workers = sorted(set(nodes)), len(nodes)
    if groups == "machine" or len(known) == groups:
        return tuple(known.index(node) for node in nodes)
    count = min(groups, workers)
    order = sorted(range(workers), key=lambda rank: (nodes[rank], rank))
    return tuple(order.index(rank) * count // workers for rank in range(workers))


def rebalance_groups(group_of: Sequence[int]) -> tuple[int, ...]:
    """Even out group sizes after a membership change, moving as few workers as possible.

    The highest ranks leave an oversized group.

    Example:
        >>> rebalance_groups([0, 0, 0, 2])        # group 1 has no members left
        (0, 0, 1, 2)
    """
    if not group_of:
        return ()
    count = max(group_of) + 1
    sizes = Counter(group_of)
    small, extra = divmod(len(group_of), count)
    # Give the extra places to the largest groups, which avoids needless moves.
    largest_first = sorted(range(count), key=lambda g: (-sizes[g], g))
    room = {g: small + (place < extra) for place, g in enumerate(largest_first)}
    kept: list[int | None] = []
    for group in group_of:
        stays = room[group] > 0
        room[group] -= stays
        kept.append(group if stays else None)
    places = [g for g in range(count) for _ in range(room[g])]
    return tuple(places.pop(0) if group is None else group for group in kept)
