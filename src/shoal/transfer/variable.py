"""A variable on one worker that others fetch and add to, one at a time, by the server of its weights.

    GET  /variable    its bytes, with "Shoal-Visits" (how often it was added to) and "Shoal-Counted" (JSON: the
                      last number of each visitor that it holds)
    POST /variable    bytes to add, with "Shoal-Visitor" and "Shoal-Number"; the answer is {"visits": N}
    PUT  /variable    the variable itself, with "Shoal-Visits", "Shoal-Counted" and "Shoal-Met": kept here now

"Shoal-Wire" is ``fp32`` (bytes as they are) or ``bf16`` (rounded to bfloat16, widened again by the receiver),
"Shoal-Checksum" the CRC-32 of the bytes. A visitor numbers what it sends: a number that comes again, after a
broken connection or at another worker that has taken the variable over, is not added again.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from time import sleep
from typing import Protocol, TypeVar

import torch
from torch import Tensor

from shoal.transfer.client import (
    ConnectionBroken,
    ConnectionStalled,
    ResponseHead,
    StreamingConnection,
    TransferLimits,
)
from shoal.transfer.serialization import TensorBytes, TransferError
from shoal.transfer.sockets import SocketBytes

T = TypeVar("T")

PATH = "/variable"
STATUS_CORRUPT, STATUS_MOVED = 422, 410
_TRIES = 3
_PAUSE_SECONDS = 0.02


@dataclass(frozen=True, kw_only=True, eq=False)
class VariableState:
    """A variable as somebody saw it.

    Args:
        value: of it; nobody writes into it.
        visits: how often it had been added to.
        counted: of each visitor the last number that it holds.
    """

    value: Tensor
    visits: int
    counted: Mapping[str, int] = field(default_factory=dict[str, int])


class VariableMoved(Exception):
    """The variable is not kept here."""


class ServedVariable(Protocol):
    """What a server gives to visitors, from its threads."""

    def view(self) -> VariableState | None:
        """As it is; None if there is none."""
        ...

    def gave(self, visits: int) -> None:
        """Somebody has got it as it was after so many."""
        ...

    def add(self, sender: str, number: int, change: Tensor, /) -> int:
        """Add a visitor's change, unless that number has been: how often it has been added to.

        Raises:
            Elsewhere: another worker keeps the variable.
        """
        ...

    def inherit(self, view: VariableState, met: int) -> None:
        """Keep it from now on: the worker that did leaves.

        Args:
            view: of it, which nobody can add to there any more.
            met: how many meetings that worker has seen.

        Raises:
            Elsewhere: those here have met without it, and go on with another.
        """
        ...


def to_wire(value: Tensor, wire: str) -> Tensor:
    """The tensor whose bytes travel: on the CPU, contiguous, rounded if the wire is narrow."""
    is_narrow = wire == "bf16" and value.is_floating_point()
    kind = torch.bfloat16 if is_narrow else value.dtype
    return value.detach().to("cpu", kind).contiguous()


def allocate_wire_buffer(like: Tensor, wire: str) -> Tensor:
    """Memory for what travels of such a tensor."""
    return torch.empty(like.shape, dtype=to_wire(like[:0], wire).dtype)


def checksum(flat: TensorBytes) -> str:
    """Of all its bytes, as it is told."""
    return str(flat.checksum(0, flat.length_bytes))


def state_to_headers(view: VariableState) -> dict[str, str]:
    """What is told of a view beside its bytes."""
    counted = json.dumps(dict(view.counted), separators=(",", ":"))
    return {"Shoal-Visits": str(view.visits), "Shoal-Counted": counted}


def state_from_headers(value: Tensor, headers: Mapping[str, str]) -> VariableState:
    """The inverse of :func:`state_to_headers`; ``headers``: names in lower case."""
    visits, counted = int(headers["shoal-visits"]), json.loads(headers["shoal-counted"])
    return VariableState(value=value, visits=visits, counted=counted)


class VariableClient:
    """One worker's requests to the worker that keeps a variable; a context manager.

    They go over one connection. When it breaks they are made again over another one.

    Args:
        address: ``HOST:PORT`` of the server of its weights.
        token: the run's token.
        wire: ``"fp32"`` or ``"bf16"``.
        idle_seconds: the longest silence.

    Attributes:
        pushed_bytes, fetched_bytes: payload.
        socket: what the kernel counted on connections that are closed.
    """

    def __init__(self, address: str, token: str, *, wire: str, idle_seconds: float) -> None:
        self._address, self._token, self._wire = address, token, wire
        self._limits = TransferLimits(idle_seconds=idle_seconds)
        self._connection: StreamingConnection | None = None
        self.pushed_bytes = self.fetched_bytes = 0
        self.socket = SocketBytes()

    def fetch(self, like: Tensor) -> VariableState:
        """The variable as it is now.

        Args:
            like: has its shape, type and device.

        Raises:
            TransferError: it cannot be had there.
        """

        def receive(connection: StreamingConnection) -> VariableState:
            head = connection.get(PATH, {"Shoal-Wire": self._wire})
            self._require(connection, head)
            received = allocate_wire_buffer(like, self._wire)
            flat = TensorBytes([received])
            if head.length != flat.length_bytes:
                raise TransferError(
                    f"{self._address} has a variable of {head.length} bytes; {flat.length_bytes} are expected"
                )
            for piece in flat.pieces(0, flat.length_bytes):
                connection.fill(piece)
            self.fetched_bytes += flat.length_bytes
            if checksum(flat) != head.headers.get("shoal-checksum"):
                raise ConnectionBroken("the variable arrived damaged")
            return state_from_headers(received.to(like), head.headers)

        return self._retry(receive)

    def push(self, sender: str, number: int, change: Tensor) -> int:
        """Add to it, once, however often this is repeated.

        Args:
            visitor: names this worker; nobody else has that name.
            number: of the change, 1 for the first one.
            change: to add.

        Returns:
            How often it has been added to.

        Raises:
            TransferError: it is not known whether it was.
        """
        named = {"Shoal-Visitor": sender, "Shoal-Number": str(number)}
        return self._send("POST", named, change)

    def hand_over(self, view: VariableState, met: int) -> None:
        """Let the variable be kept there from now on; see :meth:`ServedVariable.inherit`.

        Raises:
            TransferError: it may not be.
        """
        self._send("PUT", {**state_to_headers(view), "Shoal-Met": str(met)}, view.value)

    def _send(self, method: str, named: Mapping[str, str], value: Tensor) -> int:
        """Send a tensor; how often the variable has been added to."""
        flat = TensorBytes([to_wire(value, self._wire)])
        headers = {"Shoal-Wire": self._wire, "Shoal-Checksum": checksum(flat), **named}

        def send(connection: StreamingConnection) -> int:
            head = connection.send(method, PATH, headers, flat)
            self.pushed_bytes += flat.length_bytes
            self._require(connection, head)
            return int(json.loads(connection.body(head, 4096))["visits"])

        return self._retry(send)

    def close(self) -> None:
        """Hang up."""
        connection, self._connection = self._connection, None
        if connection is not None:
            self.socket += connection.counted()
            connection.close()

    def __enter__(self) -> VariableClient:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _retry(self, request: Callable[[StreamingConnection], T]) -> T:
        """Make a request, again after a broken connection; not at a worker that has fallen silent."""
        for failures in range(1, _TRIES + 1):
            try:
                if self._connection is None:
                    self._connection = StreamingConnection(self._address, self._token, self._limits)
                return request(self._connection)
            except ConnectionBroken as error:
                self.close()
                if failures == _TRIES or isinstance(error, ConnectionStalled):
                    raise TransferError(
                        f"{self._address} has no variable for us: {error}"
                    ) from error
            sleep(_PAUSE_SECONDS * failures)
        raise AssertionError("the last try returns or raises")

    def _require(self, connection: StreamingConnection, head: ResponseHead) -> None:
        if head.status == 200:
            return
        text = ""
        with suppress(ConnectionBroken):
            text = connection.body(head, 4096).decode(errors="replace").strip()
        self.close()
        kind = ConnectionBroken if head.status == STATUS_CORRUPT else TransferError
        raise kind(f"{self._address} answers {head.status}: {text[:200]}")
