"""Hold the run's files while a repeated set-up uses their names, and put them back.

``KEY.json`` in the run's ``.setup`` directory describes one path, and ``KEY`` is a hard link to the run's
file. So nothing is copied, and a survivor that has the file open goes on writing to it.

Invariant: the record is written before the link, and both before the change. The record is removed last.
So if a worker dies at any point, another process can put the file back. Processes take turns through a lock.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import json
import os
import re
import shutil
from collections.abc import Collection, Iterator
from dataclasses import asdict, dataclass, field
from pathlib import Path

from shoal._support.bucket_keys import OTHER_VERSIONS
from shoal._support.file_versions import (
    KeptVersion,
    Version,
    is_directory,
    is_text,
    keep_version,
    move_aside,
    read_version,
    shorten,
)
from shoal._support.fs import write_json
from shoal._support.locks import acquire_lock, holding_lock, try_lock

STORE = ".setup"
_LINK_PREFIX = ".shoal-kept-"
_BLOCK_BYTES = 1 << 16
_NAMED_FILES = 4
_NUMBERS_AND_SPACES = re.compile(rb"[-+]?[\d.]+(e[-+]?\d+)?|\s")


@dataclass
class Record:
    """A path that set-up has changed.

    Attributes:
        link: Where the run's file is, or "" if the path was a directory.
        users: The workers whose set-up has changed the path.
        writers: Those of them that may still be changing it.
        left: What they left there. Anything newer comes from a worker that is training.
    """

    path: str
    link: str
    users: list[str] = field(default_factory=list[str])
    writers: list[str] = field(default_factory=list[str])
    left: Version = field(default_factory=Version)

    @property
    def version(self) -> KeptVersion | None:
        """The run's file, or None if the path was a directory."""
        return KeptVersion(Path(self.path), Path(self.link)) if self.link else None

    @property
    def is_changed_by_survivor(self) -> bool:
        return not self.writers and read_version(Path(self.path)) != self.left


