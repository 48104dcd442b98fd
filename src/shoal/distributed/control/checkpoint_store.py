"""The directory in which the shards of a replica put one checkpoint together. Imports no torch.

A *pending* checkpoint is a hidden directory, whose name identifies one state of the run. Shards with
different histories therefore never meet in one::

    .step-000000001234.KEY.part/
        shard-0.1/        a draft: attempt 1 at shard 0, claimed by creating the directory
        shard-0.0.failed  attempt 0 has ended with an error, which the file holds
        shard-1/          a finished part, which never changes
        whole.0/          attempt 0 at the checkpoint, by a worker that has found all parts finished

Invariant: ``step-N`` appears by one rename of a ``whole.N``, once that has every part's files. A writer that
dies at any point leaves only hidden files, which a later checkpoint removes.
"""

from __future__ import annotations

import hashlib
import json
import logging
import mmap
import operator
import os
import re
import shutil
import threading
import zlib
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Protocol, TypedDict

from shoal._support.fs import atomic_write, sync_path
from shoal._support.parallel import map_in_threads
from shoal._support.progress import note_progress
from shoal.errors import UsageError

_log = logging.getLogger(__name__)

KEPT = 3
SHARDED_FORMAT = 3
MANIFEST = "manifest.json"
WHOLE = "whole"
BLOCK_BYTES = 2**22
"""The most that one call reads or writes."""
DAMAGE = (OSError, ValueError, KeyError, TypeError, AttributeError)
"""What reading a damaged checkpoint can raise."""
_SKIPPED = ".skipped"
"""An empty file in a checkpoint that the last resume could not read. It saves every writer the checksums."""
_SYNC_BYTES = 16 * BLOCK_BYTES
_CHECKING_THREADS = 4
_MAX_KNOWN_FILES = 2**16
_known_sums: dict[tuple[int, ...], str] = {}  # by _identify
_NAME = re.compile(r"\.?\w[\w.-]*")


class PendingStatus(TypedDict):
    """A pending checkpoint's finished ``parts``, the bytes in each draft, and each failed one's error."""

    parts: list[str]
    drafts: dict[str, int]
    errors: dict[str, str]


class CheckpointStore(Protocol):
    """A directory of checkpoints, here or on the supervisor's machine. Paths are relative to it.

    Every method raises ``OSError`` if the disk fails, and may be repeated if its reply was lost.
    """

    def choose(self, start: str) -> str:
        """Name the newest intact checkpoint, or return "" if there is none at all.

        Args:
            start: identifies one start of the run. All of its shards get the same answer.

        Raises:
            UsageError: All checkpoints are damaged.
        """
        ...

    def read_history(self, step: int) -> dict[str, Any] | None:
        """Return the ``history`` in the manifest of a step's checkpoint, if there is one.

        One that :meth:`choose` has skipped as damaged does not count, so its step is written again.
        """
        ...

    def read(self, path: str, start: int, length: int) -> bytes:
        """Read from a file. The result is shorter only at the file's end."""
        ...

    def write(self, path: str, start: int, data: bytes | memoryview) -> None:
        """Write into a file of a draft."""
        ...

    def inspect(self, pending: str) -> PendingStatus:
        """Describe a pending checkpoint, which need not exist."""
        ...

    def claim(self, draft: str) -> bool:
        """Create a draft, and return False if it exists. A claim whose reply was lost stalls."""
        ...

    def reuse(self, draft: str, name: str) -> dict[str, Any] | None:
        """Give a draft an earlier checkpoint's intact file, if any, and return its size and checksum."""
        ...

    def finish(self, draft: str, part: str) -> None:
        """Make a draft the finished ``part``, unless another draft has become that."""
        ...

    def abandon(self, draft: str, error: str) -> None:
        """Remove a draft, and tell those who wait for it why."""
        ...

    def publish(self, draft: str, step: int) -> None:
        """Add the parts' files to ``draft``, make that the step's checkpoint, and remove old ones."""
        ...

    def empty(self, pending: str) -> None:
        """Free the space of a pending checkpoint's parts. They still count as finished."""
        ...


