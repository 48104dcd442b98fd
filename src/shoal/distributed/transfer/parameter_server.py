"""The HTTP protocol of the parameter server.

Routes and their headers::

    GET  /variable  pull; Shoal-Version (update count), Shoal-Counted (last number per sender)
    POST /variable  push; Shoal-Sender, Shoal-Number, Shoal-Term; returns {"version": N}
    PUT  /variable  take over as primary; Shoal-Version, Shoal-Counted, Shoal-Term

``Shoal-Coverage`` holds the sample positions that the body accounts for. ``Shoal-Term`` counts the sync
points at which the sender has agreed on a primary.
``Shoal-Wire`` is ``fp32`` or ``bf16``, and ``Shoal-Checksum`` is the body's CRC-32. Senders number
their pushes, so a push repeated after a reconnect or failover is applied only once.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from time import sleep
from typing import Protocol

import torch
from torch import Tensor

from shoal.data.coverage import EMPTY, Coverage
from shoal.distributed.control.connection import Connection, ResponseHead
from shoal.distributed.transfer.serialization import TensorBytes, TransferError
from shoal.distributed.transfer.sockets import SocketBytes, socket_bytes_or_zero

PATH = "/variable"
STATUS_CORRUPT, STATUS_MOVED = 422, 410
_TRIES = 3
_PAUSE_SECONDS = 0.02


@dataclass(frozen=True, kw_only=True, eq=False)
class ParameterServerState:
    """A read-only version of the variable.

    Attributes:
        version: Number of updates applied.
        counted: The last sequence number applied for each sender.
        coverage: The positions of the updates applied.
    """

    value: Tensor
    version: int
    counted: Mapping[str, int] = field(default_factory=dict[str, int])
    coverage: Coverage = EMPTY


@dataclass(frozen=True, kw_only=True, eq=False)
class Push:
    """An update, and the positions that it accounts for. ``number`` counts a sender's pushes from 1."""

    sender: str
    number: int
    change: Tensor
    coverage: Coverage = EMPTY
    term: int = 0

    def headers(self) -> dict[str, str]:
        return {
            "Shoal-Sender": self.sender,
            "Shoal-Number": str(self.number),
            "Shoal-Coverage": self.coverage.encode(),
            "Shoal-Term": str(self.term),
        }

    @classmethod
    def from_headers(cls, change: Tensor, headers: Mapping[str, str]) -> Push:
        """Invert :meth:`headers`, given lowercase header names."""
        return cls(
            sender=headers["shoal-sender"],
            number=int(headers["shoal-number"]),
            change=change,
            coverage=Coverage.decode(headers["shoal-coverage"]),
            term=int(headers["shoal-term"]),
        )


class PrimaryChanged(Exception):
    """Another worker is now the primary."""


class ParameterServerBackend(Protocol):
    """The variable behind the routes. Its methods are called from server threads."""

    def view(self) -> ParameterServerState | None:
        """Return the current state, or None if there is none."""
        ...

    def add(self, push: Push, /) -> int:
        """Apply an update at most once and return the update count, or raise ``PrimaryChanged``."""
        ...

    def accept_handover(self, view: ParameterServerState, term: int) -> None:
        """Take over from a leaving primary that has seen ``term`` sync points.

        Raises:
            PrimaryChanged: A later sync point has already chosen another primary.
        """
        ...


def to_wire(value: Tensor, wire: str) -> Tensor:
    """Convert a tensor to a contiguous CPU tensor in the wire format."""
    is_narrow = wire == "bf16" and value.is_floating_point()
    kind = torch.bfloat16 if is_narrow else value.dtype
    return value.detach().to("cpu", kind).contiguous()


def allocate_wire_buffer(like: Tensor, wire: str) -> Tensor:
    """Allocate a buffer to receive a tensor shaped like ``like``."""
    return torch.empty(like.shape, dtype=to_wire(like[:0], wire).dtype)


def checksum(flat: TensorBytes) -> str:
    """Return the value of the ``Shoal-Checksum`` header."""
    return str(flat.checksum(0, flat.length_bytes))


