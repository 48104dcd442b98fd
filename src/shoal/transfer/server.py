"""Serving weights: what a worker publishes, and what it passes on for others.

The requests themselves are answered in :mod:`.listener`.
"""

from __future__ import annotations

import contextlib
import hmac
import json
import logging
import os
import re
import socket
import threading
import weakref
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler
from time import monotonic

import torch
from torch import Tensor

from shoal.control.http import REQUEST_SECONDS, BoundedServer, join_address, listen
from shoal.errors import UsageError
from shoal.transfer.leftovers import sweep
from shoal.transfer.serialization import (
    BLOCK_BYTES,
    About,
    Flat,
    Part,
    build_manifest,
    checked_key,
    parts_of,
)
from shoal.transfer.shm import MIN_SHARED_BYTES, Lent, SharedFile, SharedTensorPool
from shoal.transfer.snapshot_store import MissingSnapshot, Shelf, Snapshot
from shoal.transfer.sockets import SocketBytes, let_go, socket_bytes_or_zero
from shoal.transfer.variable import (
    DAMAGED,
    ELSEWHERE,
    MISFIT,
    PATH,
    ServedVariable,
    VariableMoved,
    allocate_wire_buffer,
    checksum,
    on_wire,
    state_from_headers,
    state_to_headers,
)

_log = logging.getLogger(__name__)
_AT_WORK = b"HTTP/1.1 102 Processing\r\n\r\n"
_TELL_SECONDS = 1.0
# Those alive in this process, for its forked children to let go of.
_servers: weakref.WeakSet[WeightServer] = weakref.WeakSet()


@dataclass(frozen=True, kw_only=True)
class Served:
    """What a server has sent and received so far, over all its connections.

    Args:
        payload_bytes: bytes of snapshots, whatever became of them.
        socket: what the kernel counted, HTTP heads, descriptions and refusals included. It lags
            ``payload_bytes`` by what still waits in send buffers, and is zero outside Linux.
        requests: requests for bytes of a snapshot that were answered with some.
    """

    payload_bytes: int
    socket: SocketBytes
    requests: int


