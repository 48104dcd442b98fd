"""Copy a run directory to a bucket and back.

Invariant: a checkpoint's manifest is in the bucket only if its files are, and the journals up to it.
Those files are stored by content, as ``checkpoints/files/SHA256``, and the manifest is written last.
An upload that dies at any point therefore changes no earlier checkpoint, even one of the same step,
and frozen weights are uploaded once.

shoal's journals and logs are stored in parts of ``PART_BYTES`` (``NAME``, ``NAME.1``, ...), so an
append rewrites only the last part. Other files, which a script may rewrite, are stored whole.
Generation G of a thinned file has the parts ``NAME.G-0``, ``NAME.G-1``, ... Its first part is written last,
so an upload that dies leaves the previous generation in force.

The script's files never delay or stop a checkpoint: they have their own threads, which pause for
the last one. A file is deleted only after all that existed by then were uploaded, since they may replace it.
"""

from __future__ import annotations

import contextlib
import hashlib
import io
import json
import math
import os
import re
import shutil
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path, PurePosixPath
from urllib.parse import quote

from shoal._support.bucket import Bucket, BucketOutage, StoredObject
from shoal._support.bucket_keys import (
    APPENDED,
    CHECKPOINTS,
    EXTERNAL_FILES,
    METRICS,
    NOT_A_FILE,
    OTHER_VERSIONS,
    RESULTS,
    STEP,
    SUMMARY,
    WRITERS,
    is_record,
    is_script_file,
    is_shoals,
)
from shoal._support.file_versions import is_log
from shoal._support.fs import atomic_path, write_json
from shoal._support.history import read_generation
from shoal._support.journal import has_writer
from shoal._support.parallel import map_in_threads
from shoal._support.run_objects import RunObjects
from shoal._support.upload_notes import Role, UploadNotes, leads_to_result, read_stamp
from shoal.errors import UsageError
from shoal.launcher.rundir import MANIFEST, UPLOADS_FILE, is_complete
from shoal.launcher.storage.bucket.pacing import UploadPacing
from shoal.launcher.storage.bucket.versions import VersionKeeper
from shoal.launcher.storage.lease import LeaseLost, Repeater
from shoal.launcher.worker.kept_files import KeptFiles

PART_BYTES = 1 << 20
KEPT_CHECKPOINTS = 3
PARALLEL_FILES = 4  # of a checkpoint
POLL_SECONDS = 0.5
FILES_SECONDS = 10.0
"""How often the journals are uploaded, and the longest time between two searches for changed files."""
SMALL_BYTES = 8 << 20
"""Files up to this size, and logs, do not wait for the upload of a larger one."""
RENEWAL_SECONDS = 1.5
"""How often a primary's object under ``writers/`` is renewed."""
_PASS_SECONDS = 10.0
_THINNED_PART = re.compile(rf"({APPENDED.pattern})\.(\d+)-(\d+)")
# Such files say that a checkpoint's others are complete, so they are copied last.
_INDEX_SUFFIXES = (".json", ".metadata")
_NOT_IN_KEYS = re.compile("[\x00-\x1f\x7f\ud800-\udfff]")


def is_input(name: str) -> bool:
    """Exclude logs, the final model, the report, withdrawn saves, and those outside the run directory."""
    unneeded = (f"{EXTERNAL_FILES}/", f"{OTHER_VERSIONS}/rewind-", f"{OTHER_VERSIONS}/machine-")
    is_inside = is_script_file(name) and not name.startswith(unneeded)
    return is_inside or is_record(name) or name == SUMMARY


def list_manifests(objects: Collection[str]) -> dict[PurePosixPath, list[str]]:
    """Return the manifests' keys, oldest first, for each directory of checkpoints."""
    found: dict[PurePosixPath, list[str]] = {}
    for key in sorted(objects):
        if re.fullmatch(rf"{CHECKPOINTS}{STEP}/{MANIFEST}", key):
            above = PurePosixPath(key).parents
            if not any(f"{each}/lease.json" in objects for each in above):  # or it is another run's
                found.setdefault(above[1], []).append(key)
    return found


