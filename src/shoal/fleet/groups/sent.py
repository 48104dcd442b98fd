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
    """The carrier of a worker's own rounds, which carries nothing: its seats do, and it has their sums."""

    def __init__(self) -> None:
        super().__init__(SingleWorld())
        self._socket_bytes = self._shared_bytes = 0

    @property
    def shared_bytes(self) -> int:
        """Of what was received, that read in shared memory."""
        return self._shared_bytes

    @property
    def socket_sent_bytes(self) -> int:
        """What the kernel counted on the connections of all seats: of weights, and of the meetings."""
        return self._socket_bytes

    def add(self, *, sent: int, received: int, shared: int, socket: int) -> None:
        """Count what a seat has carried since it was last asked."""
        self.sent_bytes += sent
        self.received_bytes += received
        self._shared_bytes += shared
        self._socket_bytes += socket


class SeatMeter:
    """Tells what a seat has carried, as often as it is asked.

    Args:
        world: of the seat.
        carrier: of the seat.
        total: is told.
    """

    def __init__(self, world: ElasticWorld, carrier: Carrier, total: SentToGroups) -> None:
        self._sockets, self._carrier, self._total = SocketMeter(world, None), carrier, total
        self._told = (0, 0, 0, 0)

    def look(self) -> None:
        """Ask the kernel and the carrier."""
        carrier = self._carrier
        socket = carrier.socket_sent_bytes + self._sockets.look().total
        now = (carrier.sent_bytes, carrier.received_bytes, carrier.shared_bytes, socket)
        sent, received, shared, more = (a - b for a, b in zip(now, self._told, strict=True))
        self._told = now
        self._total.add(sent=sent, received=received, shared=shared, socket=more)