class WeightServer:
    """Serves immutable snapshots of weights under names, to those that show the run's token.

    Args:
        host: the address to bind and to tell others.
        token: what a peer has to show.
        idle_seconds: how long a transfer may stand still, and the longest wait for a snapshot that is
            not here yet. > 0.

    Raises:
        UsageError: ``host`` is not an address of this machine, or ``idle_seconds`` is not positive.
    """

    def __init__(self, host: str, token: str, idle_seconds: float):
        if not idle_seconds > 0:
            raise UsageError(f"idle_seconds = {idle_seconds}; it is positive, 5.0 for example")
        sweep()
        self._token = token
        self.lender: SharedTensorPool | None = SharedTensorPool(token)
        """Of memory for others on this host; None: they get weights over the network too."""
        self.idle_seconds = idle_seconds
        self.shelf = Shelf()
        self.variable: ServedVariable | None = None
        """One that others may fetch, and add to."""
        self._lock = threading.Condition()
        self._closed = False
        self._open: dict[int, socket.socket] = {}
        # Whose replies are being computed, and when they were last told so.
        self._waiting: list[socket.socket] = []
        self._told = 0.0
        self._sending = 0
        self._payload, self._requests, self._past = 0, 0, SocketBytes()
        self._server = Listener(host, self)
        self.port = int(self._server.server_address[1])
        #: ``HOST:PORT``, what others give to ``fetch``.
        self.address = join_address(host, self.port)
        self._thread = threading.Thread(
            target=self._server.serve_forever, args=(0.1,), name="shoal-weights", daemon=True
        )
        self._thread.start()
        _servers.add(self)

    def publish(
        self,
        key: str,
        tensors: Mapping[str, Tensor],
        *,
        keep: int = 2,
        wire: str = "fp32",
        shared: bool = False,
    ) -> Snapshot:
        """Serve a snapshot; returns at once.

        Nothing is copied here, and nothing computed: checksums, the rounding to bfloat16 and the copy
        into shared memory happen in a server thread when the first reader asks (or in
        ``snapshot.prepare()``).

        Args:
            key: its name; letters, digits and ``._:-``.
            tensors: dense, contiguous CPU tensors by name. They must not change while
                ``snapshot.in_use``.
            keep: how many published snapshots, this one included, stay served; older ones are
                superseded (HTTP 410). >= 1. Snapshots passed on for others are counted apart.
            wire: ``"fp32"``, as they are; ``"bf16"``: float32 and float64 travel as bfloat16.
            shared: offer the bytes in shared memory too. Where that fails the network alone is used.

        Returns:
            The snapshot.

        Raises:
            UsageError: the key is malformed or being served, the server closed, or ``keep`` or
                ``wire`` are not as said above.
            TypeError: a tensor is on another device, not contiguous, or of a dtype that cannot travel.
        """
        parts = parts_of(tensors, wire)
        held = [tensor.detach() for tensor in tensors.values()]
        token = self._token if shared else None
        snapshot = Snapshot(checked_key(key), lambda: _make(key, wire, parts, held, token))
        self.shelf.put(snapshot, own=True, keep=keep)
        return snapshot

    def publish_copy(self, key: str, name: str, tensor: Tensor, *, keep: int = 2) -> Tensor:
        """Serve one tensor as it is now; it may change at once.

        It is copied once. Workers of this host read the copy where it lies (:mod:`.lent`).

        Args:
            key, keep: as for :meth:`publish`.
            name: of the tensor in the snapshot.
            tensor: contiguous, on any device.

        Returns:
            The copy, on the CPU; nobody writes into it.
        """
        with self.shelf.making(key):
            lent = None
            if self.lender is not None and tensor.nbytes >= MIN_SHARED_BYTES:
                lent = self.lender.lend(tensor.detach())
            if lent is None:
                held = tensor.detach().to("cpu", copy=True)
                self.publish(key, {name: held}, keep=keep)
                return held
            self.hand_on(key, name, *lent, own=True, keep=keep)
            return lent[1]

    def hand_on(
        self, key: str, name: str, lent: Lent, tensor: Tensor, *, own: bool = False, keep: int = 2
    ) -> None:
        """Serve a tensor that lies in lent memory; arguments as for :meth:`publish_copy`.

        Args:
            own: whether it is this worker's, and not passed on for another.
        """
        parts = parts_of({name: tensor}, "fp32")
        make = lambda: _make(key, "fp32", parts, [tensor], None)  # noqa: E731
        self.shelf.put(Snapshot(checked_key(key), make, lent), own=own, keep=keep)

    def pass_on(self, about: About, flat: Flat, *, keep: int = 2) -> Snapshot:
        """Serve a snapshot that is still arriving; see :func:`shoal.transfer.chain.relay`.

        Args:
            about: its description.
            flat: where its bytes will be.
            keep: how many snapshots passed on, this one included, stay served.

        Returns:
            The snapshot, whose ``arrived`` has to be called for each block.

        Raises:
            UsageError: the key is being served, or the server closed.
        """
        snapshot = Snapshot.arriving(about, flat)
        self.shelf.put(snapshot, own=False, keep=keep)
        return snapshot

    def withdraw(self, key: str) -> None:
        """Serve ``key`` no more; a transfer under way goes on. Harmless if it is not served."""
        self.shelf.take_down(key)

    @property
    def latest(self) -> str | None:
        """Key of the snapshot published last, None if there is none or it was withdrawn."""
        return self.shelf.latest

    def served(self) -> Served:
        """What went through this server so far."""
        with self._lock:
            total = self._past
            for connection in self._open.values():
                total += socket_bytes_or_zero(connection)
            return Served(payload_bytes=self._payload, socket=total, requests=self._requests)

    def drain(self, seconds: float) -> bool:
        """Wait until no bytes are being sent; for a worker that leaves in order.

        Returns:
            Whether that came to pass within ``seconds``.
        """
        with self._lock:
            return self._lock.wait_for(lambda: self._sending == 0, seconds)

    def close(self) -> None:
        """Stop serving and cut the connections. Harmless when called twice."""
        with self._lock:
            if self._closed:
                return
            self._closed = True
        self.shelf.close()
        if self.lender is not None:
            self.lender.close()
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()
        with self._lock:
            for connection in self._open.values():
                with contextlib.suppress(OSError):
                    connection.shutdown(socket.SHUT_RDWR)

    def admits(self, header: str | None) -> bool:
        """Whether an Authorization header shows the run's token (compared in constant time)."""
        return hmac.compare_digest((header or "").encode(), f"Bearer {self._token}".encode())

    def opened(self, connection: socket.socket) -> None:
        """A connection begins."""
        with self._lock:
            self._open[id(connection)] = connection

    def ended(self, connection: socket.socket) -> None:
        """A connection ends; it is still open, so that its bytes can be counted."""
        with self._lock:
            if self._open.pop(id(connection), None) is not None:
                self._past += socket_bytes_or_zero(connection)

    @contextlib.contextmanager
    def computing(self, connection: socket.socket) -> Iterator[None]:
        """While a reply is computed: with a large model that takes longer than a peer bears silence."""
        with self._lock:
            self._waiting.append(connection)
        try:
            yield
        finally:
            with self._lock:
                self._waiting.remove(connection)

    def tell_waiting(self) -> None:
        """Tell those that wait for a reply, now and then, that this server is at work on it."""
        now = monotonic()
        if not self._waiting or now - self._told < min(_TELL_SECONDS, self.idle_seconds / 4):
            return
        self._told = now
        with self._lock:
            for connection in self._waiting:
                with contextlib.suppress(OSError):
                    connection.send(_AT_WORK, socket.MSG_DONTWAIT)

    @contextlib.contextmanager
    def sending(self) -> Iterator[Callable[[int], None]]:
        """For as long as a reply with payload is written; yields the function that counts it."""
        with self._lock:
            self._sending += 1
            self._requests += 1
        try:
            yield self._count
        finally:
            with self._lock:
                self._sending -= 1
                self._lock.notify_all()

    def _count(self, payload_bytes: int) -> None:
        with self._lock:
            self._payload += payload_bytes