def name_step(step: int) -> str:
    return f"step-{step:012d}"


class CheckpointDirectory(CheckpointStore):
    """The store in ``directory``, which several processes and machines may use at once.

    Args:
        check_lease: Returns only if this process may still publish the run's files.
        syncs_writes: False if :func:`complete_manifest` will sync the files that :meth:`write` creates.
    """

    def __init__(
        self,
        directory: Path,
        check_lease: Callable[[], None] = lambda: None,
        *,
        syncs_writes: bool = True,
    ) -> None:
        self._syncs_writes = syncs_writes
        self.directory = directory
        self._check_lease = check_lease
        self._choices: dict[str, str] = {}
        self._choosing = threading.Lock()

    def choose(self, start: str) -> str:
        with self._choosing:
            if start not in self._choices:
                self._choices[start] = self._find_intact()
            return self._choices[start]

    def _find_intact(self) -> str:
        found = list_checkpoints(self.directory)
        for path in reversed(found):
            try:
                check_files(path)
            except DAMAGE as error:
                warn_about_damage(path, error)
                with suppress(OSError):  # A full disk must not prevent the resume.
                    (path / _SKIPPED).touch()
            else:
                with suppress(OSError):  # The mark exists only if the checkpoint was repaired.
                    (path / _SKIPPED).unlink()
                return path.name
        if found:
            raise NoReadableCheckpoint(self.directory)
        return ""

    def read_history(self, step: int) -> dict[str, Any] | None:
        with suppress(*DAMAGE):
            os.listdir(self.directory)  # makes NFS revalidate its cache
            checkpoint = self.directory / name_step(step)
            if _SKIPPED not in os.listdir(checkpoint):
                return read_manifest(checkpoint)["history"]
        return None

    def read(self, path: str, start: int, length: int) -> bytes:
        with self._locate(path).open("rb") as file:
            file.seek(start)
            return file.read(min(length, BLOCK_BYTES))

    def write(self, path: str, start: int, data: bytes | memoryview) -> None:
        with self._locate_pending(path).open("r+b" if start else "wb") as file:
            file.seek(start)
            file.write(data)
            # One sync at the end would look like a stall to the workers that wait.
            is_large_end = start > 0 and len(data) < BLOCK_BYTES
            is_due = is_large_end or start // _SYNC_BYTES < file.tell() // _SYNC_BYTES
            if is_due and self._syncs_writes:
                os.fsync(file.fileno())

    def inspect(self, pending: str) -> PendingStatus:
        status = PendingStatus(parts=[], drafts={}, errors={})
        for path in _list_entries(self._locate_pending(pending)):
            with suppress(FileNotFoundError):  # It was renamed just now.
                if path.suffix == ".failed":
                    status["errors"][path.stem] = path.read_text()
                elif _is_part(path):
                    status["parts"].append(path.name)
                elif path.is_dir():
                    status["drafts"][path.name] = sum(f.stat().st_size for f in path.iterdir())
        return status

    def claim(self, draft: str) -> bool:
        path = self._locate_pending(draft)
        path.parent.mkdir(parents=True, exist_ok=True)
        try:
            path.mkdir()
        except FileExistsError:
            return False
        # Without this, one shard that always fails would let the others fill the disk.
        earlier = self._list_pending(before=_step_of(path.parent))
        same_kind = [other for other in earlier if other.suffix == path.parent.suffix]
        for other in same_kind[:-1]:  # A slow shard may still complete the last one.
            shutil.rmtree(other, ignore_errors=True)
        return True

    def reuse(self, draft: str, name: str) -> dict[str, Any] | None:
        target = self._locate_pending(f"{draft}/{name}")
        target.unlink(missing_ok=True)  # A write must not go through an earlier link.
        for checkpoint in reversed(list_checkpoints(self.directory)):
            with suppress(*DAMAGE):  # Some file systems have no hard links.
                entry = read_manifest(checkpoint)["files"][name]
                link_intact(checkpoint / name, target, entry)
                return entry
        return None

    def finish(self, draft: str, part: str) -> None:
        source = self._locate_pending(draft)
        target = self._locate_pending(part)
        try:
            _sync_files(source)
            source.rename(target)
        except OSError:
            if not target.exists():
                raise
            shutil.rmtree(source, ignore_errors=True)

    def abandon(self, draft: str, error: str) -> None:
        path = self._locate_pending(draft)
        shutil.rmtree(path, ignore_errors=True)
        atomic_write(path.with_name(f"{path.name}.failed"), error, fsync=False)

    def publish(self, draft: str, step: int) -> None:
        whole = self._locate_pending(draft)
        source = whole.parent
        _sync_files(whole)
        manifest = read_manifest(whole)
        files = manifest["files"]
        for part in filter(_is_part, _list_entries(source)):
            for file in _list_entries(part):
                if file.name in files:
                    _link_or_move(file, whole / file.name)
        for name, entry in files.items():
            _check_size(whole / name, entry)
        sync_path(whole)
        self._check_lease()
        if self.read_history(step) == manifest["history"]:  # This attempt was taken over.
            return
        final = self.directory / name_step(step)
        # An existing one is damaged, of another history, or from before the epoch's loop body ended.
        if final.exists():
            final.rename(source / "replaced")
        whole.rename(final)
        sync_path(self.directory)
        # Later steps are damaged or of an abandoned history, and must not displace this one.
        usable = [path for path in list_checkpoints(self.directory) if path <= final]
        for path in [source, *usable[:-KEPT], *self._list_pending(before=final.name)]:
            shutil.rmtree(path, ignore_errors=True)

    def empty(self, pending: str) -> None:
        for part in filter(_is_part, _list_entries(self._locate_pending(pending))):
            for file in _list_entries(part):
                file.unlink(missing_ok=True)

    def _list_pending(self, *, before: str) -> list[Path]:
        return sorted(path for path in self.directory.glob(".step-*") if _step_of(path) < before)

    def _locate(self, path: str) -> Path:
        if not all(map(_NAME.fullmatch, path.split("/"))):
            raise ValueError(f"{path!r} is not a path in a directory of checkpoints")
        return self.directory / path

    def _locate_pending(self, path: str) -> Path:
        if not path.startswith(".step-"):
            raise ValueError(f"{path!r} is not a path in a pending checkpoint")
        return self._locate(path)


