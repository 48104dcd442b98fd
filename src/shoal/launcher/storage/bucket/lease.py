"""The lease of a run in a bucket.

It is the object ``lease.json``, and every write to it is conditional on the version that the writer saw
last. So of the launchers that try to take it one succeeds, and the earlier holder's next renewal fails.
It lacks the record's token, which a machine gets through :mod:`.admission`.
An agent's heartbeat is the object ``agents/LAUNCH/AGENT``.
"""

from __future__ import annotations

import json
import re
import secrets
from dataclasses import fields
from typing import Any

from shoal._support.bucket import WRITE_INTERVAL_SECONDS, Bucket, StoredObject, WriteConflict
from shoal.errors import UsageError
from shoal.launcher.storage.lease import LeaseLost, LeaseRecord, StoredLease

LEASE_KEY = "lease.json"
AGENTS = "agents"
HEARTBEAT_KEY = re.compile(rf"{AGENTS}/[0-9a-f]{{16}}/[0-9a-f]{{16}}")
_STORED_FIELDS = [item.name for item in fields(LeaseRecord) if item.name != "token"]


def read_lease(bucket: Bucket) -> tuple[LeaseRecord, StoredObject] | None:
    found = bucket.read(LEASE_KEY)
    if found is None:
        return None
    try:
        values = json.loads(found[0])
        known = {name: values[name] for name in _STORED_FIELDS if name in values}
        return LeaseRecord(**known | {"launch": values["launch"]}), found[1]
    except (ValueError, TypeError, KeyError):
        raise UsageError(
            f"{bucket.url}/{LEASE_KEY} is not a shoal lease. Delete it if no launcher is running, "
            "or choose another --run-dir."
        ) from None


def check_holder(bucket: Bucket, launch: str) -> None:
    """Raise ``LeaseLost`` if another launch has begun. Call it just before publishing an object."""
    found = read_lease(bucket)
    if found is None or found[0].launch != launch:
        raise LeaseLost


class BucketLease:
    """The ``LeaseStore`` of a bucket."""

    poll_seconds = 0.2
    renew_seconds = WRITE_INTERVAL_SECONDS

    def __init__(self, bucket: Bucket) -> None:
        self._bucket = bucket
        self._version: dict[str, Any] | None = None  # of this launcher's last write

    def read(self) -> StoredLease:
        found = read_lease(self._bucket)
        if found is None:
            return StoredLease()
        record, stored = found
        agents = self._bucket.list(f"{AGENTS}/{record.launch}")
        versions = {key.rpartition("/")[2]: item.version for key, item in agents.items()}
        return StoredLease(record, stored.version, versions)

    def acquire(self, record: LeaseRecord, previous: StoredLease) -> None:
        self._version = previous.version
        self.renew(record)

    def renew(self, record: LeaseRecord) -> None:
        content = json.dumps({name: getattr(record, name) for name in _STORED_FIELDS}).encode()
        try:
            self._version = self._bucket.replace(LEASE_KEY, content, self._version)
        except WriteConflict:
            found = read_lease(self._bucket)
            if found is None or found[0].launch != record.launch:
                raise LeaseLost from None
            # An earlier write succeeded, but its reply was lost.
            self._version = self._bucket.replace(LEASE_KEY, content, found[1].version)

    def is_revoked(self, launch: str) -> bool:
        return False  # The launcher writes only its own copy, and uploads call check_holder.

    def renew_agent(self, launch: str, agent: str) -> None:
        self._bucket.write(f"{AGENTS}/{launch}/{agent}", secrets.token_bytes(8))

    def remove_agent(self, launch: str, agent: str) -> None:
        self._bucket.delete(f"{AGENTS}/{launch}/{agent}")
