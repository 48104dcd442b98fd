"""A worker's HTTP server for weights.

    GET /weights/KEY        the bytes; "Range: bytes=A-" and "bytes=A-B" are honoured (206)
    GET /weights/KEY/about  their description (:class:`~shoal.transfer.wire.About`), JSON
    GET /weights/KEY/lent   where this host's workers read it (:class:`~shoal.transfer.lent.Lent`), or null
    GET /latest             {"key": KEY} of the snapshot published last

and, where a worker keeps one, a variable that others add to (:mod:`~shoal.transfer.variable`).

All need the run's token in the Authorization header and answer 403 without it. A snapshot that is not
here yet is waited for, as long as the header ``Shoal-Wait`` (seconds) and the server allow, then 404;
one that is served no more is 410; one whose arrival here failed is 502. Bytes of a snapshot that is
still arriving are sent as they come; if the rest will not come the connection is closed early.
``Shoal-Digest`` names the content, so that who resumes elsewhere notices another one.

Copy and checksums of a large model take longer than a peer bears silence. While a reply is on its way, interim
ones (102 Processing) say so: a process that is gone or hangs sends none, whatever the size of its model.
"""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Callable, Mapping
from http.server import BaseHTTPRequestHandler
from time import monotonic
from typing import TYPE_CHECKING

from torch import Tensor

from shoal.control.http import REQUEST_SECONDS, BoundedServer, listen
from shoal.transfer.snapshot_store import Absent, Snapshot
from shoal.transfer.variable import (
    DAMAGED,
    ELSEWHERE,
    MISFIT,
    PATH,
    Elsewhere,
    Variable,
    checksum,
    described,
    landing,
    on_wire,
    seen,
)
from shoal.transfer.wire import BLOCK_BYTES, Flat

if TYPE_CHECKING:
    from shoal.transfer.server import WeightServer

_log = logging.getLogger(__name__)
_SEND_BYTES = 256 * 1024
_RANGE = re.compile(r"bytes=(\d{1,18})-(\d{1,18})?")
_STATUS = {Absent.UNKNOWN: 404, Absent.SUPERSEDED: 410, Absent.FAILED: 502}


