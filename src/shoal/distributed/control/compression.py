"""Compress a whole control connection as one zlib stream in each direction.

A poll or a quorum request is nearly the same as the one before it, headers included, so it shrinks to a few
bytes. The client offers this with its challenge, and it starts after the reply that accepts it.
"""

from __future__ import annotations

import io
import ipaddress
import socket
import zlib
from collections.abc import Callable
from typing import Any

HEADER = "X-Shoal-Compress"
# About 100 kB per connection, of which a supervisor has six per worker.
_WINDOW_BITS = 14
_MEMORY_LEVEL = 5


def is_remote(connection: socket.socket) -> bool:
    """Return whether a connection goes to another machine, where bytes cost more than their compression."""
    return not ipaddress.ip_address(connection.getpeername()[0]).is_loopback


class CompressedStream(io.RawIOBase):
    """One end of a compressed connection. What is written is sent by :meth:`flush`, in one piece.

    Args:
        receive: Returns the next bytes from the socket, or none at its end.
        send: Sends all of the given bytes.
    """

    def __init__(self, receive: Callable[[], bytes], send: Callable[[bytes], object]) -> None:
        self._receive = receive
        self._send = send
        self._inflater = zlib.decompressobj(-_WINDOW_BITS)
        self._deflater = zlib.compressobj(wbits=-_WINDOW_BITS, memLevel=_MEMORY_LEVEL)
        self._unsent: list[bytes] = []

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        """Expand no more than fits, so that the reader's limits on lengths also limit memory."""
        raw = self._inflater.unconsumed_tail
        try:
            while not (data := self._inflater.decompress(raw, len(buffer))):
                if self._inflater.eof or not (raw := self._receive()):
                    return 0
        except zlib.error as error:
            raise ConnectionError(f"the compressed stream is damaged: {error}") from None
        buffer[: len(data)] = data
        return len(data)

    def write(self, data: Any) -> int:
        self._unsent.append(self._deflater.compress(data))
        return len(data)

    def flush(self) -> None:
        unsent, self._unsent = self._unsent, []
        if unsent:
            self._send(b"".join(unsent) + self._deflater.flush(zlib.Z_SYNC_FLUSH))