def parse_step(manifest_key: str) -> int:
    return int(PurePosixPath(manifest_key).parent.name.removeprefix("step-"))


def download_files(
    bucket: Bucket,
    objects: Mapping[str, StoredObject],
    directory: Path,
    select: Callable[[str], bool] = is_input,
) -> None:
    """Download the run's files. One that is newer here is kept, because its upload may have failed."""
    generations = _find_generations(objects)
    wanted = RunObjects(bucket).select({key: objects[key] for key in filter(select, objects)})

    def download(name: str) -> None:
        path = directory / name
        generation = generations.get(name, 0)
        keys = _list_parts(name, generation, objects)
        stamp = read_stamp(path)
        kept = 0
        if stamp and APPENDED.fullmatch(name):
            own = _read_own_generation(path)
            if (own, stamp[0]) >= (generation, sum(objects[key].size_bytes for key in keys)):
                return
            if re.fullmatch(METRICS, name):
                if has_writer(path):
                    return  # The bucket has a supervisor's copy of this file.
                # Metrics are large, and have one history. So the whole parts that are here are kept.
                kept = stamp[0] // PART_BYTES if own == generation else 0
        elif stamp and stamp[1] / 1e9 > objects[name].time:
            return
        earlier = objects[name].time - 1  # so that the copy does not count as newer
        # The script may have deleted the object by now. It sees the file only when that is complete.
        with contextlib.suppress(FileNotFoundError):
            with atomic_path(path, fsync=False, staging=directory) as part:
                if kept:
                    os.truncate(shutil.copyfile(path, part), kept * PART_BYTES)
                with part.open("ab") as file:
                    file.writelines(chunk for key in keys[kept:] for chunk in bucket.download(key))
                os.utime(part, (earlier, earlier))
                if read_stamp(path) != stamp:
                    raise FileNotFoundError  # The script has written a newer one meanwhile.
            os.utime(path.parent, (earlier, earlier))  # A Trainer deletes checkpoints by this time.

    with ThreadPoolExecutor(8) as pool:
        for is_index in (False, True):
            names = (n for n in wanted if n.endswith(_INDEX_SUFFIXES) == is_index)
            list(pool.map(download, names))


def _name_part(name: str, generation: int, number: int) -> str:
    if generation:
        return f"{name}.{generation}-{number}"
    return f"{name}.{number}" if number else name


def _find_generations(objects: Iterable[str]) -> dict[str, int]:
    """Return the newest complete generation of each thinned file."""
    matches = filter(None, map(_THINNED_PART.fullmatch, objects))
    return dict(sorted((match[1], int(match[2])) for match in matches if match[3] == "0"))


def _read_own_generation(path: Path) -> int:
    with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
        return read_generation(file)
    return 0


def _list_parts(name: str, generation: int, objects: Mapping[str, StoredObject]) -> list[str]:
    keys = [_name_part(name, generation, 0)]
    while APPENDED.fullmatch(name) and objects[keys[-1]].size_bytes == PART_BYTES:
        if (key := _name_part(name, generation, len(keys))) not in objects:
            break
        keys.append(key)
    return keys


def download_checkpoints(
    bucket: Bucket, objects: Collection[str], directory: Path, print_line: Callable[[str], None]
) -> set[str]:
    """Download the newest intact checkpoint of the run, or of each group. Return the damaged files' keys."""
    damaged: set[str] = set()
    for parent, keys in list_manifests(objects).items():
        for key in reversed(keys):
            target = (directory / key).parent
            try:
                _download_checkpoint(bucket, key, target, damaged)
                break
            except (FileNotFoundError, ValueError, KeyError, TypeError, AttributeError) as error:
                print_line(
                    f"Checkpoint {target.name} is damaged ({error}). Trying the previous one."
                )
        else:
            raise UsageError(
                f"Cannot resume: no checkpoint in {bucket.url}/{parent} is readable. Restore one "
                "from a copy, or choose a new --run-dir."
            )
    return damaged


