"""Inspect, meter and shut down this process's sockets, including those of native libraries.

Another thread can close and reuse a descriptor at any time. Sockets are therefore accessed through
duplicates and recognized by their identity: ``socket:[INODE]``, or the local port on a system
that gives sockets no inode.
"""

from __future__ import annotations

import contextlib
import os
import select
import socket
import stat
import struct
import threading
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

from shoal._support.processes import INTERNET, release_descriptors

_RECEIVED_AT, _SENT_AT = 128, 200
_LENGTH = 216
_SIOCGIFADDR = 0x8915
# A thread that lists connections must not see another's duplicate, which would soon look like a lost peer.
_duplicates_lock = threading.RLock()


def _renew_lock() -> None:
    global _duplicates_lock
    _duplicates_lock = threading.RLock()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_renew_lock)


def own_sockets() -> dict[int, str]:
    """Map each socket descriptor of this process to its identity."""
    folder = next(filter(os.path.isdir, ("/proc/self/fd", "/dev/fd")), None)
    descriptors = map(int, os.listdir(folder) if folder else ())
    return {at: identity for at in descriptors if (identity := _identify(at))}


def _identify(descriptor: int) -> str:
    """Return a socket's identity, or an empty string for anything else."""
    with contextlib.suppress(OSError):
        status = os.fstat(descriptor)
        if stat.S_ISSOCK(status.st_mode):
            return f"socket:[{status.st_ino or _read_ports([descriptor])[descriptor][0]}]"
    return ""


def _read_ports(descriptors: Iterable[int]) -> defaultdict[int, tuple[int, int]]:
    """Map each Internet socket to its local port and its remote port, which is 0 without a peer."""
    found: defaultdict[int, tuple[int, int]] = defaultdict(lambda: (0, 0))
    for descriptor in descriptors:
        with contextlib.suppress(OSError), _duplicate(descriptor) as handle:
            if handle.family in INTERNET:
                found[descriptor] = handle.getsockname()[1], 0
                found[descriptor] = handle.getsockname()[1], handle.getpeername()[1]
    return found


@contextlib.contextmanager
def _duplicate(descriptor: int) -> Iterator[socket.socket]:
    """Raises OSError if the descriptor is no open socket."""
    with _duplicates_lock:
        copy = os.dup(descriptor)
        try:
            handle = socket.socket(fileno=copy)
        except OSError:
            os.close(copy)
            raise
        with handle:
            yield handle


def interface_of(host: str) -> str | None:
    """Return the network interface whose primary IPv4 address is ``host``, if there is one."""
    import fcntl

    with contextlib.suppress(OSError), socket.socket() as probe:
        address = socket.inet_aton(socket.gethostbyname(host))
        for _, name in socket.if_nameindex():
            with contextlib.suppress(OSError):  # it has no IPv4 address
                reply = fcntl.ioctl(probe, _SIOCGIFADDR, struct.pack("40s", name.encode()))
                if reply[20:24] == address:
                    return name
    return None


def listening_ports(descriptors: set[int]) -> set[int]:
    """Return the ports of those ``descriptors`` that have no peer. Some may still be connecting."""
    return {local for local, remote in _read_ports(descriptors).values() if local and not remote}


def connections_of(listener: int, peers: set[int]) -> dict[int, str]:
    """Find the connections with local port ``listener`` or a remote port in ``peers``."""
    with _duplicates_lock:
        sockets = own_sockets()
        ports = _read_ports(sockets)
    return {
        at: sockets[at]
        for at, (local, remote) in ports.items()
        if remote and (local == listener or remote in peers) and _identify(at) == sockets[at]
    }


def any_closed(connections: Mapping[int, str]) -> bool:
    """Return whether either side has closed any of these connections."""
    poll = select.poll()
    for descriptor in connections:
        poll.register(descriptor, getattr(select, "POLLRDHUP", select.POLLHUP))
    # Polling a reused descriptor is harmless, so this needs no duplicates.
    return bool(poll.poll(0)) or any(_identify(at) != name for at, name in connections.items())


def shut_down(descriptor: int, identity: str) -> None:
    """Shut down a connection, unless its descriptor has been reused."""
    with contextlib.suppress(OSError), _duplicate(descriptor) as handle:
        if _identify(handle.fileno()) == identity:
            handle.shutdown(socket.SHUT_RDWR)


def close_sockets(ports: set[int], identities: set[str]) -> None:
    """Close the sockets that have one of the given local ports or identities."""
    sockets = own_sockets()
    local = _read_ports(sockets)
    release_descriptors(at for at in sockets if sockets[at] in identities or local[at][0] in ports)


@dataclass(frozen=True)
class SocketBytes:
    """Kernel byte counters of TCP connections.

    Attributes:
        sent_bytes: Includes retransmissions. Excludes TCP headers and the send buffer.
        received_bytes: Bytes received in order. The peer's FIN counts as one.
        resent_bytes: The retransmitted part of ``sent_bytes``.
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
    """Read a TCP socket's counters. Raise OSError if it is closed or they are unavailable.

    Source: ``struct tcp_info`` in ``linux/tcp.h``, whose offsets are stable since Linux 4.19.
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
    """Like :func:`socket_bytes`, but return zeros on failure."""
    with contextlib.suppress(OSError):
        return socket_bytes(connection)
    return SocketBytes()
