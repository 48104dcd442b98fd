"""What shoal's HTTP servers have in common: one address, and only so many connections at a time."""

from __future__ import annotations

import logging
import socket
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from shoal.errors import UsageError

_log = logging.getLogger(__name__)
REQUEST_SECONDS = 10.0
"""A request comes at once after its connection; a stranger's silence does not hold a thread for long."""
MAX_CONNECTIONS = 256


def listen(host: str) -> socket.socket:
    """A listening socket on a free port of ``host``.

    Returns:
        The socket, bound to that address alone.

    Raises:
        UsageError: this machine does not have that address.
    """
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    server = socket.socket(family, socket.SOCK_STREAM)
    try:
        server.bind((host, 0))
    except OSError as error:
        server.close()
        raise UsageError(
            f"advertise = {host!r} is not an address of this machine ({error}); give the address "
            "under which the other workers reach it"
        ) from error
    server.listen(128)
    return server


def split_address(address: str) -> tuple[str, int]:
    """Host and port of ``HOST:PORT``; the host may be a bracketed IPv6 address."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)


def join_address(host: str, port: int) -> str:
    """``HOST:PORT``, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


class BoundedServer(ThreadingHTTPServer):
    """Accepts a bounded number of connections at a time, each served in a thread.

    Args:
        listening: the socket; the server owns it.
        handler: of requests; :data:`REQUEST_SECONDS` is a good ``timeout`` for it.
        connections: the most at a time; whoever comes then is turned away.
    """

    daemon_threads = True
    block_on_close = False

    def __init__(
        self,
        listening: socket.socket,
        handler: type[BaseHTTPRequestHandler],
        connections: int = MAX_CONNECTIONS,
    ) -> None:
        self._slots = threading.BoundedSemaphore(connections)
        self.address_family = listening.family
        super().__init__(listening.getsockname()[:2], handler, bind_and_activate=False)
        self.socket.close()
        self.socket = listening
        self.server_address = listening.getsockname()[:2]

    def process_request(self, request: object, client_address: object) -> None:
        """Serve in a thread of its own, unless too many are open."""
        if not self._slots.acquire(blocking=False):
            self.shutdown_request(request)  # pyright: ignore[reportArgumentType] - a socket
            return
        super().process_request(request, client_address)  # pyright: ignore[reportArgumentType]

    def process_request_thread(self, request: object, client_address: object) -> None:
        """Serve one connection and free its slot."""
        try:
            super().process_request_thread(request, client_address)  # pyright: ignore
        finally:
            self._slots.release()

    def handle_error(self, request: object, client_address: object) -> None:
        # A peer that dies, or loses its patience, while it reads is an ordinary event here.
        ordinary = isinstance(sys.exception(), OSError)
        _log.log(
            logging.DEBUG if ordinary else logging.ERROR,
            "a reply to %s broke off",
            client_address,
            exc_info=not ordinary,
        )
