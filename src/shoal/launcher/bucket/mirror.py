"""Copy a run directory to a bucket and back.

Invariant: a checkpoint's manifest is in the bucket only if its files are, and the journals up to it.
Those files are stored by content, as ``checkpoints/files/SHA256``, and the manifest is written last.
An upload that dies at any point therefore changes no earlier checkpoint, even one of the same step,
and frozen weights are uploaded once.

shoal's journals and logs are stored in parts of ``PART_BYTES`` (``NAME``, ``NAME.1``, ...), so an
append rewrites only the last part. Other files, which a script may rewrite, are stored whole.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import re
import shutil
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path, PurePosixPath

from shoal._support.fs import atomic_path, write_json
from shoal.errors import UsageError
from shoal.launcher.bucket.lease import HEARTBEAT_KEY, LEASE_KEY
from shoal.launcher.bucket.store import Bucket, StoredObject
from shoal.launcher.lease import LeaseLost
from shoal.launcher.rundir import CONTROL_FILE, UPLOADS_FILE

PART_BYTES = 1 << 20
KEPT_CHECKPOINTS = 3
POLL_SECONDS = 0.5
FILES_SECONDS = 10.0
"""How often files other than checkpoints are uploaded."""
MANIFEST = "manifest.json"
_APPENDED = re.compile(r"events\.jsonl|(?:metrics|logged)/[^/]+\.jsonl|logs/[^/]+\.log")
_PART = re.compile(rf"({_APPENDED.pattern})\.\d+")
_CHECKPOINTS = r"([\w-]+/)*checkpoints/((group|fleet)-\d+/)*"
_STEP = r"step-\d{12}"
_RESULTS = ("model.safetensors", "report.html", "summary.json")


def _is_run_file(name: str) -> bool:
    """Exclude shoal's checkpoints, temporary files, and those that only the launchers use."""
    return not (
        name in (LEASE_KEY, CONTROL_FILE, UPLOADS_FILE)
        or HEARTBEAT_KEY.fullmatch(name)
        or re.fullmatch(r"probes/[0-9a-f]{16}", name)
        or re.fullmatch(rf"{_CHECKPOINTS}({_STEP}/.*|files/[0-9a-f]{{64}})", name)
        or any(not part or part.startswith(".") for part in name.split("/"))
    )


def list_manifests(objects: Iterable[str]) -> dict[PurePosixPath, list[str]]:
    """Return the manifests' keys, oldest first, for each directory of checkpoints."""
    found: dict[PurePosixPath, list[str]] = {}
    for key in sorted(objects):
        if re.fullmatch(rf"{_CHECKPOINTS}{_STEP}/{MANIFEST}", key):
            found.setdefault(PurePosixPath(key).parents[1], []).append(key)
    return found


def parse_step(manifest_key: str) -> int:
    return int(PurePosixPath(manifest_key).parent.name.removeprefix("step-"))


def download_files(bucket: Bucket, objects: Mapping[str, StoredObject], directory: Path) -> None:
    """Download the run's files, except logs, the final model and the report.

    A file that is newer here is kept, because its upload may have failed.
    """

    def download(name: str) -> None:
        keys = [name]
        while objects[keys[-1]].size_bytes == PART_BYTES and f"{name}.{len(keys)}" in objects:
            keys.append(f"{name}.{len(keys)}")
        path = directory / name
        size_bytes = sum(objects[key].size_bytes for key in keys)
        if path.exists():
            status = path.stat()
            is_newer = status.st_mtime > objects[name].time
            if status.st_size >= size_bytes if _APPENDED.fullmatch(name) else is_newer:
                return
        with atomic_path(path, fsync=False) as temporary, temporary.open("wb") as file:
            for key in keys:
                file.writelines(bucket.download(key))
        earlier = objects[name].time - 1  # so that the copy does not count as newer
        os.utime(path, (earlier, earlier))

    names = [name for name in objects if _is_run_file(name) and not _PART.fullmatch(name)]
    names = [name for name in names if name not in _RESULTS[:2]]
    names = [name for name in names if not re.fullmatch(r"logs/[^/]+\.log", name)]
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(download, names))


def download_checkpoints(
    bucket: Bucket, objects: Iterable[str], directory: Path, print_line: Callable[[str], None]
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
                f"Cannot resume: no checkpoint in {bucket.url}/{parent} is readable. Restore one from "
                "a copy, or choose a new --run-dir."
            )
    return damaged


