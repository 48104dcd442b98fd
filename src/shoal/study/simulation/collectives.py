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
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from shoal.study.simulation.network import (
    LinkName,
    NetworkMessage,
    NetworkState,
    NetworkTopology,
    Port,
)
from shoal.sync.traffic import SERVER, TransferRecord


@dataclass(frozen=True, kw_only=True)
class TransferCost:
    """A transfer's duration on idle links, its messages, its ports and its theoretical bytes."""

    seconds: float
    hops: tuple[NetworkMessage, ...]
    ports: tuple[Port, ...]
    formula_bytes: int

    def counted_bytes(self, network: NetworkTopology, name: LinkName | None = None) -> int:
        """Sum the message sizes on one link class, or on both."""
        chosen = (h for h in self.hops if name in (None, network.name(h.source, h.target)))
        return sum(hop.size for hop in chosen)


ZERO_COST = TransferCost(seconds=0.0, hops=(), ports=(), formula_bytes=0)


def cost_chain(
    network: NetworkTopology, source: int, workers: Sequence[int], size: int
) -> TransferCost:
    """Cost a pipelined broadcast of ``size`` bytes. ``source`` need not be in ``workers``."""
    line = network.in_order({*workers, source}, first=source)
    hops = tuple(NetworkMessage(a, b, size) for a, b in itertools.pairwise(line))
    if not hops:
        return ZERO_COST
    links = [network.link(hop.source, hop.target) for hop in hops]
    latency = sum(link.latency_seconds for link in links)
    return TransferCost(
        seconds=latency + size / min(link.bytes_per_second for link in links),
        hops=hops,
        ports=_ports(network, hops),
        formula_bytes=(len(line) - 1) * size,
    )


def cost_tree(
    network: NetworkTopology, source: int, workers: Sequence[int], size: int
) -> TransferCost:
    """Cost a binomial-tree broadcast of ``size`` bytes."""
    line = network.in_order({*workers, source}, first=source)
    hops: list[NetworkMessage] = []
    seconds, have = 0.0, 1
    while have < len(line):
        targets = range(have, min(2 * have, len(line)))
        level = [NetworkMessage(line[target - have], line[target], size) for target in targets]
        seconds += max(network.seconds(hop) for hop in level)
        hops += level
        have *= 2
    return TransferCost(
        seconds=seconds,
        hops=tuple(hops),
        ports=_ports(network, hops),
        formula_bytes=(len(line) - 1) * size,
    )


def cost_ring(network: NetworkTopology, workers: Sequence[int], size: int) -> TransferCost:
    """Cost a ring all-reduce of ``size`` bytes.

    The data is split into p chunks. Each worker sends all but one chunk in the reduce-scatter and
    again in the all-gather, so each chunk is sent 2 (p - 1) times.
    """
    line = network.in_order(workers)
    count = len(line)
    if count < 2:
        return ZERO_COST
    each, extra = divmod(size, count)
    pieces = [each + (index < extra) for index in range(count)]
    hops = tuple(
        NetworkMessage(
            line[index],
            line[(index + 1) % count],
            2 * size - pieces[(index + 1) % count] - pieces[(index + 2) % count],
        )
        for index in range(count)
    )
    links = [network.link(hop.source, hop.target) for hop in hops]
    latency = max(link.latency_seconds for link in links)
    bandwidth = min(link.bytes_per_second for link in links)
    return TransferCost(
        seconds=2 * (count - 1) * (latency + size / (count * bandwidth)),
        hops=hops,
        ports=_ports(network, hops),
        formula_bytes=2 * (count - 1) * size,
    )


def cost_parameter_server(
    network: NetworkTopology, workers: Sequence[int], size: int
) -> TransferCost:
    """Cost sending ``size`` bytes to a server and back, one worker at a time."""
    hops = tuple(
        hop
        for w in workers
        for hop in (NetworkMessage(w, SERVER, size), NetworkMessage(SERVER, w, size))
    )
    return TransferCost(
        seconds=sum(network.seconds(hop) for hop in hops),
        hops=hops,
        ports=_ports(network, hops),
        formula_bytes=2 * len(workers) * size,
    )


def cost_all_gather(network: NetworkTopology, workers: Sequence[int], size: int) -> TransferCost:
    """Cost an all-gather of ``size`` bytes per worker. Scores are so small that only latency
    counts.
    """
    hops = tuple(NetworkMessage(a, b, size) for a in workers for b in workers if a != b)
    if not hops:
        return ZERO_COST
    latency = max(network.link(hop.source, hop.target).latency_seconds for hop in hops)
    return TransferCost(
        seconds=math.ceil(math.log2(len(workers))) * latency,
        hops=hops,
        ports=_ports(network, hops),
        formula_bytes=len(workers) * (len(workers) - 1) * size,
    )


