"""A worker's HTTP server for snapshots and for the routes of :mod:`.parameter_server`.

Every route needs the run's token::

    GET /weights/KEY        the bytes; supports "Range: bytes=A-" and "bytes=A-B"
    GET /weights/KEY/about  the manifest
    GET /weights/KEY/lent   a SharedTensorHandle, or null
    GET /latest             {"key": KEY} of the newest published snapshot that begins with ``Shoal-Prefix``

A request for an unknown key waits up to ``Shoal-Wait`` seconds and then gets 404. A superseded key
gets 410 and a failed relay 502. Relayed blocks are sent as they arrive, and the connection closes
early if they stop. ``Shoal-Digest`` lets a client that changes source detect different content.

Copying and checksumming a large model can exceed a client's idle timeout, so the server sends "102
Processing" in the meantime.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import re
import socket
import threading
import weakref
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import partial
from time import monotonic
from typing import Any

import torch
from torch import Tensor

from shoal.distributed.control.http import (
    HttpError,
    HttpRequest,
    HttpServer,
    Route,
    join_address,
    listen,
)
from shoal.distributed.transfer.leftovers import sweep
from shoal.distributed.transfer.parameter_server import (
    PATH,
    STATUS_CORRUPT,
    STATUS_MOVED,
    ParameterServerBackend,
    ParameterServerState,
    PrimaryChanged,
    Push,
    allocate_wire_buffer,
    checksum,
    state_from_headers,
    state_to_headers,
    to_wire,
)
from shoal.distributed.transfer.serialization import (
    SnapshotManifest,
    TensorBytes,
    TensorSpec,
    build_manifest,
    checked_key,
    describe_tensors,
)
from shoal.distributed.transfer.shm import (
    MIN_SHARED_BYTES,
    SharedFile,
    SharedTensorHandle,
    SharedTensorPool,
)
from shoal.distributed.transfer.snapshot_store import MissingSnapshot, Snapshot, SnapshotStore
from shoal.distributed.transfer.sockets import SocketBytes, close_sockets, socket_bytes_or_zero
from shoal.errors import UsageError

_log = logging.getLogger(__name__)
_PROCESSING = b"HTTP/1.1 102 Processing\r\n\r\n"
_KEEP_ALIVE_SECONDS = 1.0
# Tracked so that forked children can close the inherited sockets.
_servers: weakref.WeakSet[WeightServer] = weakref.WeakSet()
_SEND_BYTES = 256 * 1024
_RANGE = re.compile(r"bytes=(\d{1,18})-(\d{1,18})?")
_STATUS = {
    MissingSnapshot.UNKNOWN: 404,
    MissingSnapshot.SUPERSEDED: 410,
    MissingSnapshot.FAILED: 502,
}


class WeightServer:
    """Serves immutable snapshots by key.

    Attributes:
        address: The ``HOST:PORT`` that peers fetch from.
        idle_seconds: Idle timeout of a transfer, and the longest wait for an unknown key.
        shared_pool: Shared memory for peers on this host. Set it to None to use only the network.
        payload_bytes: The tensor bytes written to sockets so far.
        variable: An optional variable that peers pull from and push to.

    Raises:
        UsageError: ``host`` is not a local address, or ``idle_seconds`` is not positive.
    """

    def __init__(self, host: str, token: str, idle_seconds: float):
        if not idle_seconds > 0:
            raise UsageError(f"idle_seconds must be positive, got {idle_seconds}.")
        sweep()
        self._token = token
        self.shared_pool: SharedTensorPool | None = SharedTensorPool(token)
        self.idle_seconds = idle_seconds
        self.snapshots = SnapshotStore()
        self.variable: ParameterServerBackend | None = None
        self._lock = threading.Condition()
        self._sending = self.payload_bytes = 0
        routes: dict[str, Route] = {
            "GET /latest": self._get_latest,
            "GET /weights/": self._get_snapshot,
            f"GET {PATH}": self._get_variable,
            f"POST {PATH}": self._update_variable,
            f"PUT {PATH}": self._update_variable,
        }
        self._server = _MeteredServer(
            host, token, routes, min(_KEEP_ALIVE_SECONDS, idle_seconds / 4)
        )
        self.port = self._server.port
        self.address = join_address(host, self.port)
        self._server.start()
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
        """Serve tensors without copying. Checksums and conversions run on the first request.

        Args:
            tensors: Contiguous CPU tensors, which must not change while they are served or sent.
            keep: Number of published snapshots to retain, including this one.
            wire: ``"fp32"`` or ``"bf16"``.
            shared: Also offer the bytes in shared memory, if possible.

        Raises:
            UsageError: An argument is invalid, the key is in use or the server is closed.
            TypeError: A tensor is unsupported.
        """
        parts = describe_tensors(tensors, wire)
        held = [tensor.detach() for tensor in tensors.values()]
        token = self._token if shared else None
        snapshot = Snapshot(
            checked_key(key), lambda: _prepare_snapshot(key, wire, parts, held, token)
        )
        self.snapshots.put(snapshot, own=True, keep=keep)
        return snapshot

    def publish_copy(self, key: str, name: str, tensor: Tensor, *, keep: int = 2) -> Tensor:
        """Serve and return a read-only CPU copy of a contiguous tensor. Local peers can map it."""
        with self.snapshots.preparing(key):
            handle = None
            if self.shared_pool is not None and tensor.nbytes >= MIN_SHARED_BYTES:
                handle = self.shared_pool.share(tensor.detach())
            if handle is None:
                held = tensor.detach().to("cpu", copy=True)
                self.publish(key, {name: held}, keep=keep)
                return held
            self.publish_shared(key, name, *handle, own=True, keep=keep)
            return handle[1]

    def publish_shared(
        self,
        key: str,
        name: str,
        handle: SharedTensorHandle,
        tensor: Tensor,
        *,
        own: bool = False,
        keep: int = 2,
    ) -> None:
        """Serve a tensor that is in shared memory. ``own=False`` counts it as relayed."""
        parts = describe_tensors({name: tensor}, "fp32")
        make = partial(_prepare_snapshot, key, "fp32", parts, [tensor], None)
        self.snapshots.put(Snapshot(checked_key(key), make, handle), own=own, keep=keep)

    def withdraw(self, key: str) -> None:
        """Stop serving ``key``, if present. Transfers in progress finish."""
        self.snapshots.remove(key)

    def socket_bytes(self) -> SocketBytes:
        """Return the kernel's counters, which include headers and exclude send buffers. Zero outside Linux."""
        return self._server.socket_bytes()

    def _get_latest(self, request: HttpRequest) -> None:
        key = self.snapshots.find_latest(request.headers.get("Shoal-Prefix", ""))
        request.reply({"key": key}, 200 if key else 404)

    def drain(self, seconds: float) -> bool:
        """Wait for uploads to finish. Return False on timeout."""
        with self._lock:
            return self._lock.wait_for(lambda: self._sending == 0, seconds)

    def close(self) -> None:
        """Stop serving and break all connections. Idempotent."""
        self.snapshots.close()
        if self.shared_pool is not None:
            self.shared_pool.close()
        self._server.close(disconnect=True)

    def _get_snapshot(self, request: HttpRequest) -> bytes | None:
        request.connection.settimeout(self.idle_seconds)
        key, _, resource = request.argument.partition("/")
        if resource not in ("", "about", "lent"):
            raise HttpError(404, f"Unknown resource {resource!r}.")
        wait_seconds, requested = self.idle_seconds, request.headers.get("Shoal-Wait", "")
        if re.fullmatch(r"\d{1,6}(\.\d{1,6})?", requested):
            wait_seconds = min(float(requested), wait_seconds)
        with self._server.keep_alive(request):
            snapshot = self.snapshots.find(key, wait_seconds)
            if isinstance(snapshot, MissingSnapshot):
                raise HttpError(_STATUS[snapshot], f"{key}: {snapshot.value}")
            if resource == "lent":
                return json.dumps(snapshot.handle and vars(snapshot.handle)).encode()
            if resource == "about":
                return snapshot.prepare().to_json()
        return self._stream(request, snapshot)

    def _stream(self, request: HttpRequest, snapshot: Snapshot) -> None:
        manifest = snapshot.prepare()
        span = _parse_range(request.headers.get("Range"), manifest.total_bytes)
        if span is None:
            request.start_reply(416, 0, {"Content-Range": f"bytes */{manifest.total_bytes}"})
            return
        start, stop = span
        headers = {"Shoal-Digest": manifest.digest, "Accept-Ranges": "bytes"}
        is_range = "Range" in request.headers
        if is_range:
            headers["Content-Range"] = f"bytes {start}-{stop - 1}/{manifest.total_bytes}"
        request.start_reply(206 if is_range else 200, stop - start, headers)
        with self._track_upload():
            while start < stop:
                block = start // manifest.block_bytes
                if not snapshot.wait(block, self.idle_seconds):
                    # The length is already sent, so only closing can signal the failure.
                    request.close_connection = True
                    return
                end = min(stop, manifest.span(block)[1])
                self._send(request, snapshot.flat.pieces(start, end))
                start = end

    def _require_variable(self) -> tuple[ParameterServerBackend, ParameterServerState]:
        variable = self.variable
        if variable is None or (state := variable.view()) is None:
            raise HttpError(STATUS_MOVED, "This worker serves no variable.")
        return variable, state

    def _get_variable(self, request: HttpRequest) -> None:
        request.connection.settimeout(self.idle_seconds)
        _, state = self._require_variable()
        with self._server.keep_alive(request):
            flat = TensorBytes([to_wire(state.value, request.headers.get("Shoal-Wire", ""))])
            headers = {"Shoal-Checksum": checksum(flat), **state_to_headers(state)}
        request.start_reply(200, flat.length_bytes, headers)
        with self._track_upload():
            self._send(request, flat.pieces(0, flat.length_bytes))

    def _update_variable(self, request: HttpRequest) -> dict[str, int]:
        request.connection.settimeout(self.idle_seconds)
        variable, state = self._require_variable()
        headers = {name.lower(): text for name, text in request.headers.items()}
        received = allocate_wire_buffer(state.value, headers.get("shoal-wire", ""))
        flat = TensorBytes([received])
        if headers.get("content-length") != str(flat.length_bytes):
            raise HttpError(400, f"Expected {flat.length_bytes} bytes.")
        for piece in flat.pieces(0, flat.length_bytes):
            request.read_into(piece)
        with self._server.keep_alive(request):
            if checksum(flat) != headers.get("shoal-checksum"):
                raise HttpError(STATUS_CORRUPT, "The body does not match its checksum.")
            value = received.to(state.value)
            try:
                if request.command == "POST":
                    return {"version": variable.add(Push.from_headers(value, headers))}
                state = state_from_headers(value, headers)
                variable.accept_handover(state, int(headers["shoal-term"]))
                return {"version": state.version}
            except PrimaryChanged:
                raise HttpError(STATUS_MOVED, "The variable has moved to another worker.") from None

    @contextlib.contextmanager
    def _track_upload(self) -> Iterator[None]:
        with self._lock:
            self._sending += 1
        try:
            yield
        finally:
            with self._lock:
                self._sending -= 1
                self._lock.notify_all()

    def _send(self, request: HttpRequest, pieces: Iterator[memoryview]) -> None:
        """Send in chunks, so that the idle timeout applies to each chunk."""
        for piece in pieces:
            while piece:
                sent = request.connection.send(piece[:_SEND_BYTES])
                with self._lock:
                    self.payload_bytes += sent
                piece = piece[sent:]


