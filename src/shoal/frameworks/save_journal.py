"""Record what a framework's saves do to its files, so that they can be undone.

Each save has one journal, with a row for every path that it changes. A file that it overwrites or removes
is kept as a hard link, or renamed where there are none. It is copied only if the save still needs its content.

Invariant: a row is written before its link, and both before the change. The journal is removed last. So a
save, or an undo, that is killed at any point can still be undone.
"""

from __future__ import annotations

import itertools
import logging
import os
import threading
import time
import uuid
from collections.abc import Container, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from shoal._support import journal
from shoal._support.file_events import Action, Change, add_listener, remove_listener
from shoal._support.file_versions import (
    KeptVersion,
    is_directory,
    keep_version,
    move_aside,
    shorten,
)
from shoal._support.patches import Patch, Undo

_log = logging.getLogger(__name__)

# These files are beside the framework's, if the run directory is on another file system.
# Trainer's push_to_hub leaves out the names that start with an underscore, but not hidden ones.
_KEPT_PREFIX = "_shoal-kept-"
_LISTENER = Patch(
    "The same audit hook and save functions as in a repeated set-up",
    active="From a trainer's or an `Accelerator`'s first save until training ends",
    purpose="They keep what a save overwrites or removes, in case the run goes back.",
)


class Moment(NamedTuple):
    """Orders saves and checkpoints. The clock decides only within a step, where one worker makes both."""

    step: int
    time_ns: int


@dataclass
class _Save:
    moment: Moment
    root: Path
    fallback: Path
    thread: int = field(default_factory=threading.get_ident)
    links: dict[Path, KeptVersion | None] = field(default_factory=dict)


@dataclass
class Row:
    """A path before a save changed it.

    Attributes:
        directory: where the journal was written. It differs in a run that was copied or moved.
        kept_name: that of the earlier version, in ``directory`` or ``fallback``. Empty if none is needed.
        version: the size and time that the save has left. None if it did not end, or left no file.
    """

    is_new: bool
    is_root: bool
    directory: str
    fallback: str
    kept_name: str
    parent_ns: int
    version: list[int] | None = None


@dataclass
class Undone:
    """The paths that an undo has changed or could not, and the directories with their later versions."""

    withdrawn: list[Path] = field(default_factory=list[Path])
    restored: list[Path] = field(default_factory=list[Path])
    failed: list[Path] = field(default_factory=list[Path])
    places: set[Path] = field(default_factory=set[Path])

    def describe(self) -> str:
        """Return the note for the user, which is empty if nothing was to be undone."""
        sentences: list[str] = []
        if self.failed:
            sentences.append(
                f"{len(self.failed)} of the framework's files, such as {shorten(self.failed[0])}, "
                "cannot go back with the run: their earlier versions are gone, or the run directory was "
                "copied or moved. Check its last and best checkpoints before you use them."
            )
        elif self.withdrawn or self.restored:
            sentences.append("The framework's checkpoints have gone back with the run.")
        sentences += [f"Later ones are in {shorten(place)}." for place in sorted(self.places)]
        return " ".join(sentences)


