"""Two collectives of a round that are built from point-to-point messages.

:class:`MessageGather` all-gathers compressed messages, and may start a period before they are needed.

Starting early only saves time. The round that applies the messages gathers them from its own members, and
uses the early transfer only if all of them report it and their connections are the same. So a worker that
dies, leaves or joins in between needs no other protocol: the members then send their messages again.

:func:`bf16_mean` averages a vector across workers, sending bfloat16 and accumulating in float32.

A bfloat16 ring all-reduce rounds every partial sum, so its error grows with the number of workers.
This collective sends the same 2 (p - 1) N bytes, but rounds only each node's mean and the result.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

import torch
from torch import Tensor

from shoal.distributed.base import Membership, SyncPointWorld


class MessageGather:
    """A transfer of one ``[1, bytes]`` message to every member, which continues in the background.

    Attributes:
        key: Names the sync point that started it, unless it has failed.
    """

    def __init__(
        self, world: SyncPointWorld, membership: Membership, message: Tensor, key: str = ""
    ) -> None:
        self.key = key
        self._world = world
        self._names = membership.names
        self._connections = world.connections
        (rank,), workers = membership.ranks, membership.workers
        self._rows = message.repeat(workers, 1)
        self._own = self._rows[rank]
        # Each rank starts with the next one, so that no receiver's link gets all first messages.
        peers = [(rank + shift) % workers for shift in range(1, workers)]
        self._works = [world.receive(self._rows[peer], peer) for peer in peers]
        self._works += [world.send(self._own, peer) for peer in peers]

    def holds(self, message: Tensor | None) -> bool:
        """Return whether this worker has sent ``message``."""
        return message is not None and torch.equal(message[0], self._own)

    def is_open_in(self, world: SyncPointWorld, names: Iterable[str]) -> bool:
        """Return whether its connections still exist. If so, it must be awaited before it is dropped."""
        is_same = world is self._world and tuple(names) == tuple(self._names)
        return is_same and world.connections == self._connections

    def wait(self) -> Tensor:
        """Return all ``[workers, bytes]`` messages, or raise ``ExchangeFailed`` if a peer was lost."""
        works, self._works = self._works, []
        key, self.key = self.key, ""  # After a failure, the rows are incomplete.
        for work in works:
            work.wait()
        self.key = key
        return self._rows


def bf16_mean(
    world: SyncPointWorld, row: Tensor, rank: int, weights: Sequence[float], nodes: Sequence[int]
) -> Tensor:
    """Return the weighted mean of every rank's bfloat16 row, with identical bits on all ranks.

    Weights and nodes are indexed by rank. A row of weight 0 is ignored even if it is not finite.
    """
    ranks = range(len(nodes))
    if len(set(nodes)) == 1:
        return _sharded_mean(world, row, rank, ranks, weights)
    # Reduce inside each node first, so that only one row per node crosses the slow links.
    by_node = {node: [r for r in ranks if nodes[r] == node] for node in nodes}
    local = by_node[nodes[rank]]
    if rank != local[0]:
        world.send(row, local[0]).wait()
        mean = torch.empty_like(row)
        world.receive(mean, local[0]).wait()
        return mean
    node_mean = _average(row, _gather(world, row, rank, local), [weights[r] for r in local])
    heads = [members[0] for members in by_node.values()]
    totals = [sum(weights[r] for r in members) for members in by_node.values()]
    mean = _sharded_mean(world, node_mean, rank, heads, totals)
    for work in [world.send(mean, peer) for peer in local[1:]]:
        work.wait()
    return mean


def _sharded_mean(
    world: SyncPointWorld, row: Tensor, rank: int, ranks: Sequence[int], weights: Sequence[float]
) -> Tensor:
    """Reduce-scatter, then all-gather: each rank averages one shard."""
    padded = torch.nn.functional.pad(row, (0, -len(row) % len(ranks)))
    shards = dict(zip(ranks, padded.tensor_split(len(ranks)), strict=True))
    peers = [peer for peer in ranks if peer != rank]
    sends = [world.send(shards[peer], peer) for peer in peers]
    own = _average(shards[rank], _gather(world, shards[rank], rank, ranks), weights)
    sends += [world.send(own, peer) for peer in peers]
    mean = torch.cat(list(_gather(world, own, rank, ranks)))
    for work in sends:
        work.wait()
    return mean[: len(row)]


def _gather(
    world: SyncPointWorld, own: Tensor, rank: int, ranks: Sequence[int]
) -> Iterator[Tensor]:
    rows = {peer: own if peer == rank else torch.empty_like(own) for peer in ranks}
    receives = {peer: world.receive(rows[peer], peer) for peer in ranks if peer != rank}
    for peer, row in rows.items():
        if peer != rank:
            receives[peer].wait()
        yield row


def _average(like: Tensor, rows: Iterable[Tensor], weights: Sequence[float]) -> Tensor:
    total = torch.zeros_like(like, dtype=torch.float32)
    for row, weight in zip(rows, weights, strict=True):
        if weight > 0:
            total.add_(row, alpha=weight)
    return total.div_(sum(weights) or 1.0).to(like.dtype)
