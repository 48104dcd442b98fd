"""The :class:`~shoal.distributed.rank_store.RankStore` of an elastic world.

Each worker streams its records to its *keeper*: a member on another machine if there is one. The stream has
no replies. What a killed worker has sent still arrives, and what a lost machine had in flight does not.
The keeper then has an older record, whose stamp shows that.

The state server has these routes::

    POST /ranks/stream   the rest of the connection carries records
    POST /ranks/keep     the body has the records of a worker that leaves
    GET /ranks/at/STAMP  the records that this worker holds, or 202 if it has not reached STAMP yet
"""

from __future__ import annotations

import contextlib
import logging
import select
import socket
import ssl
from collections.abc import Sequence
from functools import partial
from http import HTTPStatus
from time import monotonic, sleep

from shoal.distributed.control.connection import Connection
from shoal.distributed.control.http import HttpError, HttpRequest, Route, split_address
from shoal.distributed.elastic.peers import PeerInfo, ask_all
from shoal.distributed.rank_store import RankRecord, RankStore, Stamp, take_records

_log = logging.getLogger(__name__)

_IDLE_SECONDS = 10.0
# A member that has gone may be on a lost machine, which does not refuse a connection.
_FORMER_IDLE_SECONDS = 2.0
_LONG_POLL_SECONDS = 1.0
_POLL_SECONDS = 0.001
_RECONNECT_SECONDS = 5.0
# Small records wait in the kernel's buffer for this long, so that they rarely interrupt training.
_DRAIN_SECONDS = 0.1
_SMALL_BYTES = 2**16
_READ_BYTES = 2**20
_MAX_REPLY_BYTES = 2**40


def choose_keeper(host: str, rank: int, peers: Sequence[PeerInfo]) -> PeerInfo | None:
    """Return the peer that keeps a rank's copy. ``peers`` start at the next rank."""
    remote = [peer for peer in peers if split_address(peer.state)[0] != host]
    if remote:
        return remote[rank % len(remote)]
    return peers[0] if peers else None


