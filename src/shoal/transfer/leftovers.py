"""Snapshots in shared memory by the names of their files, and the removal of those that nobody owns any more.

The name carries the publisher's process:

    shoal-weights-RUN-PIDNAMESPACE-PID-BORN-RANDOM

RUN is derived from the run's token, BORN the process's start time in the kernel's ticks. So whoever comes later
can tell the files of processes that were killed. The supervisor sweeps when one of its processes has ended, its
guard when it was killed itself, and every server of weights when it starts. This module needs the standard
library alone: the guard runs it by its path.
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
    """The name of a file of this process that nobody can guess.

    Args:
        token: the run's.
    """
    pid = os.getpid()
    owner = "-".join((run_id(token), _pid_namespace(), str(pid), start_ticks(pid)))
    return f"{PREFIX}{owner}-{secrets.token_hex(16)}"


def sweep(token: str | None = None) -> list[str]:
    """Remove what killed processes left in shared memory.

    Args:
        token: only what belongs to the run of this token; None: whatever the run.

    Returns:
        The names of the files removed. Files of living processes, of other users and of processes in
        another process namespace (a container that shares this ``/dev/shm``) are left alone.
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
        _log.info("removed %d snapshots that killed workers left in shared memory", len(removed))
    return removed


def run_id(token: str) -> str:
    """12 hexadecimal digits that stand for a run without telling its token."""
    return hashlib.blake2b(token.encode(), digest_size=6, person=b"shoal-shm").hexdigest()


def _pid_namespace() -> str:
    with contextlib.suppress(OSError):
        return str(os.stat("/proc/self/ns/pid").st_ino)
    return "0"


def start_ticks(pid: int) -> str:
    """When a process started, in the kernel's ticks; ``""`` if there is none or it has only not been reaped."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return ""
    return "" if fields[0] in ("Z", "X") else fields[19]
