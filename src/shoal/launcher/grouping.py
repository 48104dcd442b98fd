"""How workers are dealt to groups. Pure functions of the groups' sizes."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from shoal.launcher.member import Member

NEVER, LEAVE = "never", "leave"
REBALANCE = (NEVER, LEAVE)
SIZE, MACHINE = "size", "machine"
GROUP_BY = (SIZE, MACHINE)


def sizes(members: Iterable[Member], groups: int) -> list[int]:
    """How many of ``members`` stay, by group; without groups all are in one."""
    found = [0] * groups
    for member in members:
        if member.staying:
            found[member.group or 0] += 1
    return found


def smallest(sizes: Sequence[int]) -> int:
    """The group that the next worker goes to: of several the one with the lowest number.

    Example:
        >>> smallest([2, 1, 1])
        1
    """
    return min(range(len(sizes)), key=lambda group: (sizes[group], group))


def of_machine(members: Iterable[Member], groups: int, host: str) -> int:
    """The group that the next worker of a machine goes to, so that a machine is never in two.

    That is the group its workers are in. If it has none now, it is the one they were in, unless others have
    taken that over; and for a machine that is new the smallest, so an empty one as long as there is one.
    """
    members = list(members)
    here = [m for m in members if m.host == host]
    found = sizes(members, groups)
    for member in reversed(here):
        if member.staying:
            return member.group or 0
    if here and found[here[-1].group or 0] == 0:
        return here[-1].group or 0
    return smallest(found)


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
