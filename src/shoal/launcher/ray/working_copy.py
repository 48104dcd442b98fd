"""Copy the shipped working directory to shared storage, so that what the workers write there is kept.

Ray's own copy is separate on each node, and Ray deletes it. A file that still has its shipped content is
only a copy, and is removed after the launch. Every other file is the script's, and is never replaced.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import shutil
import stat
from collections.abc import Iterator
from pathlib import Path

from shoal._support.fs import atomic_write, write_json

_DIGESTS = ".shipped.json"


@contextlib.contextmanager
def working_copy(shipped: Path, target: Path) -> Iterator[None]:
    """During the block, ``target`` has the files of ``shipped`` beside those that the script has written."""
    _remove_unchanged(target)  # An earlier launcher may have been killed.
    target.mkdir(mode=0o700, exist_ok=True)  # The working directory may hold secrets.
    names = [path.relative_to(shipped) for path in shipped.rglob("*")]
    files = [name for name in names if (shipped / name).is_file()]
    new = [name for name in files if not os.path.lexists(target / name)]
    try:
        write_json(target / _DIGESTS, {str(name): _hash(shipped / name) for name in new})
        for name in names:
            if (shipped / name).is_dir():
                (target / name).mkdir(parents=True, exist_ok=True)
        for name in new:
            mode = stat.S_IMODE((shipped / name).stat().st_mode)
            atomic_write(target / name, (shipped / name).read_bytes(), fsync=False, mode=mode)
        yield
    finally:
        _remove_unchanged(target)


def _remove_unchanged(target: Path) -> None:
    listing = target / _DIGESTS
    if not listing.exists():
        return
    for name, digest in json.loads(listing.read_text()).items():
        path = target.resolve() / name
        # A link that the script has put in the copy's place may lead to the user's own file.
        if path.is_file() and path.resolve() == path and _hash(path) == digest:
            path.unlink()
    listing.unlink()
    for directory, _, _ in target.walk(top_down=False):
        if directory.name == "__pycache__":
            shutil.rmtree(directory, ignore_errors=True)
        with contextlib.suppress(OSError):  # It has files of the script's.
            directory.rmdir()


def _hash(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