class SaveJournal:
    """The saves of one fleet or run, in ``directory``."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._open: _Save | None = None
        self._in_background: dict[Path, _Save] = {}
        # No checkpoint needs the present version of these paths.
        self._changed: set[Path] = set()
        self._stop_listening: Undo | None = None

    def list_saves(self) -> list[Moment]:
        names = (file.stem.split("-") for file in self.directory.glob("*.jsonl"))
        return sorted(Moment(int(step), int(time_ns)) for step, time_ns in names)

    def list_changes(self, saves: Iterable[Moment]) -> dict[Path, Row]:
        """Return the first row for each path, with the ``version`` that the last save has left there."""
        changes: dict[Path, Row] = {}
        for moment in saves:
            with suppress(FileNotFoundError):
                entries: list[Any] = list(journal.read(self._locate(moment)))
                for entry in entries:
                    path = Path(entry.pop("path"))
                    if path not in changes:
                        changes[path] = Row(**entry)
                    changes[path].version = entry["version"]
        return changes

    def note_checkpoint(self) -> None:
        """Keep the present files from now on, because the run may go back to them."""
        self._changed.clear()

    @contextmanager
    def recording(self, moment: Moment, root: Path, fallback: Path) -> Iterator[None]:
        """Record this thread's changes at or below ``root``.

        Args:
            fallback: a directory on the file system of ``root``, in which the framework ignores other files.
        """
        if self._open is not None:
            yield
            return
        if self._stop_listening is None:
            add_listener(self)
            self._stop_listening = _LISTENER.track(lambda: remove_listener(self))
        save = self._open = _Save(moment, resolve_entry(root), fallback.resolve())
        self._in_background[save.root] = save  # as with Lightning's AsyncCheckpointIO
        try:
            yield
        finally:
            self._open = None
        if save.root not in self._in_background:
            for path in save.links:
                self._append(save, {"path": str(path), "version": _read_version(path)})

    def close(self) -> None:
        """Stop listening until the next save."""
        if self._stop_listening is not None:
            self._stop_listening()
            self._stop_listening = None

    def on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Only the changes matter."""

    def before_change(self, change: Change) -> None:
        save = self._open
        if save is None or save.thread != threading.get_ident():
            save = self._in_background.get(change.path)
        elif change.path.is_relative_to(save.root):
            self._in_background.pop(save.root, None)
        if save is None:
            return
        if change.action is Action.RENAME and change.source is not None:
            for path in (change.source, *change.source.rglob("*")):
                self._prepare(save, path, Action.REMOVE, needs_content=True)
        is_cut = change.action is Action.TRUNCATE
        self._prepare(save, change.path, change.action, needs_content=is_cut)

    def _prepare(self, save: _Save, path: Path, action: Action, *, needs_content: bool) -> None:
        exists = os.path.lexists(path)
        harmless = (Action.WRITE, Action.CREATE) if exists else (Action.REMOVE,)
        if action in harmless or not path.is_relative_to(save.root):
            return
        if path not in save.links:
            candidates = self._list_candidates(path, self._record(save, path, exists=exists))
            save.links[path] = (
                _keep(candidates, needs_content=needs_content) if candidates else None
            )
        linked = save.links[path]
        if linked is not None and action in (Action.OVERWRITE, Action.TRUNCATE):
            linked.detach(with_content=needs_content)

    def _record(self, save: _Save, path: Path, *, exists: bool) -> Row:
        is_kept = exists and path not in self._changed and not is_directory(path)
        self._changed.add(path)
        row = Row(
            is_new=not exists,
            is_root=path == save.root,
            directory=str(self.directory),
            fallback=str(save.fallback),
            kept_name=f"{_KEPT_PREFIX}{uuid.uuid4().hex}" if is_kept else "",
            parent_ns=path.parent.stat().st_mtime_ns if is_kept else 0,
        )
        self._append(save, {"path": str(path), **asdict(row)})
        return row

    def _is_own(self, row: Row) -> bool:
        """In the copy of a run directory, the rows name the original's files."""
        return row.directory == str(self.directory)

    def _list_candidates(self, path: Path, row: Row) -> list[KeptVersion]:
        """Return the earlier version, once for each place where it may be."""
        if not row.kept_name:
            return []
        directories = [self.directory, row.fallback] if self._is_own(row) else [self.directory]
        return [KeptVersion(path, Path(directory, row.kept_name)) for directory in directories]

    def undo(self, saves: list[Moment], other_versions: Path) -> Undone:
        """Return the files to their state before ``saves``, except those that something else has rewritten."""
        rows = self.list_changes(saves)
        # A directory moves before its files, also if another rank's journal has it.
        outermost_first = sorted(rows.items(), key=lambda item: len(item[0].parts))
        changes = {path: row for path, row in outermost_first if self._is_own(row)}
        undone = Undone(failed=[path for path in rows if path not in changes])
        versions = {path: _read_version(path) for path, row in changes.items() if row.version}
        foreign = {p for p, now in versions.items() if now not in (None, changes[p].version)}
        new = {path for path, row in changes.items() if row.is_new}
        for path, row in changes.items():
            files = {file for file in versions if file.is_relative_to(path)}
            kept = next((each for each in self._list_candidates(path, row) if each.exists), None)
            if files and files <= foreign:
                continue
            if not (row.is_new or kept):
                if row.kept_name and _read_version(path) == row.version:
                    undone.failed.append(path)
                continue
            if row.is_root and is_directory(path):  # Others may write there too.
                continue
            if os.path.lexists(path):
                undone.places.add(move_aside(path, other_versions, Path(row.fallback)))
                undone.withdrawn.append(path)
            if kept and new.isdisjoint(path.parents):
                kept.put_back()
                undone.restored.append(path)
        for path, row in reversed(changes.items()):
            with suppress(OSError):
                if path in undone.restored:  # Trainer rotates its checkpoints by this time.
                    os.utime(path.parent, ns=(row.parent_ns, row.parent_ns))
                elif row.is_new:
                    path.rmdir()
        self.forget(reversed(saves))
        return undone

    def release(self, saves: Iterable[Moment], only: Container[Path] | None = None) -> None:
        """Complete the framework's removals. The files that ``saves`` created can still be withdrawn.

        Args:
            only: the paths whose earlier versions go. The default is all.
        """
        for moment in saves:
            for path, row in self.list_changes([moment]).items():
                if only is not None and path not in only:
                    continue
                for version in self._list_candidates(path, row):
                    version.drop()

    def forget(self, saves: Iterable[Moment]) -> None:
        for moment in saves:
            self.release([moment])
            self._locate(moment).unlink(missing_ok=True)

    def _locate(self, moment: Moment) -> Path:
        return self.directory / f"{moment.step}-{moment.time_ns}.jsonl"

    def _append(self, save: _Save, row: dict[str, Any]) -> None:
        self.directory.mkdir(parents=True, exist_ok=True)
        with self._locate(save.moment).open("a", encoding="utf-8") as file:
            file.write(f"{journal.encode(row)}\n")


def _keep(candidates: list[KeptVersion], *, needs_content: bool) -> KeptVersion | None:
    """A save goes on even if its earlier version cannot be kept."""
    try:
        return keep_version(candidates, needs_content=needs_content)
    except OSError as error:
        path = candidates[0].path
        _log.warning("Cannot keep %s (%s). It will not return if the run goes back.", path, error)
        return None


def name_rewind(run_dir: Path) -> Path:
    """Return a new directory for what is withdrawn when the run goes back. It is not created."""
    name = time.strftime("rewind-%Y%m%d-%H%M%S")  # A bucket may hold those of other machines.
    places = (run_dir / "other_versions" / f"{name}-{n}" for n in itertools.count(1))
    return next(place for place in places if not place.exists())


def resolve_entry(path: Path) -> Path:
    """Return the path as a journal has it. A link to a file, such as ``last.ckpt``, is not followed."""
    return path.resolve() if path.is_dir() else path.parent.resolve() / path.name


def _read_version(path: Path) -> list[int] | None:
    if not os.path.lexists(path) or is_directory(path):
        return None
    status = path.lstat()
    return [status.st_size, status.st_mtime_ns]
