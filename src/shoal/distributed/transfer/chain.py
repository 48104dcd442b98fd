"""Pipelined broadcast, in which each worker forwards blocks as they arrive.

Broadcasting N bytes among p workers moves (p-1)N bytes and takes little longer than one transfer.
If a worker dies, its successor resumes from another source. A stalled worker can make several
successors fall back to the leader at once, which is correct but moves more data.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Sequence

from torch import Tensor

from shoal.distributed.control.connection import Connection
from shoal.distributed.transfer.client import FetchedSnapshot, SnapshotDownload, wait_header
from shoal.distributed.transfer.serialization import SnapshotManifest, TensorBytes, checked_key
from shoal.distributed.transfer.server import WeightServer
from shoal.distributed.transfer.shm import SharedTensorHandle, map_shared_tensor
from shoal.distributed.transfer.snapshot_store import MissingSnapshot, Snapshot
from shoal.distributed.transfer.sockets import SocketBytes, socket_bytes_or_zero
from shoal.errors import UsageError

_log = logging.getLogger(__name__)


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

    Arguments and errors are those of :func:`~shoal.distributed.transfer.client.fetch`. The last ``keep``
    relayed snapshots stay served in the sender's wire format, and the result's tensors must not change
    during that time. If the fetch fails, waiting readers fail immediately. ``on_block`` is called whenever
    a block can be served.

    Raises:
        UsageError: ``server`` is closed or already serves ``key``.
    """
    passing: list[Snapshot] = []
    server.snapshots.expect(checked_key(key))

    def on_manifest(manifest: SnapshotManifest, flat: TensorBytes) -> None:
        passing.append(server.publish_arriving(manifest, flat, keep=keep))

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
            head = connection.request("GET", f"/weights/{key}/lent", wait_header(idle_seconds))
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
