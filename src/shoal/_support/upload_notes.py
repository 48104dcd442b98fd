"""What a machine's workers tell its launcher about the script's files, through the run's local directory.

The launcher uploads that directory, and follows the links under ``external-files/``. So a file elsewhere is
uploaded once it has such a link, and is deleted in the bucket when it or its link is deleted here.
"""

from __future__ import annotations

import contextlib
import enum
import json
import os
import re
import secrets
import threading
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Literal

from shoal._support.bucket import StoredObject
from shoal._support.bucket_keys import EXTERNAL_FILES, HIDING_DOT, NOT_A_FILE, OTHER_VERSIONS
from shoal._support.fs import write_json

LAUNCH_FILE = ".launch"
"""Names the launch whose files a launcher's directory holds."""
_MACHINE = ".machine"
_NOTES = ".notes"
_ROLES = ".writers"
_STAYING = ".not-uploaded"
_SETUP_VERSION = re.compile(rf"{OTHER_VERSIONS}/[a-z]\d+/(.*?)(\.\d+)?")


class Role(enum.StrEnum):
    """A worker's, in the bucket's object ``writers/NAME``. That is deleted once its files are uploaded."""

    PRIMARY = "primary"
    OTHER = "other"
    FORMER = "former"
    """It was the primary. Its logs are uploaded, but larger files are still under way."""
    ENDED = "ended"
    """Its process has exited. The bucket never has this role."""


def name_key(path: Path, run_dir: Path, start_dir: Path) -> str:
    """Return a path's key in the bucket. Machines with different working directories agree on it."""
    path = path.parent.resolve() / path.name
    if path.is_relative_to(run_dir):
        return path.relative_to(run_dir).as_posix()
    base = start_dir if path.is_relative_to(start_dir) else path.anchor
    key = (EXTERNAL_FILES / path.relative_to(base)).as_posix()
    return re.sub(f"/{HIDING_DOT}", "/_.", key)  # An output directory may be in a hidden one.


def leads_to_result(path: Path, run_dir: Path) -> bool:
    """Return False for an entry of the run directory that stands for a file which is not uploaded.

    That is a link of the script's, or a version that a repeated set-up has moved there from any place.
    """
    if match := _SETUP_VERSION.fullmatch(path.relative_to(run_dir).as_posix()):
        names = (match[1], match[1] + (match[2] or ""))
        places = (run_dir, run_dir / EXTERNAL_FILES)
        is_linked = any(os.path.lexists(place / name) for place in places for name in names)
        if not (is_linked or Path(match[1]).resolve().is_relative_to(run_dir.resolve())):
            return False
    if not path.is_symlink():
        return True
    is_shoals = path.relative_to(run_dir).parts[0] in (EXTERNAL_FILES, OTHER_VERSIONS)
    if is_shoals and not path.readlink().is_symlink():
        return True
    target, run_dir = path.resolve(), run_dir.resolve()
    key = name_key(target, run_dir, Path.cwd())
    if target.is_relative_to(run_dir):
        return target.is_dir() or not NOT_A_FILE.fullmatch(key)
    return (run_dir / key).is_symlink() and (run_dir / key).readlink() == target


def read_stamp(path: Path) -> tuple[int, int] | None:
    """Return a file's size and modification time, or None if there is no such file."""
    with contextlib.suppress(FileNotFoundError):
        if path.is_file():
            status = path.stat()
            return status.st_size, status.st_mtime_ns
    return None


