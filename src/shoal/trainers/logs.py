"""Take a script's logs back to a mark, so that repeated steps and hooks do not have their rows twice.

A *log* is one of TensorBoard's event files, or a file under the working directory or an output directory that
the script opens for appending, or a text file there that it keeps open for writing.

The rule: when training continues, each log is as long as it was at the mark. A log that the mark does not
know loses what earlier attempts have added. Those are in the *record*, a journal in the run directory.

Invariant: a log is in the record before the script appends to it, so an attempt may die at any point.
"""

from __future__ import annotations

import contextlib
import fcntl
import io
import json
import os
import secrets
import shutil
import sys
import time
import weakref
import zlib
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from shoal._support import file_events, private_names
from shoal._support.bucket_keys import is_hidden, is_scratch, is_script_output
from shoal._support.file_events import Action, Change
from shoal._support.file_versions import is_log, list_open_writers, name_version
from shoal._support.heap import list_instances
from shoal._support.worker_env import worker_env

_EVENTS_PREFIX = "events.out.tfevents."
_EVENT_WRITERS = "tensorboard.summary.writer.event_file_writer"
# An event is its length in 8 bytes, a checksum, its content and another checksum.
_EVENT_FRAME_BYTES = 16
_TAIL_BYTES = 64
# A search of the whole heap takes tenths of a second, and a new object is usually still young.
_GENERATIONS = ((0, 1), (None,))
# Each writes to the next, so this is the order in which to flush them.
_FILE_TYPES = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom, io.FileIO)


class Extent(NamedTuple):
    """A log's length, and the checksum of its last bytes. That tells a longer log from a rewritten one."""

    size_bytes: int
    checksum: int


def measure(path: Path, size_bytes: int | None = None) -> Extent | None:
    """Return the extent of a file, or of its first ``size_bytes``. Return None if it is missing or shorter."""
    with contextlib.suppress(OSError), path.open("rb", buffering=0) as file:
        present_bytes = os.fstat(file.fileno()).st_size
        size_bytes = present_bytes if size_bytes is None else size_bytes
        if size_bytes <= present_bytes:
            length = min(size_bytes, _TAIL_BYTES)
            tail = os.pread(file.fileno(), length, size_bytes - length)
            return Extent(size_bytes, zlib.crc32(tail))
    return None


class _Opening(NamedTuple):
    """A row of the record: a process has begun to write to a log, and has ``found`` it so."""

    time_ns: int
    process: str
    name: str
    found: Extent | None


class _OpenLog(NamedTuple):
    """One of this process's files, before the run's logs return to their names."""

    path: Path
    file: Any
    flags: int
    status: os.stat_result


@dataclass
class Rewind:
    """What :meth:`Logs.plan_rewind` has decided.

    Attributes:
        extents: What each log is cut back to. None removes it.
        own_rows: What this attempt has written to logs that the mark does not know, which follows then.
        new_events: This attempt's event files, whose rows the earlier ones have already.
    """

    extents: dict[Path, Extent | None] = field(default_factory=dict[Path, Extent | None])
    own_rows: dict[Path, bytes] = field(default_factory=dict[Path, bytes])
    new_events: set[Path] = field(default_factory=set[Path])

    def apply(self, other_versions: Path) -> list[Path]:
        """Cut the logs, and return those that have changed. Idempotent, so several ranks may call it."""
        changed: list[Path] = []
        for path, extent in self.extents.items():
            with contextlib.suppress(FileNotFoundError):
                if _cut(path, extent, self.own_rows.get(path), other_versions):
                    changed.append(path)
        for path in self.new_events:
            with contextlib.suppress(FileNotFoundError), path.open("r+b") as file:
                # The first event has the format's version.
                first_bytes = int.from_bytes(file.read(8), "little") + _EVENT_FRAME_BYTES
                file.truncate(min(first_bytes, file.seek(0, os.SEEK_END)))
        return changed


