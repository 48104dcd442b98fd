"""Give a new primary the script's files that earlier primaries have written on other machines.

Invariant: a primary's launcher renews ``writers/NAME`` in the bucket, and changes its role there only after it
has uploaded that worker's logs. The next primary waits for that change, and then downloads. If the machine
has vanished, the renewals stop, and what it had not uploaded is lost.
"""

from __future__ import annotations

import contextlib
import filecmp
import logging
import os
import shutil
import tempfile
import time
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from urllib.parse import unquote

from shoal._support import file_events
from shoal._support.bucket import BucketError, StoredObject
from shoal._support.bucket_keys import (
    EXTERNAL_FILES,
    OTHER_VERSIONS,
    WRITER_KEY,
    WRITERS,
    is_framework_checkpoint,
    is_script_output,
)
from shoal._support.bucket_requests import WorkerBucket
from shoal._support.file_versions import continue_log, find_writers, flush_files, is_log, shorten
from shoal._support.fs import atomic_path
from shoal._support.parallel import map_in_threads
from shoal._support.progress import note_progress
from shoal._support.saved_files import SavedFiles
from shoal._support.upload_notes import Role, UploadNotes, read_stamp
from shoal._support.worker_env import worker_env
from shoal.migrate.buckets import read_modified_ns

_log = logging.getLogger(__name__)

TAKEOVER_BYTES = 1 << 30
"""All workers wait while a new primary downloads. It takes the smallest files, and the rest after training."""
TAKEOVER_FILES = 5000
SILENT_SECONDS = 5.0
"""A writer whose object is not renewed for this long has vanished."""
_HANDOVER_SECONDS = 30.0
_POLL_SECONDS = 0.2
_STREAMS = 16
_BLOCK_BYTES = 1 << 20
_SET_ASIDE = "_shoal-other-versions"


def follow_role(saved: SavedFiles, *, is_primary: bool) -> bool:
    """Call it when the members have changed, before the script continues.

    Returns:
        Whether this worker follows a primary that has not uploaded its last files.
    """
    role = Role.PRIMARY if is_primary else Role.OTHER
    if role is saved.role:
        return False
    is_first = saved.role is None and saved.name == "w0"
    saved.set_role(role)
    if not is_primary:
        return False
    is_handed_over = True
    try:
        if is_first:
            for path in list(saved.from_setup):
                saved.claim_setup_file(path)
            return False
        bucket = WorkerBucket(saved.url)
        if not worker_env.has_groups:  # Each group's first worker starts as a primary.
            is_handed_over = wait_for_writers(bucket, Role.PRIMARY, _HANDOVER_SECONDS)
        saved.has_predecessor = True
        download_earlier_files(saved, bucket, is_limited=True)
    except OSError as error:
        _log.warning(
            "Cannot download the script's earlier files from %s (%s), so its logs start again. "
            "Their earlier parts will be in %s/ there.",
            saved.url,
            error,
            OTHER_VERSIONS,
        )
    return not is_handed_over


def list_writers(bucket: WorkerBucket, role: Role) -> dict[str, StoredObject]:
    """Return the objects of the other machines' workers that have this role."""
    own = UploadNotes(worker_env.require_run_dir()).read_roles()
    writers = filter(WRITER_KEY.fullmatch, bucket.list(WRITERS))
    keys = (key for key in writers if key.rpartition("/")[2] not in own)
    found = {key: bucket.read(key) for key in keys}
    return {key: each[1] for key, each in found.items() if each and each[0] == role.encode()}


def wait_for_writers(bucket: WorkerBucket, role: Role, seconds: float = float("inf")) -> bool:
    """Wait until no worker of another machine has this role, or that machine has vanished.

    Returns:
        Whether all have given the role up, and so have uploaded their files.
    """
    has_vanished = False
    deadline = time.monotonic() + seconds
    renewed_at: dict[tuple[str, float], float] = {}
    while time.monotonic() < deadline:
        writers = list_writers(bucket, role)
        for key, stored in list(writers.items()):
            since = renewed_at.setdefault((key, stored.time), time.monotonic())
            is_old = time.time() - stored.time > 4 * SILENT_SECONDS  # by two clocks
            if is_old or time.monotonic() - since > SILENT_SECONDS:
                bucket.delete(key)
                del writers[key]
                has_vanished = True
        if not writers:
            return not has_vanished
        note_progress()
        time.sleep(_POLL_SECONDS)
    return False


def download_earlier_files(saved: SavedFiles, bucket: WorkerBucket, *, is_limited: bool) -> None:
    """Download all but a trainer's checkpoints, which this worker replaces and rotates by name."""
    objects = {key: each for key, each in bucket.list_all().items() if is_script_output(key)}
    saved.notes.refresh()
    new = {key: each for key, each in objects.items() if saved.notes.seen.get(key) != each.etag}
    if saved.has_trainer:
        for key in filter(is_framework_checkpoint, list(new)):
            saved.notes.note_seen(key, new.pop(key))
    keys = _choose_smallest(new, saved.start_dir) if is_limited else list(new)
    saved.left_out = new.keys() - keys
    map_in_threads(lambda key: _continue_file(saved, bucket, key), keys, _STREAMS)
    for path in list(saved.from_setup):
        if saved.name_key(path) not in objects:
            saved.claim_setup_file(path)


