"""Verified, resumable snapshot downloads, in the foreground or the background.

A *chain* is a pipelined broadcast, in which each worker relays blocks as they arrive.

Broadcasting N bytes among p workers moves (p-1)N bytes and takes little longer than one transfer.
If a worker dies, its successor resumes from another source. A stalled worker can make several
successors fall back to the leader at once, which is correct but moves more data.
"""

from __future__ import annotations

import json
import logging
import threading
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby
from time import sleep

import torch
from torch import Tensor

from shoal._support.worker_thread import WorkerThread
from shoal.distributed.control.connection import AuthenticationFailed, Connection, ResponseHead
from shoal.distributed.transfer.serialization import (
    MAX_MANIFEST_BYTES,
    SnapshotManifest,
    TensorBytes,
    TransferError,
    check_tensor,
    checked_key,
)
from shoal.distributed.transfer.server import WeightServer
from shoal.distributed.transfer.shm import SharedReader, SharedTensorHandle, map_shared_tensor
from shoal.distributed.transfer.snapshot_store import MissingSnapshot, Snapshot
from shoal.distributed.transfer.sockets import SocketBytes, socket_bytes_or_zero
from shoal.errors import ShoalError, UsageError

_log = logging.getLogger(__name__)
_PAUSE_SECONDS = 0.02
# Servers may long-poll for this fraction of the idle timeout, so their reply arrives in time.
_WAIT_SHARE = 0.8
# Attempts without progress, or corrupt copies of one block, that a source is allowed.
_TRIES = 3


class _SourceFailed(Exception):
    """Retrying this source will not help."""


@dataclass
class FetchedSnapshot:
    """A snapshot with transfer statistics. Its download fills it in, and returns it once it is complete.

    Attributes:
        digest: Identifies the key and content.
        payload_bytes: Size of the snapshot in its wire format.
        payload_by_source: Network payload from each source, including discarded bytes.
        socket: Traffic of all connections, including headers and manifests.
        source: The last source used.
        shared: Whether all data came through shared memory.
    """

    key: str
    tensors: dict[str, Tensor] = field(default_factory=dict)
    digest: str = ""
    payload_bytes: int = 0
    payload_by_source: Counter[str] = field(default_factory=Counter)
    socket: SocketBytes = field(default_factory=SocketBytes)
    source: str = ""
    shared: bool = False


def fetch(
    sources: Sequence[str],
    key: str,
    token: str,
    out: Mapping[str, Tensor] | None = None,
    *,
    idle_seconds: float,
    stop: Callable[[], bool] = lambda: False,
) -> FetchedSnapshot:
    """Download a snapshot, waiting briefly if it is not yet published.

    A broken transfer resumes at the first unverified byte, and corrupt blocks are fetched again.

    Args:
        sources: ``HOST:PORT`` of the servers to try, in order.
        out: Contiguous CPU tensors to receive into. Their contents are undefined after an error, so
            never pass live weights.
        idle_seconds: Silence after which a source is abandoned.
        stop: Polled about ten times a second. Returning True cancels the download.

    Raises:
        TransferError: Every source failed, or ``out`` does not match the snapshot.
        UsageError: An argument is invalid.
        TypeError: A tensor in ``out`` is unsupported.
    """
    return SnapshotDownload(key, token, idle_seconds, out, stop).run(sources)


def _wait_header(idle_seconds: float) -> dict[str, str]:
    """Return the header that lets a server wait for a snapshot, but reply within ``idle_seconds``."""
    return {"Shoal-Wait": f"{idle_seconds * _WAIT_SHARE:.3f}"}


