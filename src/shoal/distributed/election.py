"""Rank order, and the choice of the authoritative state after a quorum.

Every member computes the same result from the same quorum, so no vote is needed. Starting, resuming
and healing all work alike: some members hold the state and the rest fetch it.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import cycle

from shoal.distributed.base import Position


@dataclass(frozen=True, kw_only=True)
class ElectionResult:
    """Which members hold the state and which must fetch it.

    Attributes:
        primaries: The members that hold it, in the order of their names. Never empty.
        starter: The member that must bootstrap the run, if any.
        sources: Maps each member that needs the state to a member that holds it.
    """

    primaries: tuple[str, ...]
    starter: str | None = None
    sources: Mapping[str, str] = field(default_factory=dict[str, str])

    @property
    def owner(self) -> str:
        """The member whose store hosts the rendezvous."""
        return self.primaries[0]


def elect(positions: Mapping[str, Position], rank_zero: str = "") -> ElectionResult:
    """Choose the authoritative state and spread its receivers evenly over its holders.

    The state with the most commits wins. Ties go to the lineage with more holders, then to the
    first name. If all members are uninitialized, one with the newest checkpoint starts the run:
    ``rank_zero`` if it can, as under DDP.
    """
    assert positions, "a quorum has at least one member"
    furthest = max(position.commits for position in positions.values())
    if furthest < 0:
        starter = min(
            positions,
            key=lambda name: (-positions[name].offer, name != rank_zero, rank_order(name)),
        )
        primaries = (starter,)
    else:
        starter = None
        leading = {name: at.lineage for name, at in positions.items() if at.commits == furthest}
        frequency = Counter(leading.values())
        first = min(leading, key=lambda name: (-frequency[leading[name]], rank_order(name)))
        holders = (name for name, lineage in leading.items() if lineage == leading[first])
        primaries = tuple(sorted(holders, key=rank_order))
    lagging = sorted(set(positions) - set(primaries), key=rank_order)
    sources = {name: primaries[i % len(primaries)] for i, name in enumerate(lagging)}
    return ElectionResult(primaries=primaries, starter=starter, sources=sources)


def plan_transfers(election: ElectionResult, hosts: Mapping[str, str]) -> dict[str, str]:
    """Map each member that needs the state to its sender, so that no host sends or receives it twice.

    A member reads from a holder on its own host if there is one. The others form one chain per host
    that has a holder, and forward the state as it arrives.
    """
    holders: dict[str, list[str]] = {}
    receivers: dict[str, list[str]] = {}
    for by_host, names in (holders, election.primaries), (receivers, election.sources):
        for name in names:
            by_host.setdefault(hosts[name], []).append(name)
    chain_ends = deque(names[0] for names in holders.values())
    senders: dict[str, str] = {}
    for host, names in receivers.items():
        if host in holders:
            senders.update(zip(names, cycle(holders[host])))
        else:
            senders.update(zip(names, [chain_ends.popleft(), *names[:-1]], strict=True))
            chain_ends.append(names[-1])
    return senders


def assign_ranks(start_ranks: Mapping[str, int | None]) -> list[str]:
    """Return the members in rank order, given the rank that each one's script read at start-up.

    If those are 0 to n - 1, every member keeps its own. Members without one come last. Without a rank
    0 no stored rank can hold, so the names decide, which keeps the primary on the first machine.

    Example:
        >>> assign_ranks({"w1": 1, "w2": None, "w3": 0})
        ['w3', 'w1', 'w2']
    """
    names = sorted(start_ranks, key=rank_order)
    if 0 in start_ranks.values():
        names.sort(key=lambda name: (start_ranks[name] is None, start_ranks[name] or 0))
    return names


def rank_order(name: str) -> tuple[str, int, str]:
    """Return the sort key of a worker's name: its prefix, then its number.

    Rank 0 writes checkpoints and the final weights. ``shoal run`` names local workers ``w0``,
    ``w1`` and remote ones ``x2``, ``x3``, so these files stay on its machine while a local worker
    is alive.

    Example:
        >>> sorted(["x3", "w10", "w2"], key=rank_order)
        ['w2', 'w10', 'x3']
    """
    head = name.rstrip("0123456789")
    digits = name[len(head) :]
    return head, int(digits) if digits else -1, name