class _MeteredServer(HttpServer):
    """Counts socket bytes and sends interim replies while a route is working."""

    def __init__(self, host: str, token: str, routes: Mapping[str, Route], interval_seconds: float):
        super().__init__(listen(host), token, routes, name="shoal-weights")
        self._lock = threading.Lock()
        self._closed_bytes = SocketBytes()
        self._waiting: set[socket.socket] = set()
        self._interval_seconds, self._next_reply = interval_seconds, 0.0

    def socket_bytes(self) -> SocketBytes:
        with self._lock:
            return sum(map(socket_bytes_or_zero, self.connections.copy()), self._closed_bytes)

    def shutdown_request(self, request: Any) -> None:
        with self._lock:
            self._closed_bytes += socket_bytes_or_zero(request)
            super().shutdown_request(request)

    @contextlib.contextmanager
    def keep_alive(self, request: HttpRequest) -> Iterator[None]:
        with self._lock:
            self._waiting.add(request.connection)
        try:
            yield
        finally:
            with self._lock:
                self._waiting.remove(request.connection)

    def service_actions(self) -> None:
        if not self._waiting or monotonic() < self._next_reply:
            return
        self._next_reply = monotonic() + self._interval_seconds
        with self._lock:
            for connection in self._waiting:
                with contextlib.suppress(OSError):
                    connection.send(_PROCESSING)


