"""This process's own sockets, found in its table of descriptors (Linux).

Libraries keep theirs to themselves; these functions reach them from outside. A descriptor may be closed
and used again at any moment by another thread, so each look is taken through a duplicate, and a socket
is known by its identity (``socket:[INODE]``), which no other socket ever has.
"""

from __future__ import annotations

import contextlib
import os
import select
import socket
import struct
from dataclasses import dataclass

from shoal._support.processes import INTERNET, release_descriptors

_DESCRIPTORS = "/proc/self/fd"
_RECEIVED_AT, _SENT_AT = 128, 200
_LENGTH = 216


def own_sockets() -> dict[int, str]:
    """This process's sockets, as descriptor → ``socket:[INODE]``."""
    found: dict[int, str] = {}
    # The directory does not exist outside Linux: then connections end by their time limits.
    with contextlib.suppress(FileNotFoundError):
        for name in os.listdir(_DESCRIPTORS):
            with contextlib.suppress(OSError):
                target = os.readlink(f"{_DESCRIPTORS}/{name}")
                if target.startswith("socket:"):
                    found[int(name)] = target
    return found


def _duplicate(descriptor: int) -> socket.socket | None:
    """A second handle of a socket, which stays valid when its owner closes the first."""
    try:
        copy = os.dup(descriptor)
    except OSError:
        return None
    try:
        return socket.socket(fileno=copy)
    except OSError:
        os.close(copy)
        return None


def listening_ports(descriptors: set[int]) -> set[int]:
    """The ports of the listening TCP sockets among ``descriptors``."""
    ports: set[int] = set()
    for descriptor in descriptors:
        handle = _duplicate(descriptor)
        if handle is None:
            continue
        with handle, contextlib.suppress(OSError):
            if handle.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                ports.add(int(handle.getsockname()[1]))
    return ports


def connections_of(listener: int, peers: set[int]) -> dict[int, str]:
    """Connected TCP sockets from or to our device, as descriptor → identity."""
    found: dict[int, str] = {}
    for descriptor, identity in own_sockets().items():
        handle = _duplicate(descriptor)
        if handle is None:
            continue
        with handle, contextlib.suppress(OSError):
            if handle.family not in INTERNET:
                continue
            if handle.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                continue
            local, remote = int(handle.getsockname()[1]), int(handle.getpeername()[1])
            if (listener and local == listener) or (remote and remote in peers):
                found[descriptor] = identity
    return found


def is_closed(descriptor: int, identity: str) -> bool:
    """Whether a connection has ended: the descriptor is no longer it, or its peer has hung up."""
    handle = _duplicate(descriptor)
    if handle is None:
        return True
    with handle:
        try:
            if os.readlink(f"{_DESCRIPTORS}/{handle.fileno()}") != identity:
                return True
        except OSError:
            return True
        poll = select.poll()
        poll.register(handle, select.POLLRDHUP)
        return bool(poll.poll(0))


def shut_down(descriptor: int, identity: str) -> None:
    """Shut one connection down, if the descriptor is still that connection."""
    handle = _duplicate(descriptor)
    if handle is None:
        return
    with handle, contextlib.suppress(OSError):
        if os.readlink(f"{_DESCRIPTORS}/{handle.fileno()}") == identity:
            handle.shutdown(socket.SHUT_RDWR)


def close_sockets(ports: set[int], identities: set[str]) -> None:
    """Close the sockets of some local ports, and some connections besides.

    See :func:`shoal._support.processes.release_descriptors` for what becomes of the descriptors.
    """
    selected: list[int] = []
    for descriptor, identity in own_sockets().items():
        if identity in identities:
            selected.append(descriptor)
            continue
        handle = _duplicate(descriptor)
        if handle is None:
            continue
        with handle, contextlib.suppress(OSError):
            if handle.family in INTERNET and int(handle.getsockname()[1]) in ports:
                selected.append(descriptor)
    release_descriptors(selected)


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


def socket_bytes_or_zero(connection: socket.socket) -> SocketBytes:
    """The same; zeros where the kernel does not tell."""
    with contextlib.suppress(OSError):
        return socket_bytes(connection)
    return SocketBytes()
