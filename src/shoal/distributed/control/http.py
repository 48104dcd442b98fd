"""The HTTP server behind every shoal endpoint. Imports no torch.

Each endpoint has its own listener, so large downloads cannot starve liveness checks.
"""

from __future__ import annotations

import _thread
import contextlib
import inspect
import io
import json
import logging
import os
import secrets
import socket
import ssl
import sys
import threading
from collections.abc import Callable, Mapping
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Annotated, Any, get_args, get_origin, get_type_hints

from shoal._support.config import ConfigTable
from shoal.distributed.control import compression, security
from shoal.errors import UsageError

_log = logging.getLogger(__name__)
TOKEN_HEADER = "X-Shoal-Token"
REQUEST_SECONDS = 10.0
CLOSE_POLL_SECONDS = 0.1
MAX_CONNECTIONS = 4096
MAX_UNAUTHENTICATED = 1024
MAX_BODY_BYTES = 1 << 20
MAX_STRING_LENGTH = 256
_USE_TLS = b"HTTP/1.1 426 Upgrade Required\r\nContent-Length: 0\r\n\r\n"

Text = Annotated[str, "any length"]


class HttpError(Exception):
    """Raised by a route to reply with ``status`` and ``{"error": message}``."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


def listen(host: str) -> socket.socket:
    """Listen on a free port of ``host``.

    Raises:
        UsageError: ``host`` is not an address of this machine.
    """
    server = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    try:
        server.bind((host, 0))
    except OSError as error:
        server.close()
        raise UsageError(
            f"{host!r} is not an address of this machine ({error}). Set --advertise to the "
            "address at which the other workers reach it."
        ) from error
    server.listen(socket.SOMAXCONN)
    return server


def split_address(address: str) -> tuple[str, int]:
    """Split ``HOST:PORT``. The host may be a bracketed IPv6 address."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)


