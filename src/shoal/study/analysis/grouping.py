"""Group values by a key."""

from __future__ import annotations

from collections.abc import Iterable


def group_pairs[KeyT, ValueT](pairs: Iterable[tuple[KeyT, ValueT]]) -> dict[KeyT, list[ValueT]]:
    """Collect the values of (key, value) pairs. Keys and values keep their order."""
    groups: dict[KeyT, list[ValueT]] = {}
    for key, value in pairs:
        groups.setdefault(key, []).append(value)
    return groups
