"""Getting a snapshot: block by block, verified, resumed where it broke off, from whoever has it."""

from __future__ import annotations

import json
import logging
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import groupby
from time import monotonic, sleep

import torch
from torch import Tensor

from shoal.errors import UsageError
from shoal.transfer.client import Broken, Connection, Head, Limits, Stalled
from shoal.transfer.counting import SocketBytes
from shoal.transfer.serialization import TransferError
from shoal.transfer.shared import SharedReader
from shoal.transfer.wire import (
    ABOUT_LIMIT_BYTES,
    BLOCK_BYTES,
    About,
    Flat,
    check_tensor,
    checked_key,
)

_log = logging.getLogger(__name__)
_PAUSE_SECONDS = 0.02
# Of the longest silence, the share for which a server is asked to wait: its answer still comes in time.
WAIT_SHARE = 0.8
_GONE = 410


class Superseded(TransferError):
    """A source has replaced this snapshot by a newer one, and no other source had it."""


class _Refused(Exception):
    """This source will not give it; asking again is of no use."""

    def __init__(self, text: str, status: int = 0):
        super().__init__(text)
        self.status = status


@dataclass(frozen=True, kw_only=True)
class Fetched:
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
) -> Fetched:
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
    limits = Limits(idle_seconds=idle_seconds, deadline=deadline, stop=stop)
    return Download(key, token, out, limits, tries).run(sources)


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
        with Connection(source, token, Limits(idle_seconds=idle_seconds)) as connection:
            head = connection.get("/latest")
            text = connection.body(head, 4096)
    except Broken as error:
        raise TransferError(f"{source} does not tell its latest weights: {error}") from error
    if head.status not in (200, 404):
        raise TransferError(f"{source} answers {head.status} when asked for its latest weights")
    with suppress(ValueError, TypeError, KeyError):
        key = json.loads(text)["key"]
        return key if isinstance(key, str) else None
    return None


