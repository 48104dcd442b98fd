"""Serving weights: what a worker publishes, and what it passes on for others.

The requests themselves are answered in :mod:`.listener`.
"""

from __future__ import annotations

import contextlib
import hmac
import logging
import os
import socket
import threading
import weakref
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from time import monotonic

import torch
from torch import Tensor

from shoal.control.http import join_address
from shoal.distributed.elastic.sockets import let_go
from shoal.errors import UsageError
from shoal.transfer.counting import SocketBytes, counted
from shoal.transfer.leftovers import sweep
from shoal.transfer.lent import LENT_FROM_BYTES, Lender, Lent
from shoal.transfer.listener import Listener
from shoal.transfer.shared import SharedFile
from shoal.transfer.snapshot_store import Shelf, Snapshot
from shoal.transfer.variable import Variable
from shoal.transfer.wire import About, Flat, Part, checked_key, described, parts_of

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
        self.lender: Lender | None = Lender(token)
        """Of memory for others on this host; None: they get weights over the network too."""
        self.idle_seconds = idle_seconds
        self.shelf = Shelf()
        self.variable: Variable | None = None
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
            if self.lender is not None and tensor.nbytes >= LENT_FROM_BYTES:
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
                total += counted(connection)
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
                self._past += counted(connection)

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
    about = described(key, wire, parts, flat)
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
