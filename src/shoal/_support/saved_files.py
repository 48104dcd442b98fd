"""Choose which of a script's files are results, which the launcher uploads if the run is in a bucket.

| Where | Results |
|---|---|
| In a directory that the run has created, in one of the next row | All files |
| Under the working directory or an output directory | The files that the run's processes write |
| Elsewhere | The weights that a worker saves |

An output directory is one that a trainer names, or to which a worker saves weights.

Hidden files and caches are no results. Nor are the weights that a set-up writes outside an output directory,
since they are a download. The launcher names what stays.

A file that is only opened for an update, as a memory map is, counts once it has changed.
"""

from __future__ import annotations

import contextlib
import logging
import os
import tempfile
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from shoal._support import file_events
from shoal._support.bucket_keys import (
    OTHER_VERSIONS,
    is_hidden,
    is_scratch,
    is_script_output,
    is_weights,
)
from shoal._support.file_events import Action, Change
from shoal._support.file_versions import find_writers, is_directory, is_log
from shoal._support.upload_notes import Role, UploadNotes, name_key, read_stamp
from shoal._support.worker_env import worker_env

_log = logging.getLogger(__name__)


class SavedFiles:
    """The files of the worker ``name``, whose script starts now.

    Attributes:
        start_dir: The working directory at the start, from which the keys count.
        has_predecessor: Whether it has taken over from another primary, and may still lack its files.
        has_trainer: Whether a trainer replaces, rotates and fetches its checkpoints by itself.
        left_out: The keys of earlier files that it has not downloaded then.
        from_setup: The files that only its set-up has created or emptied.
        before_release: Called before another worker continues the primary's files.
    """

    def __init__(self, url: str, run_dir: Path, name: str) -> None:
        self.url = url
        self.name = name
        self.notes = UploadNotes(run_dir)
        self.start_dir = Path.cwd()
        self.role: Role | None = None
        self.has_predecessor = False
        self.has_trainer = False
        self.left_out: set[str] = set()
        self.from_setup: set[Path] = set()
        self.before_release: list[Callable[[], None]] = []
        self._run_dir = run_dir
        self._pid = os.getpid()
        self._caches = file_events.list_caches()
        self._temporary = Path(tempfile.gettempdir()).resolve()
        # The directories under which this process's writes count, and those that no other run uses.
        self._places = {self.start_dir, run_dir}
        self._outputs = {run_dir}
        self._is_training = False
        self._has_ended = False
        self._created: set[Path] = set()
        self._updated: dict[Path, tuple[int, int] | None] = {}
        self._staying: set[Path] = set()
        self._unlinked: set[Path] = set()

    def name_key(self, path: Path) -> str:
        return name_key(path, self._run_dir, self.start_dir)

    # Which files are results

    def add_outputs(self, directories: Iterable[Path], *, is_shared: bool = False) -> None:
        """Count the files under these directories, also those that are written already.

        Args:
            is_shared: Whether other runs may write there too. Only the writes that are seen count then.
        """
        resolved = {Path(os.path.realpath(directory)) for directory in directories}
        above = {self.start_dir, *self.start_dir.parents}
        if is_shared:
            resolved -= {*above, self._temporary, *self._caches, Path.home().resolve()}
        outputs = set() if is_shared else resolved - above
        if resolved <= self._places and outputs <= self._outputs:
            return
        self._places |= resolved
        self._outputs |= outputs
        with file_events.unobserved(), contextlib.suppress(OSError):
            self.notes.note_paths("place", resolved)
            for path in [each for each in self._staying if not resolved.isdisjoint(each.parents)]:
                self._offer(path)

    def is_hidden(self, path: Path) -> bool:
        """A hidden directory does not count if the user has chosen it, or one in it, for the run."""
        return is_hidden(os.path.relpath(path, self._find_place(path) or self.start_dir))

    def _find_place(self, path: Path) -> Path | None:
        """A cache or the temporary directory may be in a place, and a place in one of these."""
        for parent in path.parents:
            if parent in self._places:
                return parent
            if parent in self._caches or parent == self._temporary:
                break
        return None

    def _find_cache(self, path: Path) -> Path | None:
        caches = filter(path.is_relative_to, self._caches)
        return None if self._find_place(path) else next(caches, None)

    def _is_scratch(self, path: Path) -> bool:
        place = self._find_place(path)
        return is_scratch(str(path if place in (None, Path("/")) else path.relative_to(place)))

    def _is_result(self, path: Path) -> bool:
        if self.is_hidden(path) or self._find_cache(path):
            return False
        if path in self.from_setup and is_weights(path.name):
            return not self._outputs.isdisjoint(path.parents)
        return self._find_place(path) is not None or self._is_saved_model(path)

    def _is_saved_model(self, path: Path) -> bool:
        """A data loader's process saves samples with the same suffixes."""
        return is_weights(path.name) and path not in self.from_setup and os.getpid() == self._pid

    # What the script does

    def before_change(self, change: Change) -> None:
        with file_events.unobserved():
            if change.action is Action.REMOVE:
                self._forget(change.path)
            elif change.source is not None:
                self._note_move(change.source, change.path, change.action)
            elif change.action is not Action.CREATE:
                self._note_write(change.path, change.action)
            elif not (os.path.lexists(change.path) or change.path.is_relative_to(self._run_dir)):
                self._created.add(change.path)  # a directory, a link, or a command's argument

    def _note_move(self, source: Path, target: Path, action: Action) -> None:
        """An older directory's files do not become the run's by a new name."""
        is_own = source in self._created or not is_directory(source)
        if source in self._created:
            self._created.add(target)
        for file in _list_files(source):
            is_written = is_own or self.has_written(file)
            if action is Action.RENAME:
                self._forget(file)
            if is_written:
                self._note_write(target / file.relative_to(source), Action.RENAME)

    def _note_write(self, path: Path, action: Action) -> None:
        is_inside = path.is_relative_to(self._run_dir)
        if (is_inside and not is_script_output(self.name_key(path))) or self._is_scratch(path):
            return
        if action is Action.WRITE and os.path.lexists(path):
            self._updated.setdefault(path, read_stamp(path))
            if self._is_training and path.is_file() and is_log(path):
                self._offer(path)
        elif self._is_training:
            self._release(path)
            self._offer(path)
        else:
            self.from_setup.add(path)
            if is_inside:
                self.notes.note_setup(self.name_key(path), is_from_setup=True)

    def _forget(self, path: Path) -> None:
        """What a set-up removes is put back, so it stays in the bucket."""
        self._staying.discard(path)
        if not self._is_training:
            return
        if self.role is Role.PRIMARY and path in self.from_setup:
            self.claim_setup_file(path)
        link = self._run_dir / self.name_key(path)
        if link.is_symlink() and self._is_linked(path) and not path.is_relative_to(self._run_dir):
            link.unlink(missing_ok=True)

    def keep(self, path: Path) -> None:
        """Count a model that was just saved, whatever its name. A directory becomes an output directory."""
        if path.is_dir():
            self.add_outputs([path])
        elif path.is_file() and not self.is_hidden(file := path.parent.resolve() / path.name):
            self._link(file)

    # The worker's life

    def end_setup(self) -> None:
        if self._is_training or self._has_ended:
            return
        with file_events.unobserved():
            try:
                self._hand_in_setup()
            except OSError:  # The disk is full.
                self._unlinked.update(filter(self._is_result, self.from_setup))
            self._is_training = True
            for path in list(self._updated):  # The later rows of an open log announce no change.
                is_wanted = self.role is not Role.OTHER and self.name_key(path) not in self.left_out
                with contextlib.suppress(OSError):
                    if is_wanted and path.is_file() and find_writers(path.stat()) and is_log(path):
                        self._offer(path)

    def _hand_in_setup(self) -> None:
        self.add_outputs([Path.cwd()], is_shared=True)  # The set-up may have entered another.
        self.from_setup |= self._find_unseen()
        for path in filter(Path.is_file, list(self.from_setup)):
            self._offer(path)

    def set_role(self, role: Role) -> None:
        if self.role is Role.PRIMARY and role is Role.OTHER:
            for release in self.before_release:
                release()
        self.role = role
        with contextlib.suppress(OSError):
            self.notes.write_role(self.name, role)

    def note_script_end(self) -> None:
        """From now on, the end of the set-up does not mean that training begins."""
        self._has_ended = True

    def close(self, *, is_restart_mode: bool = False, has_failed: bool = False) -> bool:
        """Add the files whose writes were not seen. Return whether the launcher knows of all results."""
        # Without a step, a script in restart mode may have resumed at its end, or have compiled its steps.
        # Any other has failed in its set-up, has joined too late, or does not train.
        has_results = (
            self._is_training or is_restart_mode or not (has_failed or worker_env.run_files)
        )
        if os.getpid() != self._pid or not has_results:
            return True
        try:
            with file_events.unobserved():
                self._add_last_files()
        except OSError as error:
            _log.error("Cannot note the script's results in %s: %s", self._run_dir, error)
            return False
        return True

    def _add_last_files(self) -> None:
        self.notes.refresh()  # Only one of the workers saves weights, and so knows their directory.
        self.add_outputs(self.notes.paths["place"], is_shared=True)
        if not self._is_training:
            self.add_outputs([Path.cwd()], is_shared=True)
            for path in filter(Path.is_file, list(self.from_setup)):
                self._release(path)
                self._offer(path)
        changed = {path for path, stamp in self._updated.items() if read_stamp(path) != stamp}
        for path in filter(Path.is_file, changed | self._find_unseen()):
            # It may be the primary's, on a disk that they share. Then it must not replace that one's.
            is_in_doubt = self.role is Role.OTHER and not self._is_linked(path)
            self._offer(path)
            if is_in_doubt:
                self.notes.note_setup(self.name_key(path), is_from_setup=True)
        for path in filter(Path.is_file, self._unlinked):
            self._create_link(path)

    def _find_unseen(self) -> set[Path]:
        """Return what native code or a child process has written in the directories that the run has made.

        One that has only served as a parent, such as ``outputs/``, may hold another run's directory too.
        """
        self.notes.refresh()
        own = {path for path in self._created if os.path.lexists(path)}
        self.notes.note_paths("created", own - self.notes.paths["created"])
        created = own | self.notes.paths["created"]
        parents = {path.parent for path in created if is_directory(path)} - self._outputs
        found: set[Path] = set()
        for path in created:
            found.update(path.glob("*") if path in parents else _list_files(path))

        def is_unseen(path: Path) -> bool:
            is_known = self.has_written(path) or self.name_key(path) in self.notes.from_setup
            return path.is_file() and not (is_known or self._is_scratch(path))

        return set(filter(is_unseen, found))

    # What the launcher is told

    def _offer(self, path: Path) -> None:
        """Have a file uploaded if it is a result, and named otherwise."""
        is_from_setup = path in self.from_setup
        if not self._is_result(path):
            self._leave(self._find_cache(path) or path)
            if is_from_setup and is_weights(
                path.name
            ):  # or another worker would find it at its end
                self.notes.note_setup(self.name_key(path), is_from_setup=True)
            return
        self._staying.discard(path)
        if is_from_setup:
            self.notes.note_setup_stamp(self.name_key(path), path)
            if self.role is Role.PRIMARY and self.name_key(path) not in self.left_out:
                self._release(path)
        elif self._is_saved_model(path):  # Its configuration and its tokenizer are beside it.
            self.add_outputs([path.parent], is_shared=path.parent not in self._created)
        self._link(path)

    def _leave(self, path: Path) -> None:
        if path not in self._staying:
            self._staying.add(path)
            with contextlib.suppress(OSError):
                self.notes.note_staying(path)

    def claim_setup_file(self, path: Path) -> None:
        """Let the file replace the bucket's version, if it is a result."""
        if path.is_file() and self._is_result(path):
            self.notes.note_setup_stamp(self.name_key(path), path)
            self.adopt(path)

    def adopt(self, path: Path) -> None:
        """Treat a file as the run's own version, whose later changes are uploaded."""
        self.from_setup.discard(path)
        self.notes.note_setup(self.name_key(path), is_from_setup=False)
        self._link(path)

    def _release(self, path: Path) -> None:
        if path in self.from_setup:
            self.from_setup.discard(path)
            self.notes.note_setup(self.name_key(path), is_from_setup=False)

    def has_written(self, path: Path) -> bool:
        """Return whether the file is known to be the run's, whether or not it is a result."""
        return path in self.from_setup or path in self._staying or self._is_linked(path)

    def _link(self, path: Path) -> None:
        try:
            with file_events.unobserved():
                self._create_link(path)
        except OSError:  # The disk is full, or another worker was faster. The end tries again.
            self._unlinked.add(path)

    def _create_link(self, path: Path) -> None:
        if path.is_relative_to(self._run_dir):
            return
        key = self.name_key(path)
        if (self._run_dir / key).is_symlink() and not self._is_linked(path):
            key = f"{OTHER_VERSIONS}/{self.name}/{key}"  # Another file has the same key.
        if not (link := self._run_dir / key).is_symlink():
            self.notes.note_setup(key, is_from_setup=path in self.from_setup)
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(path)

    def _is_linked(self, path: Path) -> bool:
        return os.path.realpath(self._run_dir / self.name_key(path)) == os.path.realpath(path)


def _list_files(path: Path) -> Iterator[Path]:
    if is_directory(path):
        yield from (Path(top, name) for top, _, names in os.walk(path) for name in names)
    elif path.is_file():
        yield path


_current: SavedFiles | None = None


def watch_saves(url: str, run_dir: Path, name: str) -> SavedFiles:
    """Observe this process until it exits."""
    global _current
    _current = SavedFiles(url, run_dir, name)
    with contextlib.suppress(OSError):  # In restart mode it gets no other, and its files count too.
        _current.notes.write_role(name, Role.OTHER)
    file_events.add_observer(_current.before_change)
    return _current


def find_saved_files() -> SavedFiles | None:
    """Return this worker's, if a launcher has started it for a run in a bucket."""
    return _current
