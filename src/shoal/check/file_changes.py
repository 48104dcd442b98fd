"""Record the files that a script changes, and undo the changes afterwards.

Before a process first changes a path, it stores what was there: ``KEY.json`` names the path, its kind,
its inode and the time, and ``KEY`` is the copy of a file or link. The JSON file is written last, so a worker
that dies in between has changed nothing. Workers share the directory and take turns through a lock.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import math
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

from shoal._support.file_events import Action, Change, add_listener, list_caches
from shoal._support.file_versions import KeptVersion, list_tree
from shoal._support.import_watch import after_import
from shoal._support.locks import acquire_lock, holding_lock, try_lock
from shoal._support.patches import Patch

_DATABASE_LOG = re.compile("-(journal|wal|shm)$")
_LARGE_MAP_BYTES = 2**26
# Each recording process holds a shared lock on this file until it ends.
_RECORDING = "recording"
_MEMORY_MAPS = Patch(
    "`numpy.memmap`",
    active="In the processes of `shoal check` and of a study's trials",
    purpose="Maps a large file copy-on-write, so that it need not be copied to undo changes.",
)


class FileChangeRecorder:
    """Keeps the originals of what this process changes.

    What it adds to a cache stays, so that a model is downloaded once. A cache's older files are kept.

    Args:
        originals: the directory for :func:`undo_changes`.
        scratch: a directory whose changes need no undoing.
        on_write: called once for each file that the process writes.
    """

    def __init__(self, originals: Path, scratch: Path, on_write: Callable[[Path], object]) -> None:
        self._originals = originals
        self._scratch = scratch.resolve()
        self._on_write = on_write
        self._caches = list_caches()
        self._ignored = [Path("/proc"), Path("/sys"), self._scratch / "tmp"]
        self._written: set[Path] = set()
        self._on_event: Callable[[str, tuple[Any, ...]], object] | None = None

    def install(self, on_event: Callable[[str, tuple[Any, ...]], object] | None = None) -> None:
        """Record for the rest of the process's life. ``on_event`` also gets every audit event."""
        self._on_event = on_event
        recording = os.open(self._originals / _RECORDING, os.O_RDWR | os.O_CREAT, 0o666)
        acquire_lock(recording, shared=True, required=False)  # Shared storage may have no locks.
        add_listener(self)
        after_import("numpy", self._wrap_memmap)

    def _wrap_memmap(self, numpy: Any) -> None:
        """NumPy opens a map for writing by default, which would copy a whole data set."""
        create = numpy.memmap.__new__

        def map_privately(
            cls: type,
            filename: Any,
            dtype: Any = "uint8",
            mode: str = "r+",
            *rest: Any,
            **options: Any,
        ) -> Any:
            if mode in ("r+", "readwrite") and isinstance(filename, str | os.PathLike):
                path = Path(os.path.realpath(filename))
                if path.stat().st_size > _LARGE_MAP_BYTES and self._is_original(path):
                    mode = "r"  # Linux refuses to map more than its memory for copy-on-write.
                    with contextlib.suppress(OSError):
                        return create(cls, filename, dtype, "c", *rest, **options)
            return create(cls, filename, dtype, mode, *rest, **options)

        _MEMORY_MAPS.set(numpy.memmap, "__new__", staticmethod(map_privately))

    def on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "sqlite3.connect":
            self._keep_database(os.fsdecode(arguments[0]))
        if self._on_event is not None:
            self._on_event(event, arguments)

    def before_change(self, change: Change) -> None:
        action, target, source = change.action, change.path, change.source
        if source is None:
            self._keep(target, is_write=action not in (Action.CREATE, Action.REMOVE))
        elif action is Action.RENAME:
            for path in list_tree(source):
                self._keep(path)
                self._keep(target / path.relative_to(source), is_write=not path.is_dir())
        else:
            # A write through the new hard link changes its source too.
            self._keep(Path(os.path.realpath(source)))
            self._keep(target)

    def _keep_database(self, name: str) -> None:
        """Keep SQLite's logs too. It would apply those of a killed worker to the restored file."""
        if name.startswith("file:"):
            uri = urlsplit(name)
            if "mode=ro" in uri.query.split("&"):
                return
            name = unquote(uri.path)
        if name in ("", ":memory:"):
            return
        path = os.path.realpath(name)
        for suffix in ("", "-journal", "-wal", "-shm"):
            self._keep(Path(path + suffix), is_write=not suffix)

    def _keep(self, path: Path, *, is_write: bool = False) -> None:
        if "__pycache__" in path.parts or any(map(path.is_relative_to, self._ignored)):
            return
        is_cached = any(map(path.is_relative_to, self._caches))
        if path.is_relative_to("/dev") and not path.is_relative_to("/dev/shm"):
            return
        if is_write and not is_cached and path not in self._written:
            self._written.add(path)
            self._on_write(path)
        if path.is_relative_to(self._scratch):
            return
        copy = self._name_copy(path)
        with holding_lock(self._originals / "lock"):
            if not self._is_original(path):
                return
            if (kind := _kind(path)) in ("file", "link"):
                # A link would not do: appends, memory maps and native code write in place.
                KeptVersion(path, copy).copy()
            draft = copy.with_suffix(".draft")
            entry = {"path": str(path), "kind": kind, "inode": _inode(path), "time": time.time_ns()}
            draft.write_text(json.dumps(entry))
            draft.rename(copy.with_suffix(".json"))

    def _name_copy(self, path: Path) -> Path:
        return self._originals / hashlib.sha256(os.fsencode(path)).hexdigest()

    def _is_original(self, path: Path) -> bool:
        """Whether no recorded process has changed the path. The lock dates from their first change."""
        if self._name_copy(path).with_suffix(".json").exists():
            return False
        if not any(map(path.is_relative_to, self._caches)):
            return True
        owner = _DATABASE_LOG.sub("", str(path))  # SQLite's logs go with their database.
        lock = self._originals / "lock"
        began = lock.stat().st_mtime if lock.exists() else math.inf
        return os.path.lexists(owner) and os.lstat(owner).st_ctime < began