class Listener(BoundedServer):
    """The server of a :class:`~shoal.transfer.server.WeightServer`."""

    def __init__(self, host: str, owner: WeightServer):
        super().__init__(listen(host), _Handler)
        self.owner = owner

    def service_actions(self) -> None:
        """Called several times a second by the thread that accepts connections."""
        self.owner.tell_waiting()


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    timeout = REQUEST_SECONDS
    # A head and a short body are two writes: the second would wait for the first one's receipt.
    disable_nagle_algorithm = True

    @property
    def _owner(self) -> WeightServer:
        assert isinstance(self.server, Listener)
        return self.server.owner

    def setup(self) -> None:
        super().setup()
        self._owner.opened(self.connection)

    def finish(self) -> None:
        try:
            super().finish()
        finally:
            self._owner.ended(self.connection)

    def do_GET(self) -> None:
        owner = self._owner
        self.connection.settimeout(owner.idle_seconds)
        if not owner.admits(self.headers.get("Authorization")):
            self.close_connection = True
            self._answer(403, b"this run's token is needed\n")
        elif self.path == "/latest":
            latest = owner.latest
            self._answer(200 if latest else 404, json.dumps({"key": latest}).encode())
        elif self.path.startswith("/weights/"):
            key, _, what = self.path.removeprefix("/weights/").partition("/")
            if what not in ("", "about", "lent"):
                self._answer(404, b"unknown\n")
                return
            with owner.computing(self.connection):
                found = owner.shelf.find(key, self._patience())
            if isinstance(found, Absent):
                self._answer(_STATUS[found], f"{key}: {found.value}\n".encode())
            elif what == "lent":
                lent = None if found.lent is None else found.lent.to_json()
                self._answer(200, json.dumps(lent).encode())
            elif what:
                with owner.computing(self.connection):
                    about = found.prepare().to_json()
                self._answer(200, about)
            else:
                self._stream(found)
        elif self.path == PATH:
            self._give_variable()
        else:
            self._answer(404, b"unknown\n")
        self.connection.settimeout(REQUEST_SECONDS)

    def do_POST(self) -> None:
        self._change_variable(self._add)

    def do_PUT(self) -> None:
        self._change_variable(self._inherit)

    def _change_variable(self, change: Callable[[Variable, Tensor], int]) -> None:
        owner = self._owner
        self.connection.settimeout(owner.idle_seconds)
        if owner.admits(self.headers.get("Authorization")) and self.path == PATH:
            self._receive_for_variable(change)
        else:
            self.close_connection = True
            self._answer(403, b"this run's token is needed, and the path of a variable\n")
        self.connection.settimeout(REQUEST_SECONDS)

    def _give_variable(self) -> None:
        variable = self._owner.variable
        view = None if variable is None else variable.view()
        if variable is None or view is None:
            self._answer(ELSEWHERE, b"there is no variable here\n")
            return
        with self._owner.computing(self.connection):
            flat = Flat([on_wire(view.value, self.headers.get("Shoal-Wire", ""))])
            headers = {"Shoal-Checksum": checksum(flat), **described(view)}
        self._head(200, flat.length_bytes, headers)
        with self._owner.sending() as count:
            for piece in flat.pieces(0, flat.length_bytes):
                self._send(piece, count)
        variable.gave(view.visits)

    def _receive_for_variable(self, change: Callable[[Variable, Tensor], int]) -> None:
        variable = self._owner.variable
        view = None if variable is None else variable.view()
        self.close_connection = True  # unless the whole body is read
        if variable is None or view is None:
            self._answer(ELSEWHERE, b"there is no variable here\n")
            return
        landed = landing(view.value, self.headers.get("Shoal-Wire", ""))
        flat = Flat([landed])
        if self.headers.get("Content-Length") != str(flat.length_bytes):
            self._answer(MISFIT, f"{flat.length_bytes} bytes are expected\n".encode())
            return
        for piece in flat.pieces(0, flat.length_bytes):
            while piece:
                got = self.rfile.readinto(piece)  # pyright: ignore[reportAttributeAccessIssue]
                if not got:
                    return
                piece = piece[got:]
        self.close_connection = False
        with self._owner.computing(self.connection):
            reply = self._changed(variable, change, landed, flat, like=view.value)
        self._answer(*reply)

    def _changed(
        self,
        variable: Variable,
        change: Callable[[Variable, Tensor], int],
        landed: Tensor,
        flat: Flat,
        *,
        like: Tensor,
    ) -> tuple[int, bytes]:
        """Take over what has come; status and text of the reply."""
        if checksum(flat) != self.headers.get("Shoal-Checksum"):
            return DAMAGED, b"it arrived damaged\n"
        try:
            visits = change(variable, landed.to(like))
        except Elsewhere:
            return ELSEWHERE, b"another worker keeps the variable now\n"
        return 200, json.dumps({"visits": visits}).encode()

    def _add(self, variable: Variable, change: Tensor) -> int:
        visitor, number = self.headers["Shoal-Visitor"], int(self.headers["Shoal-Number"])
        return variable.add(visitor, number, change)

    def _inherit(self, variable: Variable, value: Tensor) -> int:
        view = seen(value, {name.lower(): text for name, text in self.headers.items()})
        variable.inherit(view, int(self.headers["Shoal-Met"]))
        return view.visits

    def _patience(self) -> float:
        """Seconds to wait for a snapshot."""
        asked = self.headers.get("Shoal-Wait", "")
        longest = self._owner.idle_seconds
        return (
            min(float(asked), longest) if re.fullmatch(r"\d{1,6}(\.\d{1,6})?", asked) else longest
        )

    def _stream(self, snapshot: Snapshot) -> None:
        with snapshot.sending():
            about, flat = snapshot.prepare(), snapshot.flat
            total = about.total_bytes
            span = _span(self.headers.get("Range"), total)
            if span is None:
                self._answer(416, b"no such bytes\n", {"Content-Range": f"bytes */{total}"})
                return
            start, stop = span
            headers = {"Shoal-Digest": about.digest, "Accept-Ranges": "bytes"}
            partial = self.headers.get("Range") is not None
            if partial:
                headers["Content-Range"] = f"bytes {start}-{stop - 1}/{total}"
            self._head(206 if partial else 200, stop - start, headers)
            with self._owner.sending() as count:
                while start < stop:
                    end = min(stop, (start // BLOCK_BYTES + 1) * BLOCK_BYTES)
                    if not snapshot.wait(start // BLOCK_BYTES, self._owner.idle_seconds):
                        # The length is promised: only a broken connection tells that less comes.
                        self.close_connection = True
                        return
                    for piece in flat.pieces(start, end):
                        self._send(piece, count)
                    start = end

    def _send(self, piece: memoryview, count: Callable[[int], None]) -> None:
        """Send all of it; each part of it may take ``idle_seconds``, not the whole."""
        while piece:
            sent = self.connection.send(piece[:_SEND_BYTES])
            count(sent)
            piece = piece[sent:]

    def _head(self, status: int, length: int, headers: Mapping[str, str]) -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(length))
        for name, value in headers.items():
            self.send_header(name, value)
        if self.close_connection:
            self.send_header("Connection", "close")
        self.end_headers()

    def _answer(self, status: int, body: bytes, headers: Mapping[str, str] | None = None) -> None:
        self._head(status, len(body), headers or {})
        deadline = monotonic() + self._owner.idle_seconds
        piece = memoryview(body)
        while piece:
            if monotonic() > deadline:
                raise TimeoutError
            piece = piece[self.connection.send(piece) :]

    def log_message(self, format: str, *args: object) -> None:
        _log.debug(format, *args)


def _span(header: str | None, total: int) -> tuple[int, int] | None:
    """First byte asked for and the one after the last, None if there are no such bytes."""
    if header is None:
        return 0, total
    match = _RANGE.fullmatch(header)
    if match is None:
        return None
    start = int(match[1])
    stop = total if match[2] is None else min(int(match[2]) + 1, total)
    return (start, stop) if start < stop else None
