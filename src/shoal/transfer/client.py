"""One HTTP connection to a weight server, with time limits that hold whatever the peer does.

The standard library's client reads heads and bodies with one time limit per read, so that a peer that
sends a byte now and then holds it for ever. Here silence, a deadline and a request to stop are watched
at every read.
"""

from __future__ import annotations

import contextlib
import json
import logging
import re
import socket
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import groupby
from time import monotonic, sleep

import torch
from torch import Tensor

from shoal.control.http import split_address
from shoal.errors import ShoalError, UsageError
from shoal.transfer.serialization import (
    BLOCK_BYTES,
    MAX_MANIFEST_BYTES,
    SnapshotManifest,
    TensorBytes,
    TransferError,
    check_tensor,
    checked_key,
)
from shoal.transfer.shm import SharedReader
from shoal.transfer.sockets import SocketBytes, socket_bytes_or_zero

_HEAD_LIMIT_BYTES = 64 * 1024
_SEND_BYTES = 256 * 1024
_POLL_SECONDS = 0.1
_STATUS = re.compile(r"HTTP/1\.[01] (\d{3})(?: .*)?")
_log = logging.getLogger(__name__)
_PAUSE_SECONDS = 0.02
# Of the longest silence, the share for which a server is asked to wait: its answer still comes in time.
WAIT_SHARE = 0.8
_GONE = 410


class ConnectionBroken(Exception):
    """The connection failed; another one may go better."""


class ConnectionStalled(ConnectionBroken):
    """The peer was silent for too long; it is likely to be so again."""


@dataclass(frozen=True, kw_only=True)
class TransferLimits:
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
            raise ConnectionStalled(f"it was silent for {self.idle_seconds:g} s")
        if self.deadline is not None:
            left = min(left, self.deadline - now)
        return max(min(left, _POLL_SECONDS), 0.001)


@dataclass(frozen=True)
class ResponseHead:
    """The beginning of a reply.

    Args:
        status: HTTP status.
        length: bytes of the body.
        headers: the other headers, names in lower case.
    """

    status: int
    length: int
    headers: Mapping[str, str]


class StreamingConnection:
    """A connection to ``HOST:PORT``; a context manager.

    Args:
        address: of the server.
        token: the run's token.
        limits: patience.

    Raises:
        Broken: it does not answer.
    """

    def __init__(self, address: str, token: str, limits: TransferLimits):
        self._address, self._token, self._limits = address, token, limits
        self._rest = bytearray()
        limits.check()
        timeout = limits.idle_seconds
        if limits.deadline is not None:
            timeout = min(timeout, max(limits.deadline - monotonic(), 0.001))
        try:
            self._socket = socket.create_connection(split_address(address), timeout)
        except TimeoutError as error:
            raise ConnectionStalled(f"no connection within {timeout:.3g} s") from error
        except (OSError, ValueError, OverflowError) as error:
            raise ConnectionBroken(f"no connection: {error}") from error
        # A head and its body are two writes: the second would wait for the first one's receipt.
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def get(self, path: str, headers: Mapping[str, str] | None = None) -> ResponseHead:
        """Send a request and read the reply's head.

        Raises:
            Broken: the connection failed, or the reply is malformed.
        """
        return self._request("GET", path, headers or {}, TensorBytes([]))

    def send(
        self, method: str, path: str, headers: Mapping[str, str], body: TensorBytes
    ) -> ResponseHead:
        """The same for a request with a body, ``POST`` or ``PUT``.

        Raises:
            Broken: as :meth:`get`; the peer may have received it all the same.
        """
        return self._request(
            method, path, {**headers, "Content-Length": str(body.length_bytes)}, body
        )

    def _request(
        self, method: str, path: str, headers: Mapping[str, str], body: TensorBytes
    ) -> ResponseHead:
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
            raise ConnectionStalled(
                f"it took nothing for {self._limits.idle_seconds:g} s"
            ) from error
        except OSError as error:
            raise ConnectionBroken(f"the request could not be sent: {error}") from error
        while True:
            head = self._next_head()
            if head.status >= 200:
                return head
            # It is still at work on the reply, and says so: that is no silence.

    def _next_head(self) -> ResponseHead:
        since = monotonic()
        buffer = bytearray(4096)
        while b"\r\n\r\n" not in self._rest:
            if len(self._rest) > _HEAD_LIMIT_BYTES:
                raise ConnectionBroken("its reply has an endless head")
            got = self._receive(memoryview(buffer), since)
            self._rest += buffer[:got]
        raw, _, rest = self._rest.partition(b"\r\n\r\n")
        self._rest = bytearray(rest)
        return _parse_head(raw.decode("latin-1"))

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

    def body(self, head: ResponseHead, limit_bytes: int) -> bytes:
        """The whole body of a reply.

        Raises:
            Broken: it does not come, or is longer than ``limit_bytes``.
        """
        if head.length > limit_bytes:
            raise ConnectionBroken(
                f"it announces {head.length} bytes where at most {limit_bytes} are expected"
            )
        buffer = bytearray(head.length)
        self.fill(memoryview(buffer))
        return bytes(buffer)

    def counted(self) -> SocketBytes:
        """What the kernel counted so far."""
        return socket_bytes_or_zero(self._socket)

    def close(self) -> None:
        """Hang up."""
        with contextlib.suppress(OSError):
            self._socket.close()

    def __enter__(self) -> StreamingConnection:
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
                raise ConnectionBroken(f"the connection broke: {error}") from error
            if got == 0:
                raise ConnectionBroken("it hung up early")
            return got


