"""The lease that makes one launcher the supervisor of a run in a bucket.

The lease is the object ``lease.json``, and every write to it is conditional on the version that the
writer saw last. So of the launchers that try to take it one succeeds, and the earlier holder's next
renewal fails. Each node agent keeps rewriting ``agents/LEASE/AGENT`` until its workers have exited
and their files are uploaded. As with a shared directory (:mod:`shoal.launcher.lease`), the lease
expires when none of these objects changes any more.

An outage expires nothing: the supervisor keeps training, and observers count only the time during
which they could read. A supervisor that alone is cut off from the bucket keeps its lease too, as long
as one of its agents still writes.
"""

from __future__ import annotations

import contextlib
import json
import math
import re
import secrets
import threading
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass, fields, replace
from typing import Any

from shoal.errors import UsageError
from shoal.launcher.bucket.store import Bucket, BucketError, StoredObject, WriteConflict
from shoal.launcher.lease import LeaseLost

LEASE_KEY = "lease.json"
AGENTS = "agents"
HEARTBEAT_KEY = re.compile(rf"{AGENTS}/[0-9a-f]{{16}}/[0-9a-f]{{16}}")
_RENEWALS_PER_LEASE = 5  # Google Cloud allows one write per second to an object


@dataclass(frozen=True, kw_only=True)
class LeaseRecord:
    """The content of ``lease.json``.

    Attributes:
        launch: Identifies the holder's launch.
        renewal: Makes each version differ, since equal content has an equal ETag.
        address: The holder's control endpoint, once it has one.
        fleet: Which of the script's fleets the launch began in.
        exit_code: Set when the holder has uploaded its last file and released the lease.
        upload_error: Why the holder's last upload failed, if it did.
    """

    launch: str
    seconds: float
    renewal: int = 0
    address: str = ""
    token: str = ""
    has_groups: bool = False
    fleet: int = 0
    is_handed_over: bool = False
    exit_code: int | None = None
    upload_error: str = ""


def read_lease(bucket: Bucket) -> tuple[LeaseRecord, StoredObject] | None:
    found = bucket.read(LEASE_KEY)
    if found is None:
        return None
    try:
        values = json.loads(found[0])
        known = {item.name for item in fields(LeaseRecord)}
        return LeaseRecord(**{key: values[key] for key in values if key in known}), found[1]
    except (ValueError, TypeError):
        raise UsageError(
            f"{bucket.url}/{LEASE_KEY} is not a shoal lease. Delete it if no launcher is running, or "
            "choose another --run-dir."
        ) from None


def check_holder(bucket: Bucket, launch: str) -> None:
    """Raise ``LeaseLost`` if another launch has begun. Call it just before publishing an object."""
    found = read_lease(bucket)
    if found is None or found[0].launch != launch:
        raise LeaseLost("Another machine has taken over the run.")


