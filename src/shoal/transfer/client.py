"""One HTTP connection to a weight server, with time limits that hold whatever the peer does.

The standard library's client reads heads and bodies with one time limit per read, so that a peer that
sends a byte now and then holds it for ever. Here silence, a deadline and a request to stop are watched
at every read.
"""

from __future__ import annotations

import contextlib
import re
import socket
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from time import monotonic

from shoal.control.http import split_address
from shoal.transfer.counting import SocketBytes, counted
from shoal.transfer.serialization import TransferError
from shoal.transfer.wire import Flat

_HEAD_LIMIT_BYTES = 64 * 1024
_SEND_BYTES = 256 * 1024
_LOOK_SECONDS = 0.1
_STATUS = re.compile(r"HTTP/1\.[01] (\d{3})(?: .*)?")


class Broken(Exception):
    """The connection failed; another one may go better."""


class Stalled(Broken):
    """The peer was silent for too long; it is likely to be so again."""


@dataclass(frozen=True, kw_only=True)
class Limits:
    """How long to bear with a peer.

    Args:
        idle_seconds: the longest silence. > 0.
        deadline: instant of ``time.monotonic()`` after which all ends, None for never.
        stop: asked about ten times a second whether to give up.
    """

    idle_seconds: float
    deadline: float | None = None
    stop: Callable[[], bool] | None = None

    def check(self) -> None:
        """Raise TransferError when the deadline has passed or a stop is asked for."""
        if self.stop is not None and self.stop():
            raise TransferError("the transfer was stopped")
        if self.deadline is not None and monotonic() >= self.deadline:
            raise TransferError("the transfer's deadline has passed")

    def slice(self, since: float) -> float:
        """Seconds until the next look, given when the peer was heard last.

        Raises:
            Stalled: it has been silent for too long.
            TransferError: as :meth:`check`.
        """
        self.check()
        now = monotonic()
        left = since + self.idle_seconds - now
        if left <= 0:
            raise Stalled(f"it was silent for {self.idle_seconds:g} s")
        if self.deadline is not None:
            left = min(left, self.deadline - now)
        return max(min(left, _LOOK_SECONDS), 0.001)


@dataclass(frozen=True)
class Head:
    """The beginning of a reply.

    Args:
        status: HTTP status.
        length: bytes of the body.
        headers: the other headers, names in lower case.
    """

    status: int
    length: int
    headers: Mapping[str, str]