def _parse_head(text: str) -> ResponseHead:
    first, *lines = text.split("\r\n")
    match = _STATUS.fullmatch(first)
    if match is None:
        raise ConnectionBroken(f"its reply begins with {first[:60]!r}")
    headers: dict[str, str] = {}
    for line in lines:
        name, _, value = line.partition(":")
        headers[name.strip().lower()] = value.strip()
    length = "0" if match[1].startswith("1") else headers.get("content-length", "")
    if not (length.isascii() and length.isdigit() and len(length) < 19):
        raise ConnectionBroken("it does not say how long its reply is")
    return ResponseHead(int(match[1]), int(length), headers)


class SnapshotSuperseded(TransferError):
    """A source has replaced this snapshot by a newer one, and no other source had it."""


class _SourceFailed(Exception):
    """This source will not give it; asking again is of no use."""

    def __init__(self, text: str, status: int = 0):
        super().__init__(text)
        self.status = status


@dataclass(frozen=True, kw_only=True)
class FetchedSnapshot:
    """A snapshot that arrived whole, and what that took.

    Args:
        key: its name.
        tensors: by name, on the CPU; those given as ``out``, or new ones.
        digest: names the content: equal on all workers that got the same bytes under the same key.
        payload_bytes: length of the snapshot on the wire.
        payload_by_source: payload bytes that came over the network from each source, those received in
            vain included. Empty when shared memory had all of it.
        socket: what the kernel counted on all connections, HTTP heads and descriptions included.
        seconds: wall time.
        source: whose bytes came last.
        shared: whether the bytes came through shared memory.
        resumes: how often the transfer went on after a connection broke, there or elsewhere.
        repairs: how many blocks arrived damaged and were fetched again.
    """

    key: str
    tensors: dict[str, Tensor]
    digest: str
    payload_bytes: int
    payload_by_source: dict[str, int]
    socket: SocketBytes
    seconds: float
    source: str
    shared: bool
    resumes: int
    repairs: int

    @property
    def received_bytes(self) -> int:
        """Bytes received on sockets, HTTP heads included."""
        return self.socket.received_bytes


