"""Tell listeners of each change that this process is about to make to a file.

Python's audit events show all changes made through Python. Writers in native code are seen only if
they are listed in ``_NATIVE_WRITERS``, and other processes are not seen.
"""

from __future__ import annotations

import contextlib
import enum
import functools
import os
import shlex
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from shoal._support import private_names
from shoal._support.import_watch import after_import
from shoal._support.patches import Patch, Undo

# Module, function, and the position and keyword of its path.
_TORCH_SAVE = ("torch", "save", 1, "f")
_NATIVE_WRITERS = (
    _TORCH_SAVE,
    # For a module that has run `from torch import save` in the fork server.
    ("torch.serialization", "_open_zipfile_writer", 0, "name_or_buffer"),
    ("torch.jit", "save", 1, "f"),
    ("torch.jit", "RecursiveScriptModule.save", 1, "f"),
    ("safetensors.torch", "serialize_file", 1, "filename"),
    ("safetensors.numpy", "serialize_file", 1, "filename"),
    ("tokenizers", "Tokenizer.save", 1, "path"),
    ("cv2", "imwrite", 0, "filename"),
)
_WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
# The folders below each variable's directory. Users keep other files beside them.
_CACHES = {
    "XDG_CACHE_HOME": (".",),
    "HF_HOME": ("hub", "datasets", "xet", "assets", "modules", "metrics", "evaluate"),
    "TORCH_HOME": ("hub",),
}
_FILE_EVENTS = Patch(
    "An audit hook, and the save functions of torch, safetensors, tokenizers and OpenCV",
    active="Under `--adapt`, in a bucket, during the set-up of a worker that enters a run in progress, "
    "while a sharded model has dummy values for its weights, with a wildcard in `--resume-from`, "
    "once a held batch repeats a plain loop's body, and in the processes of `shoal check` and of a "
    "study's trials",
    purpose="Keeps a file before the script overwrites or deletes it, tells which files are the "
    "run's own, warns about a repeated write, and stops uploads after a check.",
)


class Action(enum.Enum):
    WRITE = enum.auto()  # open for writing, with the content intact
    OVERWRITE = enum.auto()  # empty, and then write
    TRUNCATE = enum.auto()  # cut to a length
    CREATE = enum.auto()  # add a directory or link
    REMOVE = enum.auto()
    RENAME = enum.auto()


class Change(NamedTuple):
    """A change that may yet fail.

    Attributes:
        source: What is renamed or hard-linked to ``path``.
        is_append: Whether the file is opened for appending.
    """

    action: Action
    path: Path
    source: Path | None = None
    is_append: bool = False


class FileListener(Protocol):
    """No listener hears of what a listener does in these methods."""

    def before_change(self, change: Change) -> None: ...

    def on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Receive every audit event, before any change that it announces."""


class _ThreadState(threading.local):
    is_notifying = False


_listeners: list[FileListener] = []
_observers: list[Callable[[Change], None]] = []
_save_checks: list[Callable[[Any], None]] = []
# By module and function: its wrapper, and what removes that.
_wrappers: dict[tuple[str, str], tuple[object, Undo]] = {}
_thread = _ThreadState()
NATIVE_WRITE_BEGINS = "shoal.native_write_begins"
NATIVE_WRITE_ENDS = "shoal.native_write_ends"
# The position of the command in each event's arguments.
_COMMAND_EVENTS = {"subprocess.Popen": 1, "os.system": 0}
_temporary_directories: set[str] = set()
_OBSERVED_EVENTS = {"open", "os.mkdir", "os.symlink", "os.link", "os.rename", NATIVE_WRITE_BEGINS}
_OBSERVED_EVENTS |= {"os.remove", *_COMMAND_EVENTS}


def add_listener(listener: FileListener) -> None:
    """Notify ``listener`` from now on, ahead of the earlier ones."""
    _listeners.insert(0, listener)
    _patch_for_first()


def add_observer(observer: Callable[[Change], None]) -> None:
    """Call ``observer`` before each change. Unlike a listener it is reentrant, so it sees a signal handler's.

    Each argument of a child process's command is reported as a path that the child may create.
    """
    _observers.append(observer)
    _patch_for_first()


def remove_observer(observer: Callable[[Change], None]) -> None:
    _observers.remove(observer)
    if not (_listeners or _observers):
        _FILE_EVENTS.undo()


def add_save_check(check: Callable[[Any], None]) -> Undo:
    """Call ``check`` with what ``torch.save`` is given, before a listener hears of the file."""
    _save_checks.append(check)
    restore = _wrap_writer(*_TORCH_SAVE[1:], sys.modules["torch"])

    def remove() -> None:
        _save_checks.remove(check)
        if not (_listeners or _observers):
            restore()

    return remove


def _patch_for_first() -> None:
    if len(_listeners) + len(_observers) == 1:
        _add_audit_hook()
        _FILE_EVENTS.track(_listeners.clear)
        _FILE_EVENTS.track(_observers.clear)
        for module, *function in _NATIVE_WRITERS:
            after_import(module, functools.partial(_watch_writer, *function))


def remove_listener(listener: FileListener) -> None:
    if listener in _listeners:
        _listeners.remove(listener)
    if not (_listeners or _observers):
        _FILE_EVENTS.undo()


@contextlib.contextmanager
def unobserved() -> Iterator[None]:
    """Enclose shoal's own use of files, which listeners neither hear of nor alter."""
    was_notifying, _thread.is_notifying = _thread.is_notifying, True
    try:
        yield
    finally:
        _thread.is_notifying = was_notifying


def is_unobserved() -> bool:
    return _thread.is_notifying


def is_temporary(directory: Path) -> bool:
    """Whether ``tempfile`` has made it while an observer was present."""
    return str(directory) in _temporary_directories