class NoReadableCheckpoint(UsageError):
    """A directory has checkpoints, and all of them are damaged."""

    def __init__(self, directory: Path) -> None:
        super().__init__(
            f"Cannot resume: no checkpoint in {directory} is readable. Either restore one from "
            "a copy, or start a new run directory."
        )


def warn_about_damage(checkpoint: Path, error: Exception) -> None:
    _log.warning("Checkpoint %s is damaged (%s). Trying the previous one.", checkpoint.name, error)


def list_checkpoints(directory: Path) -> list[Path]:
    """Return the complete checkpoints, oldest first."""
    return sorted(
        path
        for path in directory.glob("step-*")
        if path.name.removeprefix("step-").isdigit() and (path / MANIFEST).is_file()
    )


def read_manifest(checkpoint: Path) -> dict[str, Any]:
    return json.loads((checkpoint / MANIFEST).read_text())


def check_files(checkpoint: Path) -> None:
    """Raise one of ``DAMAGE`` unless all files match the manifest."""
    manifest = read_manifest(checkpoint)
    if manifest.get("format", 1) > SHARDED_FORMAT:
        raise ValueError(f"format {manifest['format']} needs a newer version of shoal")
    files = {checkpoint / name: entry for name, entry in manifest["files"].items()}
    for file, entry in files.items():
        _check_size(file, entry)
    map_in_threads(lambda file: _check_sum(file, files[file]), files, _CHECKING_THREADS)


