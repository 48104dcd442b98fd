"""Keep the large payloads of a run's set-up collectives, such as weights that rank 0 broadcasts.

Together they can be as large as the model, so they travel as raw bytes and stay in a temporary file. Each is
stored once, under its hash, and only that hash is a recorded result. A machine that could take over copies
them, as it does the results.
"""

from __future__ import annotations

import json
import os
import shutil
import tempfile
import threading
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus
from typing import IO

from shoal.distributed.control.connection import Connection
from shoal.distributed.control.http import HttpError, HttpRequest, Route
from shoal.distributed.control.security import SUPERVISOR
from shoal.distributed.control.supervisor_client import START_SECONDS

_BLOCK_BYTES = 2**18  # Each of the server's threads keeps its blocks on a heap of its own.
_SPARE_BYTES = 2**29  # The script and its compilers use the temporary directory too.


class SetupPayloads:
    """One launcher's payloads, in any of its roles. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._file: IO[bytes] | None = None
        self._end = 0
        self._places: dict[str, range] = {}

    @property
    def count(self) -> int:
        return len(self._places)

    def routes(self) -> dict[str, Route]:
        return {
            "GET /has_payload/": lambda request: request.argument in self._places,
            "GET /payloads": lambda _: list(self._places),
            "PUT /payload/": self._store,
            "GET /payload/": self._send,
        }

    def copy_from(self, address: str, token: str) -> bool:
        """Fetch what only the supervisor at ``address`` has, and return whether there was room.

        Raises:
            OSError: The supervisor was lost.
        """
        with Connection(address, token, START_SECONDS, listener=SUPERVISOR) as connection:
            for digest in json.loads(connection.body(connection.request("GET", "/payloads"))):
                if digest in self._places:
                    continue
                head = connection.request("GET", f"/payload/{digest}")
                if head.status != HTTPStatus.OK:
                    raise ConnectionError(f"the supervisor answered with {head.status}")
                if not self._append(digest, head.length, connection.fill):
                    return False
        return True

    def close(self) -> None:
        with self._lock:
            if self._file is not None:
                self._file.close()

    def _store(self, request: HttpRequest) -> object:
        length = request.headers.get("Content-Length", "")
        if not length.isdecimal():
            raise HttpError(HTTPStatus.LENGTH_REQUIRED, "Expected a Content-Length.")
        if not self._append(request.argument, int(length), request.read_into):
            raise HttpError(HTTPStatus.INSUFFICIENT_STORAGE, "The temporary directory is full.")
        return {}

    def _append(
        self, digest: str, length_bytes: int, read_into: Callable[[memoryview], object]
    ) -> bool:
        """Return whether a body was stored. It is read anyway: its sender reads no reply before that."""
        with self._lock:
            place = range(self._end, self._end + length_bytes, _BLOCK_BYTES)
            self._end = place.stop
        buffer = memoryview(bytearray(_BLOCK_BYTES))
        is_stored = _has_room(length_bytes)
        for start in place:
            block = buffer[: place.stop - start]
            read_into(block)
            if is_stored:
                is_stored = self._write(block, start)
        if is_stored:
            self._places[digest] = place
        return is_stored

    def _write(self, block: memoryview, start: int) -> bool:
        with self._lock, suppress(OSError):
            self._file = self._file or tempfile.TemporaryFile()  # noqa: SIM115
            if not self._file.closed:
                return os.pwrite(self._file.fileno(), block, start) == len(block)
        return False

    def _send(self, request: HttpRequest) -> None:
        place = self._places.get(request.argument)
        if place is None or self._file is None:
            raise HttpError(HTTPStatus.NOT_FOUND, "This supervisor has no such payload.")
        request.start_reply(HTTPStatus.OK, place.stop - place.start, {})
        for start in place:
            size = min(_BLOCK_BYTES, place.stop - start)
            request.wfile.write(os.pread(self._file.fileno(), size, start))


def _has_room(length_bytes: int) -> bool:
    try:
        usage = shutil.disk_usage(tempfile.gettempdir())
    except OSError:
        return False
    return usage.free - length_bytes >= min(_SPARE_BYTES, usage.total // 10)
