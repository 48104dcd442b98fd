"""Verified, resumable snapshot downloads, in the foreground or the background."""

from __future__ import annotations

import json
import logging
import threading
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import groupby
from time import monotonic, sleep

import torch
from torch import Tensor

from shoal.distributed.control.connection import AuthenticationFailed, Connection, ResponseHead
from shoal.distributed.transfer.serialization import (
    MAX_MANIFEST_BYTES,
    SnapshotManifest,
    TensorBytes,
    TransferError,
    check_tensor,
    checked_key,
)
from shoal.distributed.transfer.shm import SharedReader
from shoal.distributed.transfer.sockets import SocketBytes, socket_bytes_or_zero
from shoal.errors import ShoalError, UsageError

_log = logging.getLogger(__name__)
_PAUSE_SECONDS = 0.02
# Servers may long-poll for this fraction of the idle timeout, so their reply arrives in time.
WAIT_SHARE = 0.8
_GONE = 410


@dataclass(frozen=True, kw_only=True)
class TransferLimits:
    """Conditions that end a transfer. See :func:`fetch` for the fields."""

    idle_seconds: float
    deadline: float | None = None
    stop: Callable[[], bool] | None = None

    def check(self) -> None:
        """Raise ``TransferError`` if the transfer is stopped or past its deadline."""
        if self.stop is not None and self.stop():
            raise TransferError("The transfer was stopped.")
        if self.deadline is not None and monotonic() >= self.deadline:
            raise TransferError("The transfer exceeded its deadline.")

    def connect(self, address: str, token: str) -> Connection:
        """Open a connection that checks these limits on every read."""
        return Connection(address, token, self.idle_seconds, self.check)


class SnapshotSuperseded(TransferError):
    """A source has replaced this snapshot by a newer one, and no other source had it."""


class _SourceFailed(Exception):
    """Retrying this source will not help."""

    def __init__(self, text: str, status: int = 0):
        super().__init__(text)
        self.status = status


@dataclass(frozen=True, kw_only=True)
class FetchedSnapshot:
    """A complete snapshot with transfer statistics.

    Attributes:
        digest: Identifies the key and content.
        payload_bytes: Size of the snapshot in its wire format.
        payload_by_source: Network payload from each source, including discarded bytes.
        socket: Traffic of all connections, including headers and manifests.
        source: The last source used.
        shared: Whether all data came through shared memory.
        resumes: Number of reconnections.
        repairs: Number of corrupt blocks that were fetched again.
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
        """Bytes received, including HTTP headers."""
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
    """Download a snapshot, waiting briefly if it is not yet published.

    A broken transfer resumes at the first unverified byte, and corrupt blocks are fetched again.

    Args:
        sources: ``HOST:PORT`` of the servers to try, in order.
        out: Contiguous CPU tensors to receive into. Their contents are undefined after an error, so
            never pass live weights.
        idle_seconds: Silence after which a source is abandoned.
        deadline: A ``time.monotonic()`` value at which to give up.
        tries: Attempts without progress, or corrupt copies of one block, allowed per source.
        stop: Polled about ten times a second. Returning True cancels the download.

    Raises:
        TransferError: Every source failed, or ``out`` does not match the snapshot.
        SnapshotSuperseded: Every source failed, and one has a newer snapshot.
        UsageError: An argument is invalid.
        TypeError: A tensor in ``out`` is unsupported.
    """
    limits = TransferLimits(idle_seconds=idle_seconds, deadline=deadline, stop=stop)
    return SnapshotDownload(key, token, out, limits, tries).run(sources)


def latest(source: str, token: str, *, idle_seconds: float) -> str | None:
    """Return a server's newest key, or None if it has none. Failures raise ``TransferError``."""
    try:
        with Connection(source, token, idle_seconds) as connection:
            head = connection.request("GET", "/latest")
            text = connection.body(head, 4096)
    except OSError as error:
        raise TransferError(f"Could not get the latest key from {source}: {error}") from error
    if head.status not in (200, 404):
        raise TransferError(f"Could not get the latest key from {source}: HTTP {head.status}")
    with suppress(ValueError, TypeError, KeyError):
        key = json.loads(text)["key"]
        return key if isinstance(key, str) else None
    return None


