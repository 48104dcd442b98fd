"""Decide whether a worker writes to the output directory of the run's first worker.

Tools often name that directory after the time, so each later worker computes another name. A different
name can also be the user's choice, on another machine or for a resume. It counts as that only if the
worker's command differs too, or if a script that calls shoal itself is resumed.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import sys
import tempfile
import time
from contextlib import suppress
from functools import cache
from pathlib import Path

from shoal._support.worker_env import worker_env
from shoal.integrations.shared.start import taking_turns

_MAX_CONFIGURATION_BYTES = 1 << 16
# A script may create its directory before it imports its framework, and so this module.
_SET_UP_AT = time.time() - 60


def identify_command() -> str | None:
    """Return what equals between workers that share an output directory, or None without a launcher."""
    return _digest_command(os.getpid()) if worker_env.is_launched else None


@cache
def _digest_command(pid: int) -> str:
    if not worker_env.is_adapted:
        # Each launch has its own port, so a resume counts as another command.
        return os.environ.get("MASTER_PORT", "") + repr(sys.argv[1:])
    digest = hashlib.sha256(repr(sys.argv[1:]).encode())
    for argument in sys.argv[1:]:  # A configuration file is a part of the command.
        path = Path(argument.rpartition("=")[2])
        with suppress(OSError, ValueError):
            if path.is_file() and path.stat().st_size <= _MAX_CONFIGURATION_BYTES:
                digest.update(path.read_bytes())
    return digest.hexdigest()


def is_run_directory(directory: str | None, command: str | None) -> bool:
    """Whether this worker continues a ``directory`` that a worker with this ``command`` has used.

    It does not if its machine lacks the directory.
    """
    is_same_command = command is not None and command == identify_command()
    return is_same_command and directory is not None and os.path.isdir(directory)


def link_to_run_directory(own: str, first: str) -> None:
    """Turn this worker's directory into a link to the run's, since a tool also keeps paths of its own.

    What its set-up has written moves into ``first``, or to the run's ``other_versions`` if the name is
    taken. A directory with older files is the user's, and stays as it is.
    """
    directory, target = Path(os.path.abspath(own)), Path(first).resolve()
    with taking_turns(), suppress(OSError):  # The trainer's own files go to `first` in any case.
        is_nested = target.is_relative_to(directory.resolve()) or directory.is_relative_to(target)
        if directory.is_symlink() or is_nested:
            return
        if directory.exists():
            if any(path.lstat().st_mtime < _SET_UP_AT for path in directory.rglob("*")):
                return
            _move_entries(directory, target)
            directory.rmdir()
        directory.parent.mkdir(parents=True, exist_ok=True)
        directory.symlink_to(os.path.relpath(target, directory.parent.resolve()))


def _move_entries(directory: Path, target: Path) -> None:
    taken = []
    for entry in list(directory.iterdir()):
        if os.path.lexists(target / entry.name):
            taken.append(entry)
        else:
            shutil.move(entry, target)
    if taken:
        versions = worker_env.require_run_dir() / "other_versions"
        versions.mkdir(exist_ok=True)
        kept = tempfile.mkdtemp(prefix=f"{directory.name}-", dir=versions)
        for entry in taken:
            shutil.move(entry, kept)
