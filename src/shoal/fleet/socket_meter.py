"""What a worker's sockets have sent, as the kernel counted it, for measurements."""

from __future__ import annotations

import os
import socket
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from shoal.transfer.sockets import own_sockets, socket_bytes

if TYPE_CHECKING:
    from shoal.distributed.base import World
    from shoal.fleet.rounds.driver import Rounds


@dataclass(frozen=True, kw_only=True)
class SentBytes:
    """Bytes that one worker has handed to the network; TCP's own headers are not among them.

    Args:
        group: on the connections of its groups: gradients, means, messages.
        weights: on the connections of its weights' server and of its fetches: weights, and the requests
            and descriptions around them.
    """

    group: int
    weights: int

    @property
    def total(self) -> int:
        """Both together."""
        return self.group + self.weights


class SocketMeter:
    """Counts what a worker under ``shoal run`` sends to the other workers.

    A group's connections end when a worker comes or goes. What they had sent since the last
    :meth:`look` is then lost to the meter: look often, after every round say; it takes about a
    tenth of a millisecond. Not counted: the state that a newcomer is given, and what is said to the
    coordinator and the supervisor.

    Args:
        world: the worker's. Alone, and in a fleet of fixed size, nothing is counted.
        rounds: its sync rule; None under all-reduce.
    """

    def __init__(self, world: World, rounds: Rounds | None) -> None:
        self._world, self._rounds = world, rounds
        self._seen: dict[str, int] = {}

    @classmethod
    def of(cls, fleet: Any) -> SocketMeter:
        """The meter of a worker's fleet."""
        return cls(fleet._world, fleet._rounds)

    def look(self) -> SentBytes:
        """Ask the kernel; what was sent so far."""
        self._count(getattr(self._world, "connections", frozenset()))
        weights = 0 if self._rounds is None else self._rounds.carrier.socket_sent_bytes
        return SentBytes(group=sum(self._seen.values()), weights=weights)

    @property
    def payload_bytes(self) -> int:
        """What all workers had to send by the rule's own record; 0 under all-reduce, which keeps none."""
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