class KeptFiles:
    """The store of one run, as the worker ``name`` sees it. Change it only within :meth:`locked`."""

    def __init__(self, run_dir: Path, name: str) -> None:
        self.directory = run_dir / STORE
        self._name = name
        self._other_versions = run_dir / OTHER_VERSIONS / name
        self._presence: int | None = None
        self._restored: list[Path] = []
        self._superseded: list[Path] = []
        self._withdrawn: list[Path] = []
        self._failures: list[str] = []
        self._has_other_versions = False

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        self.directory.mkdir(parents=True, exist_ok=True)
        with holding_lock(self.directory / "lock", required=False):
            yield

    def enter(self) -> None:
        """Keep other processes from putting back this worker's files, until it leaves or dies."""
        if self._presence is None:
            path = self.directory / f"{self._name}.alive"
            self._presence = os.open(path, os.O_RDWR | os.O_CREAT, 0o666)
            acquire_lock(self._presence, required=False)

    def leave(self) -> None:
        if self._presence is not None:
            (self.directory / f"{self._name}.alive").unlink(missing_ok=True)
            os.close(self._presence)
            self._presence = None

    def holds(self, path: Path) -> bool:
        """Return whether ``path`` is a part of the store."""
        return path.is_relative_to(self.directory) or path.name.startswith(_LINK_PREFIX)

    def read(self, path: Path) -> Record | None:
        return _read_record(self._name_record(path))

    def write(self, record: Record) -> None:
        write_json(self._name_record(Path(record.path)), asdict(record), fsync=False)

    def keep(self, path: Path) -> Record:
        """Take the file, link or directory at ``path`` into the store, and leave it in place too."""
        link = "" if is_directory(path) else str(self._choose_link(path))
        record = Record(str(path), link, users=[self._name], writers=[self._name])
        self.write(record)
        if record.version is not None:
            keep_version([record.version], needs_content=True)
        return record

    def put_back_all(self, open_paths: Collection[Path] = ()) -> None:
        """Put back the files that no other worker's set-up is using, including those of dead workers."""
        if not self.directory.is_dir():
            return
        with self.locked():
            records = filter(None, map(_read_record, self.directory.glob("*.json")))
            for record in sorted(records, key=lambda record: record.path):
                others = [name for name in record.users if name != self._name]
                if not any(map(self._is_alive, others)):
                    self._try_put_back(record, is_open=Path(record.path) in open_paths)
                elif self._name in record.users:
                    # The last worker does it, because this one's peer may be about to empty the path.
                    record.users = others
                    self.finish_writing(record)

    def finish_writing(self, record: Record) -> None:
        """Store ``record``, with what this worker has left at its path if it was writing there."""
        if self._name in record.writers:
            record.writers.remove(self._name)
            record.left = read_version(Path(record.path))
        self.write(record)

    def _try_put_back(self, record: Record, *, is_open: bool) -> None:
        try:
            self.put_back(record, is_open=is_open)
        except OSError as error:
            place = f" It is at {record.link}." if record.link else ""
            name = shorten(Path(record.path))
            self._failures.append(f"Could not put back {name} ({error.strerror}).{place}")

    def put_back(self, record: Record, *, is_open: bool = False) -> None:
        """Return the run's file to its name. ``is_open`` says that this process is still writing there."""
        path = Path(record.path)
        if record.version is not None:
            self._put_back_file(record, record.version, is_open)
            record.version.drop()
        elif not path.is_dir():
            self._move_aside(path, path)
            path.mkdir(parents=True)
            self._restored.append(path)
        self._name_record(path).unlink()

    def withdraw(self, path: Path) -> None:
        """Move a new file to the other versions."""
        try:
            self._move_aside(path, path)
            self._withdrawn.append(path)
        except OSError as error:
            self._failures.append(f"Could not remove the invalid {shorten(path)} ({error}).")

    def take_message(self, cause: str = "Set-up ran again", *, only_failures: bool = False) -> str:
        """Describe what was done since the last call. Files that set-up wrote unchanged are omitted."""
        sentences = []
        if self._restored:
            names = _list_names(self._restored)
            sentences.append(f"{cause} and changed the run's files. Put back: {names}.")
        if self._superseded:
            names = _list_names(self._superseded)
            sentences.append(f"{cause}, and training has since rewritten {names}.")
        if self._withdrawn:
            sentences.append(f"{cause}. Removed what it wrote: {_list_names(self._withdrawn)}.")
        if self._has_other_versions:
            sentences.append(f"The other versions are in {shorten(self._other_versions)}.")
        sentences = self._failures if only_failures else sentences + self._failures
        self._restored = []
        self._superseded = []
        self._withdrawn = []
        self._failures = []
        self._has_other_versions = False
        return " ".join(sentences)

    def _put_back_file(self, record: Record, version: KeptVersion, is_open: bool) -> None:
        path = version.path
        earlier = version.place
        if version.is_attached:
            return
        is_unchanged = False
        if path.is_file() and not path.is_symlink() and not earlier.is_symlink():
            size_bytes = path.stat().st_size
            setup_bytes = size_bytes
            if record.is_changed_by_survivor:
                setup_bytes = record.left.size_bytes
                if not _append_survivors_part(path, earlier, record.left):
                    self._let_newer_stand(path, earlier)
                    return
            elif is_open and not is_text(earlier):
                self._move_aside(earlier, path)  # An archive or array cannot be continued.
                self._failures.append(
                    f"Set-up ran again and holds a new {shorten(path)} open, so the run's file was not "
                    'put back. To continue it, open it with "r+" or "a" if it exists.'
                )
                return
            elif is_open:
                _append_new_rows(path, earlier)
            if not _have_same_start(path, earlier, setup_bytes):
                self._move_aside(path, path)
            else:
                is_unchanged = size_bytes == earlier.stat().st_size
        elif not (path.is_symlink() and os.path.realpath(path) == _resolve_at(path, earlier)):
            self._move_aside(path, path)
        version.put_back()
        if not is_unchanged:
            self._restored.append(path)

    def _let_newer_stand(self, path: Path, earlier: Path) -> None:
        self._move_aside(earlier, path)
        self._superseded.append(path)

    def _move_aside(self, file: Path, path: Path) -> None:
        """Store ``file``, if it exists, as another version of ``path``."""
        if not os.path.lexists(file):
            return
        move_aside(file, self._other_versions, version_of=path)
        self._has_other_versions = True

    def _name_record(self, path: Path) -> Path:
        return self.directory / f"{hashlib.sha256(os.fsencode(path)).hexdigest()[:32]}.json"

    def _choose_link(self, path: Path) -> Path:
        """A link cannot cross mounts. On another one, use the directory that is least likely to be removed."""
        key = self._name_record(path).stem
        device = path.parent.stat().st_dev
        mount = next(parent for parent in path.parents if os.path.ismount(parent))
        if self.directory.stat().st_dev == device and self.directory.is_relative_to(mount):
            return self.directory / key
        parents = [parent for parent in path.parents if parent.is_relative_to(mount)]
        for parent in reversed(parents):
            if os.access(parent, os.W_OK):
                return parent / f"{_LINK_PREFIX}{os.urandom(8).hex()}"
        raise PermissionError(errno.EACCES, "Cannot keep the run's file", str(path))

    def _is_alive(self, name: str) -> bool:
        try:
            with (self.directory / f"{name}.alive").open("r+") as file:
                return not try_lock(file)
        except OSError:  # It has left, or the mount has no locks.
            return False