def _make(
    key: str, wire: str, parts: tuple[Part, ...], tensors: list[Tensor], token: str | None
) -> tuple[About, Flat, SharedFile | None]:
    """Description, bytes and shared file of an own snapshot."""
    with torch.no_grad():
        flat = Flat(tensor.to(part.wire_dtype) for tensor, part in zip(tensors, parts, strict=True))
    about = build_manifest(key, wire, parts, flat)
    if token is None:
        return about, flat, None
    try:
        file = SharedFile(flat, token)
    except OSError as error:
        _log.warning("shared memory is not used for weights (%s); the network is", error)
        return about, flat, None
    return about.placed(file.place), flat, file


def _let_go() -> None:
    """In a forked child: close the parent's sockets, so that they end when the parent does."""
    ports = {server.port for server in _servers}
    if ports:
        let_go(ports, set())


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_let_go)

"""A worker's HTTP server for weights.

    GET /weights/KEY        the bytes; "Range: bytes=A-" and "bytes=A-B" are honoured (206)
    GET /weights/KEY/about  their description (:class:`~shoal.transfer.serialization.About`), JSON
    GET /weights/KEY/lent   where this host's workers read it (:class:`~shoal.transfer.shm.Lent`), or null
    GET /latest             {"key": KEY} of the snapshot published last

and, where a worker keeps one, a variable that others add to (:mod:`~shoal.transfer.variable`).

All need the run's token in the Authorization header and answer 403 without it. A snapshot that is not
here yet is waited for, as long as the header ``Shoal-Wait`` (seconds) and the server allow, then 404;
one that is served no more is 410; one whose arrival here failed is 502. Bytes of a snapshot that is
still arriving are sent as they come; if the rest will not come the connection is closed early.
``Shoal-Digest`` names the content, so that who resumes elsewhere notices another one.

Copy and checksums of a large model take longer than a peer bears silence. While a reply is on its way, interim
ones (102 Processing) say so: a process that is gone or hangs sends none, whatever the size of its model.
"""


_SEND_BYTES = 256 * 1024
_RANGE = re.compile(r"bytes=(\d{1,18})-(\d{1,18})?")
_STATUS = {
    MissingSnapshot.UNKNOWN: 404,
    MissingSnapshot.SUPERSEDED: 410,
    MissingSnapshot.FAILED: 502,
}


