"""A worker's small HTTP server: its snapshot for those that need it, and where it is.

``GET /state/KEY`` tells from where the snapshot published under KEY (the token of the membership it was taken
for) can be fetched, waiting a little if it is not ready yet. It travels as leaders' weights do
(:mod:`shoal.transfer`): in blocks with checksums, resumed after a broken connection, and through shared
memory on one host.

``GET /where`` tells which quorum request this worker made last; peers that wait for it in vain ask there.
``GET /settled/TOKEN/N`` answers when this worker is done with the first N exchanges of the membership TOKEN: a
peer that leaves asks it before it hangs up.
``GET /opening/TOKEN/N`` tells with which reduction this worker begins the exchange after those.
``GET /reach/HOST:PORT`` answers whether this worker reaches the one whose server that is.

All need the run's token in the Authorization header and answer 403 without it. A connection that says nothing
is closed, and there are only so many at a time.
"""

from __future__ import annotations

import hmac
import http.client
import json
import logging
import threading
from collections.abc import Callable, Mapping
from functools import partial
from http.server import BaseHTTPRequestHandler
from time import monotonic, sleep

from shoal.control.http import REQUEST_SECONDS, BoundedServer, listen, split_address
from shoal.distributed.base import Tree
from shoal.distributed.elastic import threads
from shoal.transfer.client import fetch
from shoal.transfer.serialization import TransferError, encode, joined
from shoal.transfer.server import WeightServer
from shoal.transfer.snapshot_store import Snapshot

_log = logging.getLogger(__name__)
# A request waits so long for a snapshot; between two of them whoever needs it can turn to something else.
_FIND_SECONDS = 1.0
_REACH_SECONDS = 1.0
_PAUSE_SECONDS = 0.001
_BUSY = 0


class StateServer:
    """Serves one snapshot at a time.

    Args:
        host: the address to bind.
        token: what a peer has to show.
        patience_seconds: how long a transfer may stand still, and a peer waits for the end of an exchange.
    """

    def __init__(self, host: str, token: str, patience_seconds: float):
        self._host, self.token = host, token
        self._patience = patience_seconds
        self._changed = threading.Condition()
        # Most workers never give their state to anybody.
        self._weights: WeightServer | None = None
        self._key, self._is_ready = "", False
        self._closed = False
        self._where = b"{}"
        self._membership, self._settled = "", 0
        self._opening: tuple[str, int, object] = ("", 0, "")
        self._server = _Server(host, self)
        self.port = self._server.server_address[1]
        self._thread = threading.Thread(
            target=self._server.serve_forever, args=(0.1,), name="shoal-state", daemon=True
        )
        self._thread.start()

    def publish(self, key: str, tree: Tree, *, shared: bool = False) -> None:
        """Serve ``tree``, which must not change any more, under ``key`` until it is withdrawn.

        Args:
            key: names the snapshot.
            tree: the state.
            shared: offer it in shared memory too: whoever needs it is on this host.
        """
        self.withdraw()
        if self._weights is None:
            self._weights = WeightServer(self._host, self.token, self._patience)
        snapshot = self._weights.publish(key, encode(tree).parts(), keep=1, shared=shared)
        with self._changed:
            self._key = key
        # Checksums of a large state take longer than a reader bears silence.
        threads.start(partial(self._prepare, snapshot), "shoal-state-sums")

    def _prepare(self, snapshot: Snapshot) -> None:
        try:
            snapshot.prepare()
        finally:
            # If it failed, whoever fetches it hears so.
            with self._changed:
                self._is_ready |= self._key == snapshot.key
                self._changed.notify_all()

    def withdraw(self) -> None:
        """Serve no snapshot; a transfer under way goes on to its end."""
        with self._changed:
            key, self._key, self._is_ready = self._key, "", False
        if key and self._weights is not None:
            self._weights.withdraw(key)

    def tell(self, where: Mapping[str, str]) -> None:
        """Set what ``/where`` answers. Whoever waits for a snapshot asks there again."""
        with self._changed:
            self._where = json.dumps(dict(where)).encode()
            self._changed.notify_all()

    def enter(self, membership: str) -> None:
        """Count exchanges anew, those of ``membership``."""
        with self._changed:
            self._membership, self._settled = membership, 0
            self._changed.notify_all()

    def settle(self) -> None:
        """One more exchange is over here, in whatever way."""
        with self._changed:
            self._settled += 1
            self._changed.notify_all()

    def opens(self, reduction: object) -> None:
        """The present exchange begins with this reduction, of which its text is told."""
        self._opening = self._membership, self._settled, reduction

    def opening(self, membership: str, count: int) -> str | None:
        """With what the exchange after the first ``count`` of ``membership`` begins; waits for it a little.

        Returns:
            "" if it has not begun; None if this worker is elsewhere.
        """
        end = monotonic() + _FIND_SECONDS
        while self._membership == membership and self._settled <= count and not self._closed:
            *place, reduction = self._opening
            if place == [membership, count]:
                return str(reduction)
            if monotonic() > end:
                return ""
            sleep(_PAUSE_SECONDS)
        return None

    @property
    def settled(self) -> int:
        """Exchanges of the present membership that are over here."""
        return self._settled

    def wait_settled(self, membership: str, count: int) -> bool:
        """Wait until ``count`` exchanges of ``membership`` are over here, or it is not the present one."""
        with self._changed:
            return self._changed.wait_for(
                lambda: self._closed or self._membership != membership or self._settled >= count,
                self._patience,
            )

    def close(self) -> None:
        """Stop serving. Harmless when called twice."""
        with self._changed:
            if self._closed:
                return
            self._closed = True
            self._changed.notify_all()
        self.withdraw()
        if self._weights is not None:
            self._weights.close()
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()

    def admits(self, header: str | None) -> bool:
        """Whether an Authorization header shows the run's token (compared in constant time)."""
        return hmac.compare_digest((header or "").encode(), f"Bearer {self.token}".encode())

    def where(self) -> bytes:
        """The JSON that ``/where`` answers."""
        return self._where

    def find(self, key: str) -> str | None:
        """Address at which the snapshot ``key`` is served; waits for it a little, None if it is not ready."""
        with self._changed:
            where = self._where

            def is_there() -> bool:
                return self._is_ready and self._key == key

            self._changed.wait_for(
                lambda: self._closed or self._where is not where or is_there(),
                min(self._patience, _FIND_SECONDS),
            )
            return self._weights.address if is_there() and self._weights is not None else None

    @property
    def patience_seconds(self) -> float:
        """How long a transfer may stand still."""
        return self._patience


