"""The lease that makes one launcher the supervisor of a run directory.

The lease is the directory ``RUN/.lease-ID``. The supervisor keeps touching a file in it, and so does
each node agent that shares the run directory, until its workers have exited. The lease expires when
all these files have stopped changing, so the survivors' checkpoints are complete by then. Observers
time that on their own monotonic clocks.

A launcher takes over by renaming the directory to a new ID. The file system lets only one rename
succeed, and the processes of the earlier launch find their ID gone and stop writing.

A supervisor with a preemption notice *hands over*: it marks the lease, stops the run as usual, and
removes its file. A marked lease expires as soon as the agents have removed theirs too. If the
supervisor dies at any point in between, its file stops changing and the lease expires as above. The
mark contains the ID, so it does not apply to the renamed lease.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import shutil
import threading
import time
from collections.abc import Callable
from pathlib import Path

from shoal.control.failover import is_revoked
from shoal.errors import ShoalError

_PREFIX = ".lease-"
_SUPERVISOR = "supervisor"
_SHARED = "shared"  # exists once a second launcher has used the directory
_AGENT = "agent-"
_RENEWALS_PER_LEASE = 10


class LeaseLost(ShoalError):
    """Another launcher holds the run's lease."""


def find_lease(run_dir: Path) -> Path | None:
    """Return the run's lease, or None if the last supervisor released it."""
    with contextlib.suppress(OSError):
        return next(run_dir.glob(f"{_PREFIX}*"), None)
    return None


def has_standbys(run_dir: Path) -> bool:
    """Return whether launchers on other machines may hold the run's lease or compete for it."""
    lease = find_lease(run_dir)
    return lease is not None and (os.path.exists(lease / _SHARED) or is_revoked(lease))


class FileHeartbeat:
    """Keeps touching a file from a thread."""

    def __init__(self, path: Path, lease_seconds: float) -> None:
        self._path, self._interval_seconds = path, lease_seconds / _RENEWALS_PER_LEASE
        self._stopped = threading.Event()
        _touch(path)
        self._thread = threading.Thread(target=self._run, name="shoal-lease", daemon=True)
        self._thread.start()

    @classmethod
    def for_agent(cls, lease: Path, lease_seconds: float) -> FileHeartbeat:
        """Delay any takeover until :meth:`close`, or until this process stops running."""
        _touch(lease / _SHARED)
        return cls(lease / f"{_AGENT}{secrets.token_hex(8)}", lease_seconds)

    def close(self) -> None:
        self._stopped.set()
        self._thread.join()
        with contextlib.suppress(OSError):
            self._path.unlink()

    def _run(self) -> None:
        while not self._stopped.wait(self._interval_seconds):
            _touch(self._path)


class RunLease:
    """Takes the run's lease in place of ``expired``, if there is one, and renews it.

    Raises:
        LeaseLost: Another launcher was faster.
    """

    def __init__(self, run_dir: Path, seconds: float, expired: Path | None) -> None:
        self.path = run_dir.resolve() / f"{_PREFIX}{secrets.token_hex(8)}"
        self._seconds = seconds
        if expired is None:
            self.path.mkdir()
        else:
            # NFS can report failure for a retransmitted rename that succeeded.
            with contextlib.suppress(OSError):
                expired.rename(self.path)
            if not self.path.exists():
                raise LeaseLost(f"Could not take the lease {expired}.")
        self._heartbeat = FileHeartbeat(self.path / _SUPERVISOR, seconds)

    @property
    def is_held(self) -> bool:
        return not is_revoked(self.path)

    def check(self) -> None:
        if not self.is_held:
            raise LeaseLost("Another machine has taken over the run.")

    def has_agents(self) -> bool | None:
        """Return whether a node agent still renews the lease, or None if that cannot be read."""
        try:
            # A killed agent leaves its file. All these times come from the file system's clock.
            since_ns = (_read_stamp(self.path / _SUPERVISOR) or 0) - self._seconds * 1e9
            stamps = [_read_stamp(path) for path in self.path.glob(f"{_AGENT}*")]
        except OSError:
            return None
        return any(stamp is not None and stamp > since_ns for stamp in stamps)

    def hand_over(self) -> bool:
        """Ask the other launchers to take over once this launch ends. Return whether that worked."""
        try:
            _hand_over_mark(self.path).touch()
        except OSError:
            return False
        return True

    def abandon(self) -> None:
        """Let the lease expire, so that another launcher takes over."""
        self._heartbeat.close()

    def release(self) -> None:
        """Remove the lease, which tells the other launchers that the run has ended."""
        self.abandon()
        shutil.rmtree(self.path, ignore_errors=True)


class LeaseObserver:
    """Follows a run's lease. The attributes describe the last :meth:`poll`.

    Attributes:
        is_renewed: The supervisor has renewed the lease since the poll before.
        is_supervisor_lost: It has not done so for ``seconds``.
        is_expired: Nor has any node agent.
        is_handed_over: The supervisor has asked the other launchers to take over.
    """

    def __init__(
        self, run_dir: Path, seconds: float, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._run_dir, self.seconds, self._clock = run_dir, seconds, clock
        self.lease: Path | None = None
        self._reset()
        # For each file: its modification time, and when that value was first read.
        self._seen: dict[Path, tuple[int | None, float]] = {}

    def _reset(self) -> None:
        self.is_renewed = False
        self.is_supervisor_lost = False
        self.is_expired = False
        self.is_handed_over = False

    def poll(self) -> None:
        # Reading the clock on both sides keeps a pause of this process from expiring the lease.
        started = self._clock()
        self._reset()
        self.lease = find_lease(self._run_dir)
        if self.lease is None:
            return
        supervisor = self.lease / _SUPERVISOR
        try:
            paths = list(self.lease.iterdir())
            agents = [path for path in paths if path.name.startswith(_AGENT)]
            stamps = {path: _read_stamp(path) for path in (supervisor, *agents)}
        except OSError:
            return
        self.is_handed_over = _hand_over_mark(self.lease) in paths
        now = self._clock()
        before = self._seen
        self._seen = {
            path: before[path] if path in before and before[path][0] == stamp else (stamp, now)
            for path, stamp in stamps.items()
        }
        stale = {path for path, (_, at) in self._seen.items() if started - at >= self.seconds}
        if self.is_handed_over and stamps[supervisor] is None:
            stale.add(supervisor)
        self.is_renewed = supervisor in before and before[supervisor][0] != stamps[supervisor]
        self.is_supervisor_lost = supervisor in stale
        self.is_expired = len(stale) == len(stamps)


def _hand_over_mark(lease: Path) -> Path:
    return lease / f"hand-over{lease.name}"


def _touch(path: Path) -> None:
    with contextlib.suppress(OSError):
        path.touch()


def _read_stamp(path: Path) -> int | None:
    try:
        # Opening the file makes NFS revalidate its cached modification time.
        with path.open() as file:
            return os.fstat(file.fileno()).st_mtime_ns
    except FileNotFoundError:
        return None
