"""Leaders' weights over the workers' own HTTP, in a chain that outlives the death of its members."""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor

from shoal.control.http import split_address
from shoal.distributed.base import Meeting
from shoal.fleet.rounds.transport import LeaderLost
from shoal.transfer.chain import map_from_publisher, relay, upstream
from shoal.transfer.client import ConnectionStalled, FetchedSnapshot
from shoal.transfer.serialization import TransferError
from shoal.transfer.server import WeightServer
from shoal.transfer.shm import MIN_SHARED_BYTES
from shoal.transfer.snapshot_store import MissingSnapshot
from shoal.transfer.sockets import SocketBytes
from shoal.transfer.variable import VariableClient

# A meeting has up to two pulls, and statistics and momentum follow, each for every type of number.
_KEPT = 16


class HttpCarrier:
    """A pipelined chain of fetches: exactly (p - 1) N bytes of payload while nobody dies.

    Followers on the leader's host read its weights where they lie, and receive nothing. A follower that dies
    costs the one behind it a switch to another source. When the leader dies in the transfer, whoever has all
    of it hands it on.

    Args:
        host: the address that other workers reach this one under.
        token: the run's secret.
        idle_seconds: a source that is silent for so long is left.
    """

    def __init__(self, host: str, token: str, *, idle_seconds: float) -> None:
        self.server = WeightServer(host, token, idle_seconds)
        """All weights that this worker sends come from here, those of background rounds too."""
        self._token, self._idle = token, idle_seconds
        self.received_bytes = self._pushed_bytes = 0
        self.shared_bytes = 0
        """See :class:`~shoal.fleet.rounds.transport.Carrier`."""
        self._received = SocketBytes()
        self._passed: Tensor | None = None
        self._keys: list[str] = []

    @property
    def address(self) -> str:
        """``HOST:PORT`` of the server."""
        return self.server.address

    @property
    def sent_bytes(self) -> int:
        """Payload sent so far."""
        return self.server.served().payload_bytes + self._pushed_bytes

    @property
    def socket_sent_bytes(self) -> int:
        """What the kernel counted on all connections of this worker, heads and descriptions included."""
        return (self.server.served().socket + self._received).sent_bytes

    @property
    def passed(self) -> Tensor | None:
        """The copy that is served."""
        return self._passed

    def begin_meeting(self) -> None:
        """Let go of the weights of the meeting before: whoever is in this one has them."""
        for key in self._keys:
            self.server.withdraw(key)
        self._keys, self._passed = [], None
        if self.server.lender is not None:
            self.server.lender.turn()

    def broadcast(self, row: Tensor, line: Sequence[int], meeting: Meeting, key: str) -> Tensor:
        """See :class:`~shoal.fleet.rounds.transport.Carrier`."""
        if line[0] == meeting.membership.ranks[0]:
            # Training goes on in the weights themselves while followers still read.
            held = self.server.publish_copy(key, "x", row, keep=_KEPT)
            self._passed = held if self._passed is None else self._passed
            self._keys.append(key)
            return row
        names = meeting.membership.names
        before = upstream(line, meeting.membership.ranks[0])
        sources = [str(meeting.notes[names[rank]]["weights"]) for rank in before]
        first = str(meeting.notes[names[line[0]]]["weights"])
        held = None
        try:
            try:
                held = self._beside(key, first, row)
            except ConnectionStalled:
                sources.remove(first)
            if not sources:
                self.server.shelf.take_down(key, MissingSnapshot.FAILED)
                raise TransferError(f"{first} is silent")
            if held is None:
                fetched = relay(
                    self.server, key, sources, self._token, idle_seconds=self._idle, keep=_KEPT
                )
                self.count(fetched)
                held = fetched.tensors["x"]
        except TransferError as error:
            raise LeaderLost(line[0], str(error)) from error
        self._keys.append(key)
        return held.to(row.device)

    def _beside(self, key: str, source: str, row: Tensor) -> Tensor | None:
        """The row as it lies, if its source is on this host and lends it."""
        is_beside = split_address(source)[0] == split_address(self.address)[0]
        if not is_beside or row.nbytes < MIN_SHARED_BYTES:
            return None
        found, socket = map_from_publisher(
            self.server, key, "x", source, self._token, idle_seconds=self._idle, keep=_KEPT
        )
        self._received = self._received + socket
        if found is not None:
            self.received_bytes += found.nbytes
            self.shared_bytes += found.nbytes
        return found

    def count(self, fetched: FetchedSnapshot) -> None:
        """Weights have come."""
        self.received_bytes += fetched.payload_bytes
        self.shared_bytes += fetched.payload_bytes if fetched.shared else 0
        self._received = self._received + fetched.socket

    def visited(self, visit: VariableClient) -> None:
        """This worker was at another one's variable."""
        self.received_bytes += visit.fetched_bytes
        self._pushed_bytes += visit.pushed_bytes
        self._received = self._received + visit.socket

    def close(self) -> None:
        """Wait, for a limited time, until others have what they are reading, and stop serving."""
        self.server.drain(self._idle)
        self.server.close()