def cost_messages(network: NetworkTopology, sent: Sequence[tuple[int, int, int]]) -> TransferCost:
    """Cost concurrent (source, target, bytes) messages. The busiest port sets the duration."""
    hops = tuple(NetworkMessage(*one) for one in sent if one[0] != one[1])
    if not hops:
        return ZERO_COST
    busy: dict[Port, float] = {}
    for hop in hops:
        for port in network.ports(hop):
            seconds = hop.size / network.link(hop.source, hop.target).bytes_per_second
            busy[port] = busy.get(port, 0.0) + seconds
    latency = max(network.link(hop.source, hop.target).latency_seconds for hop in hops)
    return TransferCost(
        seconds=latency + max(busy.values()),
        hops=hops,
        ports=tuple(sorted(busy)),
        formula_bytes=sum(hop.size for hop in hops),
    )


BroadcastName = Literal["chain", "tree"]


def cost_transfer(
    network: NetworkTopology, transfer: TransferRecord, *, broadcast: BroadcastName = "chain"
) -> TransferCost:
    """Cost a transfer that a sync rule recorded."""
    workers, size = transfer.workers, transfer.size
    if transfer.kind in ("scores", "gather"):
        return cost_all_gather(network, workers, size)
    if transfer.kind in ("mean", "largest"):
        return cost_ring(network, workers, size)
    if transfer.kind == "broadcast":
        assert transfer.source is not None, "a broadcast has a source"
        spread = cost_chain if broadcast == "chain" else cost_tree
        return spread(network, transfer.source, workers, size)
    source, target = workers
    return cost_messages(network, [(source, target, size)])


def _ports(network: NetworkTopology, hops: Sequence[NetworkMessage]) -> tuple[Port, ...]:
    return tuple(sorted({port for hop in hops for port in network.ports(hop)}))


@dataclass(frozen=True, kw_only=True)
class TransferTiming:
    """Per worker: the end time, seconds waiting for peers or links, and seconds transferring."""

    ends: Mapping[int, float]
    waiting: Mapping[int, float]
    exchanging: Mapping[int, float]
    formula_bytes: int


def schedule_transfers(
    links: NetworkState,
    transfers: Sequence[TransferRecord],
    ready: Mapping[int, float],
    *,
    broadcast: BroadcastName = "chain",
) -> TransferTiming:
    """Start each transfer as soon as its participants and links are free, and update ``links``.

    A transfer blocks only its participants, and consecutive sends run concurrently. ``ready`` gives
    the time at which each worker reached the round. The result covers all workers in it.
    """
    ends = dict(ready)
    waiting, exchanging = dict.fromkeys(ready, 0.0), dict.fromkeys(ready, 0.0)
    formula_bytes = 0
    for workers, cost in _cost_all(links, transfers, broadcast):
        here = [worker for worker in workers if worker in ends]
        earliest = max((ends[worker] for worker in here), default=0.0)
        begin = links.start(cost.ports, earliest, cost.seconds)
        links.count(cost.hops)
        formula_bytes += cost.formula_bytes
        for worker in here:
            waiting[worker] += begin - ends[worker]
            exchanging[worker] += cost.seconds
            ends[worker] = begin + cost.seconds
    return TransferTiming(
        ends=ends, waiting=waiting, exchanging=exchanging, formula_bytes=formula_bytes
    )


def _cost_all(
    links: NetworkState, transfers: Sequence[TransferRecord], broadcast: BroadcastName
) -> list[tuple[tuple[int, ...], TransferCost]]:
    """Return the participants and cost of each transfer, merging consecutive sends."""
    result: list[tuple[tuple[int, ...], TransferCost]] = []
    sends: list[TransferRecord] = []
    for index, transfer in enumerate(transfers):
        if transfer.kind != "send":
            result.append(
                (transfer.workers, cost_transfer(links.network, transfer, broadcast=broadcast))
            )
            continue
        sends.append(transfer)
        is_last = index + 1 == len(transfers) or transfers[index + 1].kind != "send"
        if is_last or _sends_again(sends, transfers[index + 1]):
            participants = tuple(sorted({worker for one in sends for worker in one.workers}))
            sent = [(one.workers[0], one.workers[1], one.size) for one in sends]
            result.append((participants, cost_messages(links.network, sent)))
            sends = []
    return result


def _sends_again(sends: Sequence[TransferRecord], other: TransferRecord) -> bool:
    """Return whether ``other`` repeats a sender, which starts a new exchange."""
    return other.workers[0] in {one.workers[0] for one in sends}
