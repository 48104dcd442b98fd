"""Record the transfers that a rule requests, and count their payload by link class.

With p workers and messages of N bytes::

    scores, gather  p (p - 1) N    all-gather
    broadcast       (p - 1) N      chain through the receivers, node by node
    mean, largest   2 (p - 1) N    ring all-reduce, node by node
    fetch, push     N              between a worker and the parameter server
    send            N              point to point

The simulator computes transfer times from the same records.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Literal

from shoal.errors import UsageError

TransferKind = Literal["scores", "gather", "broadcast", "mean", "largest", "fetch", "push", "send"]
LinkClass = Literal["intra", "inter"]

SERVER = -1
"""Worker number of the parameter server, which counts as a separate node."""

SCORE_BYTES = 12
"""Size of a score message, as in Teng et al. 2019: here a 4-byte rank and an 8-byte score."""


@dataclass(frozen=True, kw_only=True)
class TransferRecord:
    """One collective or message.

    Attributes:
        kind: The operation.
        workers: The participants' worker numbers, or (sender, receiver) for a message.
        size: Bytes per message.
        source: The root of a broadcast.
    """

    kind: TransferKind
    workers: tuple[int, ...]
    size: int
    source: int | None = None


Hop = tuple[int, int, int]
"""(from, to, bytes)"""


def hops(transfer: TransferRecord, nodes: dict[int, int]) -> list[Hop]:
    """Expand a transfer into point-to-point messages, given each worker's node."""
    size, everyone = transfer.size, transfer.workers
    if transfer.kind in ("fetch", "push", "send"):
        source, target = everyone
        return [(source, target, size)] if source != target else []
    if transfer.kind in ("scores", "gather"):
        return [(a, b, size) for a in everyone for b in everyone if a != b]
    if transfer.kind == "broadcast":
        assert transfer.source is not None
        line = order_by_node(everyone, nodes, first=transfer.source)
        return [(a, b, size) for a, b in pairwise(line)]
    return _ring(order_by_node(everyone, nodes), size)


def order_by_node(
    workers: Sequence[int], nodes: dict[int, int], first: int | None = None
) -> list[int]:
    """Order workers so that a chain starting at ``first`` enters each node once."""
    home = None if first is None else nodes[first]
    return sorted(workers, key=lambda w: (nodes[w] != home, nodes[w], w != first, w))


def _ring(line: list[int], size: int) -> list[Hop]:
    """In a ring all-reduce, a worker sends two chunks once and all others twice."""
    count = len(line)
    if count < 2:
        return []
    each, extra = divmod(size, count)
    pieces = [each + (place < extra) for place in range(count)]
    return [
        (
            line[place],
            line[(place + 1) % count],
            2 * size - pieces[(place + 1) % count] - pieces[(place + 2) % count],
        )
        for place in range(count)
    ]


def link_bytes(transfer: TransferRecord, nodes: dict[int, int]) -> dict[LinkClass, int]:
    """Sum a transfer's hops by link class."""
    counted: dict[LinkClass, int] = {"intra": 0, "inter": 0}
    if transfer.kind in ("scores", "gather"):
        # Count the pairs instead of listing them, which is too slow for hundreds of workers.
        workers = len(transfer.workers)
        sizes = Counter(nodes[worker] for worker in transfer.workers)
        inside = sum(count * (count - 1) for count in sizes.values())
        counted["intra"] = inside * transfer.size
        counted["inter"] = (workers * (workers - 1) - inside) * transfer.size
        return counted
    places = {**nodes, SERVER: SERVER}
    for source, target, size in hops(transfer, nodes):
        counted["intra" if places[source] == places[target] else "inter"] += size
    return counted


@dataclass(kw_only=True)
class TrafficLog:
    """Byte counts of all transfers. With ``is_listed``, records are kept until :meth:`take`."""

    nodes: dict[int, int]
    is_listed: bool = True
    transfers: list[TransferRecord] = field(default_factory=list[TransferRecord])
    payload_bytes: dict[LinkClass, int] = field(default_factory=lambda: {"intra": 0, "inter": 0})
    sent_bytes: dict[TransferKind, int] = field(default_factory=dict[TransferKind, int])

    def add(self, transfer: TransferRecord) -> None:
        """Record a transfer."""
        if self.is_listed:
            self.transfers.append(transfer)
        for link, size in link_bytes(transfer, self.nodes).items():
            self.payload_bytes[link] += size
            self.sent_bytes[transfer.kind] = self.sent_bytes.get(transfer.kind, 0) + size

    def record(
        self, kind: TransferKind, workers: Sequence[int], size: int, source: int | None = None
    ) -> None:
        """Record a :class:`TransferRecord` of these values, unless it involves only one worker."""
        if len(workers) > 1:
            self.add(TransferRecord(kind=kind, workers=tuple(workers), size=size, source=source))

    def record_broadcasts(
        self, members: Sequence[int], sources: Sequence[int], size: int
    ) -> dict[int, list[int]]:
        """Record ``Exchange.from_workers`` as one chain per source.

        Returns:
            The worker numbers in each chain, by the rank of its source, ascending.
        """
        listeners: dict[int, set[int]] = {}
        for rank, source in enumerate(sources):
            listeners.setdefault(source, {source}).add(rank)
        chains: dict[int, list[int]] = {}
        for source, ranks in sorted(listeners.items()):
            if len(ranks) > 1:
                chains[source] = [members[rank] for rank in sorted(ranks)]
                self.record("broadcast", chains[source], size, source=members[source])
        return chains

    def record_sends(self, members: Sequence[int], targets: Sequence[int], size: int) -> None:
        """Record ``Exchange.send``, or raise ``UsageError`` if ``targets`` is no permutation."""
        if sorted(targets) != list(range(len(members))):
            raise UsageError(
                f"Every rank must receive exactly one message, but the targets are {list(targets)}."
            )
        for rank, target in enumerate(targets):
            self.record("send", (members[rank], members[target]), size)

    def total_bytes(self) -> int:
        """Return the payload over all links."""
        return sum(self.payload_bytes.values())

    def count_since(self, before: Mapping[LinkClass, int]) -> dict[LinkClass, int]:
        """Return each link's payload since ``before`` was copied from ``payload_bytes``."""
        return {link: size - before[link] for link, size in self.payload_bytes.items()}

    def take(self) -> list[TransferRecord]:
        """Remove and return the kept records. The byte counts are unchanged."""
        taken, self.transfers = self.transfers, []
        return taken