def _read_record(file: Path) -> Record | None:
    """Return None also if the worker died before it made the link, or after it put the file back."""
    try:
        values = json.loads(file.read_bytes())
    except (FileNotFoundError, ValueError):
        return None
    record = Record(**values | {"left": Version(*values["left"])})
    return record if record.version is None or record.version.exists else None


def _append_survivors_part(path: Path, earlier: Path, left: Version) -> bool:
    """Add to ``earlier`` what a survivor has appended to set-up's file. Return False if it rewrote it."""
    if not left.size_bytes:
        return _append_new_rows(path, earlier)
    if read_version(path, left.size_bytes).digest != left.digest:
        return False
    if path.stat().st_size > earlier.stat().st_size > left.size_bytes and _have_same_start(
        path, earlier, earlier.stat().st_size
    ):
        return False  # It writes the whole log each time.
    with path.open("rb") as source, earlier.open("ab") as target:
        source.seek(left.size_bytes)
        shutil.copyfileobj(source, target)
    return True


def _append_new_rows(path: Path, earlier: Path) -> bool:
    """If ``path`` holds a log's header and further rows, add the rows to the log ``earlier``.

    A row differs from the log's last line only in its numbers. Return whether all lines were of these
    two kinds.
    """
    if not (is_text(path) and is_text(earlier)):
        return False
    lines = path.read_bytes().splitlines(keepends=True)
    known = earlier.read_bytes().splitlines(keepends=True)
    if len(known) < 2 or not known[-1].endswith(b"\n"):
        return False
    form = _NUMBERS_AND_SPACES.sub(b"", known[-1])
    start = set(known[: len(lines)])
    rows = [line for line in lines if line not in start]
    if any(_NUMBERS_AND_SPACES.sub(b"", row) != form for row in rows):
        return False
    with earlier.open("ab") as file:
        file.writelines(rows)
    return True


def _have_same_start(one: Path, other: Path, size_bytes: int) -> bool:
    with one.open("rb") as first, other.open("rb") as second:
        for offset in range(0, size_bytes, _BLOCK_BYTES):
            length = min(_BLOCK_BYTES, size_bytes - offset)
            if first.read(length) != second.read(length):
                return False
    return True


def _resolve_at(path: Path, link: Path) -> str | None:
    """Return where the symbolic link ``link`` would lead if it were at ``path``."""
    return os.path.realpath(path.parent / link.readlink()) if link.is_symlink() else None


def _list_names(paths: list[Path]) -> str:
    """Name the outermost paths."""
    known = set(paths)
    names = sorted(str(shorten(path)) for path in known if known.isdisjoint(path.parents))
    more = f" and {len(names) - _NAMED_FILES} more" if len(names) > _NAMED_FILES else ""
    return ", ".join(names[:_NAMED_FILES]) + more