def join_address(host: str, port: int) -> str:
    """Format ``HOST:PORT``, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


class HttpRequest(BaseHTTPRequestHandler):
    """An authenticated request, as passed to a route.

    Attributes:
        argument: The part of the path that follows a prefix route.
        on_close: Holds callbacks for the end of the connection, which has one such object.
    """

    protocol_version = "HTTP/1.1"
    # Headers and body are separate writes, and Nagle's algorithm would delay the second.
    disable_nagle_algorithm = True
    server: HttpServer  # pyright: ignore[reportIncompatibleVariableOverride]
    argument = ""
    on_close: contextlib.ExitStack
    _unread_bytes = 0
    _expected_proof = ""

    def read_into(self, buffer: memoryview) -> None:
        """Fill ``buffer`` with the next bytes of the body."""
        if self.rfile.readinto(buffer) != len(buffer):
            raise ConnectionError("The request body is truncated.")
        self._unread_bytes -= len(buffer)

    def json(self) -> dict[str, Any]:
        """Read the body as a JSON object, or raise :class:`HttpError` with 400 or 413."""
        if "Content-Length" not in self.headers or self._unread_bytes > MAX_BODY_BYTES:
            self.close_connection = True
            raise HttpError(413, f"Expected a Content-Length of at most {MAX_BODY_BYTES} bytes.")
        raw = bytearray(self._unread_bytes)
        self.read_into(memoryview(raw))
        try:
            body = json.loads(raw)
        except (ValueError, RecursionError):
            raise HttpError(400, "The request body is not JSON.") from None
        if not isinstance(body, dict):
            raise HttpError(400, "The request body is not a JSON object.")
        return body

    def start_reply(self, status: int, length: int, headers: Mapping[str, str]) -> None:
        """Send the status and headers. The caller then writes ``length`` bytes."""
        if self._unread_bytes > MAX_BODY_BYTES:
            self.close_connection = True
        else:
            # Closing with unread bytes would reset the connection and discard the reply.
            self.rfile.read(self._unread_bytes)
        self.send_response_only(status)
        self.send_header("Content-Length", str(length))
        for name, value in headers.items():
            self.send_header(name, value)
        if self.close_connection:
            self.send_header("Connection", "close")
        self.end_headers()

    def reply(self, body: object, status: int = 200) -> None:
        """Send a complete reply: bytes as they are, anything else as JSON."""
        headers = {}
        if not isinstance(body, bytes):
            body, headers = json.dumps(body).encode(), {"Content-Type": "application/json"}
        self.start_reply(status, len(body), headers)
        self.wfile.write(body)

    def handle(self) -> None:
        self.idle_seconds: float | None = self.server.idle_seconds
        with contextlib.ExitStack() as self.on_close:
            try:
                super().handle()
            except ssl.SSLError as error:
                if error.reason != "HTTP_REQUEST":
                    raise
                # Tell a client without TLS what is wrong. Unread bytes would reset the connection.
                os.read(self.connection.fileno(), MAX_BODY_BYTES)
                os.write(self.connection.fileno(), _USE_TLS)

    def handle_one_request(self) -> None:
        self.connection.settimeout(self.idle_seconds)
        super().handle_one_request()

    def do_GET(self) -> None:
        length = self.headers.get("Content-Length", "0")
        self._unread_bytes = int(length) if length.isdecimal() and len(length) < 19 else sys.maxsize
        if challenge := self.headers.get(security.CHALLENGE_HEADER):
            self._answer_challenge(challenge)
            return
        try:
            self._authenticate()
            body = self._find_route()(self)
        except HttpError as error:
            self.reply({"error": str(error)}, error.status)
        else:
            if body is not None:
                self.reply(body)

    do_POST = do_PUT = do_GET

    def log_message(self, format: str, *args: object) -> None:
        _log.debug(format, *args)

    def _answer_challenge(self, theirs: str) -> None:
        ours = secrets.token_hex(16)
        listener = self.server.identity or join_address(*self.connection.getsockname()[:2])
        self._expected_proof, proof = security.compute_proofs(
            self.server.token, listener, theirs, ours
        )
        headers = {security.CHALLENGE_HEADER: ours, security.PROOF_HEADER: proof}
        if is_compressed := compression.HEADER in self.headers:
            headers[compression.HEADER] = "deflate"
        self.start_reply(self.server.denied_status, 0, headers)
        if is_compressed and not isinstance(self.wfile, compression.CompressedStream):
            self.on_close.callback(self.rfile.close)
            stream: Any = compression.CompressedStream(self.rfile.read1, self.wfile.write)
            self.rfile = io.BufferedReader(stream)
            self.wfile = stream

    def _authenticate(self) -> None:
        # shoal's own clients send a proof. A user's client may send the token itself.
        scheme, _, bearer = self.headers.get("Authorization", "").partition(" ")
        token = self.headers.get(TOKEN_HEADER, bearer if scheme == "Bearer" else "")
        given = self.headers.get(security.PROOF_HEADER, token)
        if not security.is_equal(given, self._expected_proof or self.server.token):
            self.close_connection = True
            raise HttpError(self.server.denied_status, security.WRONG_TOKEN)
        self.server.admit(self.connection)

    def _find_route(self) -> Route:
        target = f"{self.command} {self.path}"
        for pattern, route in self.server.routes.items():
            if target == pattern or (pattern.endswith("/") and target.startswith(pattern)):
                self.argument = target.removeprefix(pattern)
                return route
        raise HttpError(
            404, f"Unknown route {target[:60]!r}. Routes: {', '.join(self.server.routes)}."
        )


Route = Callable[[HttpRequest], object]
"""Returns the body of a 200 reply (bytes or a JSON value), or None after replying itself."""


def json_routes(handlers: object) -> dict[str, Route]:
    """Serve each method ``on_NAME`` at ``POST /NAME``.

    Its parameters are the fields of the JSON body, checked against their annotations. A ``str`` is
    short, unlike a ``Text``. An ``HttpRequest`` is the request itself. A ``UsageError`` gives 400.
    """
    names = (name for name in dir(handlers) if name.startswith("on_"))
    return {f"POST /{name[3:]}": _make_json_route(getattr(handlers, name)) for name in names}


def _make_json_route(handler: Callable[..., object]) -> Route:
    hints = get_type_hints(handler, include_extras=True)
    parameters = inspect.signature(handler).parameters

    def route(request: HttpRequest) -> object:
        body = ConfigTable(request.json())
        try:
            arguments = {
                key: request if hints[key] is HttpRequest else _read_field(body, key, hints[key])
                for key, parameter in parameters.items()
                if key in body or parameter.default is parameter.empty
            }
            return handler(**arguments) or {}
        except UsageError as error:
            raise HttpError(400, str(error)) from None

    return route


def _read_field(body: ConfigTable, key: str, hint: Any) -> object:
    if get_origin(hint) is list:
        (item,) = get_args(hint)
        return body.list_of(key, get_origin(item) or item)
    value = body.require(key, str if hint is Text else get_origin(hint) or hint)
    if hint is str and len(value) > MAX_STRING_LENGTH:
        raise UsageError(f"{key} is longer than {MAX_STRING_LENGTH} characters.")
    return value


class HttpServer(ThreadingHTTPServer):
    """A threaded server that requires the run's token. Clients queue until :meth:`start`.

    Connections that have yet to show the token have their own limit, at which a new one closes the oldest.
    So they cannot keep out a client with the token, which needs that place for one round trip.

    Args:
        listening: A listening socket, which the server takes over.
        token: Clients prove that they have it, or send it in ``X-Shoal-Token`` or as a bearer token.
        routes: Handlers by ``"METHOD /path"``. A pattern that ends in ``/`` matches a prefix.
            The first match wins.
        name: Name of the accepting thread.
        idle_seconds: A connection is closed after this much silence.
        denied_status: Status of the reply to a wrong token.
    """

    identity = ""  # in its proofs, if that is not its address

    def __init__(
        self,
        listening: socket.socket,
        token: str,
        routes: Mapping[str, Route],
        *,
        name: str = "shoal-http",
        idle_seconds: float = REQUEST_SECONDS,
        denied_status: int = 403,
    ) -> None:
        host, port = listening.getsockname()[:2]
        self.address_family = listening.family
        super().__init__((host, port), HttpRequest, bind_and_activate=False)
        self.socket.close()
        self.socket = listening
        self.port: int = port
        self.token, self.routes = token, routes
        self.idle_seconds, self.denied_status = idle_seconds, denied_status
        self.connections: set[socket.socket] = set()
        self._unauthenticated: dict[socket.socket, None] = {}  # oldest first
        self._connections_lock = threading.Lock()
        self._tls = security.find_tls_context(is_server=True)
        self._thread = threading.Thread(
            target=self.serve_forever, args=(CLOSE_POLL_SECONDS,), name=name, daemon=True
        )

    def start(self) -> None:
        """Serve requests in background threads."""
        self._thread.start()

    def close(self, *, disconnect: bool = False) -> None:
        """Stop listening and, with ``disconnect``, break open connections too. Idempotent."""
        if self._thread.is_alive():
            self.shutdown()
            self._thread.join()
        self.server_close()
        if disconnect:
            for connection in self.connections.copy():
                with contextlib.suppress(OSError):
                    socket.socket.shutdown(connection, socket.SHUT_RDWR)

    def get_request(self) -> tuple[socket.socket, Any]:
        connection, address = super().get_request()
        if self._tls is not None:  # the handshake takes place in the connection's own thread
            connection = self._tls.wrap_socket(
                connection, server_side=True, do_handshake_on_connect=False
            )
        return connection, address

    def process_request(self, request: Any, client_address: Any) -> None:
        # ``Thread.start`` waits until the thread runs. On a busy machine, that lets connections time out.
        _thread.start_new_thread(self.process_request_thread, (request, client_address))

    def verify_request(self, request: Any, client_address: object) -> bool:
        # Most descriptors must remain for the run's own connections and files.
        open_files = os.sysconf("SC_OPEN_MAX")
        limit = min(MAX_UNAUTHENTICATED, open_files // 4) if open_files > 0 else MAX_UNAUTHENTICATED
        with self._connections_lock:
            if len(self._unauthenticated) >= limit:
                oldest = next(iter(self._unauthenticated))
                del self._unauthenticated[oldest]
                self.connections.discard(oldest)
                with contextlib.suppress(OSError):
                    socket.socket.shutdown(oldest, socket.SHUT_RDWR)
            self.connections.add(request)
            self._unauthenticated[request] = None
            return len(self.connections) - len(self._unauthenticated) < MAX_CONNECTIONS

    def admit(self, connection: socket.socket) -> None:
        """Record that a connection has shown the token."""
        if connection in self._unauthenticated:
            with self._connections_lock:
                self._unauthenticated.pop(connection, None)

    def shutdown_request(self, request: Any) -> None:
        with self._connections_lock:
            self.connections.discard(request)
            self._unauthenticated.pop(request, None)
        super().shutdown_request(request)

    def handle_error(self, request: object, client_address: object) -> None:
        # Peers routinely die or time out in the middle of a request.
        routine = isinstance(sys.exception(), OSError)
        level = logging.DEBUG if routine else logging.ERROR
        _log.log(level, "Request from %s failed.", client_address, exc_info=not routine)
