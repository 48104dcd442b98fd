"""The supervisor's directories of checkpoints, for the shards on machines that do not share them.

A replica may span machines, but a checkpoint must be whole in one place. ``POST /checkpoints`` calls a method
of :class:`~.checkpoint_store.CheckpointStore`. A header has the call as JSON, and the body the data to write.
"""

from __future__ import annotations

import json
import math
import os
import re
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

from shoal._support.worker_env import worker_env
from shoal.distributed.control.checkpoint_store import (
    BLOCK_BYTES,
    DAMAGE,
    CheckpointDirectory,
    CheckpointStore,
    PendingStatus,
)
from shoal.distributed.control.client import ControlClient
from shoal.distributed.control.failover import check_supervisor, repeat_through_outage
from shoal.distributed.control.http import HttpError, HttpRequest, Route
from shoal.errors import ShoalError, UsageError

_CALL_HEADER = "X-Shoal-Call"
_PLACE = re.compile(r"checkpoints(/fleet-\d+)?")
_METHODS = frozenset(name for name in vars(CheckpointStore) if not name.startswith("_"))
_REFUSED = 409
# A checksum or a sync can take minutes. The node agent notices a lost supervisor meanwhile.
_REPLY_SECONDS = 600.0


class CheckpointService:
    """Serves the checkpoints of ``run_dir``. ``check_lease`` raises if this supervisor was replaced."""

    def __init__(self, run_dir: Path, check_lease: Callable[[], None]) -> None:
        self._run_dir = run_dir
        self._check_lease = check_lease
        self._stores: dict[str, CheckpointDirectory] = {}

    def routes(self) -> dict[str, Route]:
        return {"POST /checkpoints": self._serve}

    def _serve(self, request: HttpRequest) -> object:
        try:
            place, method, *arguments = json.loads(request.headers.get(_CALL_HEADER, ""))
            length = int(request.headers.get("Content-Length", 0))
            if not (_PLACE.fullmatch(place) and method in _METHODS and 0 <= length <= BLOCK_BYTES):
                raise ValueError(f"{method!r} in {place!r} with {length} bytes")
        except (ValueError, TypeError) as error:
            raise HttpError(400, f"Invalid call in {_CALL_HEADER}: {error}.") from None
        if method == "write":
            arguments.append(memoryview(bytearray(length)))
            request.read_into(arguments[-1])
        new = CheckpointDirectory(self._run_dir / place, self._check_lease)
        try:
            result = getattr(self._stores.setdefault(place, new), method)(*arguments)
        except UsageError as error:
            raise HttpError(_REFUSED, str(error)) from None
        except (*DAMAGE, ShoalError) as error:
            raise HttpError(500, str(error)) from None
        return result if isinstance(result, bytes) else {"result": result}


class _DataClient(ControlClient):
    _compresses = False  # Weights hardly shrink.

    def post(self, call: list[object], data: bytes | memoryview) -> tuple[int, bytes]:
        self._while_waiting = check_supervisor
        try:
            connection = self._connect(self._timeout_seconds)
            # An agent's worker repeats the call. The supervisor's own cannot lose it and live on.
            is_remote = worker_env.supervisor_file is not None
            connection.idle_seconds = _REPLY_SECONDS if is_remote else math.inf
            headers = {_CALL_HEADER: json.dumps(call)}
            head = connection.request("POST", "/checkpoints", headers, [data])
            return head.status, connection.body(head)
        except BaseException:
            self.close()
            raise


class SupervisorCheckpoints(CheckpointStore):
    """The store at ``place`` in the run directory of whichever machine is the supervisor.

    Calls are repeated through a takeover. They raise ``ResumableStop`` once no supervisor is expected.
    """

    def __init__(self, address: str, token: str, place: str) -> None:
        self._client = _DataClient(address, token)
        self._place = place
        self._lock = threading.Lock()

    @classmethod
    def find(cls, directory: Path) -> SupervisorCheckpoints | None:
        """Return the counterpart of a worker's ``directory``, unless the script has chosen its own."""
        if not worker_env.is_launched:
            return None
        place = os.path.relpath(directory, worker_env.require_run_dir())
        if not _PLACE.fullmatch(place):
            return None
        return cls(worker_env.control_address, worker_env.token, place)

    def close(self) -> None:
        """Close the connection. The next call reopens it."""
        with self._lock:
            self._client.close()

    def choose(self, start: str) -> str:
        return self._call("choose", start)

    def read_history(self, step: int) -> dict[str, Any] | None:
        return self._call("read_history", step)

    def read(self, path: str, start: int, length: int) -> bytes:
        return self._send("read", path, start, length)

    def write(self, path: str, start: int, data: bytes | memoryview) -> None:
        self._send("write", path, start, data=data)

    def inspect(self, pending: str) -> PendingStatus:
        return self._call("inspect", pending)

    def claim(self, draft: str) -> bool:
        return self._call("claim", draft)

    def reuse(self, draft: str, name: str) -> dict[str, Any] | None:
        return self._call("reuse", draft, name)

    def finish(self, draft: str, part: str) -> None:
        self._call("finish", draft, part)

    def abandon(self, draft: str, error: str) -> None:
        self._call("abandon", draft, error)

    def publish(self, draft: str, step: int) -> None:
        self._call("publish", draft, step)

    def empty(self, pending: str) -> None:
        self._call("empty", pending)

    def _call(self, *call: object) -> Any:
        return json.loads(self._send(*call))["result"]

    def _send(self, *call: object, data: bytes | memoryview = b"") -> bytes:
        with self._lock:
            status, body = repeat_through_outage(
                lambda: self._client.post([self._place, *call], data)
            )
        if status == _REFUSED:
            raise UsageError(json.loads(body)["error"])
        if status != 200:
            raise OSError(f"on the supervisor's machine: {json.loads(body)['error']}")
        return body
