"""Measure the bytes that a worker sends, using the kernel's socket counters."""

from __future__ import annotations

import os
import socket
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

from shoal.distributed.custom_world import complete_world
from shoal.distributed.transfer.sockets import own_sockets, socket_bytes

if TYPE_CHECKING:
    from shoal.distributed.base import World
    from shoal.sync.traffic import TrafficLog


class _CountingTransport(Protocol):
    @property
    def socket_sent_bytes(self) -> int: ...


class _CountingDriver(Protocol):
    traffic: TrafficLog

    @property
    def transport(self) -> _CountingTransport: ...


@dataclass(frozen=True, kw_only=True)
class SentBytes:
    """The bytes that one worker has sent, excluding TCP headers.

    Attributes:
        group: Bytes on process-group connections: gradients, means and messages.
        weights: Bytes sent by the weight server and its client, including requests and manifests.
    """

    group: int
    weights: int

    @property
    def total(self) -> int:
        """The sum of both counts."""
        return self.group + self.weights


class SocketMeter:
    """Counts the bytes that a worker under ``shoal run`` sends to its peers.

    A membership change closes connections, and loses what they sent since the last :meth:`look`.
    Call it often; it takes about 0.1 ms. State sent to joiners and traffic to the coordinator and
    the supervisor are not counted, nor are sums in shared memory.
    Single-process and torchrun runs count nothing.
    """

    def __init__(self, world: World, rounds: _CountingDriver | None) -> None:
        self._world = complete_world(world)
        self._rounds = rounds
        self._seen: dict[str, int] = {}

    @classmethod
    def of(cls, fleet: Any) -> SocketMeter:
        """Create a meter for ``fleet``."""
        return cls(fleet._world, fleet._rounds)

    def look(self) -> SentBytes:
        """Read the counters and return the bytes sent so far."""
        self._count(self._world.connections)
        weights = 0 if self._rounds is None else self._rounds.transport.socket_sent_bytes
        return SentBytes(group=sum(self._seen.values()), weights=weights)

    @property
    def payload_bytes(self) -> int:
        """The payload of all workers according to the sync rule, or 0 under all-reduce."""
        return 0 if self._rounds is None else self._rounds.traffic.total_bytes()

    def _count(self, identities: frozenset[str]) -> None:
        if not identities:
            return
        for descriptor, identity in own_sockets().items():
            if identity not in identities:
                continue
            # Another thread may close it at any moment.
            with suppress(OSError), socket.socket(fileno=os.dup(descriptor)) as handle:
                if os.readlink(f"/proc/self/fd/{handle.fileno()}") == identity:
                    sent = socket_bytes(handle).sent_bytes
                    self._seen[identity] = max(sent, self._seen.get(identity, 0))
