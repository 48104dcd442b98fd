"""The simulated network: its links, the cost of collectives on them, and contention for ports.

Seconds and total bytes for p workers, N-byte messages, latency a and bandwidth B:

    tree              ceil(log2 p) (a + N/B)         (p - 1) N
    chain             (p - 1) a + N/B                (p - 1) N          pipelined
    ring              2 (p - 1) (a + N/(p B))        2 (p - 1) N        all-reduce
    score all-gather  ceil(log2 p) a                 p (p - 1) m        m bytes of each worker

Across nodes, chains and rings visit one node after another and run at the bandwidth of their
slowest link. Bytes are counted per message, and the formula's total is reported for comparison.
"""

from __future__ import annotations

import copy
import itertools
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from shoal.errors import UsageError
from shoal.sync.traffic import SERVER, TransferRecord

LinkName = Literal["intra", "inter"]
LINKS: tuple[LinkName, LinkName] = ("intra", "inter")

type Port = tuple[str, int]
"""``("worker", number)``, ``("out", node)`` or ``("in", node)``."""


@dataclass(frozen=True, kw_only=True)
class LinkClass:
    """The latency (>= 0) and bandwidth (> 0) of a link."""

    latency_seconds: float
    bytes_per_second: float

    def __post_init__(self) -> None:
        if not (0 <= self.latency_seconds < math.inf and 0 < self.bytes_per_second < math.inf):
            raise UsageError(
                "A link needs finite latency_seconds >= 0 and bytes_per_second > 0, got "
                f"{self.latency_seconds:g} and {self.bytes_per_second:g}. For 1 GbE, use 1e-4 "
                "and 117e6."
            )

    def seconds(self, size: float) -> float:
        return self.latency_seconds + size / self.bytes_per_second


class NetworkMessage(NamedTuple):
    source: int
    target: int
    size: int


class TransferCost(NamedTuple):
    """A transfer's duration on idle links, its messages, and its bytes according to the formula."""

    seconds: float
    hops: Sequence[NetworkMessage]
    formula_bytes: int


