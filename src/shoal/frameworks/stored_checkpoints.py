"""Lightning's checkpoints in a run's bucket."""

from __future__ import annotations

import contextlib
import logging
import os
import time
from collections.abc import Iterable
from pathlib import Path

from shoal._support.bucket import BucketError
from shoal._support.bucket_keys import OTHER_VERSIONS
from shoal._support.bucket_requests import WorkerBucket
from shoal._support.file_versions import shorten
from shoal._support.worker_env import worker_env
from shoal.fleet.checkpoint import bucket_files
from shoal.migrate.buckets import read_modified_ns

_log = logging.getLogger(__name__)


def is_stored(path: Path, file: Path) -> bool:
    """Whether the bucket has a version of ``path`` that is as new as ``file``."""
    with contextlib.suppress(BucketError):
        if (bucket := bucket_files.find_bucket()) is not None:
            found = bucket.describe(bucket_files.name_key(path))
            return found is not None and found[0].time + 1 >= file.stat().st_mtime
    return False


def warn_if_best_is_missing(path: Path, known: Iterable[Path]) -> None:
    """At a resume, say so if the best checkpoint is neither here nor in the bucket."""
    bucket = bucket_files.find_bucket()
    if not (path.exists() or _may_be_in_bucket(bucket, path, known)):
        _log.warning(
            "The best checkpoint so far, %s, is %s. Restore it before training ends, or it cannot be "
            "loaded unless a better one follows.",
            shorten(path),
            "not on this machine" if bucket is None else f"neither here nor in {bucket.url}",
        )


def _may_be_in_bucket(bucket: WorkerBucket | None, path: Path, known: Iterable[Path]) -> bool:
    """A checkpoint that the resumed state does not know has replaced it, and training will repeat that."""
    if bucket is None:
        return False
    key = bucket_files.name_key(path)
    try:
        stored = {each for each in bucket.list(os.path.dirname(key)) if each.endswith(path.suffix)}
    except BucketError:
        return True
    return key in stored or bool(stored - set(map(bucket_files.name_key, known)))


def list_later(directory: Path, extension: str, known: Iterable[Path], since_ns: int) -> list[str]:
    """At a resume, return the keys of the checkpoints that were written after the resumed state."""
    if (bucket := bucket_files.find_bucket()) is None:
        return []
    prefix = os.path.dirname(bucket_files.name_key(directory / "file"))
    unknown: list[str] = []
    with contextlib.suppress(BucketError):
        keys = bucket.list(prefix or None).keys() - set(map(bucket_files.name_key, known))
        for key in sorted(
            k for k in keys if os.path.dirname(k) == prefix and k.endswith(extension)
        ):
            found = bucket.describe(key)
            if found is not None and (read_modified_ns(found[1]) or 0) > since_ns:
                unknown.append(key)
    return unknown


def withdraw_later(keys: Iterable[str], known: Iterable[Path]) -> None:
    """When training ends, move those aside that it has not written again.

    Until then, one of them may be the only best model, if it has replaced the one that the state names.
    """
    keys = set(keys) - set(map(bucket_files.name_key, known))
    if not keys or (bucket := bucket_files.find_bucket()) is None:
        return
    place = time.strftime(f"{OTHER_VERSIONS}/rewind-%Y%m%d-%H%M%S")
    for key in sorted(keys):
        if os.path.exists(worker_env.require_run_dir() / key):
            continue  # The script has saved it by itself.
        try:
            bucket.copy(key, f"{place}/{key}")
            bucket_files.delete_later([key])
        except OSError as error:
            _log.warning("%s is from before the resume, and stays in the bucket: %s", key, error)