def fetch(
    sources: Sequence[str],
    key: str,
    token: str,
    out: Mapping[str, Tensor] | None = None,
    *,
    idle_seconds: float,
    deadline: float | None = None,
    tries: int = 3,
    stop: Callable[[], bool] | None = None,
) -> FetchedSnapshot:
    """Get the snapshot published under ``key``; waits a while for one that is still to come.

    A broken connection is resumed at the first byte that is not verified: at the same source while it
    answers, at most ``tries`` times in a row without progress, then at the next one. A source that is
    silent for ``idle_seconds`` is left at once. Blocks that arrive damaged are fetched again.

    Args:
        sources: ``HOST:PORT`` of the servers to ask, in that order.
        key: the snapshot's name.
        token: the run's token.
        out: spare memory to receive into: contiguous CPU tensors with the names, shapes and dtypes of
            the snapshot. After a TransferError its contents are undefined, so never pass weights that
            are in use. None: new tensors.
        idle_seconds: the longest silence of a source. > 0.
        deadline: instant of ``time.monotonic()`` at which to give up, None for never.
        tries: see above; also how often one source may send the same block damaged. >= 1.
        stop: asked about ten times a second whether to give up.

    Returns:
        The snapshot.

    Raises:
        TransferError: no source gave it; the text says of each why. Or ``out`` does not fit.
        Superseded: likewise, and one of them said that it has a newer one.
        UsageError: no source, a malformed key, ``idle_seconds`` or ``tries`` not positive.
        TypeError: a tensor of ``out`` cannot be received into.
    """
    limits = TransferLimits(idle_seconds=idle_seconds, deadline=deadline, stop=stop)
    return SnapshotDownload(key, token, out, limits, tries).run(sources)


def latest(source: str, token: str, *, idle_seconds: float) -> str | None:
    """The key that a server published last.

    Args:
        source: ``HOST:PORT`` of the server.
        token: the run's token.
        idle_seconds: the longest silence.

    Returns:
        The key, None if it serves none.

    Raises:
        TransferError: it cannot be reached, or refuses.
    """
    try:
        with StreamingConnection(
            source, token, TransferLimits(idle_seconds=idle_seconds)
        ) as connection:
            head = connection.get("/latest")
            text = connection.body(head, 4096)
    except ConnectionBroken as error:
        raise TransferError(f"{source} does not tell its latest weights: {error}") from error
    if head.status not in (200, 404):
        raise TransferError(f"{source} answers {head.status} when asked for its latest weights")
    with suppress(ValueError, TypeError, KeyError):
        key = json.loads(text)["key"]
        return key if isinstance(key, str) else None
    return None