class Download:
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
        limits: Limits,
        tries: int = 3,
        *,
        begins: Callable[[About, Flat], None] | None = None,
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
        self._begins, self._arrived = begins, arrived
        self._about: About | None = None
        self._targets: dict[str, Tensor] = {}
        self._landing: list[Tensor] = []
        self._flat = Flat([])
        self._missing: set[int] = set()
        self._socket = SocketBytes()
        self._payload: Counter[str] = Counter()
        self._damaged: Counter[int] = Counter()
        self._source, self._shared = "", False
        self._resumes = self._repairs = 0

    def run(self, sources: Sequence[str]) -> Fetched:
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
                self._from(source)
            except _Refused as error:
                reasons.append(f"{source}: {error}")
                gone = gone or error.status == _GONE
                _log.debug("%s from %s", self._key, reasons[-1])
                continue
            return self._finished(monotonic() - began)
        error = Superseded if gone else TransferError
        raise error(f"the weights {self._key} could not be fetched. {'; '.join(reasons)}")

    def _from(self, source: str) -> None:
        """Get what is missing from one source, or raise _Refused."""
        self._damaged.clear()
        failures = 0
        while True:
            before = (self._about is not None, len(self._missing))
            try:
                self._attempt(source)
                return
            except Stalled as error:
                raise _Refused(str(error)) from error
            except Broken as error:
                progress = (self._about is not None, len(self._missing)) != before
                failures = 1 if progress else failures + 1
                if failures >= self._tries:
                    raise _Refused(f"{error} ({failures} times)") from error
            sleep(_PAUSE_SECONDS * failures)

    def _attempt(self, source: str) -> None:
        """One connection."""
        with Connection(source, self._token, self._limits) as connection:
            try:
                if self._about is None:
                    self._source = source
                    self._begin(connection)
                else:
                    self._resumes += 1
                while self._missing:
                    self._source, self._shared = source, False
                    self._take_run(connection, source)
            finally:
                self._socket += connection.counted()

    def _begin(self, connection: Connection) -> None:
        """Learn what is to come, prepare memory for it, and look into shared memory."""
        head = connection.get(f"/weights/{self._key}/about", self._patience())
        _require(connection, head, 200)
        text = connection.body(head, ABOUT_LIMIT_BYTES)
        try:
            about = About.from_json(text)
        except TransferError as error:
            raise _Refused(str(error)) from error
        if about.key != self._key:
            raise _Refused(f"it describes {about.key!r}")
        self._prepare_memory(about)
        self._about, self._missing = about, set(range(about.blocks))
        if self._begins is not None:
            self._begins(about, self._flat)
        if about.place is not None:
            self._read_shared(about)
            self._damaged.clear()

    def _patience(self) -> dict[str, str]:
        return {"Shoal-Wait": f"{self._limits.idle_seconds * WAIT_SHARE:.3f}"}

    def _prepare_memory(self, about: About) -> None:
        out = self._out
        if out is not None:
            ours = {name: (tensor.dtype, tuple(tensor.shape)) for name, tensor in out.items()}
            theirs = {part.name: (part.dtype, part.shape) for part in about.parts}
            for name in {**ours, **theirs}:
                if ours.get(name) != theirs.get(name):
                    raise TransferError(
                        f"weights {self._key}: {name} is {_told(theirs.get(name))} at the sender and "
                        f"{_told(ours.get(name))} here; replicas must have the same shapes"
                    )
        for part in about.parts:
            target = torch.empty(part.shape, dtype=part.dtype) if out is None else out[part.name]
            self._targets[part.name] = target.detach()
            same = part.wire_dtype == part.dtype
            self._landing.append(
                target.detach() if same else torch.empty(part.shape, dtype=part.wire_dtype)
            )
        self._flat = Flat(self._landing)

    def _read_shared(self, about: About) -> None:
        """Take all blocks from shared memory, if this is the publisher's host."""
        assert about.place is not None
        try:
            with SharedReader(about.place, about.total_bytes) as reader:
                for block in range(about.blocks):
                    self._limits.check()
                    reader.read_into(self._flat, *about.span(block))
                    self._verify(about, block)
        except OSError as error:
            _log.debug("%s does not come through shared memory: %s", self._key, error)
        self._shared = not self._missing

    def _take_run(self, connection: Connection, source: str) -> None:
        """Get the first row of missing blocks that follow each other."""
        about = self._about
        assert about is not None
        order = sorted(self._missing)
        _, group = next(groupby(enumerate(order), lambda pair: pair[1] - pair[0]))
        blocks = [block for _, block in group]
        start, stop = blocks[0] * BLOCK_BYTES, about.span(blocks[-1])[1]
        wanted = {"Range": f"bytes={start}-{stop - 1}", **self._patience()}
        head = connection.get(f"/weights/{self._key}", wanted)
        _require(connection, head, 206)
        if head.headers.get("shoal-digest") != about.digest:
            raise _Refused("it has other weights under this key")
        spoken = f"bytes {start}-{stop - 1}/{about.total_bytes}"
        if head.length != stop - start or head.headers.get("content-range") != spoken:
            raise _Refused(
                f"it gives {head.headers.get('content-range')!r} where {spoken!r} is due"
            )
        for block in blocks:
            for piece in self._flat.pieces(*about.span(block)):
                for got in connection.filling(piece):
                    self._payload[source] += got
            self._verify(about, block)
            if self._damaged[block] >= self._tries:
                first, last = about.span(block)
                raise _Refused(
                    f"block {block} (bytes {first} to {last - 1}) arrived damaged "
                    f"{self._damaged[block]} times"
                )

    def _verify(self, about: About, block: int) -> None:
        if self._flat.checksum(*about.span(block)) != about.checksums[block]:
            self._damaged[block] += 1
            self._repairs += 1
            _log.warning("block %d of the weights %s arrived damaged", block, self._key)
            return
        self._missing.discard(block)
        if self._arrived is not None:
            self._arrived(block)

    def _finished(self, seconds: float) -> Fetched:
        about = self._about
        assert about is not None and not self._missing
        with torch.no_grad():
            for part, landed in zip(about.parts, self._landing, strict=True):
                if part.wire_dtype != part.dtype:
                    self._targets[part.name].copy_(landed)
        return Fetched(
            key=self._key,
            tensors=self._targets,
            digest=about.digest,
            payload_bytes=about.total_bytes,
            payload_by_source=dict(self._payload),
            socket=self._socket,
            seconds=seconds,
            source=self._source,
            shared=self._shared,
            resumes=self._resumes,
            repairs=self._repairs,
        )


def _require(connection: Connection, head: Head, status: int) -> None:
    """Raise _Refused unless the reply has this status."""
    if head.status != status:
        text = connection.body(head, 4096).decode(errors="replace").strip()
        raise _Refused(f"it answers {head.status}: {text[:200]}", head.status)


def _told(what: tuple[torch.dtype, tuple[int, ...]] | None) -> str:
    return "absent" if what is None else f"{what[0]} {list(what[1])}"