def latest(source: str, token: str, *, idle_seconds: float, prefix: str = "") -> str | None:
    """Return a server's newest key with ``prefix``, if any. Failures raise ``TransferError``."""
    try:
        with Connection(source, token, idle_seconds) as connection:
            head = connection.request("GET", "/latest", {"Shoal-Prefix": prefix})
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
        on_block: Called with the index of each verified block.
    """

    def __init__(
        self,
        key: str,
        token: str,
        idle_seconds: float,
        out: Mapping[str, Tensor] | None = None,
        stop: Callable[[], bool] = lambda: False,
        on_manifest: Callable[[SnapshotManifest, TensorBytes], None] = lambda *_: None,
        on_block: Callable[[int], None] = lambda _: None,
    ) -> None:
        self.key = key
        self.token = token
        self.idle_seconds = idle_seconds
        self.out = out
        self.stop = stop
        self.on_manifest = on_manifest
        self.on_block = on_block

        if not idle_seconds > 0:
            raise UsageError(f"idle_seconds must be positive, got {self.idle_seconds}.")
        for name, tensor in (out or {}).items():
            check_tensor(f"out[{name!r}]", tensor)
        self._result = FetchedSnapshot(checked_key(key))
        self._manifest: SnapshotManifest | None = None
        self._wire_buffers: dict[str, Tensor] = {}
        self._flat = TensorBytes([])
        self._missing: set[int] = set()
        self._damaged: Counter[int] = Counter()

    def run(self, sources: Sequence[str]) -> FetchedSnapshot:
        """Try the sources in order."""
        if not sources:
            raise UsageError(f"Cannot fetch {self.key} from an empty list of sources.")
        reasons: list[str] = []
        for source in sources:
            try:
                self._fetch_from(source)
            except _SourceFailed as error:
                reasons.append(f"{source}: {error}")
                _log.debug("%s from %s", self.key, reasons[-1])
                continue
            for name, tensor in self._result.tensors.items():
                if tensor is not self._wire_buffers[name]:
                    tensor.copy_(self._wire_buffers[name])
            return self._result
        raise TransferError(f"Could not fetch snapshot {self.key}. {'; '.join(reasons)}")

    def _check_stop(self) -> None:
        if self.stop():
            raise TransferError("The transfer was stopped.")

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
                if failures >= _TRIES:
                    raise _SourceFailed(f"{error} ({failures} times)") from error
            sleep(_PAUSE_SECONDS * failures)

    def _attempt(self, source: str) -> None:
        result = self._result
        with Connection(source, self.token, self.idle_seconds, self._check_stop) as connection:
            try:
                if self._manifest is None:
                    result.source = source
                    self._begin(connection)
                while self._missing:
                    result.source = source
                    result.shared = False
                    self._fetch_range(connection, source)
            finally:
                result.socket += socket_bytes_or_zero(connection.socket)

    def _begin(self, connection: Connection) -> None:
        """Read the manifest, allocate buffers and try shared memory."""
        head = connection.request(
            "GET", f"/weights/{self.key}/about", _wait_header(self.idle_seconds)
        )
        _require(connection, head, 200)
        text = connection.body(head, MAX_MANIFEST_BYTES)
        try:
            manifest = SnapshotManifest.from_json(text)
        except TransferError as error:
            raise _SourceFailed(str(error)) from error
        if manifest.key != self.key:
            raise _SourceFailed(f"got the manifest of {manifest.key!r}")
        self._prepare_memory(manifest)
        self._manifest, self._missing = manifest, set(range(manifest.blocks))
        self._result.digest = manifest.digest
        self._result.payload_bytes = manifest.total_bytes
        self.on_manifest(manifest, self._flat)
        if manifest.location is not None:
            self._read_shared(manifest)
            self._damaged.clear()

    def _prepare_memory(self, manifest: SnapshotManifest) -> None:
        out = self.out
        if out is not None:
            ours = {name: (tensor.dtype, tuple(tensor.shape)) for name, tensor in out.items()}
            theirs = {part.name: (part.dtype, part.shape) for part in manifest.parts}
            for name in {**ours, **theirs}:
                if ours.get(name) != theirs.get(name):
                    raise TransferError(
                        f"In snapshot {self.key}, {name} is {_describe(theirs.get(name))} at the sender"
                        f" but {_describe(ours.get(name))} here. All replicas must have the same shapes."
                    )
        for part in manifest.parts:
            target = torch.empty(part.shape, dtype=part.dtype) if out is None else out[part.name]
            self._result.tensors[part.name] = buffer = target.detach()
            if part.wire_dtype != part.dtype:
                buffer = torch.empty(part.shape, dtype=part.wire_dtype)
            self._wire_buffers[part.name] = buffer
        self._flat = TensorBytes(self._wire_buffers.values())

    def _read_shared(self, manifest: SnapshotManifest) -> None:
        assert manifest.location is not None
        try:
            with closing(SharedReader(manifest.location, manifest.total_bytes)) as reader:
                for block in range(manifest.blocks):
                    self._check_stop()
                    reader.read_into(self._flat, *manifest.span(block))
                    self._verify(manifest, block)
        except OSError as error:
            _log.debug("Cannot read %s from shared memory: %s", self.key, error)
        self._result.shared = not self._missing

    def _fetch_range(self, connection: Connection, source: str) -> None:
        """Fetch the first contiguous run of missing blocks."""
        manifest = self._manifest
        assert manifest is not None
        order = sorted(self._missing)
        _, group = next(groupby(enumerate(order), lambda pair: pair[1] - pair[0]))
        blocks = [block for _, block in group]
        start = manifest.span(blocks[0])[0]
        stop = manifest.span(blocks[-1])[1]
        wanted = {"Range": f"bytes={start}-{stop - 1}", **_wait_header(self.idle_seconds)}
        head = connection.request("GET", f"/weights/{self.key}", wanted)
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
                    self._result.payload_by_source[source] += got
            self._verify(manifest, block)
            if self._damaged[block] >= _TRIES:
                first, last = manifest.span(block)
                raise _SourceFailed(
                    f"block {block} (bytes {first} to {last - 1}) arrived damaged "
                    f"{self._damaged[block]} times"
                )

    def _verify(self, manifest: SnapshotManifest, block: int) -> None:
        if self._flat.checksum(*manifest.span(block)) != manifest.checksums[block]:
            self._damaged[block] += 1
            _log.warning("Block %d of snapshot %s failed its checksum.", block, self.key)
            return
        self._missing.discard(block)
        self.on_block(block)


def _require(connection: Connection, head: ResponseHead, status: int) -> None:
    if head.status != status:
        text = connection.body(head, 4096).decode(errors="replace").strip()
        raise _SourceFailed(f"HTTP {head.status} {text[:200]}")


def _describe(what: tuple[torch.dtype, tuple[int, ...]] | None) -> str:
    return "absent" if what is None else f"{what[0]} {list(what[1])}"


class BackgroundFetcher:
    """Downloads one snapshot at a time in a thread.

    At most three buffers exist: one downloading, one ready and one held by the caller. Only
    :meth:`close` blocks.

    Attributes:
        last_error: Why the latest failed download failed.
    """

    def __init__(self, token: str, *, idle_seconds: float):
        self._fetch = partial(fetch, token=token, idle_seconds=idle_seconds)
        self._changed = threading.Condition()
        self._wanted: tuple[tuple[str, ...], str] | None = None
        self._ready: FetchedSnapshot | None = None
        self._taken: FetchedSnapshot | None = None
        self._spare: list[Mapping[str, Tensor]] = []
        self._busy = False
        self._closed = False
        self.last_error = ""
        self._thread = WorkerThread(target=self._work, name="shoal-pull", daemon=True)
        self._thread.start()

    def request(self, sources: Sequence[str], key: str) -> None:
        """Queue a download, replacing any that has not started."""
        with self._changed:
            self._wanted = tuple(sources), key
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
        try:
            fetched = self._fetch(sources, key, out=spare, stop=lambda: self._closed)
        except Exception as error:
            # Training continues without this snapshot. Drop the buffer, whose shape may be the
            # cause.
            ours = isinstance(error, ShoalError)
            _log.log(logging.INFO if ours else logging.ERROR, "%s", error, exc_info=not ours)
            self.last_error = str(error) or repr(error)
            return
        with self._changed:
            if self._ready is not None:
                self._spare.append(self._ready.tensors)
            self._ready = fetched


def upstream(order: Sequence[int], rank: int) -> list[int]:
    """List a rank's sources: its predecessor, the leader (``order[0]``), then other earlier ranks."""
    if rank not in order:
        raise UsageError(f"Rank {rank} is not in the chain {list(order)}.")
    before = list(order[: list(order).index(rank)])
    return list(dict.fromkeys([*before[-1:], *before[:1], *reversed(before)]))


