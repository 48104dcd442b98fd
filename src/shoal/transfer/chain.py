"""A broadcast along a chain: every worker passes on what it has while the rest is still arriving.

The leader sends its N bytes once, each follower but the last sends them once: p workers move exactly
(p-1)N bytes of payload, and the whole takes little longer than one transfer. A worker that dies costs
its successor a switch to the next source of its list, where it goes on at its first missing byte.

A worker that is *silent* (stopped, not dead) is noticed by all behind it at about the same time, so
that several of them may turn to the leader: still correct, but more than (p-1)N.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Mapping, Sequence

from torch import Tensor

from shoal.errors import UsageError
from shoal.transfer.client import (
    WAIT_SHARE,
    ConnectionBroken,
    ConnectionStalled,
    FetchedSnapshot,
    SnapshotDownload,
    StreamingConnection,
    TransferLimits,
)
from shoal.transfer.serialization import SnapshotManifest, TensorBytes, checked_key
from shoal.transfer.server import WeightServer
from shoal.transfer.shm import SharedTensorHandle, map_shared_tensor
from shoal.transfer.snapshot_store import MissingSnapshot, Snapshot
from shoal.transfer.sockets import SocketBytes

_log = logging.getLogger(__name__)


def upstream(order: Sequence[int], rank: int) -> list[int]:
    """Whom to fetch from, best first: the predecessor, the leader, then the others before it.

    Args:
        order: in which the broadcast visits the workers, the one that has the weights first.
        rank: who asks.

    Returns:
        Ranks; empty for the leader.

    Raises:
        UsageError: ``rank`` is not in the order.
    """
    if rank not in order:
        raise UsageError(f"rank = {rank} is not in the chain {list(order)}")
    before = list(order[: list(order).index(rank)])
    return list(dict.fromkeys([*before[-1:], *before[:1], *reversed(before)]))


def relay(
    server: WeightServer,
    key: str,
    upstream_sources: Sequence[str],
    token: str,
    out: Mapping[str, Tensor] | None = None,
    *,
    idle_seconds: float,
    deadline: float | None = None,
    tries: int = 3,
    keep: int = 2,
    stop: Callable[[], bool] | None = None,
) -> FetchedSnapshot:
    """Fetch ``key`` and serve it to others at the same time.

    Whoever asks this server for ``key`` meanwhile is sent each block as soon as it is verified here.
    Afterwards the snapshot stays served like a published one, in the sender's wire format; if it does
    not arrive, those who wait for it are told at once.

    Args:
        server: this worker's.
        key: the snapshot's name.
        upstream_sources: ``HOST:PORT`` as for :func:`~shoal.transfer.client.fetch`, in the order of
            :func:`upstream`.
        token: the run's token.
        out: as for ``fetch``; and it must not change while the snapshot is served, since it is served
            from there (tensors that were rounded to bfloat16 for the wire are served from their own
            memory).
        idle_seconds: the longest silence of a source.
        deadline: instant of ``time.monotonic()`` at which to give up, None for never.
        tries: as for ``fetch``.
        keep: how many snapshots passed on stay served here, this one included.
        stop: asked about ten times a second whether to give up.

    Returns:
        The snapshot.

    Raises:
        TransferError: no source gave it; nothing of it is handed out or served any more.
        Superseded: likewise, and one of them has a newer one.
        UsageError: as for ``fetch``; or this server already serves ``key``, or is closed.
        TypeError: as for ``fetch``.
    """
    passing: list[Snapshot] = []
    server.shelf.expect(checked_key(key))

    def on_manifest(manifest: SnapshotManifest, flat: TensorBytes) -> None:
        passing.append(server.publish_arriving(manifest, flat, keep=keep))

    download = SnapshotDownload(
        key,
        token,
        out,
        TransferLimits(idle_seconds=idle_seconds, deadline=deadline, stop=stop),
        tries,
        on_manifest=on_manifest,
        arrived=lambda block: passing[0].arrived(block),
    )
    try:
        return download.run(upstream_sources)
    except BaseException:
        for snapshot in passing:
            snapshot.fail()
        if passing or not server.shelf.serves(key):
            server.shelf.take_down(key, MissingSnapshot.FAILED)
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
    """Read ``key`` where its publisher, on this host, has written it; and serve it to others, as :func:`relay`.

    Args:
        server, key, token, keep: as for :func:`relay`.
        name: of the one tensor in the snapshot.
        source: ``HOST:PORT`` of the publisher.
        idle_seconds: its longest silence.

    Returns:
        The tensor, into which nobody writes, and what the kernel counted for asking; None: it has to
        be fetched.

    Raises:
        Stalled: the publisher is silent, or has published nothing for as long: to wait again is of no use.
    """
    socket = SocketBytes()
    try:
        with StreamingConnection(
            source, token, TransferLimits(idle_seconds=idle_seconds)
        ) as connection:
            headers = {"Shoal-Wait": f"{idle_seconds * WAIT_SHARE:.3f}"}
            head = connection.get(f"/weights/{key}/lent", headers)
            text = connection.body(head, 4096)
            socket = connection.counted()
        if head.status == 404:  # it has been waited for
            raise ConnectionStalled(f"{source} has not published {key}")
        reply = json.loads(text) if head.status == 200 else None
        if reply is None:
            return None, socket
        handle = SharedTensorHandle.from_json(reply)
        tensor = map_shared_tensor(handle)
    except ConnectionStalled:
        raise
    except (ConnectionBroken, OSError, ValueError, KeyError, TypeError) as error:
        _log.debug("%s is not read where it lies: %s", key, error)
        return None, socket
    server.publish_shared(key, name, handle, tensor, keep=keep)
    return tensor, socket
