"""A worker's requests about the script's files while its run is in a bucket. Otherwise they do nothing.

:mod:`shoal._support.saved_files` sees most writes by itself. A save that shoal knows of is also named here,
since it counts wherever it goes and whatever writes it.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterable
from pathlib import Path

from shoal._support import upload_notes
from shoal._support.bucket import BucketError
from shoal._support.bucket_requests import WorkerBucket
from shoal._support.saved_files import find_saved_files
from shoal._support.upload_notes import UploadNotes
from shoal._support.worker_env import worker_env

_log = logging.getLogger(__name__)


def find_bucket() -> WorkerBucket | None:
    """Return the run's bucket, if it has one."""
    return WorkerBucket(url) if (url := worker_env.bucket_url) else None


def name_key(path: Path) -> str:
    saved = find_saved_files()
    start_dir = Path.cwd() if saved is None else saved.start_dir
    return upload_notes.name_key(path, worker_env.require_run_dir(), start_dir)


def keep(path: Path) -> None:
    """Have the launcher upload a saved file, or what the script writes in a directory."""
    if (saved := find_saved_files()) is not None:
        saved.keep(path)


def note_copy(path: Path, draft: Path) -> None:
    """Spare the upload of ``draft``, which is about to become ``path``. It is another machine's file."""
    if worker_env.bucket_url:
        UploadNotes(worker_env.require_run_dir()).note_stored(name_key(path), draft)


def store_record(path: Path) -> None:
    """Copy a small hidden file of the run directory to the bucket. The launcher uploads no hidden files."""
    if (bucket := find_bucket()) is not None:
        try:
            bucket.write(name_key(path), path.read_bytes())
        except BucketError as error:
            _log.warning(
                "Cannot note the run's start in %s (%s). If all machines are lost before the first "
                "checkpoint, the logs will have rows twice.",
                bucket.url,
                error,
            )


def read_record(path: Path) -> bytes | None:
    """Return what any machine has passed to :func:`store_record`, or else the file's content."""
    with contextlib.suppress(BucketError):
        if (bucket := find_bucket()) is not None and (found := bucket.read(name_key(path))):
            return found[0]
    with contextlib.suppress(FileNotFoundError):
        return path.read_bytes()
    return None


def delete_later(keys: Iterable[str]) -> None:
    """Have the launcher delete objects, under its lease and after it has uploaded the present files."""
    notes = UploadNotes(worker_env.require_run_dir())
    for key in keys:
        notes.note_obsolete(key)