class _Server(BoundedServer):
    def __init__(self, host: str, owner: StateServer):
        super().__init__(listen(host), _Handler)
        self.owner = owner


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    timeout = REQUEST_SECONDS

    def do_GET(self) -> None:
        assert isinstance(self.server, _Server)
        owner = self.server.owner
        self.connection.settimeout(owner.patience_seconds)
        self.close_connection = True
        if not owner.admits(self.headers.get("Authorization")):
            self._answer(403, b"this run's token is needed\n")
        elif self.path == "/where":
            self._answer(200, owner.where())
        elif self.path.startswith("/settled/"):
            membership, _, count = self.path.removeprefix("/settled/").rpartition("/")
            done = count.isdigit() and owner.wait_settled(membership, int(count))
            self._answer(200 if done else 404, b"\n")
        elif self.path.startswith("/opening/"):
            membership, _, count = self.path.removeprefix("/opening/").rpartition("/")
            opening = owner.opening(membership, int(count)) if count.isdigit() else None
            self._answer(404 if opening is None else 200, (opening or "").encode() + b"\n")
        elif self.path.startswith("/reach/"):
            there = self.path.removeprefix("/reach/")
            status = _status(there, "/where", owner.token, _REACH_SECONDS)
            self._answer(200 if status in (200, _BUSY) else 404, b"\n")
        elif self.path.startswith("/state/"):
            address = owner.find(self.path.removeprefix("/state/"))
            if address is None:
                self._answer(404, b"no such snapshot\n")
            else:
                self._answer(200, address.encode())
        else:
            self._answer(404, b"unknown\n")

    def _answer(self, status: int, body: bytes) -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        _log.debug(format, *args)