def _cut(path: Path, extent: Extent | None, rows: bytes | None, other_versions: Path) -> bool:
    """Replace what follows ``extent`` with ``rows``, and keep it in ``other_versions``."""
    start = 0 if extent is None else extent.size_bytes
    if not path.is_file() or (extent is not None and measure(path, start) != extent):
        return False  # The script has rewritten it, or this machine has less of it.
    is_removed = extent is None and rows is None
    rows = rows or b""
    with path.open("r+b") as log:
        log.seek(start)
        if not is_removed and log.read(len(rows) + 1) == rows:
            return False
        log.seek(start)
        with name_version(path, other_versions).open("wb") as kept:
            shutil.copyfileobj(log, kept)
        log.seek(start)
        log.write(rows)
        log.truncate()
    if is_removed:
        path.unlink()
        if _has_events(path):
            with contextlib.suppress(OSError):  # Its name has a date, unless it has other files.
                path.parent.rmdir()
    return True


class Logs:
    """The logs that this process writes.

    Attributes:
        process: Identifies it in the record.
        recorded: The number of rows that it has added there.
    """

    def __init__(self, run_dir: Path) -> None:
        self.process = secrets.token_hex(8)
        self.recorded = 0
        self._run_dir = run_dir
        self._pid = os.getpid()
        self._start_dir = Path.cwd()
        self._places = {self._start_dir, run_dir}
        self._caches = file_events.list_caches()
        self._names: dict[Path, str] = {}
        # By name, with the status of the file at which it was measured.
        self._measured: dict[str, tuple[tuple[int, int], Extent]] = {}
        self._inherited: dict[str, Extent] = {}
        # Files that are logs once a trainer names their directory, as this process has found them.
        self._elsewhere: dict[Path, Extent | None] = {}
        # Files that were opened since the last search for open ones.
        self._opened: set[Path] = set()
        self._new_event_files = 0
        self._event_writers: weakref.WeakSet[Any] = weakref.WeakSet()
        # A strong reference would keep a file open that the script has dropped.
        self._files: weakref.WeakKeyDictionary[Any, Path] = weakref.WeakKeyDictionary()

    @property
    def record(self) -> Path:
        return locate_records(self._run_dir) / "logs.jsonl"

    # Finding the logs

    def before_change(self, change: Change) -> None:
        path = change.path
        is_write = change.action in (Action.WRITE, Action.OVERWRITE)
        # No mark has the sizes of a fork's logs.
        if not is_write or file_events.is_unobserved() or os.getpid() != self._pid:
            return
        if path in self._names or path in self._elsewhere:
            self._opened.add(path)
            return
        with file_events.unobserved():
            exists = os.path.lexists(path)
            is_update = change.action is Action.WRITE and exists and not change.is_append
            if is_update or (exists and not path.is_file()):
                return
            self._opened.add(path)
            self._new_event_files += _has_events(path)
            if change.is_append:
                self._add(path, measure(path))
            elif _has_events(path):
                self._add(path, None)

    def add_outputs(self, directories: Iterable[Path]) -> None:
        """Count the logs under these directories, and find those that were open during the set-up."""
        self._places |= {Path(os.path.realpath(directory)) for directory in directories}
        elsewhere, self._elsewhere = self._elsewhere, {}
        with file_events.unobserved():
            for path, found in elsewhere.items():
                self._add(path, found)
        self.flush()

    def follow_links(self) -> None:
        """Call it when a link to an earlier attempt's directory may have replaced this one's."""
        paths = [Path(os.path.realpath(path)) for path in list(self._names)]
        self._names = {path: self._name(path) for path in paths}
        self._places |= {Path(os.path.realpath(place)) for place in self._places}
        for file, path in list(self._files.items()):
            self._files[file] = Path(os.path.realpath(path))

    def _add(self, path: Path, found: Extent | None) -> None:
        if not (_has_events(path) or self._is_output(path)):
            self._elsewhere[path] = found
            return
        self._names[path] = self._name(path)
        self._append([json.dumps(_Opening(time.time_ns(), self.process, self._name(path), found))])

    def _append(self, lines: list[str]) -> None:
        # On a full disk the script's own write reports the error.
        with file_events.unobserved(), contextlib.suppress(OSError):
            self.record.parent.mkdir(parents=True, exist_ok=True)
            with self.record.open("ab", buffering=0) as file:
                file.write("".join(f"{line}\n" for line in lines).encode())
            self.recorded += len(lines)

    def _is_output(self, path: Path) -> bool:
        """A cache may be in an output directory, and the other way round."""
        is_inside = path.is_relative_to(self._run_dir)
        if is_inside and not is_script_output(path.relative_to(self._run_dir).as_posix()):
            return False
        for parent in path.parents:
            if parent in self._places:
                name = path.relative_to(parent).as_posix()
                return not (is_hidden(name) or is_scratch(name))
            if parent in self._caches:
                break
        return False

    def _name(self, path: Path) -> str:
        """Machines with different working directories agree on it."""
        is_inside = path.is_relative_to(self._start_dir)
        return str(path.relative_to(self._start_dir) if is_inside else path)

    def _locate(self, name: str) -> Path:
        return Path(os.path.realpath(self._start_dir / name))

    def _find_open_files(self) -> None:
        """Look for the objects of new descriptors. That goes through the heap, but only once for each."""
        opened, self._opened = self._opened, set()
        known = {file.fileno() for file, _ in self._list_files()}
        writers = {n: status for n, status in list_open_writers().items() if n not in known}
        paths: dict[int, Path] = {}
        for path in list(opened) if writers else ():
            with contextlib.suppress(OSError):
                status = path.stat()
                numbers = [n for n, each in writers.items() if os.path.samestat(each, status)]
                if numbers and (path in self._names or (self._is_output(path) and is_log(path))):
                    paths |= dict.fromkeys(numbers, path)
        missing = set(paths)
        for generations in _GENERATIONS:
            for file in list_instances(_FILE_TYPES, generations) if missing else ():
                with contextlib.suppress(OSError, ValueError):  # It is closed, or is no file.
                    if (path := paths.get(file.fileno())) is not None:
                        self._files[file] = path
                        if isinstance(file, io.FileIO):  # Its wrappers are no older.
                            missing.discard(file.fileno())
        for path in set(paths.values()) - self._names.keys():
            self._add(path, None)

    def _find_event_writers(self) -> None:
        """TensorBoard's writers keep no file open, but have rows in a queue."""
        missing, self._new_event_files = self._new_event_files, 0
        if (module := sys.modules.get(_EVENT_WRITERS)) is None:
            return
        for generations in _GENERATIONS:
            found = list_instances([module.EventFileWriter], generations)
            new = [writer for writer in found if writer not in self._event_writers]
            self._event_writers.update(new)
            missing -= len(new)
            if missing <= 0:
                return

    def _list_files(self) -> Iterator[tuple[Any, Path]]:
        items = sorted(self._files.items(), key=lambda item: _FILE_TYPES.index(type(item[0])))
        for file, path in items:
            with contextlib.suppress(ValueError):  # A text file has been detached from its buffer.
                if not file.closed:
                    yield file, path

    # Marks

    def flush(self) -> None:
        """Write out the rows that are still in this process's memory, where a kill would lose them."""
        with file_events.unobserved():
            if self._new_event_files:
                self._find_event_writers()
            for writer in list(self._event_writers):
                with contextlib.suppress(OSError):  # It is closed.
                    writer.flush()
            if self._opened:
                self._find_open_files()
            for file, _ in self._list_files():
                with contextlib.suppress(OSError, ValueError):
                    file.flush()

    def mark(self) -> dict[str, list[int]]:
        """Return the extent of each log by its name."""
        self.flush()
        extents = dict(self._inherited)
        with file_events.unobserved():
            for path, name in list(self._names.items()):
                extents.pop(name, None)
                with contextlib.suppress(OSError):
                    status = path.stat()
                    stamp = status.st_size, status.st_mtime_ns
                    is_known = name in self._measured and self._measured[name][0] == stamp
                    if extent := self._measured[name][1] if is_known else measure(path):
                        self._measured[name] = stamp, extent
                        extents[name] = extent
        return {name: list(extent) for name, extent in extents.items()}

    def inherit(self, marks: Iterable[Mapping[str, list[int]]]) -> None:
        """Have the later marks name the logs of earlier attempts too, which would otherwise be removed."""
        with file_events.unobserved():
            for path, extent in self._merge(marks).items():
                self._inherited[self._name(path)] = measure(path) or extent

    def _merge(self, marks: Iterable[Mapping[str, list[int]]]) -> dict[Path, Extent]:
        """The ranks measure at different times, and the last one has seen all rows."""
        extents: dict[Path, Extent] = {}
        for mark in marks:
            for name, values in mark.items():
                path = self._locate(name)
                extents[path] = max(Extent(*values), extents.get(path, Extent(*values)))
        return extents

    # Going back

    def extend_record(self, content: bytes) -> None:
        """Add the rows of another machine's record."""
        known = set(self._read_lines())
        self._append([line for line in content.decode().splitlines() if line not in known])

    def _read_lines(self) -> list[str]:
        with contextlib.suppress(FileNotFoundError):
            return self.record.read_text().splitlines()
        return []

    def _read_record(self) -> list[_Opening]:
        rows: list[_Opening] = []
        for line in self._read_lines():
            with contextlib.suppress(ValueError):  # A full disk has cut it short.
                time_ns, process, name, found = json.loads(line)
                rows.append(_Opening(time_ns, process, name, found and Extent(*found)))
        return sorted(rows, key=lambda row: row.time_ns)

    def plan_rewind(
        self, marks: list[Mapping[str, list[int]]], processes: Collection[str]
    ) -> Rewind:
        """Decide what becomes of each log. Call it while this attempt's versions still have their names.

        Args:
            marks: Each rank's :meth:`mark` in the checkpoint. There is none if training starts anew.
            processes: Those of this attempt, which must all have flushed.
        """
        marked = self._merge(marks)
        first: dict[Path, Extent | None] = {}
        own: dict[Path, Extent | None] = {}
        with file_events.unobserved():
            for row in self._read_record():
                openings = own if row.process in processes else first
                openings.setdefault(self._locate(row.name), row.found)
            rewind = Rewind(first | marked)
            for path in own.keys() & first.keys() - marked.keys():
                with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
                    file.seek(found.size_bytes if (found := own[path]) else 0)
                    rewind.own_rows[path] = file.read()
        if marks:
            rewind.new_events = set(filter(_has_events, own.keys() - rewind.extents.keys()))
        return rewind

    def continue_events(self, rewind: Rewind) -> list[Path]:
        """After ``rewind``, let TensorBoard's writers append to the run's files. Return their own, removed.

        Some tools read only one file of a directory. A writer keeps its own if it is unclear which it would
        continue, or if this machine lacks that.
        """
        removed: list[Path] = []
        for writer in list(self._event_writers):
            private_names.EVENT_WRITER.check()
            file: Any = getattr(writer, "_general_file_writer", None)
            if not hasattr(file, "filename"):  # TensorFlow's is native.
                continue
            own = Path(os.path.realpath(os.fsdecode(file.filename)))
            new = [path for path in rewind.new_events if path.parent == own.parent]
            earlier = [
                (path, extent)
                for path, extent in rewind.extents.items()
                if extent and _has_events(path) and path.parent == own.parent
            ]
            if new != [own] or len(earlier) != 1:
                continue
            ((path, extent),) = earlier
            with file_events.unobserved():
                if measure(path) == extent:
                    self._add(path, extent)
                    file.filename = os.fsencode(path)
                    own.unlink(missing_ok=True)
                    removed.append(own)
        return removed

    @contextlib.contextmanager
    def keeping_files_open(self) -> Iterator[None]:
        """Enclose code that cuts or replaces logs. This process's open files then continue at their ends."""
        self.flush()
        logs = [
            _OpenLog(path, file, fcntl.fcntl(file, fcntl.F_GETFL), os.fstat(file.fileno()))
            for file, path in self._list_files()
        ]
        yield
        with file_events.unobserved():
            for log in logs:
                with contextlib.suppress(FileNotFoundError):
                    _continue(log)


def _continue(log: _OpenLog) -> None:
    status = log.path.stat()
    is_unchanged = os.path.samestat(status, log.status) and status.st_size == log.status.st_size
    if is_unchanged or log.file.closed:
        return
    number = log.file.fileno()
    descriptor = os.open(log.path, log.flags & (os.O_ACCMODE | os.O_APPEND))
    os.dup2(descriptor, number, os.get_inheritable(number))
    os.close(descriptor)
    log.file.seek(0, os.SEEK_END)


def _has_events(path: Path) -> bool:
    return path.name.startswith(_EVENTS_PREFIX)


def locate_records(run_dir: Path) -> Path:
    """Return the directory of the records about the script's files. A later run does not read them."""
    return run_dir / ".saves" / os.environ.get("TORCHELASTIC_RUN_ID", "run")


_current: Logs | None = None


def watch_logs() -> Logs:
    """Return this worker's logs. The first call observes the process until it exits."""
    global _current
    if _current is None:
        _current = Logs(worker_env.require_run_dir().resolve())
        file_events.add_observer(_current.before_change)
    return _current