def complete_manifest(checkpoint: Path, check_lease: Callable[[], None]) -> None:
    """Sync a checkpoint whose manifest has only a CRC-32 of some files, and give those their SHA-256 sums.

    The checkpoint can be read before, and throughout.
    """
    manifest = read_manifest(checkpoint)
    files: dict[str, dict[str, Any]] = manifest["files"]

    def sync_all() -> None:
        for name, entry in files.items():
            _sync_in_pieces(checkpoint / name, entry["bytes"])

    def add_sum(name: str) -> None:
        files[name]["sha256"] = _check_sum(checkpoint / name, files[name])
        del files[name]["crc32"]

    sums = [partial(add_sum, name) for name, entry in files.items() if "sha256" not in entry]
    map_in_threads(operator.call, [sync_all, *sums], _CHECKING_THREADS)
    check_lease()
    atomic_write(checkpoint / MANIFEST, json.dumps(manifest, indent=1))
    sync_path(checkpoint)
    sync_path(checkpoint.parent)


def _sync_in_pieces(file: Path, length_bytes: int) -> None:
    """One sync of a large file would show no progress for as long as it lasts."""
    with file.open("r+b") as stream:
        for start in range(0, length_bytes, _SYNC_BYTES):
            length = min(_SYNC_BYTES, length_bytes - start)
            # Some file systems cannot map a file. The sync below then does all, and reports any error.
            with suppress(OSError), mmap.mmap(stream.fileno(), length, offset=start) as piece:
                piece.flush()
            note_progress()
        os.fsync(stream.fileno())


def link_intact(file: Path, target: Path, entry: dict[str, Any]) -> None:
    """Link a file if it matches a manifest's ``entry``, and otherwise raise one of ``DAMAGE``.

    It is read only if this process does not know its checksum, or it has been modified since.
    """
    _check_size(file, entry)
    if _known_sums.get(_identify(file)) != entry["sha256"]:
        _check_sum(file, entry)
    os.link(file, target)


def remember_sum(file: Path, sha256: str) -> None:
    """Record the checksum of a file that was written or read just now, for :func:`link_intact`."""
    if len(_known_sums) >= _MAX_KNOWN_FILES:
        _known_sums.clear()
    _known_sums[_identify(file)] = sha256


def _identify(file: Path) -> tuple[int, ...]:
    status = file.stat()
    return status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns


def _check_size(file: Path, entry: dict[str, Any]) -> None:
    if not file.is_file() or file.stat().st_size != entry["bytes"]:
        raise ValueError(f"{file.name} is missing or truncated")


def _check_sum(file: Path, entry: dict[str, Any]) -> str:
    """Return the file's SHA-256 sum if it matches ``entry``. A provisional one has only a CRC-32."""
    digest = hashlib.sha256()
    crc = 0
    with file.open("rb") as stream:
        while block := stream.read(BLOCK_BYTES):
            digest.update(block)
            if "crc32" in entry:
                crc = zlib.crc32(block, crc)
            note_progress()
    sha256 = digest.hexdigest()
    remember_sum(file, sha256)
    is_intact = crc == entry["crc32"] if "crc32" in entry else sha256 == entry["sha256"]
    if not is_intact:
        raise ValueError(f"{file.name} has the wrong checksum")
    return sha256


def _link_or_move(file: Path, target: Path) -> None:
    """A link leaves the part intact for another attempt, but some file systems have none."""
    target.unlink(missing_ok=True)
    try:
        os.link(file, target)
    except OSError:
        file.replace(target)


def _list_entries(directory: Path) -> list[Path]:
    try:
        return sorted(directory.iterdir())
    except FileNotFoundError:
        return []


def _is_part(path: Path) -> bool:
    return path.name.startswith("shard-") and not path.suffix


def _step_of(pending: Path) -> str:
    return pending.name.split(".")[1]


def _sync_files(directory: Path) -> None:
    for file in directory.iterdir():
        sync_path(file)
        note_progress()
