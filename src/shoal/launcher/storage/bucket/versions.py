"""Upload a script's file without destroying a version that this machine has never seen.

Each object is labeled with the machine that uploaded it. Before another machine's unseen object is replaced,
it is copied to ``other_versions/machine-ID/``. That copy replaces only an older one from the same machine.
An object that is not the run's is copied there too, and its copy replaces none.
"""

from __future__ import annotations

import hashlib
import os
from pathlib import Path
from typing import BinaryIO
from urllib.parse import quote

from shoal._support.bucket import Bucket, StoredObject
from shoal._support.bucket_keys import EXTERNAL_FILES, OTHER_VERSIONS, is_script_output
from shoal._support.run_objects import RunObjects
from shoal._support.upload_notes import UploadNotes
from shoal.migrate.buckets import read_modified_ns

_MAX_LABEL_LENGTH = 1500  # S3 allows 2 KB for all.


class VersionKeeper:
    """Uploads the script's files and the results of one run directory."""

    def __init__(self, bucket: Bucket, own: RunObjects, notes: UploadNotes) -> None:
        self._bucket = bucket
        self._own = own
        self._notes = notes
        self._machine = notes.identify_machine()

    def upload(self, name: str, key: str, file: BinaryIO) -> None:
        status = os.fstat(file.fileno())
        self._notes.refresh()
        if (found := self._bucket.describe(key)) is not None:
            stored, labels = found
            author = labels.get("machine")
            is_seen = author == self._machine or self._notes.seen.get(name) == stored.etag
            if not self._own.owns(key, stored, labels):
                self._set_aside(key, stored, None)
            elif is_script_output(name) and not is_seen:
                has_same_size = status.st_size == stored.size_bytes
                if has_same_size and status.st_mtime_ns == read_modified_ns(labels):
                    return  # A machine that shares the disk has uploaded this file.
                if name not in self._notes.from_setup:
                    self._set_aside(key, stored, author)
                elif has_same_size or not status.st_size:
                    return  # A set-up has made it again.
                else:
                    key = _name_version(self._machine, key)
        # Some proxies drop a header that has an underscore.
        labels = self._own.label | {"machine": self._machine, "modified": str(status.st_mtime_ns)}
        if self._notes.setup_stamps.get(name) == (status.st_size, status.st_mtime_ns):
            labels["origin"] = "setup"  # A new primary that has made it too need not download it.
        self._bucket.upload(key, file, labels | self._describe_place(name))

    def _set_aside(self, key: str, stored: StoredObject, author: str | None) -> None:
        digest = hashlib.sha256(stored.etag.encode()).hexdigest()[:8]
        self._bucket.copy(key, _name_version(author or digest, key))

    def _describe_place(self, name: str) -> dict[str, str]:
        """Say where a file from outside the run directory belongs, since its key is ambiguous."""
        link = self._notes.run_dir / name
        if not (name.startswith(f"{EXTERNAL_FILES}/") and link.is_symlink()):
            return {}
        target = link.readlink()
        path, start_dir = target.parent.resolve() / target.name, Path.cwd()
        place = path.relative_to(start_dir) if path.is_relative_to(start_dir) else path
        label = quote(os.fsencode(place))
        return {"path": label} if len(label) <= _MAX_LABEL_LENGTH else {}


def _name_version(machine: str, key: str) -> str:
    return f"{OTHER_VERSIONS}/machine-{machine}/{key}"
