"""The HTTP client of every shoal endpoint. Imports no torch.

``http.client`` has only a timeout per read, so its waits cannot be cancelled, and a peer that sends
slowly can block it forever.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import secrets
import select
import socket
import ssl
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from http import HTTPStatus
from time import monotonic
from typing import Any, Self

from shoal._support.progress import note_progress
from shoal.distributed.control import compression, security
from shoal.distributed.control.http import join_address, split_address

_POLL_SECONDS = 0.1
_MAX_HEAD_BYTES = 64 * 1024
_SEND_BYTES = 256 * 1024
# A smaller body may be a poll, which is no progress.
_MIN_PROGRESS_BYTES = 1 << 14
_STATUS = re.compile(r"HTTP/1\.[01] (\d{3})(?: .*)?")


class ConnectTimeout(TimeoutError):
    """The host did not accept the connection in time."""


class AuthenticationFailed(ConnectionError):
    """The listener belongs to another run, or only pretends to belong to this one."""


@dataclass(frozen=True)
class ResponseHead:
    """An HTTP status, body length and headers with lowercase names."""

    status: int
    length: int
    headers: Mapping[str, str]


class Connection:
    """A connection to a listener that has proven to have the token. See :mod:`.security`.

    Every method raises ``TimeoutError`` after ``idle_seconds`` of silence, and another ``OSError`` if
    the connection fails. It is then unusable.

    Args:
        check: Called before each read and write, and ten times a second in a wait. May raise to cancel.
        listener: The listener's identity, if that is not its address.
        compresses: Whether to offer :mod:`.compression` to another machine.
        counts_progress: Whether moving a large body is progress of this process.
    """

    def __init__(
        self,
        address: str,
        token: str,
        idle_seconds: float,
        check: Callable[[], None] = lambda: None,
        listener: str = "",
        compresses: bool = False,
        counts_progress: bool = True,
    ) -> None:
        self.address = address
        self.token = token
        self.idle_seconds = idle_seconds
        self.check = check
        self.listener = listener
        self.compresses = compresses
        self.counts_progress = counts_progress

        self._unread = bytearray()
        self._headers = {"Host": address}
        self._stream: compression.CompressedStream | None = None
        self.socket = self._connect()
        try:
            self._authenticate()
        except BaseException:
            self.close()
            raise

    def _connect(self) -> socket.socket:
        try:
            targets = socket.getaddrinfo(*split_address(self.address), type=socket.SOCK_STREAM)
        except (ValueError, OverflowError) as error:
            raise ConnectionError(f"invalid address {self.address!r}") from error
        for family, *_, target in targets[:-1]:
            with contextlib.suppress(OSError):
                return self._connect_to(family, target)
        return self._connect_to(targets[-1][0], targets[-1][-1])

    def _connect_to(self, family: int, target: tuple[Any, ...]) -> socket.socket:
        with contextlib.ExitStack() as undo:
            candidate = undo.enter_context(socket.socket(family))
            # Headers and body are separate writes, and Nagle's algorithm would delay the second.
            candidate.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            candidate.setblocking(False)
            code = candidate.connect_ex(target)
            if code == errno.EINPROGRESS:
                code = self._wait(partial(_finish_connecting, candidate), ConnectTimeout)
            if code:
                raise OSError(code, os.strerror(code))
            candidate.settimeout(min(_POLL_SECONDS, self.idle_seconds))
            undo.pop_all()
            return candidate

    def _authenticate(self) -> None:
        listener = self.listener or join_address(*self.socket.getpeername()[:2])
        compresses = self.compresses and compression.is_remote(self.socket)
        if context := security.find_tls_context(is_server=False):
            self.socket = context.wrap_socket(self.socket, do_handshake_on_connect=False)
            try:
                self._wait(self.socket.do_handshake)
            except ssl.SSLCertVerificationError as error:
                raise AuthenticationFailed(
                    f"The certificate of {self.address} is not trusted ({error.verify_message}). "
                    "Check --tls-cert and --tls-ca."
                ) from None
        ours = secrets.token_hex(16)
        offer = {compression.HEADER: "deflate"} if compresses else {}
        head = self.request("GET", "/", {security.CHALLENGE_HEADER: ours, **offer})
        if head.status == HTTPStatus.UPGRADE_REQUIRED:
            raise AuthenticationFailed(
                "The run uses TLS. Pass --tls-cert to `shoal run`, or set SHOAL_TLS_CA to its certificate."
            )
        headers = head.headers
        theirs = headers.get(security.CHALLENGE_HEADER.lower())
        if theirs is None:
            raise ConnectionError(f"{self.address} is not a shoal endpoint")
        proof, expected = security.compute_proofs(self.token, listener, ours, theirs)
        if not security.is_equal(headers.get(security.PROOF_HEADER.lower(), ""), expected):
            hint = (
                "" if listener == security.SUPERVISOR else " A worker's port must not be forwarded."
            )
            raise AuthenticationFailed(security.WRONG_TOKEN + hint)
        self._headers[security.PROOF_HEADER] = proof
        if compression.HEADER.lower() in headers:
            receive = partial(self._wait, partial(self.socket.recv, _SEND_BYTES))
            self._stream = compression.CompressedStream(receive, self.send)

    def request(
        self,
        method: str,
        path: str,
        headers: Mapping[str, str] | None = None,
        body: Iterable[bytes | memoryview] = (),
        on_sent: Callable[[], None] = lambda: None,
    ) -> ResponseHead:
        """Send a request and read the reply's head. The peer may have received it even if this raises."""
        pieces = [memoryview(piece) for piece in body]
        fields = {**self._headers, **(headers or {}), "Content-Length": sum(map(len, pieces))}
        lines = "".join(f"{name}: {value}\r\n" for name, value in fields.items())
        write = self.send if self._stream is None else self._stream.write
        for piece in (f"{method} {path} HTTP/1.1\r\n{lines}\r\n".encode(), *pieces):
            write(piece)
        if self._stream is not None:
            self._stream.flush()
        on_sent()
        while (head := self._read_head()).status < 200:
            pass  # an interim reply restarts the idle timeout
        return head

    def _read_head(self) -> ResponseHead:
        buffer = memoryview(bytearray(4096))
        since = monotonic()
        while b"\r\n\r\n" not in self._unread:
            if len(self._unread) > _MAX_HEAD_BYTES:
                raise ConnectionError("the response headers are too long")
            if self._unread and monotonic() - since > self.idle_seconds:
                raise TimeoutError(f"the peer sent no reply for {self.idle_seconds:g} s")
            self._unread += buffer[: self._receive(buffer)]
        raw, _, self._unread = self._unread.partition(b"\r\n\r\n")
        return _parse_head(raw.decode("latin-1"))

    def fill(self, view: memoryview) -> None:
        """Fill ``view`` with the next bytes of the body."""
        for _ in self.filling(view):
            pass

    def filling(self, view: memoryview) -> Iterator[int]:
        """Like :meth:`fill`, but yield the size of each read."""
        while view:
            self._note_transfer(view)
            count = min(len(self._unread), len(view))
            view[:count] = self._unread[:count]
            del self._unread[:count]
            count = count or self._receive(view)
            view = view[count:]
            yield count

    def body(self, head: ResponseHead, limit_bytes: int = 1 << 30) -> bytes:
        """Read a whole body of at most ``limit_bytes``."""
        if head.length > limit_bytes:
            raise ConnectionError(f"expected at most {limit_bytes} bytes, got {head.length}")
        buffer = bytearray(head.length)
        self.fill(memoryview(buffer))
        return bytes(buffer)

    @property
    def is_stale(self) -> bool:
        """Between requests, whether the server has closed the connection."""
        return _is_ready(self.socket, select.POLLIN, 0.0)

    def shut_down(self) -> None:
        """End the connection, even if a forked child has inherited it. Safe from any thread."""
        with contextlib.suppress(OSError):
            socket.socket.shutdown(self.socket, socket.SHUT_RDWR)

    def close(self) -> None:
        self.socket.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def send(self, data: bytes | memoryview) -> None:
        """Write bytes as they are, without compression."""
        unsent = memoryview(data)
        while unsent:
            self._note_transfer(unsent)
            unsent = unsent[self._wait(partial(self.socket.send, unsent[:_SEND_BYTES])) :]

    def _note_transfer(self, rest: memoryview) -> None:
        if self.counts_progress and len(rest) >= _MIN_PROGRESS_BYTES:
            note_progress()

    def _receive(self, view: memoryview) -> int:
        if self._stream is None:
            count = self._wait(partial(self.socket.recv_into, view))
        else:
            count = self._stream.readinto(view)
        if count:
            return count
        raise ConnectionError("the peer closed the connection early")

    def _wait[T](self, attempt: Callable[[], T], error: type[TimeoutError] = TimeoutError) -> T:
        last_attempt_at = monotonic() + self.idle_seconds - _POLL_SECONDS
        while True:
            self.check()
            # Decide first, because this thread may wait long for the GIL while the reply arrives.
            is_last = monotonic() >= last_attempt_at
            try:
                return attempt()
            except TimeoutError as timeout:
                if is_last or timeout.errno:  # only the kernel's has an errno
                    raise error(f"the peer was silent for {self.idle_seconds:g} s") from None


