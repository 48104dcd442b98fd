"""Record the files that a script changes, and undo the changes afterwards.

Before a process first changes a path, it stores what was there: ``KEY.json`` names the path, its kind,
its inode and the time, and ``KEY`` is the copy of a file or link. The JSON file is written last, so a worker
that dies in between has changed nothing. Workers share the directory and take turns through a lock.

Python's audit events show all changes made through Python. Writers in native code are seen only if
they are listed in ``_NATIVE_WRITERS``.
"""

from __future__ import annotations

import contextlib
import fcntl
import functools
import hashlib
import json
import math
import os
import re
import shutil
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

from shoal._support.patches import Patch
from shoal.launcher.worker.worker_main import after_import

# Module, function, and the position and keyword of its path.
_NATIVE_WRITERS = (
    ("torch", "save", 1, "f"),
    ("torch.jit", "save", 1, "f"),
    ("torch.jit", "RecursiveScriptModule.save", 1, "f"),
    ("safetensors.torch", "serialize_file", 1, "filename"),
    ("safetensors.numpy", "serialize_file", 1, "filename"),
    ("tokenizers", "Tokenizer.save", 1, "path"),
    ("cv2", "imwrite", 0, "filename"),
)
# Audit events that add or remove a directory entry, and the positions of its path and dir_fd.
_ENTRY_EVENTS = {
    "os.remove": (0, 1),
    "os.rmdir": (0, 1),
    "os.mkdir": (0, 2),
    "os.symlink": (1, 2),
    "os.link": (1, 3),
}
_WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
_CACHE_VARIABLES = ("XDG_CACHE_HOME", "HF_HOME", "TORCH_HOME")
_DATABASE_LOG = re.compile("-(journal|wal|shm)$")
_LARGE_MAP_BYTES = 2**26
_WRITES = Patch(
    "An audit hook, `numpy.memmap`, and the save functions of torch, safetensors, tokenizers and OpenCV",
    active="In the processes of `shoal check` and of a study's trials",
    purpose="Keeps a copy of each file that the script changes, and stops uploads after a check.",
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
        caches = [Path.home() / ".cache", *filter(None, map(os.environ.get, _CACHE_VARIABLES))]
        resolved = [Path(path).resolve() for path in ("/dev/shm", *caches)]
        # With HF_HOME=/workspace or TORCH_HOME=., the cache also holds the user's project.
        self._caches = [path for path in resolved if not Path.cwd().is_relative_to(path)]
        self._ignored = [Path("/proc"), Path("/sys"), self._scratch / "tmp"]
        self._written: set[Path] = set()
        self._thread = threading.local()

    def install(self, on_event: Callable[[str, tuple[Any, ...]], object] | None = None) -> None:
        """Record for the rest of the process's life. ``on_event`` also gets every audit event."""
        listeners = [self._audit, *filter(None, [on_event])]

        def notify(event: str, arguments: tuple[Any, ...]) -> None:
            for listener in listeners:
                listener(event, arguments)

        sys.addaudithook(notify)
        _WRITES.track(listeners.clear)  # Python cannot remove the hook itself.
        for module, *function in _NATIVE_WRITERS:
            after_import(module, functools.partial(self._wrap, *function))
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

        _WRITES.set(numpy.memmap, "__new__", staticmethod(map_privately))

    def _wrap(self, name: str, position: int, keyword: str, module: Any) -> None:
        class_name, _, name = name.rpartition(".")
        owner = getattr(module, class_name, module)
        if (write := getattr(owner, name, None)) is None:
            return

        @functools.wraps(write)
        def recorded(*arguments: Any, **options: Any) -> Any:
            path = arguments[position] if position < len(arguments) else options.get(keyword)
            self._audit("open", (path, "w", os.O_WRONLY))
            return write(*arguments, **options)

        _WRITES.set(owner, name, recorded)

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open":
            is_write = bool(arguments[2] & _WRITE_FLAGS)
        else:
            is_write = event in ("os.truncate", "sqlite3.connect")
        is_change = is_write or event == "os.rename" or event in _ENTRY_EVENTS
        if not is_change or getattr(self._thread, "is_recording", False):
            return
        self._thread.is_recording = True
        try:
            if event == "os.rename":
                source = _entry(arguments[0], arguments[2])
                target = _entry(arguments[1], arguments[3])
                is_tree = source.is_dir() and not source.is_symlink()
                for path in (source, *(source.rglob("*") if is_tree else ())):
                    self._keep(path)
                    self._keep(target / path.relative_to(source), is_write=not path.is_dir())
            elif event in _ENTRY_EVENTS:
                if event == "os.link":  # a write through the new name changes the source too
                    self._keep(Path(os.path.realpath(_entry(arguments[0], arguments[2]))))
                self._keep(_entry(*(arguments[i] for i in _ENTRY_EVENTS[event])))
            elif event == "sqlite3.connect":
                self._keep_database(os.fsdecode(arguments[0]))
            elif isinstance(arguments[0], str | bytes | os.PathLike):
                self._keep(Path(os.path.realpath(os.fsdecode(arguments[0]))), is_write=True)
        finally:
            self._thread.is_recording = False

    def _keep_database(self, name: str) -> None:
        """Keep SQLite's logs too. It would apply those of a killed worker to the restored file."""
        if name.startswith("file:"):
            uri = urlsplit(name)
            if "mode=ro" in uri.query.split("&"):
                return
            name = unquote(uri.path)
        path = os.path.realpath(name)
        for suffix in ("", "-journal", "-wal", "-shm") if name not in ("", ":memory:") else ():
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
        with (self._originals / "lock").open("a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not self._is_original(path):
                return
            if (kind := _kind(path)) in ("file", "link"):
                copy.unlink(missing_ok=True)
                shutil.copy2(path, copy, follow_symlinks=False)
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
        copy = file.with_suffix("")
        if entry["kind"] == "link" or (
            entry["kind"] == "file" and _version(path) != _version(copy)
        ):
            path.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(copy, path, follow_symlinks=False)  # copy2 would write into a directory
            shutil.copystat(copy, path, follow_symlinks=False)
        file.unlink()
        copy.unlink(missing_ok=True)
    (originals / "lock").unlink(missing_ok=True)


def _entry(path: Any, dir_fd: int | None) -> Path:
    """Return a directory entry's absolute path, without following it if it is a link."""
    base = "" if dir_fd is None or dir_fd < 0 else f"/proc/self/fd/{dir_fd}"
    full = Path(base, os.fsdecode(path))
    return Path(os.path.realpath(full.parent), full.name)


def _kind(path: Path) -> str:
    tests = {"link": os.path.islink, "directory": os.path.isdir, "file": os.path.isfile}
    other = "special" if os.path.lexists(path) else "absent"
    return next((kind for kind, test in tests.items() if test(path)), other)


def _inode(path: Path) -> int | None:
    return path.stat().st_ino if _kind(path) == "file" else None


def _version(path: Path) -> tuple[int, int] | None:
    return (path.stat().st_size, path.stat().st_mtime_ns) if path.exists() else None