def relay(
    server: WeightServer,
    key: str,
    upstream_sources: Sequence[str],
    token: str,
    *,
    idle_seconds: float,
    keep: int = 2,
    on_block: Callable[[], None] = lambda: None,
) -> FetchedSnapshot:
    """Fetch a snapshot while serving each verified block from ``server``.

    Arguments and errors are those of :func:`fetch`. The last ``keep``
    relayed snapshots stay served in the sender's wire format, and the result's tensors must not change
    during that time. If the fetch fails, waiting readers fail immediately. ``on_block`` is called whenever
    a block can be served.

    Raises:
        UsageError: ``server`` is closed or already serves ``key``.
    """
    passing: list[Snapshot] = []
    server.snapshots.expect(checked_key(key))

    def on_manifest(manifest: SnapshotManifest, flat: TensorBytes) -> None:
        missing = set(range(manifest.blocks))
        snapshot = Snapshot(key, lambda: (manifest, flat, None), missing=missing)
        server.snapshots.put(snapshot, own=False, keep=keep)
        passing.append(snapshot)

    def arrived(block: int) -> None:
        passing[0].arrived(block)
        on_block()

    download = SnapshotDownload(key, token, idle_seconds, on_manifest=on_manifest, on_block=arrived)
    try:
        return download.run(upstream_sources)
    except BaseException:
        for snapshot in passing:
            snapshot.fail()
        if passing or not server.snapshots.serves(key):
            server.snapshots.remove(key, MissingSnapshot.FAILED)
        raise


def map_from_publisher(
    server: WeightServer,
    key: str,
    name: str,
    source: str,
    token: str,
    *,
    idle_seconds: float,
    keep: int = 2,
) -> tuple[Tensor | None, SocketBytes]:
    """Map a single-tensor snapshot from a publisher on this host, and serve it as ``name``.

    Returns:
        The read-only tensor, or None if it must be fetched instead, and the socket traffic.

    Raises:
        TimeoutError: The publisher sent or published nothing within ``idle_seconds``.
    """
    socket = SocketBytes()
    try:
        with Connection(source, token, idle_seconds) as connection:
            head = connection.request("GET", f"/weights/{key}/lent", _wait_header(idle_seconds))
            text = connection.body(head, 4096)
            socket = socket_bytes_or_zero(connection.socket)
        if head.status == 404:  # The server has already waited for it.
            raise TimeoutError(f"{source} has not published {key}")
        reply = json.loads(text) if head.status == 200 else None
        if reply is None:
            return None, socket
        handle = SharedTensorHandle.from_json(reply)
        tensor = map_shared_tensor(handle)
    except TimeoutError:
        raise
    except (OSError, ValueError, KeyError, TypeError) as error:
        _log.debug("Cannot map %s from shared memory: %s", key, error)
        return None, socket
    server.publish_shared(key, name, handle, tensor, keep=keep)
    return tensor, socket