class SnapshotDownload:
    """One snapshot on its way here.

    Args:
        key: its name.
        token: the run's token.
        out: as for :func:`fetch`.
        limits: patience.
        tries: as for :func:`fetch`.
        begins: called with description and memory when the first source has described it.
        arrived: called with the number of each block once it is verified.
    """

    def __init__(
        self,
        key: str,
        token: str,
        out: Mapping[str, Tensor] | None,
        limits: TransferLimits,
        tries: int = 3,
        *,
        on_manifest: Callable[[SnapshotManifest, TensorBytes], None] | None = None,
        arrived: Callable[[int], None] | None = None,
    ):
        if not limits.idle_seconds > 0 or tries < 1:
            raise UsageError(
                f"idle_seconds = {limits.idle_seconds}, tries = {tries}; both are positive"
            )
        for name, tensor in (out or {}).items():
            check_tensor(f"out[{name!r}]", tensor)
        self._key, self._token, self._out = checked_key(key), token, out
        self._limits, self._tries = limits, tries
        self._on_manifest, self._arrived = on_manifest, arrived
        self._manifest: SnapshotManifest | None = None
        self._targets: dict[str, Tensor] = {}
        self._wire_buffers: list[Tensor] = []
        self._flat = TensorBytes([])
        self._missing: set[int] = set()
        self._socket = SocketBytes()
        self._payload: Counter[str] = Counter()
        self._damaged: Counter[int] = Counter()
        self._source, self._shared = "", False
        self._resumes = self._repairs = 0

    def run(self, sources: Sequence[str]) -> FetchedSnapshot:
        """Try the sources in order.

        Raises:
            TransferError: none gave it; or ``out`` does not fit.
            Superseded: as for :func:`fetch`.
        """
        if not sources:
            raise UsageError(f"sources = []; {self._key} needs at least one HOST:PORT to come from")
        began = monotonic()
        reasons: list[str] = []
        gone = False
        for source in sources:
            try:
                self._fetch_from(source)
            except _SourceFailed as error:
                reasons.append(f"{source}: {error}")
                gone = gone or error.status == _GONE
                _log.debug("%s from %s", self._key, reasons[-1])
                continue
            return self._finished(monotonic() - began)
        error = SnapshotSuperseded if gone else TransferError
        raise error(f"the weights {self._key} could not be fetched. {'; '.join(reasons)}")

    def _fetch_from(self, source: str) -> None:
        """Get what is missing from one source, or raise _Refused."""
        self._damaged.clear()
        failures = 0
        while True:
            before = (self._manifest is not None, len(self._missing))
            try:
                self._attempt(source)
                return
            except ConnectionStalled as error:
                raise _SourceFailed(str(error)) from error
            except ConnectionBroken as error:
                progress = (self._manifest is not None, len(self._missing)) != before
                failures = 1 if progress else failures + 1
                if failures >= self._tries:
                    raise _SourceFailed(f"{error} ({failures} times)") from error
            sleep(_PAUSE_SECONDS * failures)

    def _attempt(self, source: str) -> None:
        """One connection."""
        with StreamingConnection(source, self._token, self._limits) as connection:
            try:
                if self._manifest is None:
                    self._source = source
                    self._begin(connection)
                else:
                    self._resumes += 1
                while self._missing:
                    self._source, self._shared = source, False
                    self._fetch_range(connection, source)
            finally:
                self._socket += connection.counted()

    def _begin(self, connection: StreamingConnection) -> None:
        """Learn what is to come, prepare memory for it, and look into shared memory."""
        head = connection.get(f"/weights/{self._key}/about", self._wait_header())
        _require(connection, head, 200)
        text = connection.body(head, MAX_MANIFEST_BYTES)
        try:
            manifest = SnapshotManifest.from_json(text)
        except TransferError as error:
            raise _SourceFailed(str(error)) from error
        if manifest.key != self._key:
            raise _SourceFailed(f"it describes {manifest.key!r}")
        self._prepare_memory(manifest)
        self._manifest, self._missing = manifest, set(range(manifest.blocks))
        if self._on_manifest is not None:
            self._on_manifest(manifest, self._flat)
        if manifest.location is not None:
            self._read_shared(manifest)
            self._damaged.clear()

    def _wait_header(self) -> dict[str, str]:
        return {"Shoal-Wait": f"{self._limits.idle_seconds * WAIT_SHARE:.3f}"}

    def _prepare_memory(self, manifest: SnapshotManifest) -> None:
        out = self._out
        if out is not None:
            ours = {name: (tensor.dtype, tuple(tensor.shape)) for name, tensor in out.items()}
            theirs = {part.name: (part.dtype, part.shape) for part in manifest.parts}
            for name in {**ours, **theirs}:
                if ours.get(name) != theirs.get(name):
                    raise TransferError(
                        f"weights {self._key}: {name} is {_describe(theirs.get(name))} at the sender and "
                        f"{_describe(ours.get(name))} here; replicas must have the same shapes"
                    )
        for part in manifest.parts:
            target = torch.empty(part.shape, dtype=part.dtype) if out is None else out[part.name]
            self._targets[part.name] = target.detach()
            same = part.wire_dtype == part.dtype
            self._wire_buffers.append(
                target.detach() if same else torch.empty(part.shape, dtype=part.wire_dtype)
            )
        self._flat = TensorBytes(self._wire_buffers)

    def _read_shared(self, manifest: SnapshotManifest) -> None:
        """Take all blocks from shared memory, if this is the publisher's host."""
        assert manifest.location is not None
        try:
            with SharedReader(manifest.location, manifest.total_bytes) as reader:
                for block in range(manifest.blocks):
                    self._limits.check()
                    reader.read_into(self._flat, *manifest.span(block))
                    self._verify(manifest, block)
        except OSError as error:
            _log.debug("%s does not come through shared memory: %s", self._key, error)
        self._shared = not self._missing

    def _fetch_range(self, connection: StreamingConnection, source: str) -> None:
        """Get the first row of missing blocks that follow each other."""
        manifest = self._manifest
        assert manifest is not None
        order = sorted(self._missing)
        _, group = next(groupby(enumerate(order), lambda pair: pair[1] - pair[0]))
        blocks = [block for _, block in group]
        start, stop = blocks[0] * BLOCK_BYTES, manifest.span(blocks[-1])[1]
        wanted = {"Range": f"bytes={start}-{stop - 1}", **self._wait_header()}
        head = connection.get(f"/weights/{self._key}", wanted)
        _require(connection, head, 206)
        if head.headers.get("shoal-digest") != manifest.digest:
            raise _SourceFailed("it has other weights under this key")
        expected_range = f"bytes {start}-{stop - 1}/{manifest.total_bytes}"
        if head.length != stop - start or head.headers.get("content-range") != expected_range:
            raise _SourceFailed(
                f"it gives {head.headers.get('content-range')!r} where {expected_range!r} is due"
            )
        for block in blocks:
            for piece in self._flat.pieces(*manifest.span(block)):
                for got in connection.filling(piece):
                    self._payload[source] += got
            self._verify(manifest, block)
            if self._damaged[block] >= self._tries:
                first, last = manifest.span(block)
                raise _SourceFailed(
                    f"block {block} (bytes {first} to {last - 1}) arrived damaged "
                    f"{self._damaged[block]} times"
                )

    def _verify(self, manifest: SnapshotManifest, block: int) -> None:
        if self._flat.checksum(*manifest.span(block)) != manifest.checksums[block]:
            self._damaged[block] += 1
            self._repairs += 1
            _log.warning("block %d of the weights %s arrived damaged", block, self._key)
            return
        self._missing.discard(block)
        if self._arrived is not None:
            self._arrived(block)

    def _finished(self, seconds: float) -> FetchedSnapshot:
        manifest = self._manifest
        assert manifest is not None and not self._missing
        with torch.no_grad():
            for part, received in zip(manifest.parts, self._wire_buffers, strict=True):
                if part.wire_dtype != part.dtype:
                    self._targets[part.name].copy_(received)
        return FetchedSnapshot(
            key=self._key,
            tensors=self._targets,
            digest=manifest.digest,
            payload_bytes=manifest.total_bytes,
            payload_by_source=dict(self._payload),
            socket=self._socket,
            seconds=seconds,
            source=self._source,
            shared=self._shared,
            resumes=self._resumes,
            repairs=self._repairs,
        )


