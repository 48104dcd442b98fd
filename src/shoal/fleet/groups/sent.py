"""What one worker has sent to other groups, over all its seats among them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from shoal.distributed.single import SingleWorld
from shoal.fleet.rounds.transport import ChainCarrier
from shoal.fleet.socket_meter import SocketMeter

if TYPE_CHECKING:
    from shoal.distributed.elastic.world import ElasticWorld
    from shoal.fleet.rounds.transport import Carrier


class SentToGroups(ChainCarrier):
    """A placeholder transport that totals the bytes of all inter-group connections."""

    def __init__(self) -> None:
        super().__init__(SingleWorld())
        self._socket_bytes = self._shared_bytes = 0

    @property
    def shared_bytes(self) -> int:
        """Payload received through shared memory."""
        return self._shared_bytes

    @property
    def socket_sent_bytes(self) -> int:
        """Bytes sent for weights and sync points, as counted by the kernel."""
        return self._socket_bytes

    def add(self, *, sent: int, received: int, shared: int, socket: int) -> None:
        """Add a connection's new bytes."""
        self.sent_bytes += sent
        self.received_bytes += received
        self._shared_bytes += shared
        self._socket_bytes += socket


class SeatMeter:
    """Reports one inter-group connection's bytes to the worker's totals."""

    def __init__(self, world: ElasticWorld, carrier: Carrier, total: SentToGroups) -> None:
        self._sockets, self._carrier, self._total = SocketMeter(world, None), carrier, total
        self._told = (0, 0, 0, 0)

    def look(self) -> None:
        """Add the bytes transferred since the last call."""
        carrier = self._carrier
        socket = carrier.socket_sent_bytes + self._sockets.look().total
        now = (carrier.sent_bytes, carrier.received_bytes, carrier.shared_bytes, socket)
        sent, received, shared, more = (a - b for a, b in zip(now, self._told, strict=True))
        self._told = now
        self._total.add(sent=sent, received=received, shared=shared, socket=more)
