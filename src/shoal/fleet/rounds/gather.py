"""All-gather the compressed messages of a round, or start to do so a period before they are needed.

Starting early only saves time. The round that applies the messages gathers them from its own members, and
uses the early transfer only if all of them report it and their connections are the same. So a worker that
dies, leaves or joins in between needs no other protocol: the members then send their messages again.
"""

from __future__ import annotations

from collections.abc import Iterable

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
        self._connections = getattr(world, "connections", None)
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
        return is_same and getattr(world, "connections", None) == self._connections

    def wait(self) -> Tensor:
        """Return all ``[workers, bytes]`` messages, or raise ``ExchangeFailed`` if a peer was lost."""
        works, self._works = self._works, []
        key, self.key = self.key, ""  # After a failure, the rows are incomplete.
        for work in works:
            work.wait()
        self.key = key
        return self._rows
