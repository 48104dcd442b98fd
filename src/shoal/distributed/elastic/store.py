"""The key-value store through which Gloo and NCCL exchange their addresses.

torch's ``TCPStore`` has no authentication, so a member's state server holds the keys instead. Each
membership has its own table, named by its token, so stale keys are never read. Values travel as hex.
"""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Callable, Sequence
from datetime import timedelta
from time import monotonic
from typing import Any

from shoal._support.torch_internals import c10d as dist
from shoal.distributed.control.client import TIMEOUT_SECONDS, JsonClient, RequestRejected
from shoal.distributed.control.http import Text

# Older tables belong to memberships that have connected or were abandoned.
_KEPT_TABLES = 16


class _Entry(threading.Event):
    value: str | None = None

    def put(self, value: str) -> None:
        self.value = value
        self.set()


class StoreRoutes:
    """The server's side. See :func:`shoal.distributed.control.http.json_routes`."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._tables: dict[str, dict[str, _Entry]] = defaultdict(lambda: defaultdict(_Entry))

    def on_set(self, table: str, key: Text, value: Text) -> None:
        self._find(table, key).put(value)

    def on_add(self, table: str, key: Text, amount: int) -> dict[str, int]:
        with self._lock:
            entry = self._find(table, key)
            total = int(bytes.fromhex(entry.value or "") or 0) + amount
            entry.put(str(total).encode().hex())
        return {"total": total}

    def on_get(self, table: str, keys: list[str], seconds: float) -> dict[str, list[str | None]]:
        """Wait up to ``seconds`` for all keys. A missing one has the value None."""
        deadline = monotonic() + seconds
        entries = [self._find(table, key) for key in keys]
        for entry in entries:
            entry.wait(deadline - monotonic())
        return {"values": [entry.value for entry in entries]}

    def _find(self, table: str, key: str) -> _Entry:
        with self._lock:
            if table not in self._tables and len(self._tables) >= _KEPT_TABLES:
                del self._tables[next(iter(self._tables))]
            return self._tables[table][key]


class RemoteStore(dist.Store):
    """One table at the state server ``address``. Failures raise ``RuntimeError``, as in torch's stores.

    torch does not keep a Python store alive, so hold a reference while a backend connects.
    """

    timeout: timedelta

    def __init__(self, address: str, token: str, table: str, seconds: float) -> None:
        super().__init__()
        self.set_timeout(timedelta(seconds=seconds))
        self.client = JsonClient(address, token, max(seconds, TIMEOUT_SECONDS))
        self._table = table
        self._lock = threading.Lock()

    def fetch(
        self, keys: Sequence[str], seconds: float, check: Callable[[], None] = lambda: None
    ) -> list[bytes | None]:
        """Wait up to ``seconds`` for the keys, and return None for missing ones. ``check`` may raise."""
        body = {"keys": keys, "seconds": seconds}
        values = self._call("get", body, wait_seconds=seconds, while_waiting=check)["values"]
        return [None if value is None else bytes.fromhex(value) for value in values]

    def set(self, key: str, value: str | bytes, check: Callable[[], None] = lambda: None) -> None:
        data = value.encode() if isinstance(value, str) else value
        self._call("set", {"key": key, "value": data.hex()}, while_waiting=check)

    def add(self, key: str, value: int) -> int:
        return self._call("add", {"key": key, "amount": value})["total"]

    def multi_get(self, keys: list[str], timeout: timedelta | None = None) -> list[bytes]:
        values = self.fetch(keys, (timeout or self.timeout).total_seconds())
        if None in values:
            raise RuntimeError(f"timed out waiting for the key {keys[values.index(None)]}")
        return [value or b"" for value in values]

    def get(self, key: str) -> bytes:
        return self.multi_get([key])[0]

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        self.multi_get(keys, timeout)

    def check(self, keys: list[str]) -> bool:
        return None not in self.fetch(keys, 0.0)

    def has_extended_api(self) -> bool:
        """Let Gloo read all addresses in one request."""
        return True

    def clone(self) -> RemoteStore:
        return self

    def _call(self, route: str, body: dict[str, Any], **options: Any) -> dict[str, Any]:
        try:
            with self._lock:
                return self.client.call(route, {"table": self._table, **body}, **options)
        except (OSError, RequestRejected) as error:
            raise RuntimeError(f"the store at {self.client.address} is gone: {error}") from error
