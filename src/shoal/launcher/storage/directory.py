"""A run in a directory, which several machines may share.

The lease is the directory ``RUN/.lease-LAUNCH``, and ``control.json`` has the rest of its record. A
launcher takes over by renaming that directory. The file system lets only one rename succeed, and the
processes of the earlier launch find their name gone. Renewals and heartbeats touch files in it, which
works on a full disk too. When the run ends, the lease is removed, and the summary has the exit code.
"""

from __future__ import annotations

import contextlib
import json
import os
import platform
import shutil
from dataclasses import replace
from pathlib import Path

from shoal._support.foreign_files import holds_run, refuse_taken
from shoal._support.fs import write_json
from shoal.distributed.control.failover import LOCK_FILE, is_revoked
from shoal.distributed.control.http import join_address, split_address
from shoal.errors import UsageError
from shoal.launcher import rundir
from shoal.launcher.config import LaunchConfig
from shoal.launcher.storage.lease import NO_LEASE, LeaseLost, LeaseRecord, RunStorage, StoredLease

_PREFIX = ".lease-"
_SUPERVISOR = "supervisor"
_SHARED = "shared"  # exists once a second launcher has used the directory
_AGENT = "agent-"


def publish_address(run_dir: Path, record: LeaseRecord) -> None:
    """Write ``control.json``, by which launchers and commands find the supervisor. Only its owner reads it."""
    host, port = split_address(record.address)
    document = {
        "host": host,
        "port": port,
        "token": record.token,
        "pid": os.getpid(),
        "lease": _PREFIX + record.launch,
        "lease_seconds": record.seconds,
        "takeover": record.is_takeover,
        "node": platform.node(),
    }
    write_json(run_dir / rundir.CONTROL_FILE, document, mode=0o600)