class UploadNotes:
    """The notes in one run directory. The attributes are current after :meth:`refresh`.

    Attributes:
        seen: For each key, the ETag of its object that this machine may replace.
        stamps: The size and time of local files that need no upload.
        from_setup: Keys whose files only a set-up has written. They do not replace the run's.
        setup_stamps: The size and time that files had when their set-up ended.
        obsolete: Keys to delete, although this machine lacks their files.
        paths: What the workers have ``created``, and each ``place`` under which their writes count.
    """

    def __init__(self, run_dir: Path) -> None:
        self.run_dir = run_dir
        self.seen: dict[str, str] = {}
        self.stamps: dict[str, tuple[int, int]] = {}
        self.from_setup: set[str] = set()
        self.setup_stamps: dict[str, tuple[int, int]] = {}
        self.obsolete: set[str] = set()
        self.paths: dict[str, set[Path]] = {"created": set(), "place": set()}
        self._read_bytes = 0
        self._lock = threading.Lock()

    def identify_machine(self) -> str:
        """Return the label of the objects that are uploaded from this directory. The launcher asks first."""
        path = self.run_dir / _MACHINE
        with contextlib.suppress(FileNotFoundError):
            return path.read_text()
        with contextlib.suppress(OSError):
            path.write_text(label := secrets.token_hex(4))
            return label
        return secrets.token_hex(4)

    def note_seen(self, key: str, stored: StoredObject) -> None:
        self._append(key, seen=stored.etag, is_from_setup=False)

    def note_stored(self, key: str, file: Path) -> None:
        """Say that the bucket has, or another machine uploads, the content that ``file`` has now."""
        self._append(key, stamp=read_stamp(file))

    def note_setup(self, key: str, *, is_from_setup: bool) -> None:
        self._append(key, is_from_setup=is_from_setup)

    def note_setup_stamp(self, key: str, file: Path) -> None:
        self._append(key, setup_stamp=read_stamp(file))

    def note_paths(self, kind: Literal["created", "place"], paths: Iterable[Path]) -> None:
        for path in paths:
            self._append(str(path), kind=kind)

    def note_obsolete(self, key: str, *, is_obsolete: bool = True) -> None:
        self._append(key, is_obsolete=is_obsolete)

    def _append(self, key: str, **fields: object) -> None:
        with (self.run_dir / _NOTES).open("ab", buffering=0) as file:
            file.write(f"{json.dumps({'key': key, **fields})}\n".encode())

    def refresh(self) -> None:
        with self._lock, contextlib.suppress(FileNotFoundError):
            with (self.run_dir / _NOTES).open("rb") as file:
                if file.seek(0, os.SEEK_END) < self._read_bytes:  # The directory was emptied.
                    self._read_bytes = 0
                file.seek(self._read_bytes)
                content = file.read()
            self._read_bytes += content.rfind(b"\n") + 1
            for line in content.split(b"\n")[:-1]:
                with contextlib.suppress(ValueError):  # A full disk has cut it short.
                    self._apply(json.loads(line))

    def _apply(self, row: dict[str, Any]) -> None:
        key = row["key"]
        if "seen" in row:
            self.seen[key] = row["seen"]
        if row.get("stamp"):
            self.stamps[key] = tuple(row["stamp"])
        if row.get("setup_stamp"):
            self.setup_stamps[key] = tuple(row["setup_stamp"])
        if "kind" in row:
            self.paths[row["kind"]].add(Path(key))
        for field, keys in (("is_from_setup", self.from_setup), ("is_obsolete", self.obsolete)):
            if row.get(field):
                keys.add(key)
            elif field in row:
                keys.discard(key)

    def write_role(self, worker: str, role: Role) -> None:
        write_json(self.run_dir / _ROLES / worker, [os.getpid(), role], fsync=False)

    def read_roles(self) -> dict[str, Role]:
        """Return those of this machine's workers. One whose process is gone has ended."""
        roles: dict[str, Role] = {}
        for path in (self.run_dir / _ROLES).glob("[!.]*"):
            with contextlib.suppress(FileNotFoundError):
                pid, role = json.loads(path.read_bytes())
                roles[path.name] = Role(role) if _is_running(pid) else Role.ENDED
        return roles

    def remove_role(self, worker: str) -> None:
        (self.run_dir / _ROLES / worker).unlink(missing_ok=True)

    def note_staying(self, path: Path) -> None:
        """Name a file that the script writes, and that is no result."""
        with (self.run_dir / _STAYING).open("ab") as file:
            file.write(os.fsencode(path) + b"\0")

    def take_staying(self) -> set[Path]:
        with contextlib.suppress(FileNotFoundError):
            names = (self.run_dir / _STAYING).read_bytes().split(b"\0")[:-1]
            (self.run_dir / _STAYING).unlink()
            return {Path(os.fsdecode(name)) for name in names if os.path.exists(name)}
        return set()


def _is_running(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except OSError:
        return False
    return True