class Listener(BoundedServer):
    """The server of a :class:`~shoal.transfer.server.WeightServer`."""

    def __init__(self, host: str, owner: WeightServer):
        super().__init__(listen(host), _Handler)
        self.owner = owner

    def service_actions(self) -> None:
        """Called several times a second by the thread that accepts connections."""
        self.owner.tell_waiting()


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    timeout = REQUEST_SECONDS
    # A head and a short body are two writes: the second would wait for the first one's receipt.
    disable_nagle_algorithm = True

    @property
    def _owner(self) -> WeightServer:
        assert isinstance(self.server, Listener)
        return self.server.owner

    def setup(self) -> None:
        super().setup()
        self._owner.opened(self.connection)

    def finish(self) -> None:
        try:
            super().finish()
        finally:
            self._owner.ended(self.connection)

    def do_GET(self) -> None:
        owner = self._owner
        self.connection.settimeout(owner.idle_seconds)
        if not owner.admits(self.headers.get("Authorization")):
            self.close_connection = True
            self._answer(403, b"this run's token is needed\n")
        elif self.path == "/latest":
            latest = owner.latest
            self._answer(200 if latest else 404, json.dumps({"key": latest}).encode())
        elif self.path.startswith("/weights/"):
            key, _, what = self.path.removeprefix("/weights/").partition("/")
            if what not in ("", "about", "lent"):
                self._answer(404, b"unknown\n")
                return
            with owner.computing(self.connection):
                found = owner.shelf.find(key, self._patience())
            if isinstance(found, MissingSnapshot):
                self._answer(_STATUS[found], f"{key}: {found.value}\n".encode())
            elif what == "lent":
                lent = None if found.lent is None else found.lent.to_json()
                self._answer(200, json.dumps(lent).encode())
            elif what:
                with owner.computing(self.connection):
                    about = found.prepare().to_json()
                self._answer(200, about)
            else:
                self._stream(found)
        elif self.path == PATH:
            self._give_variable()
        else:
            self._answer(404, b"unknown\n")
        self.connection.settimeout(REQUEST_SECONDS)

    def do_POST(self) -> None:
        self._change_variable(self._add)

    def do_PUT(self) -> None:
        self._change_variable(self._inherit)

    def _change_variable(self, change: Callable[[ServedVariable, Tensor], int]) -> None:
        owner = self._owner
        self.connection.settimeout(owner.idle_seconds)
        if owner.admits(self.headers.get("Authorization")) and self.path == PATH:
            self._receive_for_variable(change)
        else:
            self.close_connection = True
            self._answer(403, b"this run's token is needed, and the path of a variable\n")
        self.connection.settimeout(REQUEST_SECONDS)

    def _give_variable(self) -> None:
        variable = self._owner.variable
        view = None if variable is None else variable.view()
        if variable is None or view is None:
            self._answer(ELSEWHERE, b"there is no variable here\n")
            return
        with self._owner.computing(self.connection):
            flat = Flat([on_wire(view.value, self.headers.get("Shoal-Wire", ""))])
            headers = {"Shoal-Checksum": checksum(flat), **state_to_headers(view)}
        self._head(200, flat.length_bytes, headers)
        with self._owner.sending() as count:
            for piece in flat.pieces(0, flat.length_bytes):
                self._send(piece, count)
        variable.gave(view.visits)

    def _receive_for_variable(self, change: Callable[[ServedVariable, Tensor], int]) -> None:
        variable = self._owner.variable
        view = None if variable is None else variable.view()
        self.close_connection = True  # unless the whole body is read
        if variable is None or view is None:
            self._answer(ELSEWHERE, b"there is no variable here\n")
            return
        landed = allocate_wire_buffer(view.value, self.headers.get("Shoal-Wire", ""))
        flat = Flat([landed])
        if self.headers.get("Content-Length") != str(flat.length_bytes):
            self._answer(MISFIT, f"{flat.length_bytes} bytes are expected\n".encode())
            return
        for piece in flat.pieces(0, flat.length_bytes):
            while piece:
                got = self.rfile.readinto(piece)  # pyright: ignore[reportAttributeAccessIssue]
                if not got:
                    return
                piece = piece[got:]
        self.close_connection = False
        with self._owner.computing(self.connection):
            reply = self._changed(variable, change, landed, flat, like=view.value)
        self._answer(*reply)

    def _changed(
        self,
        variable: ServedVariable,
        change: Callable[[ServedVariable, Tensor], int],
        landed: Tensor,
        flat: Flat,
        *,
        like: Tensor,
    ) -> tuple[int, bytes]:
        """Take over what has come; status and text of the reply."""
        if checksum(flat) != self.headers.get("Shoal-Checksum"):
            return DAMAGED, b"it arrived damaged\n"
        try:
            visits = change(variable, landed.to(like))
        except VariableMoved:
            return ELSEWHERE, b"another worker keeps the variable now\n"
        return 200, json.dumps({"visits": visits}).encode()

    def _add(self, variable: ServedVariable, change: Tensor) -> int:
        visitor, number = self.headers["Shoal-Visitor"], int(self.headers["Shoal-Number"])
        return variable.add(visitor, number, change)

    def _inherit(self, variable: ServedVariable, value: Tensor) -> int:
        view = state_from_headers(
            value, {name.lower(): text for name, text in self.headers.items()}
        )
        variable.inherit(view, int(self.headers["Shoal-Met"]))
        return view.visits

    def _patience(self) -> float:
        """Seconds to wait for a snapshot."""
        asked = self.headers.get("Shoal-Wait", "")
        longest = self._owner.idle_seconds
        return (
            min(float(asked), longest) if re.fullmatch(r"\d{1,6}(\.\d{1,6})?", asked) else longest
        )

    def _stream(self, snapshot: Snapshot) -> None:
        with snapshot.sending():
            about, flat = snapshot.prepare(), snapshot.flat
            total = about.total_bytes
            span = _span(self.headers.get("Range"), total)
            if span is None:
                self._answer(416, b"no such bytes\n", {"Content-Range": f"bytes */{total}"})
                return
            start, stop = span
            headers = {"Shoal-Digest": about.digest, "Accept-Ranges": "bytes"}
            partial = self.headers.get("Range") is not None
            if partial:
                headers["Content-Range"] = f"bytes {start}-{stop - 1}/{total}"
            self._head(206 if partial else 200, stop - start, headers)
            with self._owner.sending() as count:
                while start < stop:
                    end = min(stop, (start // BLOCK_BYTES + 1) * BLOCK_BYTES)
                    if not snapshot.wait(start // BLOCK_BYTES, self._owner.idle_seconds):
                        # The length is promised: only a broken connection tells that less comes.
                        self.close_connection = True
                        return
                    for piece in flat.pieces(start, end):
                        self._send(piece, count)
                    start = end

    def _send(self, piece: memoryview, count: Callable[[int], None]) -> None:
        """Send all of it; each part of it may take ``idle_seconds``, not the whole."""
        while piece:
            sent = self.connection.send(piece[:_SEND_BYTES])
            count(sent)
            piece = piece[sent:]

    def _head(self, status: int, length: int, headers: Mapping[str, str]) -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(length))
        for name, value in headers.items():
            self.send_header(name, value)
        if self.close_connection:
            self.send_header("Connection", "close")
        self.end_headers()

    def _answer(self, status: int, body: bytes, headers: Mapping[str, str] | None = None) -> None:
        self._head(status, len(body), headers or {})
        deadline = monotonic() + self._owner.idle_seconds
        piece = memoryview(body)
        while piece:
            if monotonic() > deadline:
                raise TimeoutError
            piece = piece[self.connection.send(piece) :]

    def log_message(self, format: str, *args: object) -> None:
        _log.debug(format, *args)


def _span(header: str | None, total: int) -> tuple[int, int] | None:
    """First byte asked for and the one after the last, None if there are no such bytes."""
    if header is None:
        return 0, total
    match = _RANGE.fullmatch(header)
    if match is None:
        return None
    start = int(match[1])
    stop = total if match[2] is None else min(int(match[2]) + 1, total)
    return (start, stop) if start < stop else None