def _download_checkpoint(bucket: Bucket, key: str, target: Path, damaged: set[str]) -> None:
    manifest = b"".join(bucket.download(key))
    with contextlib.suppress(FileNotFoundError):
        if (target / MANIFEST).read_bytes() == manifest and is_complete(target):
            return
    part = target.with_name(".download.part")
    shutil.rmtree(part, ignore_errors=True)
    part.mkdir(parents=True)
    files = json.loads(manifest)["files"]

    def download(name: str) -> None:
        entry = files[name]
        digest = hashlib.sha256()
        file_key = _file_key(PurePosixPath(key).parents[1], entry["sha256"])
        with (part / PurePosixPath(name).name).open("wb") as file:
            for chunk in bucket.download_in_parallel(file_key, entry["bytes"]):
                digest.update(chunk)
                file.write(chunk)
        if digest.hexdigest() != entry["sha256"]:
            damaged.add(file_key)
            raise ValueError(f"{name} has the wrong checksum")

    map_in_threads(download, files.keys(), PARALLEL_FILES)
    (part / MANIFEST).write_bytes(manifest)
    shutil.rmtree(target, ignore_errors=True)
    part.rename(target)


def _file_key(parent: PurePosixPath, sha256: str) -> str:
    return f"{parent}/files/{sha256}"


def find_durable_checkpoint(
    bucket: Bucket, objects: Mapping[str, StoredObject]
) -> dict[str, float] | None:
    """Return the step and time of the newest checkpoint whose files are all stored, with their sizes."""
    keys = [key for keys in list_manifests(objects).values() for key in keys]
    for key in sorted(keys, key=lambda key: (objects[key].time, key), reverse=True):
        sizes = _list_referenced(PurePosixPath(key).parents[1], (bucket.read(key) or [b""])[:1])
        if sizes and sizes == {name: objects[name].size_bytes for name in sizes.keys() & objects}:
            return {"step": parse_step(key), "time": objects[key].time}
    return None


class _Pruned(Exception):
    """A local checkpoint was removed before its upload."""


class _UploadTask:
    """One kind of upload, which a thread repeats every ``seconds``. ``error`` is that of its last pass."""

    def __init__(
        self, upload: Callable[[], object], seconds: float, due: float = 0.0, error: str = ""
    ) -> None:
        self.upload = upload
        self.seconds = seconds
        self.due = due
        self.error = error
        self.lock = threading.RLock()