def list_caches() -> list[Path]:
    """Return the directories in which libraries keep downloads and other files that they can make again."""
    caches = [Path.home() / ".cache"]
    for variable, folders in _CACHES.items():
        if root := os.environ.get(variable):
            caches += [Path(root, folder) for folder in folders]
    resolved = [Path(path).resolve() for path in ("/dev/shm", *caches)]
    # With XDG_CACHE_HOME=/workspace, the cache also holds the user's project.
    return [path for path in resolved if not Path.cwd().is_relative_to(path)]


@functools.cache
def _add_audit_hook() -> None:
    sys.addaudithook(_notify)  # Python cannot remove it.


def _notify(event: str, arguments: tuple[Any, ...]) -> None:
    if _observers and event == "tempfile.mkdtemp":
        _temporary_directories.add(os.path.abspath(os.fsdecode(arguments[0])))
    if _observers and event in _OBSERVED_EVENTS:
        _notify_observers(event, arguments)
    if not _listeners or _thread.is_notifying:
        return
    _thread.is_notifying = True
    try:
        change = _parse_change(event, arguments)
        for listener in tuple(_listeners):
            listener.on_event(event, arguments)
            if change is not None:
                listener.before_change(change)
    finally:
        _thread.is_notifying = False


def _notify_observers(event: str, arguments: tuple[Any, ...]) -> None:
    with contextlib.suppress(OSError, ValueError, TypeError):  # The call itself reports a bad path.
        if event in _COMMAND_EVENTS:
            changes = _parse_command(*arguments[_COMMAND_EVENTS[event] :][:2])
        else:
            with unobserved():
                changes = filter(None, [_parse_change(event, arguments)])
        for change in changes:
            for observer in _observers:
                observer(change)


def _parse_command(command: Any, directory: Any = None) -> list[Change]:
    words = list(map(os.fsdecode, command if isinstance(command, list) else [command]))
    with contextlib.suppress(ValueError):
        words += shlex.split(words[-1]) if words else []  # It may be a shell's command.
    if len(words) > 2:  # as in `cp FILE... FOLDER`
        words += [os.path.join(words[-1], Path(word).name) for word in words[1:-1]]
    paths = (os.path.join(os.fsdecode(directory or ""), word) for word in words[1:])
    return [Change(Action.CREATE, _entry(path, None)) for path in paths]


def _parse_change(event: str, arguments: tuple[Any, ...]) -> Change | None:
    match event:
        case "open" if arguments[2] & os.O_TRUNC:
            return _change_content(Action.OVERWRITE, arguments[0])
        case "open" if arguments[2] & _WRITE_FLAGS:
            is_append = bool(arguments[2] & os.O_APPEND)
            return _change_content(Action.WRITE, arguments[0], is_append=is_append)
        case "os.truncate":
            return _change_content(Action.TRUNCATE, arguments[0])
        case "os.remove" | "os.rmdir":
            return Change(Action.REMOVE, _entry(arguments[0], arguments[1]))
        case "os.mkdir":
            return Change(Action.CREATE, _entry(arguments[0], arguments[2]))
        case "os.symlink":
            return Change(Action.CREATE, _entry(arguments[1], arguments[2]))
        case "os.link" | "os.rename":
            action = Action.CREATE if event == "os.link" else Action.RENAME
            source = _entry(arguments[0], arguments[2])
            return Change(action, _entry(arguments[1], arguments[3]), source)
        case _ if event == NATIVE_WRITE_BEGINS:
            return _change_content(Action.OVERWRITE, arguments[0])
        case _:
            return None


def _change_content(action: Action, file: object, *, is_append: bool = False) -> Change | None:
    if not isinstance(file, str | bytes | os.PathLike):
        return None  # a descriptor or a file object
    return Change(action, Path(os.path.realpath(os.fsdecode(file))), is_append=is_append)


def _entry(path: Any, dir_fd: int | None) -> Path:
    """Return a directory entry's absolute path, without following it if it is a link."""
    base = "" if dir_fd is None or dir_fd < 0 else f"/proc/self/fd/{dir_fd}"
    full = Path(base, os.fsdecode(path))
    return Path(os.path.realpath(full.parent), full.name)


def _watch_writer(name: str, position: int, keyword: str, module: Any) -> None:
    if _listeners or _observers:
        _FILE_EVENTS.track(_wrap_writer(name, position, keyword, module))


def _wrap_writer(name: str, position: int, keyword: str, module: Any) -> Undo:
    key = module.__name__, name
    class_name, _, name = name.rpartition(".")
    owner = getattr(module, class_name, module)
    if (write := getattr(owner, name, None)) is None:
        for names in (private_names.TORCH_WRITER, *private_names.SAFETENSORS_WRITERS):
            names.check_if_imported()
        return lambda: None
    if key in _wrappers and _wrappers[key][0] is write:
        return _wrappers[key][1]
    checks = _save_checks if key == _TORCH_SAVE[:2] else []

    @functools.wraps(write)
    def announced(*arguments: Any, **options: Any) -> Any:
        for check in checks:
            check(arguments[0] if arguments else options.get("obj"))
        path = arguments[position] if position < len(arguments) else options.get(keyword)
        _notify(NATIVE_WRITE_BEGINS, (path,))
        try:
            return write(*arguments, **options)
        finally:
            _notify(NATIVE_WRITE_ENDS, (path,))

    def restore() -> None:
        # A library may have put its own wrapper on top, as Ultralytics does.
        if getattr(owner, name) is announced and not checks:
            setattr(owner, name, write)

    announced.__module__ = module.__name__  # Pickle looks for it there, as for a pool of processes.
    setattr(owner, name, announced)
    _wrappers[key] = announced, restore
    return restore