class SnapshotDownload:
    """The state of one :func:`fetch`.

    Args:
        on_manifest: Called once with the manifest and the receive buffers.
        arrived: Called with the index of each verified block.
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
                f"idle_seconds and tries must be positive, got {limits.idle_seconds} and {tries}."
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
        """Try the sources in order."""
        if not sources:
            raise UsageError(f"Cannot fetch {self._key} from an empty list of sources.")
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
        raise error(f"Could not fetch snapshot {self._key}. {'; '.join(reasons)}")

    def _fetch_from(self, source: str) -> None:
        self._damaged.clear()
        failures = 0
        while True:
            before = (self._manifest is not None, len(self._missing))
            try:
                self._attempt(source)
                return
            except (TimeoutError, AuthenticationFailed) as error:
                raise _SourceFailed(str(error)) from error
            except OSError as error:
                progress = (self._manifest is not None, len(self._missing)) != before
                failures = 1 if progress else failures + 1
                if failures >= self._tries:
                    raise _SourceFailed(f"{error} ({failures} times)") from error
            sleep(_PAUSE_SECONDS * failures)

    def _attempt(self, source: str) -> None:
        with self._limits.connect(source, self._token) as connection:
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
                self._socket += socket_bytes_or_zero(connection.socket)

    def _begin(self, connection: Connection) -> None:
        """Read the manifest, allocate buffers and try shared memory."""
        head = connection.request("GET", f"/weights/{self._key}/about", self._wait_header())
        _require(connection, head, 200)
        text = connection.body(head, MAX_MANIFEST_BYTES)
        try:
            manifest = SnapshotManifest.from_json(text)
        except TransferError as error:
            raise _SourceFailed(str(error)) from error
        if manifest.key != self._key:
            raise _SourceFailed(f"got the manifest of {manifest.key!r}")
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
                        f"In snapshot {self._key}, {name} is {_describe(theirs.get(name))} at the sender"
                        f" but {_describe(ours.get(name))} here. All replicas must have the same shapes."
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
        assert manifest.location is not None
        try:
            with SharedReader(manifest.location, manifest.total_bytes) as reader:
                for block in range(manifest.blocks):
                    self._limits.check()
                    reader.read_into(self._flat, *manifest.span(block))
                    self._verify(manifest, block)
        except OSError as error:
            _log.debug("Cannot read %s from shared memory: %s", self._key, error)
        self._shared = not self._missing

    def _fetch_range(self, connection: Connection, source: str) -> None:
        """Fetch the first contiguous run of missing blocks."""
        manifest = self._manifest
        assert manifest is not None
        order = sorted(self._missing)
        _, group = next(groupby(enumerate(order), lambda pair: pair[1] - pair[0]))
        blocks = [block for _, block in group]
        start = manifest.span(blocks[0])[0]
        stop = manifest.span(blocks[-1])[1]
        wanted = {"Range": f"bytes={start}-{stop - 1}", **self._wait_header()}
        head = connection.request("GET", f"/weights/{self._key}", wanted)
        _require(connection, head, 206)
        if head.headers.get("shoal-digest") != manifest.digest:
            raise _SourceFailed("the source has other weights under this key")
        expected_range = f"bytes {start}-{stop - 1}/{manifest.total_bytes}"
        if head.length != stop - start or head.headers.get("content-range") != expected_range:
            raise _SourceFailed(
                f"expected {expected_range!r}, got {head.headers.get('content-range')!r}"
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
            _log.warning("Block %d of snapshot %s failed its checksum.", block, self._key)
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


def _require(connection: Connection, head: ResponseHead, status: int) -> None:
    if head.status != status:
        text = connection.body(head, 4096).decode(errors="replace").strip()
        raise _SourceFailed(f"HTTP {head.status} {text[:200]}", head.status)


def _describe(what: tuple[torch.dtype, tuple[int, ...]] | None) -> str:
    return "absent" if what is None else f"{what[0]} {list(what[1])}"


@dataclass(frozen=True, kw_only=True)
class FetchStats:
    """Counters of a :class:`BackgroundFetcher`.

    Attributes:
        replaced: Requests replaced before they started.
        overtaken: Snapshots that arrived but were replaced before they were taken.
        superseded: Failures caused by the source having a newer snapshot.
        payload_bytes, socket: Traffic of the successful downloads.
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
    """Downloads one snapshot at a time in a thread, each within ``pull_seconds`` if that is set.

    At most three buffers exist: one downloading, one ready and one held by the caller. Only
    :meth:`close` blocks.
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
        """Queue a download, replacing any that has not started."""
        with self._changed:
            replaced = self._wanted is not None
            self._wanted = tuple(sources), key
            self._count(asked=1, replaced=int(replaced))
            self._changed.notify_all()

    def take(self) -> FetchedSnapshot | None:
        """Return the newest untaken snapshot, if any. The previous one's tensors are then reused."""
        with self._changed:
            if self._ready is None:
                return None
            if self._taken is not None:
                self._spare.append(self._taken.tensors)
            self._taken, self._ready = self._ready, None
            return self._taken

    @property
    def busy(self) -> bool:
        """Whether a download is running or queued."""
        with self._changed:
            return self._busy or self._wanted is not None

    def pulls(self) -> FetchStats:
        with self._changed:
            return self._pulls

    def close(self, seconds: float = 5.0) -> bool:
        """Cancel any download, and return whether the thread ended within ``seconds``."""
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
            # Training continues without this snapshot. Drop the buffer, whose shape may be the
            # cause.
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