class Connection:
    """A connection to ``HOST:PORT``; a context manager.

    Args:
        address: of the server.
        token: the run's token.
        limits: patience.

    Raises:
        Broken: it does not answer.
    """

    def __init__(self, address: str, token: str, limits: Limits):
        self._address, self._token, self._limits = address, token, limits
        self._rest = bytearray()
        self._last = (0, 0)
        limits.check()
        patience = limits.idle_seconds
        if limits.deadline is not None:
            patience = min(patience, max(limits.deadline - monotonic(), 0.001))
        try:
            self._socket = socket.create_connection(split_address(address), patience)
        except TimeoutError as error:
            raise Stalled(f"no connection within {patience:.3g} s") from error
        except (OSError, ValueError, OverflowError) as error:
            raise Broken(f"no connection: {error}") from error
        # A head and its body are two writes: the second would wait for the first one's receipt.
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def get(self, path: str, headers: Mapping[str, str] | None = None) -> Head:
        """Send a request and read the reply's head.

        Raises:
            Broken: the connection failed, or the reply is malformed.
        """
        return self._ask("GET", path, headers or {}, Flat([]))

    def send(self, method: str, path: str, headers: Mapping[str, str], body: Flat) -> Head:
        """The same for a request with a body, ``POST`` or ``PUT``.

        Raises:
            Broken: as :meth:`get`; the peer may have received it all the same.
        """
        return self._ask(method, path, {**headers, "Content-Length": str(body.length_bytes)}, body)

    def _ask(self, method: str, path: str, headers: Mapping[str, str], body: Flat) -> Head:
        lines = [
            f"{method} {path} HTTP/1.1",
            f"Host: {self._address}",
            f"Authorization: Bearer {self._token}",
            *(f"{name}: {value}" for name, value in headers.items()),
        ]
        try:
            self._socket.settimeout(self._limits.idle_seconds)
            self._socket.sendall(("\r\n".join(lines) + "\r\n\r\n").encode())
            for piece in body.pieces(0, body.length_bytes):
                # Each part of it may take so long, not the whole.
                for start in range(0, len(piece), _SEND_BYTES):
                    self._limits.check()
                    self._socket.sendall(piece[start : start + _SEND_BYTES])
        except TimeoutError as error:
            raise Stalled(f"it took nothing for {self._limits.idle_seconds:g} s") from error
        except OSError as error:
            raise Broken(f"the request could not be sent: {error}") from error
        while True:
            head = self._next_head()
            if head.status >= 200:
                return head
            # It is still at work on the reply, and says so: that is no silence.

    def _next_head(self) -> Head:
        since = monotonic()
        buffer = bytearray(4096)
        while b"\r\n\r\n" not in self._rest:
            if len(self._rest) > _HEAD_LIMIT_BYTES:
                raise Broken("its reply has an endless head")
            got = self._receive(memoryview(buffer), since)
            self._rest += buffer[:got]
        raw, _, rest = self._rest.partition(b"\r\n\r\n")
        self._rest = bytearray(rest)
        return _head(raw.decode("latin-1"))

    def fill(self, view: memoryview) -> None:
        """Fill ``view`` with the next bytes of a body.

        Raises:
            Broken: they do not come.
        """
        for _ in self.filling(view):
            pass

    def filling(self, view: memoryview) -> Iterator[int]:
        """The same; yields the number of bytes each time that some have come."""
        if self._rest:
            taken = min(len(self._rest), len(view))
            view[:taken] = self._rest[:taken]
            del self._rest[:taken]
            view = view[taken:]
            yield taken
        while view:
            got = self._receive(view, monotonic())
            view = view[got:]
            yield got

    def body(self, head: Head, limit_bytes: int) -> bytes:
        """The whole body of a reply.

        Raises:
            Broken: it does not come, or is longer than ``limit_bytes``.
        """
        if head.length > limit_bytes:
            raise Broken(
                f"it announces {head.length} bytes where at most {limit_bytes} are expected"
            )
        buffer = bytearray(head.length)
        self.fill(memoryview(buffer))
        return bytes(buffer)

    def counted(self) -> SocketBytes:
        """What the kernel counted so far."""
        return counted(self._socket)

    def close(self) -> None:
        """Hang up."""
        with contextlib.suppress(OSError):
            self._socket.close()

    def __enter__(self) -> Connection:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _receive(self, view: memoryview, since: float) -> int:
        """Some bytes, at least one; ``since`` is when the peer was heard last."""
        while True:
            self._socket.settimeout(self._limits.slice(since))
            try:
                got = self._socket.recv_into(view)
            except TimeoutError:
                continue
            except OSError as error:
                raise Broken(f"the connection broke: {error}") from error
            if got == 0:
                raise Broken("it hung up early")
            return got


def _head(text: str) -> Head:
    first, *lines = text.split("\r\n")
    match = _STATUS.fullmatch(first)
    if match is None:
        raise Broken(f"its reply begins with {first[:60]!r}")
    headers: dict[str, str] = {}
    for line in lines:
        name, _, value = line.partition(":")
        headers[name.strip().lower()] = value.strip()
    length = "0" if match[1].startswith("1") else headers.get("content-length", "")
    if not (length.isascii() and length.isdigit() and len(length) < 19):
        raise Broken("it does not say how long its reply is")
    return Head(int(match[1]), int(length), headers)
