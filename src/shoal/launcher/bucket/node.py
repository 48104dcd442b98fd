"""One machine's part in a run whose directory is a bucket.

The supervisor and the node agents work as they do without a shared directory, each on its own disk.
Around them, this module takes the lease, downloads the run before a launch and uploads it during one.
As in :mod:`shoal.launcher.node`, a takeover is a resume.

Any machine's worker may write a checkpoint or the final model, so every launcher uploads. An agent
releases its claim on the lease only after that, so a successor finds the survivors' checkpoint.
"""

from __future__ import annotations

import contextlib
import fcntl
import itertools
import secrets
import shutil
import signal
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TextIO

from shoal._support.console import LiveDisplay
from shoal.errors import ResumableStop, UsageError
from shoal.launcher import rundir
from shoal.launcher.agent import JoinRefused, NodeAgent
from shoal.launcher.bucket import mirror
from shoal.launcher.bucket.copy import name_directory
from shoal.launcher.bucket.lease import (
    HEARTBEAT_KEY,
    AgentHeartbeat,
    BucketLease,
    BucketObserver,
    LeaseRecord,
    check_holder,
    read_lease,
)
from shoal.launcher.bucket.store import Bucket, BucketError
from shoal.launcher.config import LaunchConfig
from shoal.launcher.lease import LeaseLost, RunLease, find_lease
from shoal.launcher.node import NodeResult, watch_notices
from shoal.launcher.notices import PreemptionNotices
from shoal.launcher.processes import SignalQueue
from shoal.launcher.restart_policy import RESUMABLE, SUCCESS
from shoal.launcher.supervisor import Supervisor

POLL_SECONDS = 0.2
_MODEL = "model.safetensors"
_LAUNCH_FILE = ".launch"  # the launch whose files the local directory holds
_UNSENT_FILE = ".unsent"  # exists if the last of them could not be uploaded


def run_in_bucket(
    config: LaunchConfig,
    stream: TextIO,
    *,
    only_joins: bool,
    on_finish: Callable[[Path], None] | None = None,
) -> NodeResult:
    """Run this machine's launcher for the run at ``config.bucket_url``. Main thread only.

    Args:
        only_joins: Wait for another machine to start or resume the run.
    """
    bucket = Bucket(config.bucket_url)
    # A machine that a scheduler adds to the run must outlast an outage.
    seconds = config.gather_seconds if only_joins or config.auto_resume else 0.0
    bucket.check(seconds, LiveDisplay(stream).print)
    with _claim_directory(bucket.url) as directory, watch_notices(config, stream) as notices:
        node = _BucketNode(replace(config, run_dir=directory), bucket, stream, on_finish, notices)
        if not (only_joins or config.auto_resume):
            node.check_fresh()
        return node.run(only_joins=only_joins)


@contextlib.contextmanager
def _claim_directory(url: str) -> Iterator[Path]:
    """Lock a local directory for this launcher. A second launcher on the machine gets another."""
    first = rundir.RUNS / name_directory(url)
    rundir.check_writable(rundir.RUNS, "working directory")
    rundir.RUNS.mkdir(exist_ok=True)
    for number in itertools.count(1):
        directory = first.with_name(f"{first.name}~{number}") if number > 1 else first
        with directory.with_name(f".{directory.name}.lock").open("w") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                continue
            yield directory
            return


class _LocalLease(RunLease):
    """Stands for the bucket's lease on this machine, where the supervisor and its workers check it."""

    def __init__(self, run_dir: Path, held: BucketLease) -> None:
        super().__init__(run_dir, held.record.seconds, find_lease(run_dir))
        self._held = held
        held.on_lost = partial(shutil.rmtree, self.path, ignore_errors=True)

    def has_agents(self) -> bool | None:
        return self._held.has_agents()

    def hand_over(self) -> bool:
        with contextlib.suppress(BucketError):  # the next renewal writes it
            self._held.update(is_handed_over=True)
        return True