def _choose_smallest(objects: Mapping[str, StoredObject], start_dir: Path) -> list[str]:
    """A file that is here with the same size comes last. It may be one of a data set."""

    def rank(key: str) -> tuple[bool, int]:
        stamp = read_stamp(start_dir / key.removeprefix(f"{EXTERNAL_FILES}/"))
        return stamp is not None and stamp[0] == objects[key].size_bytes, objects[key].size_bytes

    chosen, total_bytes = [], 0
    for key in sorted(objects, key=rank)[:TAKEOVER_FILES]:
        if total_bytes + objects[key].size_bytes <= TAKEOVER_BYTES:
            total_bytes += objects[key].size_bytes
            chosen.append(key)
    return chosen


def _continue_file(saved: SavedFiles, bucket: WorkerBucket, key: str) -> None:
    """A file that is newer here stays, since its upload is to come, unless a set-up has made it."""
    if (found := bucket.describe(key)) is None:
        return
    stored, labels = found
    is_own = labels.get("machine") == saved.notes.identify_machine()
    if not key.startswith(f"{EXTERNAL_FILES}/"):
        path = saved.notes.run_dir / key
    elif "path" in labels:
        path = Path(os.path.realpath(saved.start_dir / unquote(labels["path"])))
    else:
        return  # Nothing says where it belongs.
    stamp, written = read_stamp(path), (stored.size_bytes, _read_time_ns(stored, labels))
    if (is_own and stamp is not None) or saved.is_hidden(path):
        return
    if labels.get("origin") == "setup" and stamp is not None and stamp[0] == written[0]:
        if saved.has_written(path):
            saved.notes.note_seen(key, stored)
            saved.notes.note_stored(key, path)
            saved.adopt(path)
        return
    is_current = stamp is not None and stamp[1] >= written[1] and path not in saved.from_setup
    if stamp is not None and is_current and not (is_log(path) and stamp[0] < written[0]):
        if stamp == written:
            saved.notes.note_seen(key, stored)
        return
    descriptors = find_writers(path.stat()) if stamp else []
    flush_files(set(descriptors))
    with file_events.unobserved(), contextlib.suppress(FileNotFoundError):
        with atomic_path(path, fsync=False) as draft:
            _download(bucket, key, draft, written[1])
            if descriptors and not is_log(draft):
                raise FileNotFoundError  # An open archive or array cannot be continued.
            is_other = stamp and stamp[0] and stamp[1] > written[1]
            if not saved.has_written(path):
                _set_aside(path, draft)
            elif is_other and not filecmp.cmp(path, draft, shallow=False):
                aside = saved.notes.run_dir / OTHER_VERSIONS / saved.name / key
                aside.parent.mkdir(parents=True, exist_ok=True)
                shutil.copy2(path, aside)
            saved.notes.note_seen(key, stored)
            saved.notes.note_stored(key, draft)
        saved.adopt(path)
        continue_log(path, descriptors)


def _set_aside(path: Path, draft: Path) -> None:
    """Keep a file that the run has not written on this machine, unless ``draft`` begins with it."""
    if not path.is_file():
        return
    with path.open("rb") as old, draft.open("rb") as new:
        blocks = iter(partial(old.read, _BLOCK_BYTES), b"")
        if all(block == new.read(len(block)) for block in blocks):
            return
    (path.parent / _SET_ASIDE).mkdir(exist_ok=True)
    kept = Path(tempfile.mkdtemp(dir=path.parent / _SET_ASIDE), path.name)
    os.rename(path, kept)
    _log.warning("Moved the older %s to %s, to fetch the run's.", shorten(path), shorten(kept))


def _read_time_ns(stored: StoredObject, labels: Mapping[str, str]) -> int:
    """Return when the file was written, on the machine that uploaded it."""
    return read_modified_ns(labels) or int(1e9 * (stored.time - 1))


def _download(bucket: WorkerBucket, key: str, draft: Path, modified_ns: int) -> None:
    bucket.download_to(key, draft)
    os.utime(draft, ns=(modified_ns, modified_ns))


def download_if_newer(bucket: WorkerBucket, key: str, path: Path) -> None:
    """Replace ``path`` with the object, if that exists and was written later.

    Raises:
        BucketError: The bucket cannot be read.
    """
    if (found := bucket.describe(key)) is None:
        return
    modified_ns, stamp = _read_time_ns(*found), read_stamp(path)
    if stamp is None or stamp[1] < modified_ns:
        notes = UploadNotes(worker_env.require_run_dir())
        with atomic_path(path, fsync=False) as draft:
            _download(bucket, key, draft, modified_ns)
            if not os.path.lexists(notes.run_dir / key):  # No worker here has written it.
                _set_aside(path, draft)
            notes.note_seen(key, found[0])
            notes.note_stored(key, draft)


def list_continued_files(saved: SavedFiles) -> set[Path]:
    """Return the files here that have a version in the bucket."""
    saved.notes.refresh()
    keys = filter(is_script_output, saved.notes.seen)
    return {Path(os.path.realpath(saved.notes.run_dir / key)) for key in keys}


def download_remaining_files(saved: SavedFiles | None) -> None:
    """After training, give the primary what it has left out when it took over. The script may load it."""
    if saved is not None and saved.role is Role.PRIMARY and saved.has_predecessor:
        try:
            bucket = WorkerBucket(saved.url)
            wait_for_writers(bucket, Role.FORMER)
            download_earlier_files(saved, bucket, is_limited=False)
            saved.has_predecessor = False
        except BucketError as error:
            _log.warning("Cannot download the script's earlier files from %s: %s", saved.url, error)