def _require(connection: StreamingConnection, head: ResponseHead, status: int) -> None:
    """Raise _Refused unless the reply has this status."""
    if head.status != status:
        text = connection.body(head, 4096).decode(errors="replace").strip()
        raise _SourceFailed(f"it answers {head.status}: {text[:200]}", head.status)


def _describe(what: tuple[torch.dtype, tuple[int, ...]] | None) -> str:
    return "absent" if what is None else f"{what[0]} {list(what[1])}"


@dataclass(frozen=True, kw_only=True)
class FetchStats:
    """What a puller did so far.

    Args:
        asked: requests.
        replaced: those of them that a later one replaced before they began.
        arrived: snapshots that arrived whole.
        overtaken: those of them that a later one replaced before they were taken.
        failures: requests that failed.
        superseded: those of them that failed because the source had moved on to a newer snapshot.
        payload_bytes: payload of what arrived, as it travelled.
        socket: what the kernel counted for what arrived.
        last_error: why the last failure failed, ``""`` without one.
    """

    asked: int = 0
    replaced: int = 0
    arrived: int = 0
    overtaken: int = 0
    failures: int = 0
    superseded: int = 0
    payload_bytes: int = 0
    socket: SocketBytes = field(default_factory=SocketBytes)
    last_error: str = ""


