"""Keep the large payloads of a sharded run's set-up collectives, such as weights that rank 0 broadcasts.

Together they can be as large as the model, so they travel as raw bytes and stay in a temporary file. Each is
stored once, under its hash, and only that hash is a recorded result. A takeover loses them.
"""

from __future__ import annotations

import os
import tempfile
import threading
from http import HTTPStatus
from typing import IO

from shoal.distributed.control.http import HttpError, HttpRequest, Route

_BLOCK_BYTES = 2**18  # Each of the server's threads keeps its blocks on a heap of its own.


class SetupPayloads:
    """Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._file: IO[bytes] | None = None
        self._end = 0
        self._places: dict[str, range] = {}

    def routes(self) -> dict[str, Route]:
        return {
            "GET /has_payload/": lambda request: request.argument in self._places,
            "PUT /payload/": self._store,
            "GET /payload/": self._send,
        }

    def close(self) -> None:
        if self._file is not None:
            self._file.close()

    def _store(self, request: HttpRequest) -> object:
        length = request.headers.get("Content-Length", "")
        if not length.isdecimal():
            raise HttpError(HTTPStatus.LENGTH_REQUIRED, "Expected a Content-Length.")
        with self._lock:
            self._file = self._file or tempfile.TemporaryFile()  # noqa: SIM115
            place = range(self._end, self._end + int(length), _BLOCK_BYTES)
            self._end = place.stop
        buffer = memoryview(bytearray(_BLOCK_BYTES))
        is_written = True
        for start in place:  # The sender reads no reply before its whole body has been read.
            block = buffer[: place.stop - start]
            request.read_into(block)
            try:
                is_written &= os.pwrite(self._file.fileno(), block, start) == len(block)
            except OSError:
                is_written = False
        if not is_written:
            raise HttpError(HTTPStatus.INSUFFICIENT_STORAGE, "The temporary directory is full.")
        self._places[request.argument] = place
        return {}

    def _send(self, request: HttpRequest) -> None:
        place = self._places.get(request.argument)
        if place is None or self._file is None:
            raise HttpError(HTTPStatus.NOT_FOUND, "This supervisor has no such payload.")
        request.start_reply(HTTPStatus.OK, place.stop - place.start, {})
        for start in place:
            size = min(_BLOCK_BYTES, place.stop - start)
            request.wfile.write(os.pread(self._file.fileno(), size, start))