class DirectoryStorage(RunStorage):
    """The ``RunStorage`` and ``LeaseStore`` of ``run_dir``. ``seconds`` applies if the holder names none.

    The holder also locks a file. That tells at once whether a launcher on the same machine is alive. It
    says nothing about other machines, since a network file system may keep or hide their locks.
    """

    poll_seconds = 0.05
    renew_seconds = 0.25

    def __init__(self, run_dir: Path, seconds: float) -> None:
        self._run_dir = run_dir
        self._seconds = seconds
        self.lease = self
        self._lock: rundir.RunLock | None = None
        self._abandoned: Path | None = None  # a lease whose holder the lock has shown to be dead
        self._published = ""
        self._is_agent = False
        self._earlier_summary = _read_stamp(run_dir / "summary.json")

    def check_start(self, config: LaunchConfig) -> None:
        run_dir = self._run_dir
        rundir.check_writable(run_dir)
        # In this order, because another machine may be starting the run. It takes the lease first.
        taken = rundir.list_run_files(run_dir)
        lease = self._find()
        if lease is None and not holds_run(run_dir):
            refuse_taken(run_dir, taken, "run", "--run-dir")
        if lease is None and config.resume and (error := rundir.describe_foreign_model(run_dir)):
            raise UsageError(error)
        is_here = rundir.read_control(run_dir).get("node") == platform.node()
        if config.resume and lease is not None and (not is_here or (lease / _SHARED).exists()):
            return  # Only the lease can tell whether the run is active.
        try:
            self._lock = rundir.RunLock(run_dir) if run_dir.exists() else None
        except rundir.RunInUse:
            if not config.auto_resume:
                raise
        else:
            self._abandoned = lease
            rundir.check_fresh(run_dir, config.resume)

    def fetch_if_finished(self) -> bool:
        return self._find() is None and self._read_exit_code() == 0

    def find_lease_path(self, launch: str) -> Path:
        return self._run_dir.resolve() / f"{_PREFIX}{launch}"

    def has_lease(self, launch: str) -> bool:
        """Return whether this is the directory of the supervisor that holds the lease ``launch``."""
        with contextlib.suppress(OSError):  # control.json is private, and NFS caches its absence.
            return _PREFIX + launch in os.listdir(self._run_dir)
        return False

    def close(self) -> None:
        if self._lock is not None:
            self._lock.release()
            self._lock = None

    def read(self) -> StoredLease:
        # A listing can miss a lease that is being renamed.
        lease = self._find() or self._find()
        if lease is None:
            has_ended_since = _read_stamp(self._run_dir / "summary.json") != self._earlier_summary
            exit_code = self._read_exit_code() if has_ended_since else NO_LEASE.exit_code
            return StoredLease(replace(NO_LEASE, exit_code=exit_code))
        names = os.listdir(lease)
        control = rundir.read_control(self._run_dir)
        seconds = control.get("lease_seconds")
        record = LeaseRecord(
            launch=lease.name.removeprefix(_PREFIX),
            seconds=seconds if isinstance(seconds, int | float) else self._seconds,
        )
        if control.get("lease") == lease.name:
            address = join_address(str(control.get("host")), int(str(control.get("port", 0))))
            record = replace(record, address=address, token=str(control.get("token")))
            record = replace(record, is_takeover=control.get("takeover") is True)
        version = _read_stamp(lease / _SUPERVISOR)
        if lease == self._abandoned or (_name_hand_over(lease) in names and version is None):
            record = replace(record, is_handed_over=True, exit_code=NO_LEASE.exit_code)
        agents = (name for name in names if name.startswith(_AGENT))
        stamps = {name.removeprefix(_AGENT): _read_stamp(lease / name) for name in agents}
        return StoredLease(record, version, stamps)

    def acquire(self, record: LeaseRecord, previous: StoredLease) -> None:
        path = self.find_lease_path(record.launch)
        with contextlib.ExitStack() as undo:
            self.created = rundir.missing_directories(self._run_dir)
            if previous.record.launch:
                # NFS can report failure for a retransmitted rename that succeeded.
                with contextlib.suppress(OSError):
                    self.find_lease_path(previous.record.launch).rename(path)
                if not path.exists():
                    raise LeaseLost
                # A frozen or unreachable supervisor keeps its lock.
                self._lock = self._lock or rundir.RunLock(self._run_dir, force=True)
                for heartbeat in path.glob(f"{_AGENT}*"):
                    heartbeat.unlink(missing_ok=True)
            else:
                undo.callback(self.close)
                try:
                    self._lock = self._lock or rundir.RunLock(self._run_dir)
                except rundir.RunInUse:
                    raise LeaseLost from None
                if self._find() is not None:
                    raise LeaseLost
                undo.callback(rundir.remove_created, self.created)
                rundir.check_renames(self._run_dir)
                path.mkdir()
            undo.pop_all()
        with contextlib.suppress(OSError):  # The renewals try again, in case the disk is full.
            self.renew(record)

    def renew(self, record: LeaseRecord) -> None:
        path = self.find_lease_path(record.launch)
        if self.is_revoked(record.launch):
            self.close()
            raise LeaseLost
        if record.exit_code is None:
            (path / _SUPERVISOR).touch()
            if self._published != record.launch:
                publish_address(self._run_dir, record)
                self._published = record.launch
            return
        if record.is_handed_over:
            (path / _name_hand_over(path)).touch()
            (path / _SUPERVISOR).unlink(missing_ok=True)
        else:
            rundir.remove_control(self._run_dir)
            # A rename is atomic, so no agent can leave its heartbeat in a half-removed lease.
            with contextlib.suppress(FileNotFoundError):  # A refused launch has removed the run.
                shutil.rmtree(path.rename(path.with_name(f".ended-{record.launch}")))
        self.close()

    def is_revoked(self, launch: str) -> bool:
        return is_revoked(self._run_dir / f"{_PREFIX}{launch}")

    def renew_agent(self, launch: str, agent: str) -> None:
        self._is_agent = True
        for name in (_SHARED, _AGENT + agent):
            (self.find_lease_path(launch) / name).touch()

    def remove_agent(self, launch: str, agent: str) -> None:
        (self.find_lease_path(launch) / f"{_AGENT}{agent}").unlink(missing_ok=True)

    def _find(self) -> Path | None:
        try:
            names = os.listdir(self._run_dir)
        except FileNotFoundError:
            names = []
        if self._is_agent and LOCK_FILE not in names:
            raise OSError(f"{self._run_dir} is unavailable")  # as when it is not mounted
        return next((self._run_dir / name for name in names if name.startswith(_PREFIX)), None)

    def _read_exit_code(self) -> int | None:
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
            return int(json.loads((self._run_dir / "summary.json").read_text())["exit_code"])
        return NO_LEASE.exit_code


def _name_hand_over(lease: Path) -> str:
    """The mark contains the launch, so it does not apply to the renamed lease."""
    return f"hand-over{lease.name}"


def _read_stamp(path: Path) -> int | None:
    # Opening the file makes NFS revalidate its cached modification time.
    with contextlib.suppress(OSError), path.open() as file:
        return os.fstat(file.fileno()).st_mtime_ns
    return None