def fetch_state(
    address: str,
    key: str,
    token: str,
    idle_seconds: float,
    *,
    expected_nonce: str,
    interrupt: Callable[[], None] = lambda: None,
) -> Tree:
    """Get a peer's snapshot; waits while the peer still prepares it.

    Args:
        address: ``HOST:PORT`` of its state server.
        key: under which it publishes.
        token: the run's token.
        idle_seconds: the transfer may stand still for this long.
        expected_nonce: the quorum request after which the peer publishes; once it has made another
            one, the snapshot will not come.
        interrupt: called about every second while the snapshot is waited for; what it raises is raised
            here.

    Returns:
        The tree; its tensors are writable and own their memory.

    Raises:
        TransferError: the peer is gone, refused, or sent something incomplete.
    """
    while True:
        status, text = _ask_for(address, key, token, idle_seconds)
        if status == 200:
            return joined(fetch([text], key, token, idle_seconds=idle_seconds).tensors)
        where = fetch_where(address, token, idle_seconds) if status == 404 else None
        if where is None or where.get("nonce") != expected_nonce:
            raise TransferError(f"{address} answers {status} to a request for its state: {text}")
        interrupt()


def _ask_for(address: str, key: str, token: str, idle_seconds: float) -> tuple[int, str]:
    """One request: its status, and where the snapshot is served or the text that explains why not."""
    host, port = split_address(address)
    # The peer itself waits for the snapshot before it says that there is none.
    connection = http.client.HTTPConnection(host, port, timeout=2 * idle_seconds)
    try:
        connection.request("GET", f"/state/{key}", headers=_credentials(token))
        reply = connection.getresponse()
        return reply.status, reply.read(200).decode(errors="replace").strip()
    except (OSError, http.client.HTTPException) as error:
        raise TransferError(f"the state of {address} could not be fetched: {error!r}") from error
    finally:
        connection.close()


def _credentials(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}


def fetch_where(
    address: str, token: str, timeout_seconds: float, *, if_busy: dict[str, str] | None = None
) -> dict[str, str] | None:
    """Ask a peer where it is.

    Returns:
        What it told, or None when it cannot be reached (its process is gone); ``if_busy`` when it takes the
        connection and does not answer in time.
    """
    host, port = split_address(address)
    connection = http.client.HTTPConnection(host, port, timeout=timeout_seconds)
    try:
        connection.connect()
        try:
            connection.request("GET", "/where", headers=_credentials(token))
            reply = connection.getresponse()
        except TimeoutError:
            return if_busy
        document = json.loads(reply.read(65536)) if reply.status == 200 else None
        if not isinstance(document, dict):
            return None
        return {str(key): str(value) for key, value in document.items()}
    except (OSError, ValueError, http.client.HTTPException):
        return None
    finally:
        connection.close()


def reaches(address: str, other: str, token: str, seconds: float) -> bool | None:
    """Whether the peer at ``address`` reaches the worker at ``other``; None if the peer is not reached.

    Whoever takes a connection is reached; if it is too busy to answer in time, it counts as reaching the other.

    Args:
        address: ``HOST:PORT`` of the peer's state server.
        other: that of the other worker's.
        token: the run's token.
        seconds: the longest wait.
    """
    status = _status(address, f"/reach/{other}", token, seconds)
    return None if status is None else status in (200, _BUSY)


def _status(address: str, path: str, token: str, seconds: float) -> int | None:
    """A state server's answer; ``_BUSY`` if none came in time, None if nobody is there."""
    host, port = split_address(address)
    connection = http.client.HTTPConnection(host, port, timeout=seconds)
    try:
        connection.connect()
        try:
            connection.request("GET", path, headers=_credentials(token))
            return connection.getresponse().status
        except TimeoutError:
            return _BUSY
    except (OSError, http.client.HTTPException):
        return None
    finally:
        connection.close()


def await_settled(address: str, membership: str, count: int, token: str, seconds: float) -> bool:
    """Wait until a peer is done with the first ``count`` exchanges of ``membership``.

    Args:
        address: ``HOST:PORT`` of its state server.
        membership: the membership's token.
        count: number of exchanges.
        token: the run's token.
        seconds: the longest wait.

    Returns:
        True when it is, or when the peer is gone; False when the time has passed.
    """
    host, port = split_address(address)
    connection = http.client.HTTPConnection(host, port, timeout=seconds)
    try:
        connection.request("GET", f"/settled/{membership}/{count}", headers=_credentials(token))
        return connection.getresponse().status == 200
    except TimeoutError:
        return False
    except (OSError, http.client.HTTPException):
        return True
    finally:
        connection.close()
