"""Decide whether a worker writes to the output directory of the run's first worker.

Tools often name that directory after the time, so each later worker computes another name. A different
name can also be the user's choice, on another machine or for a resume. It counts as that only if the
worker's command differs too, or if a script that calls shoal itself is resumed.
"""

from __future__ import annotations

import hashlib
import os
import sys
from contextlib import suppress
from functools import cache
from pathlib import Path

from shoal.integrations.adapt import is_adapting

_MAX_CONFIGURATION_BYTES = 1 << 16


def identify_command() -> str | None:
    """Return what equals between workers that share an output directory, or None without a launcher."""
    return _digest_command(os.getpid()) if "SHOAL_CONTROL" in os.environ else None


@cache
def _digest_command(pid: int) -> str:
    if not is_adapting():
        return os.environ.get("MASTER_PORT", "") + repr(
            sys.argv[1:]
        )  # Each launch has its own port.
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
