"""Take TensorBoard's files back to a checkpoint, so that repeated steps do not have their rows twice."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Callable, Mapping
from pathlib import Path

from shoal._support.created_files import find_created_files
from shoal._support.saved_files import find_saved_files

_PATTERN = "events.out.tfevents.*"
_IMPORTED_AT = int(time.time())


def measure_events(directory: Path, *, with_own: bool = True) -> dict[str, int]:
    """Return each file's size. Flush the writer first, so that a file ends with a whole record."""
    paths = (path for path in directory.glob(_PATTERN) if with_own or not is_own(path))
    return {path.name: path.stat().st_size for path in paths}


def rewind_events(directory: Path, sizes: Mapping[str, int], keep: Callable[[Path], None]) -> None:
    """Cut off what has been written since :func:`measure_events`, after ``keep`` has copied it."""
    for path in directory.glob(_PATTERN):
        size = sizes.get(path.name, 0)
        is_later = path.name not in sizes and _is_runs(path) and not is_own(path)
        if path.stat().st_size > size and (path.name in sizes or is_later):
            keep(path)
            os.truncate(path, size)


def _is_runs(path: Path) -> bool:
    """Whether this run is known to have created the file. Other runs may log to the same directory."""
    path = path.resolve()
    if (created := find_created_files()) is not None:
        created.refresh()
        if created.find_creation(path) is not None:
            return True
    saved = find_saved_files()
    return saved is not None and os.path.lexists(saved.notes.run_dir / saved.name_key(path))


def is_own(path: Path) -> bool:
    """A writer names its file after the time, the host and its process. Containers repeat the last two."""
    created_at, _, writer = path.name.removeprefix(_PATTERN[:-1]).partition(".")
    is_recent = created_at.isdigit() and int(created_at) >= _IMPORTED_AT
    return is_recent and writer.startswith(f"{socket.gethostname()}.{os.getpid()}.")
