"""Naming of shared-memory files, and cleanup after killed processes.

A file is named ``shoal-weights-RUN-PIDNAMESPACE-PID-STARTTIME-RANDOM``, which shows whether its
owner is alive. The supervisor sweeps when a worker exits, its guard sweeps when the supervisor is
killed, and each weight server sweeps on startup. The guard runs this file by path, so it may import
only the standard library.
"""

from __future__ import annotations

import contextlib
import hashlib
import logging
import os
import secrets
from pathlib import Path

_log = logging.getLogger(__name__)
FOLDER = Path("/dev/shm")
PREFIX = "shoal-weights-"


def new_name(token: str) -> str:
    """Return an unguessable file name owned by this process."""
    pid = os.getpid()
    owner = "-".join((run_id(token), _pid_namespace(), str(pid), start_ticks(pid)))
    return f"{PREFIX}{owner}-{secrets.token_hex(16)}"


def sweep(token: str | None = None) -> list[str]:
    """Remove the files of dead processes, optionally of one run only, and return their names.

    Files of other users and other PID namespaces are kept.
    """
    removed: list[str] = []
    try:
        names = os.listdir(FOLDER)
    except OSError:
        return removed
    for name in names:
        if not name.startswith(PREFIX):
            continue
        fields = name.removeprefix(PREFIX).split("-")
        if len(fields) != 5 or fields[1] != _pid_namespace() or not fields[2].isdigit():
            continue
        if token is not None and fields[0] != run_id(token):
            continue
        if start_ticks(int(fields[2])) == fields[3]:
            continue
        with contextlib.suppress(OSError):
            if os.lstat(FOLDER / name).st_uid == os.geteuid():
                os.unlink(FOLDER / name)
                removed.append(name)
    if removed:
        _log.info("Removed %d shared-memory files left by killed workers.", len(removed))
    return removed


def run_id(token: str) -> str:
    """Identify a run without revealing its token."""
    return hashlib.blake2b(token.encode(), digest_size=6, person=b"shoal-shm").hexdigest()


def _pid_namespace() -> str:
    with contextlib.suppress(OSError):
        return str(os.stat("/proc/self/ns/pid").st_ino)
    return "0"


def start_ticks(pid: int) -> str:
    """Return a process's start time in kernel ticks, or "" if it is dead or a zombie."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return ""
    return "" if fields[0] in ("Z", "X") else fields[19]