class PeerRankStore(RankStore):
    """Call :meth:`follow` with each membership, and serve :attr:`routes`."""

    def __init__(self, host: str, token: str) -> None:
        super().__init__()
        self._host = host
        self._token = token
        self._rank = 0
        self._peers: Sequence[PeerInfo] = ()
        self._former_peers: list[PeerInfo] = []
        self._keeper: PeerInfo | None = None
        self._stream: Connection | None = None
        self._connect_at = 0.0
        # The incoming streams, with the start of each one's next record.
        self._incoming: dict[socket.socket, bytearray] = {}
        self._is_closed = False
        self.routes: dict[str, Route] = {
            "POST /ranks/stream": self._receive_stream,
            "POST /ranks/keep": self._keep,
            "GET /ranks/at/": self._get_records,
        }

    def follow(self, rank: int, peers: Sequence[PeerInfo]) -> None:
        """Take a membership's other members, which start at the next rank."""
        addresses = {peer.state for peer in peers}
        if (rank, addresses) != (self._rank, {peer.state for peer in self._peers}):
            self._former_peers = [peer for peer in self._peers if peer.state not in addresses]
        self._rank = rank
        self._peers = peers
        keeper = choose_keeper(self._host, rank, peers)
        if (keeper and keeper.state) != (self._keeper and self._keeper.state):
            self._close_stream()
            self._connect_at = 0.0
        self._keeper = keeper

    def close(self) -> None:
        self._is_closed = True
        self._close_stream()

    # Sending

    def publish(self, record: RankRecord) -> None:
        super().publish(record)
        if self._keeper is None or monotonic() < self._connect_at:
            return
        try:
            if self._stream is None:
                self._stream = Connection(self._keeper.state, self._token, _IDLE_SECONDS)
                self._stream.request("POST", "/ranks/stream")
            self._stream.send(record.encode())
        except OSError as error:
            # A keeper that is gone also fails the next exchange, and the next membership has another.
            _log.info("Cannot send this rank's state to %s: %s", self._keeper.name, error)
            self._close_stream()
            self._connect_at = monotonic() + _RECONNECT_SECONDS

    def _close_stream(self) -> None:
        if self._stream is not None:
            self._stream.close()
        self._stream = None

    def hand_over(self, *, to_all: bool) -> None:
        own = [record for record in self.list_records() if record.rank == self._rank]
        body = [b"".join(record.encode() for record in own)] if own else []
        # The peers start at the next rank, so rank 0 follows the last one.
        rank_zero = [self._peers[-self._rank]] if self._rank else []
        if body:
            ask_all(partial(self._give, body), self._peers if to_all else rank_zero)

    def _give(self, body: list[bytes], peer: PeerInfo) -> None:
        with (
            contextlib.suppress(OSError),  # A peer that is gone needs nothing.
            Connection(peer.state, self._token, _IDLE_SECONDS) as connection,
        ):
            connection.request("POST", "/ranks/keep", {"Connection": "close"}, body)

    def collect(self, stamp: Stamp | None, patience_seconds: float) -> list[RankRecord]:
        deadline = monotonic() + patience_seconds
        former, self._former_peers = self._former_peers, []
        # A worker that leaves hands over its last record before it stops answering.
        answers = ask_all(partial(self._fetch, stamp, deadline, _FORMER_IDLE_SECONDS), former)
        answers += ask_all(partial(self._fetch, stamp, deadline, _IDLE_SECONDS), self._peers)
        self._drain_all()
        return [record for answer in answers for record in answer] + self.list_records()

    def _fetch(
        self, stamp: Stamp | None, deadline: float, idle_seconds: float, peer: PeerInfo
    ) -> list[RankRecord]:
        try:
            with Connection(peer.state, self._token, idle_seconds) as connection:
                while True:
                    wanted = (
                        ",".join(f"{n:d}" for n in stamp)
                        if stamp and monotonic() < deadline
                        else "now"
                    )
                    head = connection.request("GET", f"/ranks/at/{wanted}")
                    body = connection.body(head, _MAX_REPLY_BYTES)
                    if head.status != HTTPStatus.ACCEPTED:
                        return take_records(bytearray(body)) if head.status == HTTPStatus.OK else []
        except OSError as error:
            _log.info("Cannot fetch the ranks' states from %s: %s", peer.name, error)
            return []

    # Serving

    def _receive_stream(self, request: HttpRequest) -> None:
        request.reply(b"")
        request.close_connection = True
        connection: socket.socket = request.connection
        connection.setblocking(False)
        poll = select.poll()
        poll.register(connection, select.POLLIN)
        with self._lock:
            self.is_in_use = True
            pending = self._incoming[connection] = bytearray()
        while connection in self._incoming and not self._is_closed:
            poll.poll(1000 * _LONG_POLL_SECONDS)
            if self._drain(connection) < _SMALL_BYTES and not pending:
                sleep(_DRAIN_SECONDS)
        with self._lock:
            self._incoming.pop(connection, None)

    def _drain(self, connection: socket.socket) -> int:
        """Take in all that has arrived on a stream, and return its size."""
        received_bytes = 0
        with self._lock:
            while (pending := self._incoming.get(connection)) is not None:
                try:
                    data = connection.recv(_READ_BYTES)
                except (BlockingIOError, ssl.SSLWantReadError):
                    break
                except OSError:
                    data = b""
                if not data:
                    del self._incoming[connection]
                received_bytes += len(data)
                pending += data
                self.add(take_records(pending))
        return received_bytes

    def _drain_all(self) -> None:
        with self._lock:
            for connection in list(self._incoming):
                self._drain(connection)

    def _keep(self, request: HttpRequest) -> bytes:
        body = bytearray(int(request.headers.get("Content-Length", "0")))
        request.read_into(memoryview(body))
        self._drain_all()  # The stream's records are older.
        self.add(take_records(body))
        return b""

    def _get_records(self, request: HttpRequest) -> bytes:
        try:
            fields = request.argument.split(",")
            stamp = None if fields == ["now"] else Stamp(*map(int, fields))
        except (ValueError, TypeError):
            raise HttpError(400, f"Expected a stamp, got {request.argument!r}.") from None
        self.is_in_use = True
        end = monotonic() + _LONG_POLL_SECONDS
        while not (self.has_reached(stamp) or self._is_closed):
            if monotonic() > end:
                raise HttpError(HTTPStatus.ACCEPTED, "This worker has not come that far yet.")
            sleep(_POLL_SECONDS)
        self._drain_all()
        return b"".join(record.encode() for record in self.list_records())
