"""Atomic file replacement and reading the end of a log."""

from __future__ import annotations

import contextlib
import json
import os
import stat
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import IO

from shoal._support.console import strip_styles


@contextlib.contextmanager
def atomic_path(
    path: Path, *, fsync: bool = True, mode: int = 0o666, staging: Path | None = None
) -> Iterator[Path]:
    """Yield an empty temporary file that replaces ``path`` if the block succeeds.

    Readers see the old file or the complete new one. Missing parent directories are created.
    ``mode`` is reduced by the umask, as in ``open``. The temporary file is in the directory ``staging``,
    by default beside ``path``.
    """
    temporary = (staging or path.parent) / f".{path.name[:48]}.{os.urandom(6).hex()}.part"
    temporary.parent.mkdir(parents=True, exist_ok=True)
    temporary.touch(mode, exist_ok=False)
    try:
        permissions = temporary.stat().st_mode
        yield temporary
        if temporary.stat().st_mode != permissions:  # safetensors swaps in a file with mode 0600
            temporary.chmod(stat.S_IMODE(permissions))
        if fsync:
            with temporary.open("rb+") as file:
                os.fsync(file.fileno())
        path.parent.mkdir(parents=True, exist_ok=True)
        os.replace(temporary, path)
    except BaseException:
        with contextlib.suppress(OSError):
            temporary.unlink()
        raise


def atomic_write(
    path: Path, content: str | bytes, *, fsync: bool = True, mode: int = 0o666
) -> Path:
    """Replace ``path`` with ``content`` (text as UTF-8) and return it. See :func:`atomic_path`."""
    with atomic_path(path, fsync=fsync, mode=mode) as temporary:
        temporary.write_bytes(content.encode() if isinstance(content, str) else content)
    return path


def write_json(
    path: Path, document: object, *, indent: int | None = 2, fsync: bool = True, mode: int = 0o666
) -> Path:
    """Atomically write ``document`` as standard JSON. NaN and infinity raise ``ValueError``."""
    text = json.dumps(document, indent=indent, allow_nan=False)
    return atomic_write(path, text + "\n", fsync=fsync, mode=mode)


def sync_path(path: Path) -> None:
    """Wait until a file's content, or a directory's list of names, is on the disk."""
    if os.name == "nt" and path.is_dir():
        return  # Windows cannot open a directory.
    descriptor = os.open(path, os.O_RDONLY if path.is_dir() else os.O_RDWR)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def read_tail(path: Path, max_bytes: int = 1 << 16) -> str:
    """Return the end of a text file without its colors, or ``""`` if it cannot be read."""
    try:
        with path.open("rb") as file:
            file.seek(max(0, os.fstat(file.fileno()).st_size - max_bytes))
            return strip_styles(file.read().decode(errors="replace"))
    except OSError:
        return ""


def last_line(path: Path) -> str:
    """Return the last non-blank line of a file, or ``""`` if it has none or cannot be read."""
    lines = read_tail(path).strip().splitlines()
    return lines[-1].strip() if lines else ""


def open_nameless_file(label: str) -> IO[bytes]:
    """Return a file without a name, in memory if possible, so that a full disk does not matter."""
    if hasattr(os, "memfd_create"):  # Builds for an old glibc lack it, such as conda's.
        return os.fdopen(os.memfd_create(label), "ab")
    return tempfile.TemporaryFile()