class _Renewal:
    """Calls ``renew`` from a thread until :meth:`close`. A failed call is repeated like any other."""

    def __init__(self, renew: Callable[[], None], lease_seconds: float) -> None:
        self._is_closed = threading.Event()

        def run() -> None:
            while not self._is_closed.wait(lease_seconds / _RENEWALS_PER_LEASE):
                with contextlib.suppress(BucketError):
                    renew()

        self._thread = threading.Thread(target=run, name="shoal-bucket-lease", daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._is_closed.set()
        self._thread.join()


class BucketLease:
    """Takes the lease in place of the version ``expired``, if there is one, and renews it.

    Attributes:
        on_lost: Called, from any thread, when another launcher turns out to hold the lease.

    Raises:
        WriteConflict: Another launcher was faster.
    """

    def __init__(self, bucket: Bucket, seconds: float, expired: StoredObject | None) -> None:
        self._bucket = bucket
        self.record = LeaseRecord(launch=secrets.token_hex(8), seconds=seconds)
        self.on_lost: Callable[[], None] = lambda: None
        self._lock = threading.Lock()
        self._failed_at = -math.inf
        self._version = bucket.replace(LEASE_KEY, self._encode(), expired and expired.version)
        self._renewal = _Renewal(self.update, seconds)

    def update(self, **changes: Any) -> None:
        """Change the record and write it. If that fails, the next renewal writes the changes."""
        with self._lock:
            self.record = replace(self.record, renewal=self.record.renewal + 1, **changes)
            try:
                self._version = self._bucket.replace(LEASE_KEY, self._encode(), self._version)
            except WriteConflict:
                found = read_lease(self._bucket)
                if found is None or found[0].launch != self.record.launch:
                    self.on_lost()
                    return
                # An earlier write succeeded, but its reply was lost.
                self._version = self._bucket.replace(LEASE_KEY, self._encode(), found[1].version)
            except BucketError:
                self._failed_at = time.monotonic()
                raise

    def has_agents(self) -> bool | None:
        """Return whether a node agent still writes, or None during and just after an outage."""
        if time.monotonic() - self._failed_at < self.record.seconds:
            return None
        try:
            renewed = self._bucket.read(LEASE_KEY)
            agents = self._bucket.list(f"{AGENTS}/{self.record.launch}")
        except BucketError:
            return None
        # A killed agent leaves its object. The store's times can be rounded to seconds.
        since = (renewed[1].time if renewed else 0.0) - self.record.seconds - 1
        return any(item.time > since for item in agents.values())

    def close(self, exit_code: int | None) -> None:
        """Release the lease with the launch's exit code. Without one, let it expire as after a kill."""
        self._renewal.close()
        if exit_code is not None:
            with contextlib.suppress(BucketError):
                self.update(exit_code=exit_code)

    def _encode(self) -> bytes:
        return json.dumps(asdict(self.record)).encode()


class AgentHeartbeat:
    """Delays any takeover from a launch until :meth:`close`, or until this process stops running."""

    def __init__(self, bucket: Bucket, record: LeaseRecord) -> None:
        self._bucket = bucket
        self._key = f"{AGENTS}/{record.launch}/{secrets.token_hex(8)}"
        self._write()
        self._renewal = _Renewal(self._write, record.seconds)

    def _write(self) -> None:
        self._bucket.write(self._key, secrets.token_bytes(8))

    def close(self) -> None:
        self._renewal.close()
        with contextlib.suppress(BucketError):
            self._bucket.delete(self._key)


class BucketObserver:
    """Follows the lease. The attributes describe the last :meth:`poll`, and are False if it failed.

    Attributes:
        launch: The launch that this machine is an agent of, if any.
        is_supervisor_lost: That launch was replaced, or the holder has not renewed for ``seconds``.
        has_agents: An agent of the holder has written within that time.
        is_free: The lease can be taken.
        is_handed_over: The holder has asked the other launchers to take over.
    """

    def __init__(
        self, bucket: Bucket, seconds: float, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._bucket = bucket
        self._clock = clock
        self.seconds = seconds
        self.launch: str | None = None
        self.record: LeaseRecord | None = None
        self.stored: StoredObject | None = None
        # For each object: its version, and when that was first read.
        self._seen: dict[str, tuple[object, float]] = {}
        self._reset()

    def _reset(self) -> None:
        self.error: BucketError | None = None
        self.is_supervisor_lost = False
        self.has_agents = False
        self.is_free = False
        self.is_handed_over = False

    def poll(self) -> None:
        started = self._clock()
        self._reset()
        try:
            found = read_lease(self._bucket)
            objects = self._bucket.list(f"{AGENTS}/{found[0].launch}") if found else {}
        except BucketError as error:
            self.error = error
            self._seen = {}
            return
        self.record, self.stored = found or (None, None)
        if found is None:
            self.is_free = True
            return
        record = found[0]
        objects[LEASE_KEY] = found[1]
        self.seconds = record.seconds
        now = self._clock()
        before = self._seen
        self._seen = {
            key: before[key] if before.get(key, (None,))[0] == item.version else (item.version, now)
            for key, item in objects.items()
        }
        live = {key for key, (_, at) in self._seen.items() if started - at < self.seconds}
        is_gone = LEASE_KEY not in live or record.exit_code is not None
        self.is_supervisor_lost = is_gone or self.launch not in (None, record.launch)
        self.has_agents = bool(live - {LEASE_KEY})
        self.is_free = is_gone and not self.has_agents
        self.is_handed_over = record.is_handed_over
