"""Keep the earlier version of a file that is about to change, and put it back later.

Three callers undo changes to a user's files. Each decides what to keep, and writes a record of it:

- :mod:`shoal.launcher.worker.kept_files` for a set-up that runs again, while peers may write there too.
- :mod:`shoal.frameworks.save_journal` for a framework's saves, in case the run goes back.
- :mod:`shoal.check.file_changes` for everything that a check or a trial writes.

A version is kept as a hard link where that suffices, so a large checkpoint costs neither time nor space. If a
process is killed in any function here, the version is whole at ``path``, at ``place``, or at both.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import io
import itertools
import os
import shutil
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from shoal._support.fs import atomic_path
from shoal._support.heap import list_instances

_SAMPLE_BYTES = 1 << 16
# Trainer's push_to_hub leaves out the names that start with an underscore, but not hidden ones.
_OTHER_VERSIONS = "_shoal-other-versions"


@dataclass(frozen=True)
class KeptVersion:
    """The version of the file or symbolic link ``path`` that is, or will be, at ``place``."""

    path: Path
    place: Path

    @property
    def exists(self) -> bool:
        return os.path.lexists(self.place)

    @property
    def is_attached(self) -> bool:
        """Whether both names lead to one file, so that a write to ``path`` changes this version too."""
        if not (self.exists and os.path.lexists(self.path)):
            return False
        return os.path.samestat(self.path.lstat(), self.place.lstat())

    # Keeping

    def link(self) -> bool:
        """Keep it as a hard link. Return False if the file system has none, or ``place`` is on another."""
        try:
            os.link(self.path, self.place, follow_symlinks=False)
        except OSError:
            return False
        return True

    def copy(self) -> None:
        """Keep a copy, which no later write reaches."""
        draft = self.place.with_name(f"{self.place.name}.part")
        try:
            draft.unlink(missing_ok=True)  # A killed process may have left one.
            shutil.copy2(self.path, draft, follow_symlinks=False)
            os.replace(draft, self.place)
        except OSError:
            draft.unlink(missing_ok=True)
            raise

    def take(self) -> None:
        """Move it to its place and leave an empty file, which the announced removal or write must find."""
        os.rename(self.path, self.place)
        self.path.touch(self.place.lstat().st_mode)

    def detach(self, *, with_content: bool) -> None:
        """Before a write in place, give ``path`` a file of its own. It is empty unless ``with_content``."""
        if not self.is_attached:
            return
        with atomic_path(self.path, fsync=False) as draft:
            if with_content:
                shutil.copyfile(self.place, draft)
        shutil.copymode(self.place, self.path)

    # Restoring

    def put_back(self) -> None:
        """Return it to its name. A process that has had it open all along goes on writing to it."""
        self.path.parent.mkdir(parents=True, exist_ok=True)
        os.replace(self.place, self.path)

    def write_back(self) -> None:
        """Copy it into the file at ``path``, so that other hard links to that file are restored too."""
        self.path.parent.mkdir(parents=True, exist_ok=True)
        # copy2 would write into a directory.
        shutil.copyfile(self.place, self.path, follow_symlinks=False)
        shutil.copystat(self.place, self.path, follow_symlinks=False)

    def drop(self) -> None:
        self.place.unlink(missing_ok=True)


def keep_version(candidates: Sequence[KeptVersion], *, needs_content: bool) -> KeptVersion | None:
    """Keep a file's present version in the first place that takes a hard link, and return that.

    If none does, the last place gets a copy, or the file itself unless the change ``needs_content``.
    """
    for version in candidates:
        if version.link():
            return version
    if needs_content:
        candidates[-1].copy()
    else:
        candidates[-1].take()
    return None


def move_aside(
    file: Path, directory: Path, fallback: Path | None = None, *, version_of: Path | None = None
) -> Path:
    """Move a version that loses to a directory of other versions, and return the directory that took it.

    Args:
        fallback: A directory on the file's own disk. With it, nothing is copied to another, which may be full.
        version_of: The path after which it is named, if that is not ``file``.
    """
    path = version_of or file
    if fallback is not None:
        try:
            os.rename(file, _name_new_version(path, directory))
        except OSError as error:
            if error.errno != errno.EXDEV:
                raise
            directory = fallback / _OTHER_VERSIONS / directory.name
        else:
            return directory
    shutil.move(file, _name_new_version(path, directory))
    return directory


def _name_new_version(path: Path, directory: Path) -> str:
    first = name_version(path, directory)
    names = itertools.chain([str(first)], (f"{first}.{n}" for n in itertools.count(1)))
    return next(name for name in names if not os.path.lexists(name))


def name_version(path: Path, directory: Path) -> Path:
    """Return the place of ``path`` in a directory of other versions, and create its parents.

    An undo never deletes a file of the user's. It moves the version that loses to such a directory.
    """
    target = directory / str(shorten(path)).lstrip(os.sep)
    target.parent.mkdir(parents=True, exist_ok=True)
    return target


def shorten(path: Path) -> Path:
    """Return the path from the working directory, if it lies below that."""
    return path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path


def is_directory(path: Path) -> bool:
    """A symbolic link to one counts as a file, since it is kept and restored as a link."""
    return path.is_dir() and not path.is_symlink()


def list_tree(path: Path) -> list[Path]:
    """Return ``path``, and for a directory everything in it. A rename changes all of these."""
    return [path, *path.rglob("*")] if is_directory(path) else [path]


class Version(NamedTuple):
    """Identifies a file's content. A missing file has the default values."""

    size_bytes: int = 0
    modified_ns: int = 0
    digest: str = ""