def state_to_headers(view: ParameterServerState) -> dict[str, str]:
    counted = json.dumps(dict(view.counted), separators=(",", ":"))
    return {
        "Shoal-Version": str(view.version),
        "Shoal-Counted": counted,
        "Shoal-Coverage": view.coverage.encode(),
    }


def state_from_headers(value: Tensor, headers: Mapping[str, str]) -> ParameterServerState:
    """Invert :func:`state_to_headers`, given lowercase header names."""
    return ParameterServerState(
        value=value,
        version=int(headers["shoal-version"]),
        counted=json.loads(headers["shoal-counted"]),
        coverage=Coverage.decode(headers["shoal-coverage"]),
    )


class ParameterServerConnection:
    """A reconnecting client of a served variable. Failed requests raise ``TransferError``.

    Attributes:
        pushed_bytes, fetched_bytes: Payload so far.
        socket: Traffic of the connections closed so far.
    """

    def __init__(self, address: str, token: str, *, wire: str, idle_seconds: float) -> None:
        self._address, self._token, self._wire = address, token, wire
        self._idle_seconds = idle_seconds
        self._connection: Connection | None = None
        self.pushed_bytes = self.fetched_bytes = 0
        self.socket = SocketBytes()

    def fetch(self, like: Tensor) -> ParameterServerState:
        """Pull the variable, with the shape, dtype and device of ``like``."""

        def receive(connection: Connection) -> ParameterServerState:
            head = connection.request("GET", PATH, {"Shoal-Wire": "fp32"})
            self._require(connection, head)
            received = allocate_wire_buffer(like, "fp32")
            flat = TensorBytes([received])
            if head.length != flat.length_bytes:
                raise TransferError(
                    f"Expected {flat.length_bytes} bytes from {self._address}, got {head.length}."
                )
            for piece in flat.pieces(0, flat.length_bytes):
                connection.fill(piece)
            self.fetched_bytes += flat.length_bytes
            if checksum(flat) != head.headers.get("shoal-checksum"):
                raise ConnectionError("the variable arrived damaged")
            return state_from_headers(received.to(like), head.headers)

        return self._retry(receive)

    def push(self, push: Push) -> int:
        """Apply an update and return the update count.

        After an error the update may or may not have been applied. Repeating it is safe.
        """
        return self._send("POST", push.headers(), push.change)

    def hand_over(self, view: ParameterServerState, term: int) -> None:
        """Make the server the new primary. See :meth:`ParameterServerBackend.accept_handover`."""
        self._send("PUT", {**state_to_headers(view), "Shoal-Term": str(term)}, view.value)

    def _send(self, method: str, named: Mapping[str, str], value: Tensor) -> int:
        flat = TensorBytes([to_wire(value, self._wire)])
        headers = {"Shoal-Wire": self._wire, "Shoal-Checksum": checksum(flat), **named}

        def send(connection: Connection) -> int:
            head = connection.request(method, PATH, headers, flat.pieces(0, flat.length_bytes))
            self.pushed_bytes += flat.length_bytes
            self._require(connection, head)
            return int(json.loads(connection.body(head, 4096))["version"])

        return self._retry(send)

    def close(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            self.socket += socket_bytes_or_zero(connection.socket)
            connection.close()

    def _retry[T](self, request: Callable[[Connection], T]) -> T:
        """Retry after a broken connection, but not after an idle timeout."""
        for failures in range(1, _TRIES + 1):
            try:
                if self._connection is None:
                    self._connection = Connection(self._address, self._token, self._idle_seconds)
                return request(self._connection)
            except OSError as error:
                self.close()
                if failures == _TRIES or isinstance(error, TimeoutError):
                    raise TransferError(
                        f"Request to the parameter server at {self._address} failed: {error}"
                    ) from error
            sleep(_PAUSE_SECONDS * failures)
        raise AssertionError("the last try returns or raises")

    def _require(self, connection: Connection, head: ResponseHead) -> None:
        if head.status == 200:
            return
        text = ""
        with suppress(OSError):
            text = connection.body(head, 4096).decode(errors="replace").strip()
        self.close()
        kind = ConnectionError if head.status == STATUS_CORRUPT else TransferError
        raise kind(f"{self._address} returned HTTP {head.status} {text[:200]}")