class BackgroundFetcher:
    """One thread that fetches snapshots, one at a time, into spare memory.

    At most three buffers exist: one that is being filled, one that waits to be taken, one that the
    caller has. No call but :meth:`close` blocks.

    Args:
        token: the run's token.
        idle_seconds: the longest silence of a source.
        pull_seconds: the longest time for one snapshot, None for any.
    """

    def __init__(self, token: str, *, idle_seconds: float, pull_seconds: float | None = None):
        self._token, self._idle, self._longest = token, idle_seconds, pull_seconds
        self._changed = threading.Condition()
        self._wanted: tuple[tuple[str, ...], str] | None = None
        self._ready: FetchedSnapshot | None = None
        self._taken: FetchedSnapshot | None = None
        self._spare: list[Mapping[str, Tensor]] = []
        self._busy = False
        self._closed = False
        self._pulls = FetchStats()
        self._thread = threading.Thread(target=self._work, name="shoal-pull", daemon=True)
        self._thread.start()

    def request(self, sources: Sequence[str], key: str) -> None:
        """Ask for ``key``; a request that has not begun yet is replaced.

        Args:
            sources: ``HOST:PORT`` as for :func:`~shoal.transfer.client.fetch`.
            key: the snapshot's name.
        """
        with self._changed:
            replaced = self._wanted is not None
            self._wanted = tuple(sources), key
            self._count(asked=1, replaced=int(replaced))
            self._changed.notify_all()

    def take(self) -> FetchedSnapshot | None:
        """The snapshot that arrived last, None if there is none since the last call.

        Its tensors are the caller's until a later call returns another one, which makes them spare
        memory for the snapshots to come.
        """
        with self._changed:
            if self._ready is None:
                return None
            if self._taken is not None:
                self._spare.append(self._taken.tensors)
            self._taken, self._ready = self._ready, None
            return self._taken

    @property
    def busy(self) -> bool:
        """Whether a request is under way or waits."""
        with self._changed:
            return self._busy or self._wanted is not None

    def pulls(self) -> FetchStats:
        """What it did so far."""
        with self._changed:
            return self._pulls

    def close(self, seconds: float = 5.0) -> bool:
        """Give up what is under way and end the thread. Harmless when repeated.

        Args:
            seconds: the longest wait; the thread is in the way of nobody if it needs more.

        Returns:
            Whether the thread has ended.
        """
        with self._changed:
            self._closed = True
            self._changed.notify_all()
        self._thread.join(seconds)
        return not self._thread.is_alive()

    def _work(self) -> None:
        while True:
            with self._changed:
                self._busy = False
                self._changed.wait_for(lambda: self._closed or self._wanted is not None)
                if self._closed or self._wanted is None:
                    return
                (sources, key), self._wanted = self._wanted, None
                self._busy = True
                spare = self._spare.pop() if self._spare else None
            self._pull(sources, key, spare)

    def _pull(self, sources: tuple[str, ...], key: str, spare: Mapping[str, Tensor] | None) -> None:
        deadline = None if self._longest is None else monotonic() + self._longest
        try:
            fetched = fetch(
                sources,
                key,
                self._token,
                spare,
                idle_seconds=self._idle,
                deadline=deadline,
                stop=lambda: self._closed,
            )
        except Exception as error:
            # A failed pull is a pull that did not happen: the worker trains on. Its spare memory is let go,
            # for that may be what did not fit.
            ours = isinstance(error, ShoalError)
            _log.log(logging.INFO if ours else logging.ERROR, "%s", error, exc_info=not ours)
            with self._changed:
                self._count(failures=1, superseded=int(isinstance(error, SnapshotSuperseded)))
                self._pulls = replace(self._pulls, last_error=str(error) or repr(error))
            return
        with self._changed:
            overtaken = self._ready
            if overtaken is not None:
                self._spare.append(overtaken.tensors)
            self._ready = fetched
            self._count(
                arrived=1,
                overtaken=int(overtaken is not None),
                payload_bytes=fetched.payload_bytes,
                socket=fetched.socket,
            )

    def _count(self, **more: int | SocketBytes) -> None:
        now = {name: getattr(self._pulls, name) + value for name, value in more.items()}
        self._pulls = replace(self._pulls, **now)
