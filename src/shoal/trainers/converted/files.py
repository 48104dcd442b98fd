"""Take a framework's files back to a converted state, after an attempt that has trained beyond it."""

from __future__ import annotations

import csv
import io
import os
import shutil
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from shoal._support.file_versions import name_version
from shoal._support.trainer_progress import trainer_link
from shoal._support.worker_env import worker_env
from shoal.fleet.checkpoint import bucket_files
from shoal.frameworks.attributes import patching
from shoal.frameworks.save_journal import Moment, SaveJournal, name_rewind
from shoal.migrate.trainers import ConvertedState
from shoal.trainers.files import find_run_files


def begin_files(begin: Callable[[], None], go_back: Callable[[], None]) -> None:
    """Call a framework's ``begin``, which then runs ``go_back`` in each rank's turn."""
    with patching(find_run_files(), also_go_back=go_back):
        begin()


def undo_later_saves(state: ConvertedState) -> None:
    """What the saves have replaced returns, and what they have written goes to ``other_versions``."""
    if (moment := state.moment) is None:
        return
    run_dir = worker_env.require_run_dir().resolve()
    journal = SaveJournal(run_dir / ".saves" / state.name)
    if later := [save for save in journal.list_saves() if save > Moment(*moment)]:
        undone = journal.undo(later, name_rewind(run_dir))
        for path in undone.restored:
            bucket_files.keep(path)
        if text := undone.describe():
            trainer_link.record("note", text=text)


def rewind_events(directory: Path, sizes: Mapping[str, int]) -> None:
    """Cut TensorBoard's files back to their stored sizes."""
    for name, size_bytes in sizes.items():
        path = directory / name
        if path.is_file() and path.stat().st_size > size_bytes:
            _copy_aside(path)
            os.truncate(path, size_bytes)


def measure_table(path: Path, rows: int | None) -> list[Any]:
    """Return a CSV file's columns, and the bytes that they and its first ``rows`` take. None stands for all."""
    if not path.is_file():
        return [[], 0]
    with path.open(newline="") as file:
        columns, *found = list(csv.reader(file)) or [[]]
    if len(found[:rows]) < len(found):
        _copy_aside(path)
    kept = io.StringIO(newline="")
    csv.writer(kept).writerows([columns, *found[:rows]])
    return [columns, len(kept.getvalue().encode())]


def _copy_aside(path: Path) -> None:
    other_versions = name_rewind(worker_env.require_run_dir().resolve())
    shutil.copy2(path, name_version(path.resolve(), other_versions))