def list_written(originals: Path) -> list[Path]:
    """Return the files and links that the recorded processes have left new or changed, outside caches."""
    caches = list_caches()
    written: list[Path] = []
    for file in originals.glob("*.json"):
        path = Path(json.loads(file.read_text())["path"])
        # A new link may have replaced its directory.
        is_there = os.path.realpath(path.parent) == str(path.parent) and _kind(path) in (
            "file",
            "link",
        )
        is_changed = _kind(path) == "link" or _version(path) != _version(file.with_suffix(""))
        if is_there and is_changed and not any(map(path.is_relative_to, caches)):
            written.append(path)
    return written


def undo_changes(originals: Path) -> None:
    """Put back what the recorders have kept. Call it after their processes have ended.

    A new directory stays if it holds files that no recorder saw.

    Raises:
        OSError: a file cannot be restored. ``originals`` then still holds it.
    """
    entries = {file: json.loads(file.read_text()) for file in originals.glob("*.json")}
    kept = sorted((Path(entry["path"]), file, entry) for file, entry in entries.items())
    for path, _, entry in reversed(kept):  # a directory's content first
        if os.path.realpath(path.parent) != str(path.parent):
            continue  # a new link has replaced its directory, so this is another file
        now = _kind(path)
        if now == "directory" and entry["kind"] != now:
            with contextlib.suppress(OSError):
                path.rmdir()
        elif now == "link" or (now == "file" and _inode(path) != entry["inode"]):
            path.unlink()  # a replaced file may be a hard link, so it must not be written to
    for path, _, entry in kept:
        if entry["kind"] == "directory":
            path.mkdir(parents=True, exist_ok=True)
    # Of several hard links to one file, the one that was kept first has the original content.
    for path, file, entry in sorted(kept, key=lambda row: -row[2]["time"]):
        original = KeptVersion(path, file.with_suffix(""))
        has_changed = entry["kind"] == "file" and _version(path) != _version(original.place)
        if has_changed or entry["kind"] == "link":  # Links were removed above.
            original.write_back()
        file.unlink()
        original.drop()
    for name in ("lock", _RECORDING):
        (originals / name).unlink(missing_ok=True)


@contextlib.contextmanager
def undoing_if_killed(originals: Path) -> Iterator[None]:
    """If this process is killed in the block, let another one undo the changes."""
    undo = [sys.executable, "-P", "-m", __name__, str(originals)]
    # The pipe closes without a line only if this process dies.
    command = ["/bin/sh", "-c", 'read -r line || exec "$@"', "sh", *undo]
    guard = subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True)
    try:
        yield
    finally:
        guard.communicate(b"\n")


def _undo_for_killed_command(originals: Path) -> None:
    """Wait for the recording processes, which can outlive their command, and then undo."""
    with contextlib.suppress(FileNotFoundError):  # Nothing has been recorded since the last undo.
        acquire_lock(os.open(originals / _RECORDING, os.O_RDWR))
    # Another command that shares the originals holds this lock, and restores them itself.
    if originals.exists() and try_lock(os.open(originals, os.O_RDONLY)):
        undo_changes(originals)
        shutil.rmtree(originals)


def _kind(path: Path) -> str:
    tests = {"link": os.path.islink, "directory": os.path.isdir, "file": os.path.isfile}
    other = "special" if os.path.lexists(path) else "absent"
    return next((kind for kind, test in tests.items() if test(path)), other)


def _inode(path: Path) -> int | None:
    return path.stat().st_ino if _kind(path) == "file" else None


def _version(path: Path) -> tuple[int, int] | None:
    return (path.stat().st_size, path.stat().st_mtime_ns) if path.exists() else None


if __name__ == "__main__":
    _undo_for_killed_command(Path(sys.argv[1]))