def _download_checkpoint(bucket: Bucket, key: str, target: Path, damaged: set[str]) -> None:
    manifest = b"".join(bucket.download(key))
    with contextlib.suppress(FileNotFoundError):
        if (target / MANIFEST).read_bytes() == manifest and _has_all_bytes(target, manifest):
            return
    part = target.with_name(".download.part")
    shutil.rmtree(part, ignore_errors=True)
    part.mkdir(parents=True)
    for name, entry in json.loads(manifest)["files"].items():
        digest = hashlib.sha256()
        file_key = _file_key(PurePosixPath(key).parents[1], entry["sha256"])
        with (part / PurePosixPath(name).name).open("wb") as file:
            for chunk in bucket.download(file_key):
                digest.update(chunk)
                file.write(chunk)
        if digest.hexdigest() != entry["sha256"]:
            damaged.add(file_key)
            raise ValueError(f"{name} has the wrong checksum")
    (part / MANIFEST).write_bytes(manifest)
    shutil.rmtree(target, ignore_errors=True)
    part.rename(target)


def _file_key(parent: PurePosixPath, sha256: str) -> str:
    return f"{parent}/files/{sha256}"


def _has_all_bytes(checkpoint: Path, manifest: bytes) -> bool:
    try:
        entries = json.loads(manifest)["files"].items()
        return all((checkpoint / name).stat().st_size == entry["bytes"] for name, entry in entries)
    except (OSError, ValueError):
        return False


