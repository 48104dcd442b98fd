"""All-gather small rows of one size over a TCP connection between every two members.

A small Gloo reduction passes through two threads and several round trips. Here the training thread
writes its row to each peer and reads theirs, which takes one trip. A worker that does not need a
round's rows does not wait for them, and discards them when it next reads.

The mesh belongs to one process group and does not detect failures itself. A forked child can keep a
dead peer's connection open, so every wait also watches the group.
"""

from __future__ import annotations

import secrets
import socket
import struct
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from time import monotonic

import torch
from torch import Tensor

from shoal.distributed.control.http import listen

_POLL_SECONDS = 0.02
# Every member's poll examines all its connections, so the interval grows with the square of a larger size.
_UNSCALED_MEMBERS = 16
# Unread rows must fit into a socket's buffer, or a send would wait for the peer.
_MAX_UNREAD_ROUNDS = 16
_HELLO = struct.Struct("<3q")  # the listener's key in two words, and the caller's rank


class SocketMesh:
    """One member's connections. All methods raise ``OSError`` if a peer is lost or time runs out.

    Args:
        is_broken: Returns whether the process group has lost a connection.
    """

    def __init__(self, rank: int, is_broken: Callable[[], bool]) -> None:
        self._rank = rank
        self._is_broken = is_broken
        self._sockets: dict[int, socket.socket] = {}
        self._unread_rounds = 0
        self._deadline = 0.0
        self._poll_seconds = _POLL_SECONDS

    def connect(
        self, hosts: Sequence[str], all_reduce: Callable[[Tensor], None], limit_seconds: float
    ) -> None:
        """Connect all members, given their hosts in rank order and a blocking sum over them.

        The sum distributes the ports and a key for each, which keeps other programs out.
        """
        self._deadline = monotonic() + limit_seconds
        self._poll_seconds *= max(1, len(hosts) / _UNSCALED_MEMBERS) ** 2
        with listen(hosts[self._rank]) as server:
            server.settimeout(self._poll_seconds)
            key = [secrets.randbits(63), secrets.randbits(63)]
            table = torch.zeros(len(hosts), 3, dtype=torch.int64, device="cpu")
            table[self._rank] = table.new_tensor([server.getsockname()[1], *key])
            all_reduce(table)
            for rank, (port, *their_key) in enumerate(table[: self._rank].tolist()):
                connection = socket.create_connection((hosts[rank], port), limit_seconds)
                self._sockets[rank] = self._configure(connection)
                connection.sendall(_HELLO.pack(*their_key, self._rank))
            while len(self._sockets) < len(hosts) - 1:
                # A caller that hangs up may be a port scan. A lost member fails the next accept.
                with self._poll(server.accept)[0] as connection, suppress(ConnectionError):
                    *given, rank = _HELLO.unpack(
                        self._read(self._configure(connection), _HELLO.size)
                    )
                    if given == key:
                        self._sockets[rank] = self._configure(connection.dup())
        self._sockets = dict(sorted(self._sockets.items()))

    def all_gather(self, row: bytes, limit_seconds: float) -> list[bytes]:
        """Return every member's row of this round, in rank order."""
        self.send(row, limit_seconds)
        rows = self._receive(len(row), self._unread_rounds)
        rows.insert(self._rank, row)
        return rows

    def send(self, row: bytes, limit_seconds: float) -> None:
        """Take part in a round without waiting for the other rows."""
        self._deadline = monotonic() + limit_seconds
        if self._unread_rounds >= _MAX_UNREAD_ROUNDS:
            self._receive(len(row), _MAX_UNREAD_ROUNDS // 2)
        for connection in self._sockets.values():
            # A lost peer fails the next read, and the group's next reduction.
            with suppress(ConnectionError):
                connection.sendall(row)
        self._unread_rounds += 1

    def close(self) -> None:
        """Disconnect. Idempotent."""
        self._is_broken = lambda: True  # The group's method would keep both in a reference cycle.
        for connection in self._sockets.values():
            connection.close()

    def _receive(self, row_bytes: int, rounds: int) -> list[bytes]:
        """Read the oldest ``rounds``, and return the peers' rows of the last of them."""
        self._unread_rounds -= rounds
        return [self._read(c, rounds * row_bytes)[-row_bytes:] for c in self._sockets.values()]

    def _read(self, connection: socket.socket, length_bytes: int) -> bytes:
        data = b""
        while len(data) < length_bytes:
            if not (part := self._poll(partial(connection.recv, length_bytes - len(data)))):
                raise ConnectionError("a peer closed its connection")
            data += part
        return data

    def _poll[T](self, attempt: Callable[[], T]) -> T:
        while True:
            try:
                return attempt()
            except TimeoutError:
                if self._is_broken():
                    raise ConnectionError("the process group lost a connection") from None
                if monotonic() >= self._deadline:
                    raise

    def _configure(self, connection: socket.socket) -> socket.socket:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.settimeout(self._poll_seconds)
        return connection
