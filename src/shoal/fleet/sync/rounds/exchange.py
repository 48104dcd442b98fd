"""Implementations of the sync rules' ``Exchange`` for real worker processes.

Scores need no message, because the sync point's reports carry them. A leader's weights go through the
transport, and everything else through the world's collectives.

Invariant: an exchange changes no state of the worker before :meth:`FleetExchange.commit`. If a peer dies,
a collective may fail on only some workers. So a round that used one ends with
:meth:`FleetExchange.confirm`, one more all-reduce, which a worker that saw a failure never enters. If
that in turn fails on only some, the next quorum heals them from the others.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from math import nan
from zlib import crc32

import torch
from torch import Tensor

from shoal.data.coverage import Coverage
from shoal.distributed.base import SyncPoint, SyncPointWorld
from shoal.distributed.election import rank_order
from shoal.distributed.gather import all_gather_bytes
from shoal.fleet.sync.rounds.collectives import MessageGather, bf16_mean
from shoal.fleet.sync.rounds.messages import ReplicaReport
from shoal.fleet.sync.rounds.parameter_server import ParameterServer, SynchronousServerRound
from shoal.fleet.sync.rounds.score import UNKNOWN
from shoal.fleet.sync.rounds.transport import BroadcastTransport
from shoal.sync.asynchronous import AsyncExchange
from shoal.sync.groups import GroupCount, group_by_node
from shoal.sync.traffic import SCORE_BYTES, TrafficLog, order_by_node
from shoal.sync.wire import Wire

_FAMILY = 1_000_000


def worker_number(name: str) -> int:
    """Map a worker's name to the integer that sync rules identify it by.

    Example:
        >>> worker_number("w3"), worker_number("rank3"), worker_number("x12"), worker_number("alone")
        (3, 3, 1000012, 0)
    """
    head, number, _ = rank_order(name)
    families = {"w": 0, "rank": 0, "x": 1}
    if number < 0:
        return 0
    family = families.get(head)
    if family is None:
        # Hash custom prefixes to a range that is stable across processes and below 2**63.
        family = 2 + crc32(head.encode())
    return family * _FAMILY + number


def nodes_of(addresses: Mapping[str, object]) -> dict[str, int]:
    """Number the hosts in ``HOST:PORT`` or ``HOST`` addresses, and return each worker's node.

    Example:
        >>> nodes_of({"w0": "10.0.0.7:4001", "w1": "10.0.0.7:4002", "x0": "10.0.0.5:4001"})
        {'w0': 1, 'w1': 1, 'x0': 0}
    """
    hosts = {
        name: str(address).rpartition(":")[0] or address for name, address in addresses.items()
    }
    known = sorted({str(host) for host in hosts.values()})
    return {name: known.index(str(host)) for name, host in hosts.items()}


class FleetExchange:
    """The exchange of one sync point, with one row per process.

    Scores come from the sync point's metadata, and broadcasts use the transport. Means are identical on
    all workers, and match :class:`~shoal.sync.stacked.Stacked` up to rounding.

    Args:
        joiners: Workers that have just loaded a state, so their metadata is stale.
        key: A unique name for the sync point, equal on all workers.
        groups: Number of groups to form, keeping each host's workers together.
    """

    is_together = True

    def __init__(
        self,
        world: SyncPointWorld,
        sync_point: SyncPoint,
        *,
        transport: BroadcastTransport,
        server_state: ParameterServer,
        joiners: frozenset[str],
        wire: Wire,
        traffic: TrafficLog,
        key: str,
        groups: GroupCount = 1,
        number: Callable[[str], int] = worker_number,
    ) -> None:
        membership = sync_point.membership
        self.ranks: tuple[int, ...] = membership.ranks
        self.workers = membership.workers
        self.members: tuple[int, ...] = tuple(number(name) for name in membership.names)
        self.needs_confirmation = False
        """Whether an operation ran that may have failed on only some workers."""
        self.lost: set[int] = set()
        """Ranks whose broadcast failed. Their scores are ignored."""
        self.is_admitting = False
        self.early: MessageGather | None = None
        """A transfer that the last round has started."""
        self.gathered: Tensor | None = None
        """The result of :meth:`gather`."""
        self.received: dict[int, Tensor] = {}
        """The first row received from each worker number, which holds its weights.

        If the wire rounds, this includes the worker's own row as its followers have it.
        """
        self.sync_point = sync_point
        self.joiners = joiners
        self.reports = ReplicaReport.read_all(sync_point)
        self.known = {name: one for name, one in self.reports.items() if name not in joiners}
        self.coverage = Coverage.union(one.held for one in self.known.values())
        """What merging the replicas yields. A joiner's is a copy of one of the others."""
        self._world = world
        self._transport = transport
        self.wire = wire
        self.reference: Tensor | None = None
        """See :func:`~shoal.sync.wire.sending_changes`."""
        self._traffic = traffic
        self._key = key
        self._broadcasts = 0
        self._rank = membership.ranks[0]
        nodes = nodes_of({name: one.address for name, one in self.reports.items()})
        traffic.nodes.update({number(name): node for name, node in nodes.items()})
        self.group_of: tuple[int, ...] = group_by_node(list(nodes.values()), groups)
        self._server_state = server_state
        self._server_round: SynchronousServerRound | None = None

    def mean(self, x: Tensor, *, weights: Tensor | None = None) -> Tensor:
        """Average all workers' rows."""
        if self.workers == 1:
            return x if weights is None or bool(weights[0] != 0) else torch.zeros_like(x)
        return self._add_reference(self._average(self._subtract_reference(x), weights))

    def _average(self, x: Tensor, weights: Tensor | None) -> Tensor:
        item = 2 if self.wire == "bf16" else x.element_size()
        self._traffic.record("mean", self.members, (x.shape[1] + (weights is not None)) * item)
        # An all-reduce of two rows rounds only once, so it is as accurate as bf16_mean.
        if self._uses_bf16(x) and (self.workers > 2 or weights is not None):
            return self._bf16_mean(x[0], weights).unsqueeze(0)
        if weights is None:
            return self._sum(x[0]).div_(self.workers).unsqueeze(0)
        share = weights[:1].to(device=x.device, dtype=x.dtype)
        row = torch.where(share > 0, x[0] * share, torch.zeros_like(x[0]))
        total = self._sum(torch.cat([row, share]))
        return (total[:-1] / torch.where(total[-1] > 0, total[-1], 1.0)).unsqueeze(0)

    def largest(self, x: Tensor) -> Tensor:
        """Gather all rows and return their elementwise maximum."""
        if self.workers == 1:
            return x
        self._traffic.record("largest", self.members, x[0].numel() * x.element_size())
        return self._fill_table(x).amax(dim=0, keepdim=True).to(x.dtype)

    def gather_values(self, x: Tensor) -> Tensor:
        """Return all workers' rows of a few float64 values."""
        if self.workers == 1:
            return x
        self._traffic.record("largest", self.members, self.workers * x.nbytes)
        return self._fill_table(x)

    def _fill_table(self, x: Tensor) -> Tensor:
        kind = torch.float64 if x.is_floating_point() else torch.int64
        table = torch.zeros((self.workers, x.shape[1]), dtype=kind, device=x.device)
        table[self._rank] = x[0].to(kind)
        self._all_reduce(table)
        return table

    def gather(self, messages: Tensor) -> Tensor:
        """Return every worker's message.

        It needs no confirmation, which would cost as much as a small message. If a peer dies after only
        some workers have all messages, the next quorum heals the others from them.
        """
        self.gathered = messages if self.workers == 1 else self._gather(messages)
        return self.gathered

    def _gather(self, messages: Tensor) -> Tensor:
        self._traffic.record("gather", self.members, messages.nbytes)
        early, membership = self.early, self.sync_point.membership
        if early is not None and early.is_open_in(self._world, membership.names):
            rows = early.wait()
            keys = {one.early for one in self.reports.values()}
            if early.key and keys == {early.key} and not self.joiners:
                return rows
        return MessageGather(self._world, membership, messages).wait()

    def send_early(self, messages: Tensor | None) -> MessageGather | None:
        """Start the next round's :meth:`gather`, unless the members are about to change."""
        if messages is None or self.workers == 1 or self.sync_point.leaving:
            return None
        key = f"{crc32(self._key.encode()):x}"
        return MessageGather(self._world, self.sync_point.membership, messages, key)

    def scores(self, own: Sequence[float]) -> list[float]:
        """Return the scores from the metadata, or all-gather them if any is missing."""
        (mine,) = own
        self._traffic.record("scores", self.members, SCORE_BYTES)
        if len(self.joiners) == self.workers:  # all have just loaded the same checkpoint
            return [nan if rank in self.lost else UNKNOWN for rank in range(self.workers)]
        found = [float(one.score) for one in self.reports.values() if one.score is not None]
        if len(found) < self.workers:
            found = [float.fromhex(text) for text in self.gather_text(float(mine).hex())]
        for rank, name in enumerate(self.sync_point.membership.names):
            if name in self.joiners or rank in self.lost:
                found[rank] = nan
        return found

    def from_workers(self, x: Tensor, sources: Sequence[int]) -> Tensor:
        """Broadcast along one chain per source, node by node."""
        received = x
        self._broadcasts += 1
        chains = self._traffic.record_broadcasts(self.members, sources, self._wired_size(x))
        for source, workers in chains.items():
            order = order_by_node(workers, self._traffic.nodes, self.members[source])
            line = [self.members.index(worker) for worker in order]
            if self._rank not in line:
                continue
            key = f"{self._key}.{self._broadcasts}.{source}"
            sent = self._to_wire(self._subtract_reference(x)[0])
            row = self._transport.broadcast(sent, line, self.sync_point, key)
            is_follower = source == sources[self._rank] and source != self._rank
            if is_follower or (source == self._rank and row.dtype != x.dtype):
                arrived = self._add_reference(row.to(x.dtype).unsqueeze(0))
                self.received.setdefault(self.members[source], arrived[0])
                received = arrived if is_follower else received
        return received

    def send(self, x: Tensor, targets: Sequence[int]) -> Tensor:
        """Send to one rank and receive from another."""
        self._traffic.record_sends(self.members, targets, self._wired_size(x))
        target = targets[self._rank]
        source = list(targets).index(self._rank)
        if target == self._rank:
            return x
        self.needs_confirmation = True
        out = self._to_wire(self._subtract_reference(x)[0])
        into = torch.empty_like(out)
        works = [self._world.send(out, target), self._world.receive(into, source)]
        for work in works:
            work.wait()
        return self._add_reference(into.to(x.dtype).unsqueeze(0))

    def place(self, value: Tensor) -> None:
        """Initialize the server with a value that all workers know."""
        self._server.place(value)

    def fetch(self, row: int) -> Tensor:
        """Pull the server's value. While joiners are admitted, use the cached copy."""
        if self.is_admitting:
            assert self._server_state.value is not None
            return self._server_state.value.clone()
        value = self._server.fetch()
        for worker in self.members[1:]:
            self._traffic.record("fetch", (self.members[0], worker), value.nbytes)
        return value

    def push(self, row: int, change: Tensor) -> None:
        """Add to the server variable."""
        for worker in self.members[1:]:
            self._traffic.record("push", (worker, self.members[0]), self._wired_size(change))
        self._server.push(change)

    def common_lr(self, own: float) -> float:
        """Return the largest learning rate among the existing workers, so that all use the same."""
        reported = [one.lr for one in self.known.values() if one.lr is not None]
        return float(max(reported)) if self.workers > 1 and reported else own

    def server_variable(self) -> Tensor:
        """Broadcast the server's current value."""
        return self.row_of(0, self._server.value)

    def row_of(self, rank: int, x: Tensor) -> Tensor:
        """Broadcast one rank's row, rounding the sender's copy too so that all are identical."""
        return self.from_workers(self._quantize(x), (rank,) * self.workers)

    def gather_text(self, own: str) -> list[str]:
        """All-gather a short text."""
        self.needs_confirmation = True
        membership = self.sync_point.membership
        gathered, _ = all_gather_bytes(self._world, membership, [own.encode()], torch.device("cpu"))
        return [one.decode() for one in gathered]

    def confirm(self) -> None:
        """Raise ExchangeFailed unless the exchange succeeded on all workers."""
        if self.needs_confirmation and self.workers > 1:
            self._all_reduce(torch.zeros(1))

    def commit(self) -> None:
        """Apply the round's parameter server updates."""
        if self._server_round is not None:
            self._server_round.commit()

    @property
    def _server(self) -> SynchronousServerRound:
        self.needs_confirmation = self.needs_confirmation or self.workers > 1
        if self._server_round is None:
            self._server_round = SynchronousServerRound(
                self._world, self.sync_point, self._server_state, self._quantize
            )
            if self._server_state.value is not None and self.workers > 1:
                known = {name: one.server_version for name, one in self.known.items()}
                self._server_round.align([known.get(name, -1) for name in self.reports])
        return self._server_round

    def _bf16_mean(self, row: Tensor, weights: Tensor | None) -> Tensor:
        self.needs_confirmation = True
        by_rank = torch.ones(self.workers, dtype=torch.float64)
        if weights is not None:
            by_rank.zero_()[self._rank] = float(weights[0])
            self._all_reduce(by_rank)
        nodes = [self._traffic.nodes[worker] for worker in self.members]
        mean = bf16_mean(self._world, self._to_wire(row), self._rank, by_rank.tolist(), nodes)
        return mean.to(row.dtype)

    def _sum(self, row: Tensor) -> Tensor:
        sent = self._to_wire(row)
        if sent.data_ptr() == row.data_ptr():
            sent = sent.clone()
        self._all_reduce(sent)
        return sent.to(row.dtype)

    def _all_reduce(self, tensor: Tensor) -> None:
        self.needs_confirmation = True
        self._world.all_reduce(tensor).wait()

    def _subtract_reference(self, x: Tensor) -> Tensor:
        return x if self.reference is None else x - self.reference

    def _add_reference(self, x: Tensor) -> Tensor:
        return x if self.reference is None else x + self.reference

    def _to_wire(self, row: Tensor) -> Tensor:
        row = row.detach()
        return (row.to(torch.bfloat16) if self._uses_bf16(row) else row).contiguous()

    def _quantize(self, x: Tensor) -> Tensor:
        return x.to(torch.bfloat16).to(x.dtype) if self._uses_bf16(x) and self.workers > 1 else x

    def _uses_bf16(self, x: Tensor) -> bool:
        return self.wire == "bf16" and x.is_floating_point()

    def _wired_size(self, x: Tensor) -> int:
        return x[0].numel() * (2 if self._uses_bf16(x) else x.element_size())


