"""Give every rank each rank's *mark*: the small state that only that rank has, such as its generators."""

from __future__ import annotations

from typing import Any

from shoal.trainers.peers import Peers

Mark = dict[str, dict[Any, Any]]
"""Sections of plain values. Neither a mark nor a section is changed once it has been exchanged."""

_ABSENT: Any = object()
_Changes = dict[str, tuple[dict[Any, Any], list[Any]]]


class MarkExchange:
    """Sends only the values that have changed since the last exchange."""

    def __init__(self, peers: Peers) -> None:
        self._peers = peers
        self._marks: list[Mark] = [{} for _ in range(peers.size)]

    def exchange(self, sections: Mark) -> list[Mark]:
        """Replace these sections of this rank's mark, and return the marks of all ranks. Collective."""
        own = self._marks[self._peers.rank]
        changes = self._peers.gather(_compare(own, sections))
        self._marks = list(map(_apply, self._marks, changes))
        return self._marks


def _compare(old: Mark, sections: Mark) -> _Changes:
    changes: _Changes = {}
    for name, new in sections.items():
        before = old.get(name, {})
        if name not in old or new != before:
            values = {key: value for key, value in new.items() if before.get(key, _ABSENT) != value}
            changes[name] = values, list(before.keys() - new.keys())
    return changes


def _apply(old: Mark, changes: _Changes) -> Mark:
    new = dict(old)
    for name, (values, removed) in changes.items():
        section = new[name] = old.get(name, {}) | values
        for key in removed:
            del section[key]
    return new
