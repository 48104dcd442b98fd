"""Upload a script's file without destroying a version that this machine has never seen.

Each object is labeled with the machine that uploaded it. Before another machine's unseen object is replaced,
it is copied to ``other_versions/machine-ID/``. That copy replaces only an older one from the same machine.
"""

from __future__ import annotations

import hashlib
import os
from pathlib import Path
from typing import BinaryIO
from urllib.parse import quote

from shoal._support.bucket import Bucket
from shoal._support.bucket_keys import EXTERNAL_FILES, OTHER_VERSIONS
from shoal._support.upload_notes import UploadNotes

_MAX_LABEL_LENGTH = 1500  # S3 allows 2 KB for all.


class VersionKeeper:
    """Uploads the script's files of one run directory."""

    def __init__(self, bucket: Bucket, notes: UploadNotes) -> None:
        self._bucket = bucket
        self._notes = notes
        self._machine = notes.identify_machine()

    def upload(self, name: str, key: str, file: BinaryIO) -> None:
        status = os.fstat(file.fileno())
        if (found := self._bucket.describe(key)) is not None:
            stored, labels = found
            author = labels.get("machine")
            self._notes.refresh()
            if author != self._machine and self._notes.seen.get(name) != stored.etag:
                if name not in self._notes.from_setup:
                    digest = hashlib.sha256(stored.etag.encode()).hexdigest()[:8]
                    self._bucket.copy(key, _name_version(author or digest, key))
                elif status.st_size in (0, stored.size_bytes):
                    return  # A set-up has made it again.
                else:
                    key = _name_version(self._machine, key)
        own = {"machine": self._machine, "modified": str(status.st_mtime_ns)}
        self._bucket.upload(key, file, own | self._describe_place(name))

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