def read_version(path: Path, size_bytes: int | None = None) -> Version:
    """Identify a file, or its first ``size_bytes``, by the blocks at both ends."""
    if not path.is_file():
        return Version()
    with path.open("rb") as file:
        status = os.fstat(file.fileno())
        size_bytes = status.st_size if size_bytes is None else size_bytes
        length = min(size_bytes, _SAMPLE_BYTES)
        ends = os.pread(file.fileno(), length, 0)
        ends += os.pread(file.fileno(), length, size_bytes - length)
    return Version(size_bytes, status.st_mtime_ns, hashlib.sha256(ends).hexdigest())


def is_text(path: Path) -> bool:
    with path.open("rb") as file:
        return b"\0" not in file.read(_SAMPLE_BYTES)


def is_log(path: Path) -> bool:
    """Whether any start of the file is valid too: it is text, or has TensorBoard's events."""
    return "tfevents" in path.name or is_text(path)


def refers_to(descriptor: int, file: os.stat_result) -> bool:
    try:
        return os.path.samestat(os.fstat(descriptor), file)
    except OSError:
        return False


def find_writers(file: os.stat_result) -> list[int]:
    """Return this process's descriptors that can write to a file."""
    return [each for each, status in list_open_writers().items() if os.path.samestat(status, file)]


def list_open_writers() -> dict[int, os.stat_result]:
    """Return this process's descriptors that can write, each with its file."""
    import fcntl  # Windows lacks it.

    found: dict[int, os.stat_result] = {}
    for descriptor in map(int, os.listdir("/dev/fd")):
        with contextlib.suppress(OSError):  # It has been closed since.
            if fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE != os.O_RDONLY:
                found[descriptor] = os.fstat(descriptor)
    return found


def flush_files(descriptors: set[int]) -> None:
    """Write out the buffers of these descriptors, or a header would follow the earlier rows."""
    if not descriptors:  # The search goes through the whole heap.
        return
    for file in list_instances((io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)):
        with contextlib.suppress(OSError, ValueError):  # It is closed, or is no file.
            if file.fileno() in descriptors:
                file.flush()


def continue_log(kept: Path, descriptors: list[int]) -> None:
    """Make descriptors of set-up's version of a log append to the run's."""
    if descriptors and not kept.is_symlink() and is_log(kept):
        with kept.open("a+b") as log:
            for descriptor in descriptors:
                os.dup2(log.fileno(), descriptor, os.get_inheritable(descriptor))
