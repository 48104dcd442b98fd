"""How many bytes really went through a socket: the kernel's own counts.

Source: ``struct tcp_info`` of ``linux/tcp.h``; the fields used stand at fixed offsets since Linux 4.19.
"""

from __future__ import annotations

import contextlib
import socket
import struct
from dataclasses import dataclass

_RECEIVED_AT, _SENT_AT = 128, 200
_LENGTH = 216


@dataclass(frozen=True)
class SocketBytes:
    """What the kernel counted on one TCP connection, or on several.

    Args:
        sent_bytes: bytes handed to the network so far, those sent again included; TCP's own headers
            are not. Bytes that wait in the send buffer are not counted yet.
        received_bytes: bytes received in order; the peer's hanging up counts as one more.
        resent_bytes: those of ``sent_bytes`` that were sent again.
    """

    sent_bytes: int = 0
    received_bytes: int = 0
    resent_bytes: int = 0

    def __add__(self, other: SocketBytes) -> SocketBytes:
        return SocketBytes(
            self.sent_bytes + other.sent_bytes,
            self.received_bytes + other.received_bytes,
            self.resent_bytes + other.resent_bytes,
        )


def socket_bytes(connection: socket.socket) -> SocketBytes:
    """Ask the kernel for a connection's counts (``TCP_INFO``).

    Args:
        connection: a TCP socket, open, connected or once connected.

    Returns:
        Its counts, HTTP heads and all.

    Raises:
        OSError: the socket is closed, is no TCP socket, or this system does not keep these counts
            (they are Linux's, since 4.19).
    """
    option = getattr(socket, "TCP_INFO", None)
    if option is None:
        raise OSError("this system has no TCP_INFO")
    raw = connection.getsockopt(socket.IPPROTO_TCP, option, _LENGTH)
    if len(raw) < _LENGTH:
        raise OSError(f"this kernel's TCP_INFO has {len(raw)} bytes; {_LENGTH} are needed")
    (received,) = struct.unpack_from("=Q", raw, _RECEIVED_AT)
    sent, resent = struct.unpack_from("=QQ", raw, _SENT_AT)
    return SocketBytes(sent, received, resent)


def counted(connection: socket.socket) -> SocketBytes:
    """The same; zeros where the kernel does not tell."""
    with contextlib.suppress(OSError):
        return socket_bytes(connection)
    return SocketBytes()
