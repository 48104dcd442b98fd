"""A JSON-over-HTTP client for the control endpoint, a thread that calls it, and the version handshake."""

from __future__ import annotations

import contextlib
import functools
import hashlib
import json
import logging
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from importlib import metadata, resources
from importlib.resources.abc import Traversable
from typing import Any

from shoal._support.worker_env import worker_env
from shoal.distributed.control.connection import AuthenticationFailed, Connection
from shoal.distributed.control.security import SUPERVISOR
from shoal.errors import ShoalError, UsageError

BYTE_ORDER = "byte order"
SOURCE = "shoal source"
_ADVICE = {
    BYTE_ORDER: "Use machines with the same byte order.",
    SOURCE: "Install the same version on both. If shoal's files were edited during the run, restart "
    "it with --resume.",
}
_PROTOCOL_PACKAGES = ("data", "distributed", "fleet", "migrate", "scaling", "sync")
MAX_PORT = 65535
TIMEOUT_SECONDS = 10.0
RETRY_SECONDS = 0.1
CLOSE_SECONDS = 5.0

_log = logging.getLogger(__name__)


class RequestRejected(ShoalError):
    """The control endpoint replied with the HTTP error ``status``."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


def versions() -> dict[str, str | None]:
    """Return what must match between the supervisor and all workers. Missing packages are None.

    Local version parts (``+cpu``) are dropped because such builds interoperate. Byte order matters
    because tensors travel as raw bytes. The source hash matters because an editable install can
    change during a run, and Gloo aborts a process that receives more data than it expects.
    """
    found = {package: _version(package) for package in ("shoal", "torch")}
    return {**found, BYTE_ORDER: sys.byteorder, SOURCE: _LOADED_DIGEST}


@functools.cache
def _version(package: str) -> str | None:
    try:
        return metadata.version(package).split("+")[0]
    except metadata.PackageNotFoundError:
        return None


def _read_sources(entry: Traversable, path: str) -> Iterator[tuple[str, bytes]]:
    """Yield the path and content of each Python file under ``entry``, which may be in a zip file."""
    if entry.is_dir():
        for child in sorted(entry.iterdir(), key=lambda child: child.name):
            yield from _read_sources(child, f"{path}/{child.name}")
    elif path.endswith(".py"):
        yield path, entry.read_bytes()


def source_digest() -> str:
    """Hash the current source of the packages that define the protocol between workers."""
    package = resources.files("shoal")
    digest = hashlib.blake2b(digest_size=4)
    for name in _PROTOCOL_PACKAGES:
        for path, source in _read_sources(package / name, name):
            digest.update(path.encode() + source)
    return digest.hexdigest()


# Computed at import, because later edits do not change the code that this process runs.
_LOADED_DIGEST = source_digest()


def version_conflict(ours: Mapping[str, object], theirs: Mapping[str, object]) -> str | None:
    """Describe the first difference between two :func:`versions`, or return None."""
    for package, wanted in ours.items():
        if theirs.get(package) == wanted:
            continue
        install = f"Install {package}=={wanted} on the worker's machine."
        advice = _ADVICE.get(package, f"Mixed versions can fail silently. {install}")
        return (
            f"Found {package} {theirs.get(package) or '(none)'} on the worker, "
            f"{wanted or '(none)'} on the supervisor. {advice}"
        )
    return None


class JsonClient:
    """One keep-alive connection to the JSON routes at ``HOST:PORT``. Not thread-safe.

    No request is sent twice.

    Attributes:
        own_address: The local address of the connection. Empty before the first call.
    """

    _listener = ""
    _compresses = True

    def __init__(self, address: str, token: str, timeout_seconds: float = TIMEOUT_SECONDS) -> None:
        self.address = address
        self.own_address = ""
        self._token = token
        self._timeout_seconds = timeout_seconds
        self._connection: Connection | None = None
        self._while_waiting: Callable[[], None] = lambda: None
        self._is_interrupted = False

    def call(
        self,
        route: str,
        body: Mapping[str, object] | None = None,
        *,
        wait_seconds: float = 0.0,
        on_sent: Callable[[], None] = lambda: None,
        while_waiting: Callable[[], None] = lambda: None,
    ) -> dict[str, Any]:
        """POST ``body`` and return the reply.

        Args:
            wait_seconds: Extends the timeout, for a long poll.
            while_waiting: Called at least ten times a second. May raise to cancel.

        Raises:
            RequestRejected: The endpoint replied with an error.
            OSError: The connection failed.
        """
        payload = json.dumps(body or {}).encode()
        self._while_waiting = while_waiting
        try:
            connection = self._connect(self._timeout_seconds + wait_seconds)
            head = connection.request("POST", f"/{route}", body=[payload], on_sent=on_sent)
            reply = json.loads(connection.body(head))
        except AuthenticationFailed as error:
            raise RequestRejected(401, str(error)) from None
        except BaseException:
            self.close()
            raise
        if head.status != 200:
            self.close()
            raise RequestRejected(head.status, str(reply["error"]))
        return reply

    @property
    def is_reset(self) -> bool:
        """Between calls, whether the other end has closed the connection."""
        return self._connection is not None and self._connection.is_stale

    def interrupt(self) -> None:
        """Make the current call and all later ones fail. Safe from any thread."""
        self._is_interrupted = True
        if (connection := self._connection) is not None:
            connection.shut_down()

    def close(self) -> None:
        """Close the connection. The next call reopens it."""
        if (connection := self._connection) is not None:
            self._connection = None
            connection.shut_down()
            connection.close()

    def _connect(self, seconds: float) -> Connection:
        self.address = self.find_address()
        kept = self._connection
        if kept is not None and (kept.address != self.address or kept.is_stale):
            self.close()
        if self._connection is None:
            self._connection = Connection(
                self.address,
                self._token,
                seconds,
                self._check,
                self._listener,
                self._compresses,
                counts_progress=False,  # Background threads repeat these calls during a hang too.
            )
            self.own_address = self._connection.socket.getsockname()[0]
        self._connection.idle_seconds = seconds
        return self._connection

    def find_address(self) -> str:
        return self.address

    def _check(self) -> None:
        if self._is_interrupted:
            raise ConnectionAbortedError("the call was interrupted")
        if self.find_address() != self.address:
            raise ConnectionAbortedError("the run has a new supervisor")
        self._while_waiting()


class ControlClient(JsonClient):
    """A client of the supervisor.

    In a worker, the JSON file that ``SHOAL_SUPERVISOR_FILE`` names has the current ``address``. A call
    in progress fails when that changes, and the next one goes to the new supervisor.
    """

    _listener = SUPERVISOR

    def __init__(self, address: str, token: str, timeout_seconds: float = TIMEOUT_SECONDS) -> None:
        host, _, port = address.rpartition(":")
        if not host or not port.isdecimal() or int(port) > MAX_PORT:
            raise UsageError(
                f"The control address must be HOST:PORT, such as 10.0.0.1:29600, got {address!r}."
            )
        super().__init__(address, token, timeout_seconds)
        # A worker's script may also call another run's supervisor.
        is_own_run = worker_env.token in ("", token)
        self._file = worker_env.supervisor_file if is_own_run else None

    def find_address(self) -> str:
        if self._file:
            with contextlib.suppress(OSError):
                return json.loads(self._file.read_bytes())["address"]
        return self.address


class BackgroundCaller:
    """Repeats ``step`` in a thread until it is closed, so that its owner never waits for the network.

    It is retried after any error.

    Args:
        step: Returns the seconds until its next run, or None to wait for :meth:`wake`.
        flush: Delivers what is left at :meth:`close`. Without it, a call in progress is interrupted.
    """

    def __init__(
        self,
        client: ControlClient,
        step: Callable[[ControlClient], float | None],
        flush: Callable[[ControlClient], None] | None = None,
    ) -> None:
        self.client = client
        self.step = step
        self.flush = flush

        self._wake = threading.Event()
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="shoal-calls", daemon=True)
        self._thread.start()

    def wake(self) -> None:
        self._wake.set()

    def close(self) -> None:
        """Stop, within ``CLOSE_SECONDS``. Idempotent."""
        self._closed.set()
        self._wake.set()
        if self.flush is None:
            self.client.interrupt()
        self._thread.join(CLOSE_SECONDS)

    def _run(self) -> None:
        while not self._closed.is_set():
            try:
                self._wake.wait(self.step(self.client))
                self._wake.clear()
            except Exception:  # the owner depends on this thread, whatever the reply was
                _log.debug("A call to the supervisor failed.", exc_info=True)
                self._closed.wait(RETRY_SECONDS)
        deadline = time.monotonic() + CLOSE_SECONDS
        while self.flush is not None and time.monotonic() < deadline:
            try:
                self.flush(self.client)
                break
            except ConnectionRefusedError:  # the supervisor is gone
                break
            except Exception:
                time.sleep(RETRY_SECONDS)
        self.client.close()