def _prepare_snapshot(
    key: str, wire: str, parts: tuple[TensorSpec, ...], tensors: list[Tensor], token: str | None
) -> tuple[SnapshotManifest, TensorBytes, SharedFile | None]:
    with torch.no_grad():
        flat = TensorBytes(
            tensor.to(part.wire_dtype) for tensor, part in zip(tensors, parts, strict=True)
        )
    manifest = build_manifest(key, wire, parts, flat)
    if token is None:
        return manifest, flat, None
    try:
        file = SharedFile(flat, token)
    except OSError as error:
        _log.warning("Shared memory is unavailable (%s). Sending weights over the network.", error)
        return manifest, flat, None
    return replace(manifest, location=file.location), flat, file


def _close_inherited_sockets() -> None:
    """Keep a forked child from holding its parent's connections open."""
    ports = {server.port for server in _servers}
    if ports:
        close_sockets(ports, set())


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_inherited_sockets)


def _parse_range(header: str | None, total: int) -> tuple[int, int] | None:
    """Return the requested half-open range, or None if it is unsatisfiable."""
    if header is None:
        return 0, total
    match = _RANGE.fullmatch(header)
    if match is None:
        return None
    start = int(match[1])
    stop = total if match[2] is None else min(int(match[2]) + 1, total)
    return (start, stop) if start < stop else None