class _BucketNode:
    """Runs one role at a time. A result of None means that the run needs or has a new supervisor."""

    def __init__(
        self,
        config: LaunchConfig,
        bucket: Bucket,
        stream: TextIO,
        on_finish: Callable[[Path], None] | None,
        notices: PreemptionNotices,
    ) -> None:
        self._config = config
        self._bucket = bucket
        self._stream = stream
        self._on_finish = on_finish
        self._notices = notices
        self._print = LiveDisplay(stream).print
        self._observer = BucketObserver(bucket, config.lease_seconds)
        self._agents: dict[str, NodeAgent] = {}  # by the launch that they lost

    def check_fresh(self) -> None:
        """Check that the bucket holds a run exactly if resuming."""
        url = self._bucket.url
        try:
            lease = read_lease(self._bucket)
            has_files = self._bucket.read("events.jsonl") is not None
        except BucketError as error:
            raise UsageError(f"Cannot read {url}: {error}.") from None
        exists = has_files or (lease is not None and lease[0].exit_code is None)
        if exists and not self._config.resume:
            raise UsageError(
                f"{url} already contains a run. Pass --resume to continue or join it, or choose "
                "another --run-dir."
            )
        if self._config.resume and not exists:
            raise UsageError(f"{url} contains no run to resume. Omit --resume to start one.")

    def run(self, *, only_joins: bool) -> NodeResult:
        observer = self._observer
        reason = ""
        deadline = self._choose_deadline()
        while time.monotonic() < deadline:
            observer.poll()
            record = observer.record
            # `takeover` is set once this machine has had a part in the run.
            has_part = self._config.takeover
            role = None
            if observer.error is not None or record is None:
                pass
            elif has_part and record.exit_code is not None and not record.is_handed_over:
                self._print("The run has ended on another machine.")
                return NodeResult(record.exit_code)
            elif record.address and not (observer.is_supervisor_lost or record.is_handed_over):
                role = partial(self._join, record)
            if observer.is_free and (has_part or not only_joins):
                role = self._supervise
            problem = str(observer.error or "no machine supervises the run yet")
            if role is not None:
                try:
                    if (result := role()) is not None:
                        return result
                    deadline = self._choose_deadline()
                    continue
                except (BucketError, _CannotJoin) as error:
                    problem = str(error)
            if problem != reason:
                reason = problem
                self._print(f"Waiting for {self._bucket.url}: {reason}")
            self._wait()
        raise ResumableStop(f"Could not join the run in {self._bucket.url}: {reason}")

    def _choose_deadline(self) -> float:
        config = self._config
        waits = config.patience_seconds + config.drain_seconds + config.lease_seconds
        return time.monotonic() + max(waits, config.gather_seconds)

    def _wait(self) -> None:
        with contextlib.closing(SignalQueue()) as signals:
            signals.wait(POLL_SECONDS)
            if signals.drain() or self._notices.poll() == []:
                raise ResumableStop("Stopped while waiting for a supervisor.")

    def _prepare_directory(self, launch: str, keep: str | None) -> None:
        """Empty the local directory unless it belongs to the launch ``keep``, and mark it."""
        marker = self._config.run_dir / _LAUNCH_FILE
        if not (marker.exists() and marker.read_text() == keep):
            if (marker.parent / _UNSENT_FILE).exists():
                kept = marker.parent.with_name(f"{marker.parent.name}~{secrets.token_hex(4)}")
                marker.parent.rename(kept)
                self._print(f"The run has continued without the files that are now in {kept}.")
            shutil.rmtree(marker.parent, ignore_errors=True)
            marker.parent.mkdir()
        marker.write_text(launch)

    def _report_upload_error(self, error: str) -> None:
        self._print(
            f"Uploads to {self._bucket.url} fail and are retried: {error}"
            if error
            else f"Uploads to {self._bucket.url} work again."
        )

    def _flush(self, uploader: mirror.RunUploader, code: int) -> int:
        """Upload the rest, and return the exit code."""
        # A machine's shutdown sends SIGTERM, which often follows its notice.
        handler = signal.signal(signal.SIGTERM, signal.SIG_IGN)
        try:
            error = uploader.flush(self._config.patience_seconds)
        finally:
            signal.signal(signal.SIGTERM, handler)
        unsent = self._config.run_dir / _UNSENT_FILE
        with contextlib.suppress(OSError):
            unsent.touch() if error else unsent.unlink()
        if error:
            self._print(
                f"The newest files are only in {self._config.run_dir}, because uploads failed "
                f"({error}). Repeat the command here with --resume to upload them."
            )
            return code or RESUMABLE
        return code

    # As the supervisor

    def _supervise(self) -> NodeResult | None:
        previous = self._observer.record
        lease = BucketLease(self._bucket, self._config.lease_seconds, self._observer.stored)
        result = None
        try:
            # Files of the last launch may not have been uploaded. Older ones were superseded.
            self._prepare_directory(lease.record.launch, keep=previous and previous.launch)
            result = self._launch(lease)
        except LeaseLost as error:
            self._print(f"{error} Stopped the local workers.")
            self._config = replace(self._config, takeover=True, events=())
        except UsageError as error:
            if self._config.takeover:
                raise ResumableStop(f"Could not take over: {error}") from None
            # Other machines may be waiting for this lease, and a release would end their run.
            if previous is None or (previous.exit_code is not None and not previous.is_handed_over):
                result = NodeResult(error.exit_code)
            raise
        finally:
            lease.close(result and result.exit_code)
        return result

    def _launch(self, lease: BucketLease) -> NodeResult:
        bucket = self._bucket
        directory = self._config.run_dir
        objects = bucket.list()
        for key in objects:
            if HEARTBEAT_KEY.fullmatch(key):
                bucket.delete(key)
        mirror.download_files(bucket, objects, directory)
        damaged = mirror.download_checkpoints(bucket, objects, directory, self._print)
        config = replace(self._config, resume=rundir.contains_run(directory)).with_stored_fields()
        self._print(f"This machine supervises {bucket.url}, and works in {directory}.")
        local = _LocalLease(directory, lease)
        supervisor = Supervisor(
            config, self._stream, self._on_finish, notices=self._notices, lease=local
        )

        def report_error(error: str) -> None:
            self._report_upload_error(error)
            with contextlib.suppress(BucketError):
                lease.update(upload_error=error)

        uploader = mirror.RunUploader(
            bucket,
            directory,
            objects,
            check_lease=partial(check_holder, bucket, lease.record.launch),
            # A launch that is refused before its first step leaves nothing behind.
            is_wanted=lambda _: supervisor.registry.ever_committed or bool(supervisor.summary[1]),
            on_error=report_error,
            damaged=damaged,
        )
        with contextlib.closing(uploader):
            address, token = rundir.find_control(str(directory))
            with contextlib.suppress(BucketError):
                lease.update(
                    address=address,
                    token=token,
                    has_groups=config.groups is not None,
                    fleet=rundir.find_current_fleet(directory),
                )
            code = supervisor.run()
            with contextlib.suppress(BucketError):
                lease.update(is_handed_over=supervisor.registry.is_handing_over)
            code = self._flush(uploader, code)
        if code == SUCCESS and supervisor.registry.ever_committed and supervisor.has_final_model:
            code = self._await_model({key: item.time for key, item in objects.items()})
        path, summary = supervisor.summary
        return NodeResult(code, summary and {**summary, "exit_code": code}, path)

    def _await_model(self, earlier: dict[str, float]) -> int:
        """Return the exit code, once the agents have uploaded their files, which may include the model."""
        deadline = self._choose_deadline()
        while time.monotonic() < deadline:
            self._observer.poll()  # first, since an agent uploads before it leaves
            if self._observer.error is None and not self._observer.has_agents:
                with contextlib.suppress(BucketError):
                    model = self._bucket.list().get(_MODEL)
                    if model is not None and model.time != earlier.get(_MODEL):
                        return SUCCESS
                    break
            self._wait()
        self._print(f"The final model did not reach {self._bucket.url}. Use --resume to write it.")
        return RESUMABLE

    # As a node agent

    def _join(self, record: LeaseRecord) -> NodeResult | None:
        bucket = self._bucket
        directory = self._config.run_dir
        with contextlib.closing(AgentHeartbeat(bucket, record)):
            marker = directory / _LAUNCH_FILE
            if not (marker.exists() and marker.read_text() == record.launch):
                objects = bucket.list()
                self._prepare_directory("", keep=None)
                # Each group loads its own checkpoint, and each worker those of finished fleets.
                parents = mirror.list_manifests(objects)
                has_fleets = record.fleet or any(p.name.startswith("fleet-") for p in parents)
                if record.has_groups or has_fleets:
                    mirror.download_checkpoints(bucket, objects, directory, self._print)
                marker.write_text(record.launch)  # only now, so that a failed download is repeated
            try:
                agent = NodeAgent(
                    replace(self._config, takeover=True),
                    record.address,
                    record.token,
                    self._stream,
                    notices=self._notices,
                    observer=self._observer,
                    previous=self._agents.get(record.launch),
                )
            except JoinRefused:
                raise
            except UsageError as error:
                raise _CannotJoin(error) from None
            self._print(f"Joined the supervisor at {record.address}.")
            self._observer.launch = record.launch
            is_orphaned = False
            uploader = mirror.RunUploader(
                bucket,
                directory,
                {},
                check_lease=partial(check_holder, bucket, record.launch),
                # The supervisor uploads the metrics, unless it was lost before it had them all.
                is_wanted=lambda name: is_orphaned or not name.startswith("metrics/"),
                on_error=self._report_upload_error,
            )
            with contextlib.closing(uploader):
                code = agent.run()
                is_orphaned = code is None and not agent.is_handed_over
                with contextlib.suppress(LeaseLost):
                    flushed = self._flush(uploader, code or SUCCESS)
                    code = None if code is None else flushed
        if code is not None:
            return NodeResult(code, {**agent.summary, "exit_code": code})
        self._agents = {record.launch: agent}
        self._config = agent.takeover_config
        self._observer.launch = None
        return None


class _CannotJoin(Exception):
    """The supervisor is unreachable, or refuses this machine for now."""
