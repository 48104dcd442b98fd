"""Assign searches to runners through exclusively created files.

A claim on NAME is the file ``NAME.N``. On the same machine it is alive while its process is. From
another machine or container it is alive while its modification time is within the lease. A runner
takes over a dead claim by creating ``NAME.N+1``. N is also the segment number of the owner's rows,
so late writes by a replaced owner never override its successor's.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
import tempfile
import threading
import time
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from shoal._support.processes import is_running
from shoal.errors import ShoalError

# Longer than the renewal interval plus NFS's default attribute cache of up to 60 s.
LEASE_SECONDS = 120.0
_RELEASED = ".released"


class ClaimLost(ShoalError):
    """Another process took over the search after this process's lease expired."""


@dataclass(frozen=True, kw_only=True)
class ClaimStatus:
    """The state of the newest claim on a search.

    Attributes:
        number: N of the claim, or -1 if there never was one.
        owner: The owner's identity; empty if it died before writing it.
    """

    number: int
    alive: bool
    owner: dict[str, object]


class SearchClaim:
    """A claim held by this process. A thread renews its lease until it is released."""

    def __init__(self, claims: ClaimStore, name: str, number: int) -> None:
        self.name = name
        self.number = number
        self._claims = claims
        self._path = claims.path(name, number)
        self._ended = threading.Event()
        self._beat = threading.Thread(target=self._renew_lease, name=f"claim {name}", daemon=True)
        self._beat.start()

    def check(self) -> None:
        """Raise ``ClaimLost`` if another process took over. The caller must then stop writing."""
        successor = self._claims.path(self.name, self.number + 1)
        # Releasing renames the file, so checking in this order cannot miss both names.
        if successor.exists() or _released(successor).exists():
            self._ended.set()
            raise ClaimLost(
                f"{self.name} was taken over by another process after this one stalled for more "
                f"than {self._claims.lease_seconds:.0f} s."
            )

    def release(self) -> None:
        """Release the claim. Repeated calls do nothing."""
        if self._ended.is_set():
            return
        self._ended.set()
        with contextlib.suppress(FileNotFoundError):
            self._path.rename(_released(self._path))

    def _renew_lease(self) -> None:
        while not self._ended.wait(self._claims.lease_seconds / 4):
            with contextlib.suppress(OSError):
                os.utime(self._path)


class ClaimStore:
    """The claim files of one study. The directory is created if necessary."""

    def __init__(
        self, directory: Path, *, runner: str, lease_seconds: float = LEASE_SECONDS
    ) -> None:
        self.directory = directory
        self.runner = runner
        self.lease_seconds = lease_seconds
        directory.mkdir(parents=True, exist_ok=True)

    def path(self, name: str, number: int) -> Path:
        """Return the path of an unreleased claim."""
        return self.directory / f"{name}.{number}"

    def take(self, name: str) -> SearchClaim | None:
        """Claim ``name``, or return None if a live process holds it."""
        holder = self.holder(name)
        if holder.alive:
            return None
        number = holder.number + 1
        if _released(self.path(name, number)).exists():
            return None
        try:
            with open(self.path(name, number), "x", opener=partial(os.open, mode=0o644)) as file:
                json.dump({"runner": self.runner, **_identify_process()}, file)
        except FileExistsError:
            return None
        return SearchClaim(self, name, number)

    def holder(self, name: str) -> ClaimStatus:
        """Return the state of the newest claim on ``name``."""
        number, released = -1, False
        with os.scandir(self.directory) as entries:
            for entry in entries:
                stem, _, end = entry.name.removesuffix(_RELEASED).rpartition(".")
                if stem == name and end.isdecimal() and int(end) > number:
                    number, released = int(end), entry.name.endswith(_RELEASED)
        if number < 0 or released:
            return ClaimStatus(number=number, alive=False, owner={})
        path = self.path(name, number)
        owner: dict[str, object] = {}
        try:
            # Opening the file makes NFS revalidate its cached modification time.
            with path.open() as file:
                changed = os.fstat(file.fileno()).st_mtime
                with contextlib.suppress(ValueError):
                    owner = json.load(file)
        except FileNotFoundError:
            # The claim was released after the directory scan.
            return ClaimStatus(number=number, alive=False, owner={})
        return ClaimStatus(number=number, alive=self._is_alive(owner, changed), owner=owner)

    def _is_alive(self, owner: dict[str, object], changed: float) -> bool:
        me = _identify_process()
        if owner and all(owner.get(name) == me[name] for name in ("host", "boot", "processes")):
            return _read_start_time(int(str(owner["pid"]))) == owner["born"]
        # The owner is on another machine or container, or died before writing its identity.
        return self._read_filesystem_time() - changed < self.lease_seconds

    def _read_filesystem_time(self) -> float:
        """Read the clock that stamps the claims, which on NFS is the server's."""
        try:
            with tempfile.TemporaryFile(dir=self.directory) as probe:
                return os.fstat(probe.fileno()).st_mtime
        except OSError:
            # A process that cannot create files here cannot take over a claim either.
            return time.time()


def _released(path: Path) -> Path:
    return path.with_name(path.name + _RELEASED)


def _identify_process() -> dict[str, object]:
    boot = processes = ""
    with contextlib.suppress(OSError):
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    with contextlib.suppress(OSError):
        # Containers can share a host name but have separate PID namespaces.
        processes = str(Path("/proc/self/ns/pid").readlink())
    pid = os.getpid()
    return {
        "host": socket.gethostname(),
        "boot": boot,
        "processes": processes,
        "pid": pid,
        "born": _read_start_time(pid),
    }


def _read_start_time(pid: int) -> str | None:
    """Return a process's start time in kernel ticks, or None if it is gone or a zombie."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return "alive" if not Path("/proc/self").exists() and is_running(pid) else None
    return None if fields[0] in ("Z", "X") else fields[19]