class RunUploader:
    """Uploads what is new in ``directory``, from threads. ``objects`` is what the bucket has.

    A file of the script that was uploaded or downloaded here and is then deleted is deleted there too.

    Args:
        check_lease: Raises ``LeaseLost`` if this launch may no longer publish anything.
        is_wanted: Whether to upload a file now, given its path in the run.
        on_error: Receives the reason when uploads begin to fail, and "" when they work again.

    Attributes:
        damaged: The keys of checkpoint files that must be uploaded although they exist.
    """

    def __init__(
        self,
        bucket: Bucket,
        directory: Path,
        objects: Mapping[str, StoredObject],
        check_lease: Callable[[], None],
        is_wanted: Callable[[str], bool],
        on_error: Callable[[str], None],
    ) -> None:
        self.bucket = bucket
        self.directory = directory
        self.check_lease = check_lease
        self.is_wanted = is_wanted
        self.on_error = on_error

        self.damaged = set[str]()
        # The size and modification time of each file when it equaled its object, and when that was.
        self._sent: dict[str, tuple[int, int]] = {}
        self._sent_at: dict[str, float] = {}
        self._sent_generations: dict[str, int] = {}
        self._notes = UploadNotes(directory)
        self._own = RunObjects(bucket)
        self._versions = VersionKeeper(bucket, self._own, self._notes)
        self._pacing = UploadPacing()
        self._file_locks: dict[str, threading.Lock] = {}
        self._gone_since: dict[str, float] = {}
        # Each worker's role in the bucket, and when that was written.
        self._sent_roles: dict[str, tuple[Role, float]] = {}
        self._flushing_thread: int | None = None
        self._note_uploaded(objects)
        self._sent_manifests: dict[str, bytes] = {}
        self._sent_frozen: set[str] = set()
        self._checkpoint: dict[str, object] | None = None
        # In the order of their importance.
        self._tasks = {
            "checkpoints": _UploadTask(self._upload_checkpoints, 0.0),
            "records": _UploadTask(self.upload_records, FILES_SECONDS),
            "small": _UploadTask(partial(self._upload_due, only_small=True), 0.0),
            "files": _UploadTask(self._upload_other_files, 0.0),
            "writers": _UploadTask(self._publish_roles, 0.0),
        }
        self._error = ""
        self._reported: object = None
        self._report_lock = threading.Lock()
        self._report()
        self._urgent = threading.Lock()  # while it is held, the other files' upload pauses
        self._threads = [
            Repeater(partial(self._run, t), lambda: POLL_SECONDS) for t in self._tasks.values()
        ]

    def close(self, *, wait: bool = True) -> None:
        for thread in self._threads:
            thread.close(wait=wait)

    def flush(self, seconds: float) -> str:
        """Upload all that is new without waiting for it, trying for ``seconds``. Return the error, if any."""
        deadline = time.monotonic() + seconds
        while True:
            with self._urgent:
                self._attempt(self._tasks["checkpoints"])
                self._attempt(self._tasks["records"])
            self._flushing_thread = threading.get_ident()
            try:
                for name in ("small", "files", "writers"):
                    self._attempt(self._tasks[name])
            finally:
                self._flushing_thread = None
            if not self._error or time.monotonic() >= deadline:
                return self._error
            time.sleep(POLL_SECONDS)

    @property
    def _is_flushing(self) -> bool:
        return self._flushing_thread == threading.get_ident()

    def restore(self, select: Callable[[str], bool] = is_input) -> None:
        """Download the journals and the script's files that others have uploaded. Workers may be running."""
        objects = self.bucket.list()
        names = set(filter(select, objects))
        self._notes.refresh()

        def is_changed(name: str) -> bool:
            if not is_script_file(name) or self._notes.seen.get(name) == objects[name].etag:
                return False
            return objects[name].time > self._sent_at.get(name, 0.0)

        for tasks, kind in ((["records"], is_record), (["files", "small"], is_changed)):
            if not any(map(kind, names)):
                continue
            with contextlib.ExitStack() as stack:
                for task in tasks:  # or the copies would be uploaded again
                    stack.enter_context(self._tasks[task].lock)
                wanted = set(filter(kind, names))
                try:
                    download_files(self.bucket, objects, self.directory, wanted.__contains__)
                finally:
                    self._note_uploaded(objects, wanted.__contains__)

    def upload_records(self) -> None:
        """Upload the journals now. This waits for no checkpoint and no other file."""
        with self._tasks["records"].lock:
            self._upload_files(filter(is_record, self._list_names()))

    def _run(self, task: _UploadTask) -> None:
        if time.monotonic() >= task.due:
            task.due = time.monotonic() + task.seconds * bool(self._sent)
            started = time.thread_time()
            with contextlib.suppress(LeaseLost):
                self._attempt(task)
            if task in (self._tasks["small"], self._tasks["files"]):
                # A search through very many files is repeated less often.
                seconds = FILES_SECONDS if task.error else 20 * (time.thread_time() - started)
                task.due = time.monotonic() + min(seconds, FILES_SECONDS)

    def _attempt(self, task: _UploadTask) -> None:
        with task.lock:
            try:
                task.upload()
                task.error = ""
            except OSError as error:
                task.error = str(error)
        self._report()

    def _report(self) -> None:
        """Write the state for ``shoal status``, and announce a change of it."""
        path = self.directory / UPLOADS_FILE
        with self._report_lock:
            error = next((task.error for task in self._tasks.values() if task.error), "")
            if bool(error) != bool(self._error):
                self._error = error
                self.on_error(error)
            if self._reported and not os.path.exists(path):
                self._sent = {}  # The directory was emptied, which must not empty the bucket.
                self._sent_at = {}
                self._reported = None
            state = {"error": self._error, "checkpoint": self._checkpoint}
            with contextlib.suppress(OSError):
                if state != self._reported:
                    write_json(path, state, fsync=False)
                    self._reported = state

    def _list_names(self) -> list[str]:
        found = (Path(top, name) for top, _, names in os.walk(self.directory) for name in names)
        names = (path.relative_to(self.directory).as_posix() for path in found)
        return sorted(name for name in names if not NOT_A_FILE.fullmatch(name))

    def _note_uploaded(
        self, objects: Mapping[str, StoredObject], select: Callable[[str], bool] = bool
    ) -> None:
        generations = _find_generations(objects)
        for name in filter(select, objects.keys() & self._list_names()):
            generation = self._sent_generations[name] = generations.get(name, 0)
            if (
                APPENDED.fullmatch(name)
                and _read_own_generation(self.directory / name) != generation
            ):
                continue
            size_bytes, modified_ns = stamp = read_stamp(self.directory / name) or (-1, -1)
            stored_bytes = sum(
                objects[key].size_bytes for key in _list_parts(name, generation, objects)
            )
            is_older = APPENDED.fullmatch(name) or modified_ns / 1e9 <= objects[name].time
            if size_bytes == stored_bytes and is_older and self._own.owns(name, objects[name]):
                self._sent[name] = stamp
                self._sent_at[name] = objects[name].time
                self._notes.seen[name] = objects[name].etag

    def _list_due(self, now: float, *, only_small: bool) -> list[str]:
        """Return the changed files, other than journals, that are uploaded now."""
        self._notes.refresh()
        due: list[str] = []
        unsent: set[str] = set()
        changed_ns: dict[str, int] = {}  # of each directory's newest file
        names = [name for name in self._list_names() if not is_record(name) and name != SUMMARY]
        for name in self._pacing.list_waiting().keys() - names:
            self._pacing.forget(name)
        for name in filter(self.is_wanted, names):
            path = self.directory / name
            with contextlib.suppress(FileNotFoundError):
                stamp = read_stamp(path)
                if stamp is not None and stamp == self._notes.stamps.get(name):
                    self._sent[name] = stamp
                is_new = stamp is not None and stamp != self._sent.get(name)
                if stamp is None or not (is_new and leads_to_result(path, self.directory)):
                    self._pacing.forget(name)
                    continue
                folder = os.path.dirname(name)
                changed_ns[folder] = max(stamp[1], changed_ns.get(folder, 0))
                is_a_log = not os.access(path, os.R_OK) or is_log(path)
                is_due = self._pacing.is_due(name, stamp, now, is_log=is_a_log)
                is_in_turn = not only_small or is_a_log or stamp[0] <= SMALL_BYTES
                if (is_due or self._is_flushing) and is_in_turn:
                    due.append(name)
                elif not is_a_log:
                    unsent.add(folder)

        def is_early(name: str) -> bool:
            is_new_index = name.endswith(_INDEX_SUFFIXES) and name not in self._sent
            return is_new_index and os.path.dirname(name) in unsent

        def rank(name: str) -> tuple[bool, int, bool]:
            newest_ns = changed_ns[os.path.dirname(name)]
            return name not in RESULTS, -newest_ns, name.endswith(_INDEX_SUFFIXES)

        return sorted((name for name in due if not is_early(name)), key=rank)

    def _upload_due(self, *, only_small: bool, may_stop: bool = True) -> bool:
        """Return whether all were tried. A long pass stops, or a data set would hold back newer files."""
        due = deque(self._list_due(time.monotonic(), only_small=only_small))
        seconds = _PASS_SECONDS if may_stop and not self._is_flushing else math.inf
        deadline = time.monotonic() + seconds

        def take() -> Iterator[str]:
            while due and time.monotonic() < deadline:
                yield due.popleft()

        self._upload_files(take())
        return not due

    def _upload_other_files(self) -> None:
        summary = [SUMMARY] * (self.directory / SUMMARY).exists()
        now = time.monotonic()
        deleted = filter(self.is_wanted, self._list_deleted())
        self._gone_since = {name: self._gone_since.get(name, now) for name in deleted}
        has_tried_all = self._upload_due(only_small=False)
        waiting_since = min(self._pacing.list_waiting().values(), default=math.inf)
        for name, since in self._gone_since.items():
            is_settled = since < now and since + POLL_SECONDS < waiting_since
            if (is_settled or self._is_flushing) and read_stamp(self.directory / name) is None:
                self._delete(name)
        if self._is_flushing or (has_tried_all and waiting_since == math.inf):
            self._upload_files(summary)  # last, so it never announces results that are not there

    def _delete(self, name: str) -> None:
        self.check_lease()
        if self._own.describe(_name_key(name)) is not None:
            self.bucket.delete(_name_key(name))
        self._sent.pop(name, None)
        if name in self._notes.obsolete:
            self._notes.note_obsolete(name, is_obsolete=False)

    def _list_deleted(self) -> set[str]:
        """Return the script's files that are gone here, unless their whole disk may be."""
        self._report()
        self._notes.refresh()
        paths = {name: self.directory / name for name in filter(is_script_file, list(self._sent))}
        names = {n for n, p in paths.items() if not p.is_symlink() or p.resolve().parent.exists()}
        names -= self._notes.from_setup  # The object may be the run's version.
        gone = {n for n in names | self._notes.obsolete if read_stamp(self.directory / n) is None}
        for name in self._notes.obsolete - gone:  # The script has written it again.
            self._notes.note_obsolete(name, is_obsolete=False)
        return {name for name in gone if not self._is_in_setup(name)}

    def _publish_roles(self) -> None:
        """Tell the next primary, and the supervisor at the end, whose files are still to come."""
        for worker, role in self._notes.read_roles().items():
            key = f"{WRITERS}/{worker}"
            if not self.is_wanted(key):
                continue
            sent, sent_at = self._sent_roles.get(worker, (None, -math.inf))
            now = time.monotonic()
            if sent is Role.PRIMARY and role is not Role.PRIMARY:
                self._pacing.hurry(now)
                self._upload_due(only_small=True)
            if role is not Role.PRIMARY:
                has_failed = any(self._tasks[name].error for name in ("small", "files"))
                was_primary = sent in (Role.PRIMARY, Role.FORMER)
                if role is Role.ENDED or was_primary:
                    self._list_due(now, only_small=False)  # It finds the worker's last files.
                is_busy = has_failed or bool(self._pacing.list_waiting())
                if role is Role.ENDED and not is_busy:
                    self._pacing.hurry(now)  # Its text files may still be held back.
                    self._upload_due(only_small=True, may_stop=False)
                    self.bucket.delete(key)
                    self._notes.remove_role(worker)
                    continue
                role = Role.FORMER if was_primary and is_busy else Role.OTHER
            if role is not sent or (role is not Role.OTHER and now - sent_at > RENEWAL_SECONDS):
                self.bucket.write(key, role.encode())
                self._sent_roles[worker] = role, now

    def _is_in_setup(self, name: str) -> bool:
        """Return whether a repeated set-up has changed the file, so that the bucket has the run's version."""
        path = Path(os.path.realpath(self.directory / name))
        return KeptFiles(self.directory, "uploader").read(path) is not None

    def _upload_files(self, names: Iterable[str]) -> None:
        """Upload those that have changed. Only an outage keeps a file from being tried."""
        errors = []
        for name in filter(self.is_wanted, names):
            try:
                self._upload_file(name)
            except BucketOutage:
                raise
            except OSError as error:
                if os.path.exists(self.directory / name):  # or it was deleted just now
                    errors.append(f"{_name_key(name)}: {error}")
        if errors:
            raise OSError(errors[0])

    def _upload_file(self, name: str) -> None:
        with self._file_locks.setdefault(name, threading.Lock()):
            began_at = time.monotonic()
            stamp = read_stamp(self.directory / name)
            if stamp is None or stamp == self._sent.get(name) or self._is_in_setup(name):
                return self._pacing.forget(name)
            self._send(name, stamp)
            self._pacing.note_upload(name, began_at)

    def _send(self, name: str, stamp: tuple[int, int]) -> None:
        path = self.directory / name
        self.check_lease()
        if APPENDED.fullmatch(name):
            stamp = self._upload_parts(name)
        else:
            with _PausingFile(path, threading.Lock() if is_record(name) else self._urgent) as file:
                if is_shoals(name):
                    self.bucket.upload(_name_key(name), file)
                else:
                    self._versions.upload(name, _name_key(name), file)
        self._sent[name] = stamp
        self._sent_at[name] = time.time() + 1  # The store's times can be rounded to seconds.

    def _upload_parts(self, name: str) -> tuple[int, int]:
        """Upload the new parts of a journal or log, and return the stamp of what was read."""
        with (self.directory / name).open("rb") as file:
            generation = read_generation(file)
            status = os.fstat(file.fileno())
            is_new = generation != self._sent_generations.get(name, 0)
            first = 0 if is_new else self._sent.get(name, (0, 0))[0] // PART_BYTES
            parts = range(first, status.st_size // PART_BYTES + 1)
            if is_new:
                self._prepare_generation(name, generation)
            for part in reversed(parts) if is_new else parts:
                if is_new or part != first:  # Other requests have followed the caller's check.
                    self.check_lease()
                file.seek(part * PART_BYTES)
                self.bucket.upload(_name_part(name, generation, part), file.read(PART_BYTES))
        self._sent_generations[name] = generation
        return status.st_size, status.st_mtime_ns

    def _prepare_generation(self, name: str, generation: int) -> None:
        """Delete all parts but those of the previous generation, which somebody may be reading."""
        objects = self.bucket.list(name.rpartition("/")[0] or None)
        if name not in objects:
            self.bucket.upload(name, b"")  # Readers find a file by this key.
            objects = self.bucket.list(name.rpartition("/")[0] or None)
        stored = _find_generations(objects).get(name, 0)
        # A later generation is another machine's copy, and would hide this one.
        kept = _list_parts(name, stored, objects) if stored <= generation else []
        for key in sorted(objects.keys() - kept):
            if re.fullmatch(rf"{re.escape(name)}\.(\d+-)?\d+", key):
                self.bucket.delete(key)

    def _upload_checkpoints(self) -> None:
        for key, manifest in self._find_new_checkpoints().items():
            self._pacing.hurry(time.monotonic())  # A resume from it continues the script's logs.
            self._upload_checkpoint(key, manifest)

    def _find_new_checkpoints(self) -> dict[str, bytes]:
        """Return each directory's newest manifest if it is new. A slow link skips older ones."""
        paths = self.directory.glob(f"**/step-*/{MANIFEST}")
        found = {}
        with contextlib.suppress(FileNotFoundError):  # it was pruned or replaced just now
            local = list_manifests([path.relative_to(self.directory).as_posix() for path in paths])
            for keys in local.values():
                for key in reversed(keys):
                    manifest = (self.directory / key).read_bytes()
                    if manifest == self._sent_manifests.get(key) or not self.is_wanted(key):
                        break
                    if is_complete((self.directory / key).parent):
                        found[key] = manifest
                        break
        return found

    def _upload_checkpoint(self, key: str, manifest: bytes) -> None:
        parent = PurePosixPath(key).parents[1]
        local = (self.directory / key).parent
        objects = self.bucket.list(str(parent))
        keys = list_manifests(objects).get(parent, [])
        stored = {other: found[0] for other in keys if (found := self.bucket.read(other))}
        # A file that no manifest names can be pruned at any time.
        kept = (_list_referenced(parent, stored.values()).keys() | self._sent_frozen) - self.damaged
        sizes = {other: item.size_bytes for other, item in objects.items() if other in kept}
        files = json.loads(manifest)["files"]
        keys_by_name = {name: _file_key(parent, entry["sha256"]) for name, entry in files.items()}
        new = {n: k for n, k in keys_by_name.items() if sizes.get(k) != files[n]["bytes"]}
        frozen = {name: new.pop(name) for name in list(new) if name.startswith("frozen-")}

        def upload_frozen(name: str) -> None:
            self._upload_together({local / name: frozen[name]})
            self._sent_frozen.add(frozen[name])

        # The local checkpoint may be pruned meanwhile, but an open file stays readable. Frozen weights
        # are too many to keep open, and count for the next checkpoint too.
        try:
            map_in_threads(upload_frozen, frozen, PARALLEL_FILES)
            self._upload_together({local / name: file_key for name, file_key in new.items()})
        except _Pruned:
            return
        if stored.get(key) != manifest:
            self.upload_records()
            with contextlib.suppress(FileNotFoundError):
                if (local / MANIFEST).read_bytes() != manifest:
                    return  # it was replaced, so the files may be those of its successor
            self.check_lease()
            self.bucket.write(key, manifest)
            self._sent_frozen.clear()
            self._prune(parent, stored | {key: manifest}, newest=key)
        self._sent_manifests[key] = manifest
        self._checkpoint = {"step": parse_step(key), "time": time.time()}

    def _upload_together(self, keys: Mapping[Path, str]) -> None:
        """Open all of these files of a checkpoint, and then upload them."""
        with contextlib.ExitStack() as stack:
            try:
                opened = {key: stack.enter_context(path.open("rb")) for path, key in keys.items()}
            except FileNotFoundError:
                raise _Pruned from None

            def upload(key: str) -> None:
                self.bucket.upload(key, opened[key])
                self.damaged.discard(key)

            map_in_threads(upload, opened, PARALLEL_FILES)

    def _prune(self, parent: PurePosixPath, manifests: Mapping[str, bytes], *, newest: str) -> None:
        """Delete old checkpoints, manifest first, and the files of uploads that died long ago."""
        # Later steps may be damaged, and must not displace these.
        old = sorted(key for key in manifests if key <= newest)[:-KEPT_CHECKPOINTS]
        if not old:
            return  # no manifest is old enough to tell a dead upload from another survivor's
        self.check_lease()
        kept = manifests.keys() - old
        for key in old:
            self.bucket.delete(key)
        objects = self.bucket.list(str(parent))
        # A newer file may belong to another machine's upload in progress.
        cutoff = min((objects[key].time for key in kept if key in objects), default=0.0)
        referenced = _list_referenced(parent, (manifests[key] for key in kept))
        for key, item in objects.items():
            is_file = key.startswith(f"{parent}/files/") and is_shoals(key)
            if is_file and key not in referenced and item.time < cutoff:
                self.bucket.delete(key)


def _list_referenced(parent: PurePosixPath, manifests: Iterable[bytes]) -> dict[str, int]:
    """Return the keys of the checkpoints' files, and their sizes."""
    sizes: dict[str, int] = {}
    for manifest in manifests:
        with contextlib.suppress(ValueError, KeyError, TypeError, AttributeError):  # damaged
            entries = json.loads(manifest)["files"].values()
            sizes |= {_file_key(parent, entry["sha256"]): entry["bytes"] for entry in entries}
    return sizes


def _name_key(name: str) -> str:
    """Percent-encode what a key cannot contain: control characters, and bytes that are not UTF-8."""
    return _NOT_IN_KEYS.sub(lambda match: quote(os.fsencode(match[0])), name)


class _PausingFile(io.BufferedReader):
    """A file whose reads wait while ``pause`` is held."""

    def __init__(self, path: Path, pause: threading.Lock) -> None:
        super().__init__(io.FileIO(path))
        self._pause = pause

    def read(self, size: int | None = -1) -> bytes:
        with self._pause:
            return super().read(size)
