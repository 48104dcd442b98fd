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

# A sync point has up to two pulls, each followed by statistics and momentum per dtype.
_KEPT = 16


class HttpCarrier:
    """A pipelined chain of HTTP downloads that survives failures, sending (p - 1) N bytes without any.

    Followers on the leader's host read shared memory instead. A follower switches to another source when
    its own fails or stalls for ``idle_seconds``. If the leader fails, any worker with a full copy can
    serve it.
    """

    def __init__(self, host: str, token: str, *, idle_seconds: float) -> None:
        self.server = WeightServer(host, token, idle_seconds)
        """Serves all of this worker's weights, for asynchronous rounds too."""
        self._token, self._idle = token, idle_seconds
        self.received_bytes = self._pushed_bytes = 0
        self.shared_bytes = 0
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
        """Bytes sent including headers, as counted by the kernel."""
        return (self.server.served().socket + self._received).sent_bytes

    @property
    def passed(self) -> Tensor | None:
        """The copy that is served."""
        return self._passed

    def begin_meeting(self) -> None:
        """Withdraw the previous sync point's rows, which all current members have received."""
        for key in self._keys:
            self.server.withdraw(key)
        self._keys, self._passed = [], None
        if self.server.lender is not None:
            self.server.lender.turn()

    def broadcast(self, row: Tensor, line: Sequence[int], meeting: Meeting, key: str) -> Tensor:
        """Publish the row on the source, and download and relay it on the others."""
        if line[0] == meeting.membership.ranks[0]:
            # Publish a copy, because training resumes while followers are still reading.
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
                raise TransferError(f"{first} is not responding")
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
        """Map the row from shared memory, if its source is on this host and offers it."""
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
        """Count the bytes of a download."""
        self.received_bytes += fetched.payload_bytes
        self.shared_bytes += fetched.payload_bytes if fetched.shared else 0
        self._received = self._received + fetched.socket

    def visited(self, visit: VariableClient) -> None:
        """Count the bytes of a parameter server connection."""
        self.received_bytes += visit.fetched_bytes
        self._pushed_bytes += visit.pushed_bytes
        self._received = self._received + visit.socket

    def close(self) -> None:
        """Give running downloads time to finish, then stop serving."""
        self.server.drain(self._idle)
        self.server.close()
