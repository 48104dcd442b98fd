"""The simulated network: link speeds, node placement and port contention."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Literal, NamedTuple, TypeAlias

from shoal.errors import UsageError
from shoal.sync.traffic import SERVER

LinkName = Literal["intra", "inter"]
LINKS: tuple[LinkName, LinkName] = ("intra", "inter")

Port: TypeAlias = tuple[str, int]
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

    def start(self, ports: Iterable[Port], ready: float, seconds: float) -> float:
        """Reserve ports for ``seconds`` once all are free. Return the start time, at least
        ``ready``.
        """
        taken = list(ports)
        begin = max([ready, *(self._free.get(port, 0.0) for port in taken)])
        for port in taken:
            self._free[port] = begin + seconds
        return begin

    def count(self, hops: Iterable[NetworkMessage]) -> None:
        for hop in hops:
            name = self.network.name(hop.source, hop.target)
            self.counted_bytes[name] += hop.size
            self.messages[name] += 1

    def copy(self) -> NetworkState:
        """Return an independent copy, for a round that may be rolled back."""
        other = NetworkState(self.network)
        other._free = dict(self._free)
        other.counted_bytes, other.messages = dict(self.counted_bytes), dict(self.messages)
        return other