def request(address: str, path: str, token: str, timeout_seconds: float) -> tuple[int, str]:
    """GET ``path`` over a new connection and return the status and text of the reply.

    Raises:
        TimeoutError: The server is busy: it accepted the connection but did not reply in time.
        ConnectionError: The server is unreachable, lacks the token or closed the connection.
    """
    try:
        with Connection(address, token, timeout_seconds) as connection:
            head = connection.request("GET", path, {"Connection": "close"})
            return head.status, connection.body(head).decode(errors="replace")
    except OSError as error:
        if type(error) is TimeoutError:
            raise
        raise ConnectionError(f"Request to {address} failed: {error!r}") from error


def _is_ready(connection: socket.socket, event: int, seconds: float) -> bool:
    poll = select.poll()
    poll.register(connection, event)
    return bool(poll.poll(1000 * seconds))


def _finish_connecting(connection: socket.socket) -> int:
    if not _is_ready(connection, select.POLLOUT, _POLL_SECONDS):
        raise TimeoutError
    return connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)


def _parse_head(text: str) -> ResponseHead:
    first, *lines = text.split("\r\n")
    match = _STATUS.fullmatch(first)
    if match is None:
        raise ConnectionError(f"invalid status line {first[:60]!r}")
    fields = (line.partition(":") for line in lines)
    headers = {name.strip().lower(): value.strip() for name, _, value in fields}
    length = "0" if match[1].startswith("1") else headers.get("content-length", "")
    if not (length.isascii() and length.isdigit() and len(length) < 19):
        raise ConnectionError("the response has no valid Content-Length")
    return ResponseHead(int(match[1]), int(length), headers)