@dataclass(frozen=True, kw_only=True)
class NetworkTopology:
    """Link speeds and the placement of workers on nodes.

    Transfers contend for ports. Each worker has one for traffic within its node, and each node has
    one inbound and one outbound port.

    Attributes:
        intra: Links within a node. Default: 10 GB/s, 10 us.
        inter: Links between nodes. Default: Gigabit Ethernet (117 MB/s, 100 us).
        workers_per_node: Worker i is on node ``i // workers_per_node``. None means 1.
        nodes: Overrides the node of individual workers.
    """

    intra: LinkClass = field(
        default_factory=lambda: LinkClass(latency_seconds=1e-5, bytes_per_second=10e9)
    )
    inter: LinkClass = field(
        default_factory=lambda: LinkClass(latency_seconds=1e-4, bytes_per_second=117e6)
    )
    workers_per_node: int | None = None
    nodes: Mapping[int, int] = field(default_factory=dict[int, int])

    def __post_init__(self) -> None:
        if self.workers_per_node is not None and self.workers_per_node < 1:
            raise UsageError(f"workers_per_node must be at least 1, got {self.workers_per_node}.")

    def node(self, worker: int) -> int:
        """Return a worker's node. The parameter server has its own."""
        if worker == SERVER:
            return SERVER
        return self.nodes.get(worker, worker // (self.workers_per_node or 1))

    def name(self, source: int, target: int) -> LinkName:
        return "intra" if self.node(source) == self.node(target) else "inter"

    def link(self, source: int, target: int) -> LinkClass:
        return self.intra if self.name(source, target) == "intra" else self.inter

    def seconds(self, hop: NetworkMessage) -> float:
        """Return a message's transfer time on an idle link."""
        return self.link(hop.source, hop.target).seconds(hop.size)

    def ports(self, hop: NetworkMessage) -> tuple[Port, Port]:
        """Return the ports that a message occupies."""
        if self.name(hop.source, hop.target) == "intra":
            return ("worker", hop.source), ("worker", hop.target)
        return ("out", self.node(hop.source)), ("in", self.node(hop.target))

    def in_order(self, workers: Iterable[int], first: int | None = None) -> list[int]:
        """Sort workers by node, starting with ``first``, so a chain enters each node once."""
        home = None if first is None else self.node(first)
        return sorted(workers, key=lambda w: (self.node(w) != home, self.node(w), w != first, w))


class NetworkState:
    """Tracks when ports become free and the traffic per link class."""

    def __init__(self, network: NetworkTopology) -> None:
        self.network = network
        self._free: dict[Port, float] = {}
        self.counted_bytes: dict[LinkName, int] = dict.fromkeys(LINKS, 0)
        self.messages: dict[LinkName, int] = dict.fromkeys(LINKS, 0)
        self.formula_bytes = 0

    def carry(self, cost: TransferCost, ready: float) -> float:
        """Count a transfer, and reserve its ports once all are free and ``ready`` has come.

        Returns:
            The time at which it starts.
        """
        self.count(cost)
        ports = [port for hop in cost.hops for port in self.network.ports(hop)]
        begin = max([ready, *(self._free.get(port, 0.0) for port in ports)])
        self._free |= dict.fromkeys(ports, begin + cost.seconds)
        return begin

    def count(self, cost: TransferCost) -> None:
        """Count a transfer's messages and bytes, without reserving ports."""
        self.formula_bytes += cost.formula_bytes
        for hop in cost.hops:
            name = self.network.name(hop.source, hop.target)
            self.counted_bytes[name] += hop.size
            self.messages[name] += 1

    def copy(self) -> NetworkState:
        """Return an independent copy, for a round that may be rolled back."""
        other = copy.copy(self)
        other._free = dict(self._free)
        other.counted_bytes, other.messages = dict(self.counted_bytes), dict(self.messages)
        return other


ZERO_COST = TransferCost(seconds=0.0, hops=(), formula_bytes=0)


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
    seconds = latency + size / min(link.bytes_per_second for link in links)
    return TransferCost(seconds, hops, (len(line) - 1) * size)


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
    return TransferCost(seconds, hops, (len(line) - 1) * size)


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
    hops: list[NetworkMessage] = []
    for index, worker in enumerate(line):
        unsent = pieces[(index + 1) % count] + pieces[(index + 2) % count]
        hops.append(NetworkMessage(worker, line[(index + 1) % count], 2 * size - unsent))
    links = [network.link(hop.source, hop.target) for hop in hops]
    latency = max(link.latency_seconds for link in links)
    bandwidth = min(link.bytes_per_second for link in links)
    seconds = 2 * (count - 1) * (latency + size / (count * bandwidth))
    return TransferCost(seconds, hops, 2 * (count - 1) * size)


def cost_all_gather(network: NetworkTopology, workers: Sequence[int], size: int) -> TransferCost:
    """Cost an all-gather of ``size`` bytes per worker. Scores are so small that only latency
    counts.
    """
    hops = tuple(NetworkMessage(a, b, size) for a in workers for b in workers if a != b)
    if not hops:
        return ZERO_COST
    latency = max(network.link(hop.source, hop.target).latency_seconds for hop in hops)
    count = len(workers)
    return TransferCost(math.ceil(math.log2(count)) * latency, hops, count * (count - 1) * size)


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
    return TransferCost(latency + max(busy.values()), hops, sum(hop.size for hop in hops))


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


@dataclass
class TransferTiming:
    """A worker's end time, its seconds waiting for peers or links, and its seconds transferring."""

    end: float
    waiting: float = 0.0
    exchanging: float = 0.0


def schedule_transfers(
    links: NetworkState,
    transfers: Sequence[TransferRecord],
    ready: Mapping[int, float],
    *,
    broadcast: BroadcastName = "chain",
) -> dict[int, TransferTiming]:
    """Start each transfer as soon as its participants and links are free, and update ``links``.

    A transfer blocks only its participants, and consecutive sends run concurrently. ``ready`` gives
    the time at which each worker reached the round. The result covers all workers in it.
    """
    timings = {worker: TransferTiming(time) for worker, time in ready.items()}
    for group in _group_sends(transfers):
        if group[0].kind == "send":
            sent = [(one.workers[0], one.workers[1], one.size) for one in group]
            cost = cost_messages(links.network, sent)
        else:
            cost = cost_transfer(links.network, group[0], broadcast=broadcast)
        workers = {worker for one in group for worker in one.workers}
        blocked = [timings[worker] for worker in workers & timings.keys()]
        begin = links.carry(cost, max((timing.end for timing in blocked), default=0.0))
        for timing in blocked:
            timing.waiting += begin - timing.end
            timing.exchanging += cost.seconds
            timing.end = begin + cost.seconds
    return timings


def _group_sends(transfers: Sequence[TransferRecord]) -> list[list[TransferRecord]]:
    """Group consecutive sends until a sender repeats. Any other transfer is a group of its own."""
    groups: list[list[TransferRecord]] = []
    for transfer in transfers:
        follows_send = groups and transfer.kind == groups[-1][0].kind == "send"
        if follows_send and all(one.workers[0] != transfer.workers[0] for one in groups[-1]):
            groups[-1].append(transfer)
        else:
            groups.append([transfer])
    return groups