class RunUploader:
    """Uploads what is new in ``directory``, from a thread. ``objects`` is what the bucket has.

    Args:
        check_lease: Raises ``LeaseLost`` if this launch may no longer publish anything.
        is_wanted: Whether to upload a file now, given its path in the run.
        on_error: Receives the reason when uploads begin to fail, and "" when they work again.
        damaged: The keys of checkpoint files that must be uploaded although they exist.
    """

    def __init__(
        self,
        bucket: Bucket,
        directory: Path,
        objects: Mapping[str, StoredObject],
        *,
        check_lease: Callable[[], None],
        is_wanted: Callable[[str], bool],
        on_error: Callable[[str], None],
        damaged: Iterable[str] = (),
    ) -> None:
        self._damaged = set(damaged)
        self._bucket = bucket
        self._directory = directory
        self._check_lease = check_lease
        self._is_wanted = is_wanted
        self._on_error = on_error
        # The size and modification time of each file when it was uploaded.
        self._sent = {
            name: stamp
            for name, stamp in self._list_files().items()
            if name in objects and _is_uploaded(name, stamp, objects)
        }
        self._sent_manifests: dict[str, bytes] = {}
        self._sent_frozen: set[str] = set()
        self._error = ""
        self._checkpoint: dict[str, object] = {}
        self._is_closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="shoal-upload", daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._is_closed.set()
        self._thread.join()

    def flush(self, seconds: float) -> str:
        """Stop the thread and upload the rest, trying for ``seconds``. Return the error, if any."""
        self.close()
        deadline = time.monotonic() + seconds
        while not self._try_upload(all_files=True) and time.monotonic() < deadline:
            time.sleep(POLL_SECONDS)
        return self._error

    def _run(self) -> None:
        due = 0.0
        with contextlib.suppress(LeaseLost):
            while not self._is_closed.wait(POLL_SECONDS):
                is_due = time.monotonic() >= due
                if self._try_upload(all_files=is_due) and is_due and self._sent:
                    due = time.monotonic() + FILES_SECONDS

    def _try_upload(self, *, all_files: bool) -> bool:
        before = (self._error, self._checkpoint)
        try:
            checkpoints = self._find_new_checkpoints()
            if not (checkpoints or all_files or self._error):
                return True
            names = self._list_files().keys()
            self._upload_files(name for name in names if not name.endswith(_RESULTS))
            for key, manifest in checkpoints.items():
                self._upload_checkpoint(key, manifest)
            # The summary comes last, so it never announces results that are not there.
            self._upload_files(sorted(name for name in names if name.endswith(_RESULTS)))
            self._error = ""
        except OSError as error:
            self._error = self._error or str(error)
        if self._error != before[0]:
            self._on_error(self._error)
        if (self._error, self._checkpoint) != before:
            with contextlib.suppress(OSError):
                state = {"error": self._error, "checkpoint": self._checkpoint or None}
                write_json(self._directory / UPLOADS_FILE, state, fsync=False)
        return not self._error

    def _list_files(self) -> dict[str, tuple[int, int]]:
        found = {}
        for path in self._directory.rglob("*"):
            name = path.relative_to(self._directory).as_posix()
            with contextlib.suppress(FileNotFoundError):
                if _is_run_file(name) and path.is_file():
                    status = path.stat()
                    found[name] = (status.st_size, status.st_mtime_ns)
        return found

    def _upload_files(self, names: Iterable[str]) -> None:
        for name in filter(self._is_wanted, names):
            path = self._directory / name
            try:
                status = path.stat()
                file = path.open("rb")
            except FileNotFoundError:
                continue
            with file:
                stamp = (status.st_size, status.st_mtime_ns)
                if stamp == self._sent.get(name):
                    continue
                self._check_lease()
                if _APPENDED.fullmatch(name):
                    first = self._sent.get(name, (0, 0))[0] // PART_BYTES
                    for part in range(first, status.st_size // PART_BYTES + 1):
                        file.seek(part * PART_BYTES)
                        self._bucket.upload(
                            f"{name}.{part}" if part else name, file.read(PART_BYTES)
                        )
                else:
                    self._bucket.upload(name, file)
            self._sent[name] = stamp

    def _find_new_checkpoints(self) -> dict[str, bytes]:
        """Return each directory's newest manifest if it is new. A slow link skips older ones."""
        paths = self._directory.glob(f"**/step-*/{MANIFEST}")
        found = {}
        with contextlib.suppress(FileNotFoundError):  # it was pruned or replaced just now
            local = list_manifests(path.relative_to(self._directory).as_posix() for path in paths)
            for keys in local.values():
                for key in reversed(keys):
                    manifest = (self._directory / key).read_bytes()
                    if manifest == self._sent_manifests.get(key) or not self._is_wanted(key):
                        break
                    if _has_all_bytes((self._directory / key).parent, manifest):
                        found[key] = manifest
                        break
        return found

    def _upload_checkpoint(self, key: str, manifest: bytes) -> None:
        parent = PurePosixPath(key).parents[1]
        local = (self._directory / key).parent
        objects = self._bucket.list(str(parent))
        keys = list_manifests(objects).get(parent, [])
        stored = {other: found[0] for other in keys if (found := self._bucket.read(other))}
        # A file that no manifest names can be pruned at any time.
        kept = (_list_referenced(parent, stored.values()) | self._sent_frozen) - self._damaged
        sizes = {other: item.size_bytes for other, item in objects.items() if other in kept}
        files = json.loads(manifest)["files"]
        # The local checkpoint may be pruned meanwhile, but an open file stays readable. So the
        # largest file comes last, and frozen weights count for the next checkpoint too.
        for name in sorted(files, key=lambda n: (not n.startswith("frozen-"), files[n]["bytes"])):
            file_key = _file_key(parent, files[name]["sha256"])
            if sizes.get(file_key) == files[name]["bytes"]:
                continue
            try:
                file = (local / name).open("rb")
            except FileNotFoundError:
                return
            with file:
                self._bucket.upload(file_key, file)
            self._damaged.discard(file_key)
            if name.startswith("frozen-"):
                self._sent_frozen.add(file_key)
        if stored.get(key) != manifest:
            with contextlib.suppress(FileNotFoundError):
                if (local / MANIFEST).read_bytes() != manifest:
                    return  # it was replaced, so the files may be those of its successor
            self._check_lease()
            self._bucket.write(key, manifest)
            self._sent_frozen.clear()
            self._prune(parent, stored | {key: manifest})
        self._sent_manifests[key] = manifest
        self._checkpoint = {"step": parse_step(key), "time": time.time()}

    def _prune(self, parent: PurePosixPath, manifests: Mapping[str, bytes]) -> None:
        """Delete old checkpoints, manifest first, and the files of uploads that died long ago."""
        keys = sorted(manifests)
        if len(keys) <= KEPT_CHECKPOINTS:
            return  # no manifest is old enough to tell a dead upload from another survivor's
        kept = keys[-KEPT_CHECKPOINTS:]
        for key in keys[:-KEPT_CHECKPOINTS]:
            self._bucket.delete(key)
        objects = self._bucket.list(str(parent))
        # A newer file may belong to another machine's upload in progress.
        cutoff = min((objects[key].time for key in kept if key in objects), default=0.0)
        referenced = _list_referenced(parent, (manifests[key] for key in kept))
        for key, item in objects.items():
            if key.startswith(f"{parent}/files/") and key not in referenced and item.time < cutoff:
                self._bucket.delete(key)


def _list_referenced(parent: PurePosixPath, manifests: Iterable[bytes]) -> set[str]:
    keys: set[str] = set()
    for manifest in manifests:
        with contextlib.suppress(ValueError, KeyError, TypeError, AttributeError):  # damaged
            entries = json.loads(manifest)["files"].values()
            keys.update(_file_key(parent, entry["sha256"]) for entry in entries)
    return keys


def _is_uploaded(name: str, stamp: tuple[int, int], objects: Mapping[str, StoredObject]) -> bool:
    size_bytes, modified_ns = stamp
    if not _APPENDED.fullmatch(name):
        return modified_ns / 1e9 <= objects[name].time
    parts = (key for key in objects if (match := _PART.fullmatch(key)) and match[1] == name)
    return size_bytes == sum(objects[key].size_bytes for key in (name, *parts))