class SnapshotExchange(AsyncExchange):
    """An asynchronous exchange that reads from downloaded leader snapshots.

    ``names``, ``scores`` and ``group_of`` date from when the leaders were chosen.

    Attributes:
        arrived: The parts of each leader's snapshot, by rank. They are valid until the next download.
        missing: The ranks that the rule has asked for and whose snapshots have not arrived.
    """

    def __init__(
        self,
        names: Sequence[str],
        me: str,
        scores: Sequence[float],
        group_of: Sequence[int] | None = None,
    ) -> None:
        super().__init__(list(names).index(me), [worker_number(name) for name in names], group_of)
        self.arrived: dict[int, Mapping[str, Tensor]] = {}
        self.missing: list[int] = []
        self._scores = list(scores)
        self._parts: list[str] = []

    @property
    def leader(self) -> int | None:
        """The rank of the best snapshot that has arrived."""
        return min(self.arrived, key=lambda rank: (self._scores[rank], rank), default=None)

    def expect(self, parts: Sequence[str]) -> None:
        """Set the snapshot parts that the next ``from_workers`` calls return instead of the weights."""
        self._parts = list(parts)

    def scores(self, own: Sequence[float]) -> list[float]:
        """Return the scores that chose the leaders."""
        return list(self._scores)

    def from_workers(self, x: Tensor, sources: Sequence[int]) -> Tensor:
        """Return the next part of this worker's leader's snapshot, or ``x`` if there is none."""
        (rank,) = self.ranks
        source = sources[rank]
        if source not in self.arrived:
            if source not in (rank, *self.missing):
                self.missing.append(source)
            return x
        part = self.arrived[source][self._parts.pop(0) if self._parts else "x"]
        return part.to(device=x.device, dtype=x.dtype).view(1, -1)
