"""The latency-bandwidth cost model of collectives, and their scheduling on shared links.

Seconds and total bytes for p workers, N-byte messages, latency a and bandwidth B:

    tree              ceil(log2 p) (a + N/B)         (p - 1) N
    chain             (p - 1) a + N/B                (p - 1) N          pipelined
    ring              2 (p - 1) (a + N/(p B))        2 (p - 1) N        all-reduce
    parameter server  2 p (a + N/B)                  2 p N              one worker after another
    score all-gather  ceil(log2 p) a                 p (p - 1) m        m bytes of each worker

Across nodes, chains and rings visit one node after another and run at the bandwidth of their
slowest link. Bytes are counted per message, and the formula's total is reported for comparison.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from shoal.simulation.links import Hop, LinkName, Network, Port
from shoal.sync.traffic import SERVER, TransferRecord


@dataclass(frozen=True, kw_only=True)
class Price:
    """A transfer's duration on idle links, its messages, its ports and its theoretical bytes."""

    seconds: float
    hops: tuple[Hop, ...]
    ports: tuple[Port, ...]
    formula_bytes: int

    def counted_bytes(self, network: Network, name: LinkName | None = None) -> int:
        """Sum the message sizes on one link class, or on both."""
        chosen = (h for h in self.hops if name in (None, network.name(h.source, h.target)))
        return sum(hop.size for hop in chosen)


NOTHING = Price(seconds=0.0, hops=(), ports=(), formula_bytes=0)


def chain(network: Network, source: int, workers: Sequence[int], size: int) -> Price:
    """Cost a pipelined broadcast of ``size`` bytes. ``source`` need not be in ``workers``."""
    line = network.in_order({*workers, source}, first=source)
    hops = tuple(Hop(a, b, size) for a, b in itertools.pairwise(line))
    if not hops:
        return NOTHING
    links = [network.link(hop.source, hop.target) for hop in hops]
    latency = sum(link.latency_seconds for link in links)
    return Price(
        seconds=latency + size / min(link.bytes_per_second for link in links),
        hops=hops,
        ports=_ports(network, hops),
        formula_bytes=(len(line) - 1) * size,
    )


def tree(network: Network, source: int, workers: Sequence[int], size: int) -> Price:
    """Cost a binomial-tree broadcast of ``size`` bytes."""
    line = network.in_order({*workers, source}, first=source)
    hops: list[Hop] = []
    seconds, have = 0.0, 1
    while have < len(line):
        targets = range(have, min(2 * have, len(line)))
        level = [Hop(line[target - have], line[target], size) for target in targets]
        seconds += max(network.seconds(hop) for hop in level)
        hops += level
        have *= 2
    return Price(
        seconds=seconds,
        hops=tuple(hops),
        ports=_ports(network, hops),
        formula_bytes=(len(line) - 1) * size,
    )


def ring(network: Network, workers: Sequence[int], size: int) -> Price:
    """Cost a ring all-reduce of ``size`` bytes.

    The data is split into p chunks. Each worker sends all but one chunk in the reduce-scatter and
    again in the all-gather, so each chunk is sent 2 (p - 1) times.
    """
    line = network.in_order(workers)
    count = len(line)
    if count < 2:
        return NOTHING
    each, extra = divmod(size, count)
    pieces = [each + (place < extra) for place in range(count)]
    hops = tuple(
        Hop(
            line[place],
            line[(place + 1) % count],
            2 * size - pieces[(place + 1) % count] - pieces[(place + 2) % count],
        )
        for place in range(count)
    )
    links = [network.link(hop.source, hop.target) for hop in hops]
    latency = max(link.latency_seconds for link in links)
    bandwidth = min(link.bytes_per_second for link in links)
    return Price(
        seconds=2 * (count - 1) * (latency + size / (count * bandwidth)),
        hops=hops,
        ports=_ports(network, hops),
        formula_bytes=2 * (count - 1) * size,
    )


def parameter_server(network: Network, workers: Sequence[int], size: int) -> Price:
    """Cost sending ``size`` bytes to a server and back, one worker at a time."""
    hops = tuple(hop for w in workers for hop in (Hop(w, SERVER, size), Hop(SERVER, w, size)))
    return Price(
        seconds=sum(network.seconds(hop) for hop in hops),
        hops=hops,
        ports=_ports(network, hops),
        formula_bytes=2 * len(workers) * size,
    )


def score_all_gather(network: Network, workers: Sequence[int], size: int) -> Price:
    """Cost an all-gather of ``size`` bytes per worker. Scores are so small that only latency
    counts.
    """
    hops = tuple(Hop(a, b, size) for a in workers for b in workers if a != b)
    if not hops:
        return NOTHING
    latency = max(network.link(hop.source, hop.target).latency_seconds for hop in hops)
    return Price(
        seconds=math.ceil(math.log2(len(workers))) * latency,
        hops=hops,
        ports=_ports(network, hops),
        formula_bytes=len(workers) * (len(workers) - 1) * size,
    )


def messages(network: Network, sent: Sequence[tuple[int, int, int]]) -> Price:
    """Cost concurrent (source, target, bytes) messages. The busiest port sets the duration."""
    hops = tuple(Hop(*one) for one in sent if one[0] != one[1])
    if not hops:
        return NOTHING
    busy: dict[Port, float] = {}
    for hop in hops:
        for port in network.ports(hop):
            carried = hop.size / network.link(hop.source, hop.target).bytes_per_second
            busy[port] = busy.get(port, 0.0) + carried
    latency = max(network.link(hop.source, hop.target).latency_seconds for hop in hops)
    return Price(
        seconds=latency + max(busy.values()),
        hops=hops,
        ports=tuple(sorted(busy)),
        formula_bytes=sum(hop.size for hop in hops),
    )


BroadcastName = Literal["chain", "tree"]


def price_of(
    network: Network, transfer: TransferRecord, *, broadcast: BroadcastName = "chain"
) -> Price:
    """Cost a transfer that a sync rule recorded."""
    workers, size = transfer.workers, transfer.size
    if transfer.kind == "scores":
        return score_all_gather(network, workers, size)
    if transfer.kind in ("mean", "largest"):
        return ring(network, workers, size)
    if transfer.kind == "broadcast":
        assert transfer.source is not None, "a broadcast has a source"
        spread = chain if broadcast == "chain" else tree
        return spread(network, transfer.source, workers, size)
    source, target = workers
    return messages(network, [(source, target, size)])


def _ports(network: Network, hops: Sequence[Hop]) -> tuple[Port, ...]:
    return tuple(sorted({port for hop in hops for port in network.ports(hop)}))
