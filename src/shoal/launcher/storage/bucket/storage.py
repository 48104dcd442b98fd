"""A run in a bucket. Each launcher works in a directory of its own, and uploads what is new there.

Any machine's worker may write a checkpoint or the final model, so every launcher uploads. An agent
keeps its heartbeat until it has done so, and a launcher without workers waits for that.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import secrets
import shutil
import threading
import time
from collections.abc import Callable, Collection, Iterator
from functools import partial
from pathlib import Path

from shoal._support.bucket import Bucket, BucketError, StoredObject
from shoal._support.bucket_keys import (
    JOIN_KEY,
    MARK,
    WRITER_KEY,
    WRITERS,
    is_record,
    is_reserved,
    is_script_file,
)
from shoal._support.locks import try_lock
from shoal._support.run_objects import RunObjects
from shoal._support.upload_notes import LAUNCH_FILE
from shoal.errors import ResumableStop, UsageError
from shoal.launcher import rundir
from shoal.launcher.config import LaunchConfig
from shoal.launcher.storage.bucket import admission, mirror
from shoal.launcher.storage.bucket.copy import is_read_by_commands, name_directory
from shoal.launcher.storage.bucket.lease import HEARTBEAT_KEY, BucketLease, check_holder
from shoal.launcher.storage.bucket.results import find_results
from shoal.launcher.storage.bucket.staying_files import list_only_copies, list_staying
from shoal.launcher.storage.directory import publish_address
from shoal.launcher.storage.lease import (
    HeldLease,
    LeaseLost,
    LeaseObserver,
    LeaseRecord,
    Repeater,
    RunStorage,
)

_MODEL = "model.safetensors"
_NAMED_FILES = 10
_JOURNAL_START = re.compile(rb'\{"(kind": ?"start", ?"time|thinned)":')
_STAYING_FILE = ".not-uploaded.txt"
_UNSENT_FILE = ".unsent"  # exists if the last of them could not be uploaded


@contextlib.contextmanager
def claim_directory(url: str) -> Iterator[Path]:
    """Lock a local directory for this launcher. A second launcher on the machine gets another."""
    first = rundir.RUNS / name_directory(url)
    rundir.check_writable(rundir.RUNS, "working directory")
    rundir.RUNS.mkdir(exist_ok=True)
    for number in itertools.count(1):
        directory = first.with_name(f"{first.name}~{number}") if number > 1 else first
        with directory.with_name(f".{directory.name}.lock").open("w") as lock:
            if not try_lock(lock):
                continue
            yield directory
            return


class BucketStorage(RunStorage):
    """The ``RunStorage`` of a bucket. A flush keeps trying for ``patience_seconds``."""

    is_mirrored = True

    def __init__(
        self,
        bucket: Bucket,
        directory: Path,
        patience_seconds: float,
        print_line: Callable[[str], None],
    ) -> None:
        self.bucket = bucket
        self.directory = directory
        self.patience_seconds = patience_seconds
        self.print_line = print_line

        admission.load_cipher()  # A missing library is refused at the start.
        self.lease = BucketLease(bucket)
        self._own = RunObjects(bucket)
        self._admitting = contextlib.ExitStack()
        self._started_ns = time.time_ns()
        self._launch = ""
        self._held: HeldLease | None = None
        self._uploader: mirror.RunUploader | None = None
        self._is_wanted: Callable[[str], bool] = lambda _name: False
        self._earlier_model: object = None

    def check_start(self, config: LaunchConfig) -> None:
        url = self.bucket.url
        try:
            exists = self._holds_run()
            taken = [] if exists else self._list_taken_names()
        except BucketError as error:
            kind = ResumableStop if config.auto_resume else UsageError
            raise kind(f"Cannot read {url}: {error}.") from None
        if taken:
            raise UsageError(
                f"{url} holds no run, but has {_name_some(taken)}, which a run would replace or take "
                "for its own. Choose another --run-dir."
            )
        if not config.auto_resume:
            rundir.check_resume(url, exists, config.resume, "continue or join")

    def fetch_if_finished(self) -> bool:
        try:
            record = self.lease.read().record
            if record.exit_code != 0 or (self.directory / _UNSENT_FILE).exists():
                return False
            if not self._holds(record.launch):
                self._empty_directory()
                (self.directory / LAUNCH_FILE).touch()
            mirror.download_files(
                self.bucket, self.bucket.list(), self.directory, is_read_by_commands
            )
        except BucketError as error:
            raise ResumableStop(f"Cannot read {self.bucket.url}: {error}.") from None
        return (self.directory / mirror.SUMMARY).exists()

    def _holds_run(self) -> bool:
        lease = self.lease.read().record
        if lease.exit_code is None:
            return True
        found = self.bucket.describe("events.jsonl")
        if found is None or lease.launch:
            return found is not None
        # The lease was deleted, or the journal is another program's.
        start = next(self.bucket.download("events.jsonl"), b"")
        return bool(_JOURNAL_START.match(start))

    def _list_taken_names(self) -> list[str]:
        """A launch that ended before its first step may have left objects, and its mark."""
        reserved = {key: each for key, each in self.bucket.list().items() if is_reserved(key)}
        if self._own.has_mark():
            return sorted(reserved.keys() - self._own.select(reserved) - {MARK})
        return sorted(reserved)

    def request_token(self, record: LeaseRecord) -> str:
        return admission.request_token(self.bucket.url, record.launch)

    def prepare_agent(self, record: LeaseRecord, *, has_survivors: bool) -> None:
        self._admitting.close()
        self._held = None
        if not (has_survivors or self._holds(record.launch)):
            objects = self.bucket.list()
            self._empty_directory()
            # Each group loads its own checkpoint, and each worker those of finished fleets.
            parents = mirror.list_manifests(objects)
            if record.fleet or any(p.name.startswith(("group-", "fleet-")) for p in parents):
                mirror.download_checkpoints(self.bucket, objects, self.directory, self.print_line)
        self._is_wanted = lambda name: not name.startswith("metrics/")  # The supervisor has those.
        self._upload_for(record.launch)

    def prepare_supervisor(
        self, lease: HeldLease, previous: str, *, has_survivors: bool, is_wanted: Callable[[], bool]
    ) -> None:
        self._admitting.close()
        answer = partial(admission.answer_requests, self.bucket, lease.record)
        answers = Repeater(answer, lambda: admission.ANSWER_SECONDS)
        self._admitting.callback(answers.close, wait=False)
        self._held = lease
        self._is_wanted = lambda _name: False
        # Files of the last launch may not have been uploaded. Older ones were superseded.
        if not (has_survivors or self._holds(previous) or self._holds(lease.record.launch)):
            self._empty_directory()
        objects = self.bucket.list()
        self._own.write_mark(objects)
        self._earlier_model = objects.get(_MODEL)
        uploader = self._upload_for(lease.record.launch)
        uploader.restore(is_record if has_survivors else mirror.is_input)
        self._is_wanted = lambda _name: is_wanted()
        publish_address(self.directory, lease.record)
        self.print_line(
            f"This machine supervises {self.bucket.url}, and works in {self.directory}."
        )

        def catch_up() -> None:
            try:
                uploader.restore(lambda name: mirror.is_input(name) and is_script_file(name))
                for key in objects:
                    is_a_launchs = HEARTBEAT_KEY.fullmatch(key) or JOIN_KEY.fullmatch(key)
                    if is_a_launchs and key.split("/")[1] != lease.record.launch:
                        self.bucket.delete(key)
            except OSError as error:
                self.print_line(f"Some of the script's earlier files were not downloaded: {error}")

        threading.Thread(target=catch_up, name="shoal-download", daemon=True).start()

    def fetch_checkpoints(self) -> None:
        assert self._uploader is not None
        self._uploader.damaged |= mirror.download_checkpoints(
            self.bucket, self.bucket.list(), self.directory, self.print_line
        )

    def flush(self, *, is_orphaned: bool = False) -> bool:
        if self._uploader is None:
            return True
        if is_orphaned:
            self._is_wanted = lambda _name: True
        try:
            error = self._uploader.flush(self.patience_seconds)
        except LeaseLost:
            if self._held is not None or is_orphaned:
                raise
            # This machine's workers were members until they left, so their files are still the run's.
            self._launch = self.lease.read().record.launch
            error = self._uploader.flush(self.patience_seconds)
        unsent = self.directory / _UNSENT_FILE
        with contextlib.suppress(OSError):
            unsent.touch() if error else unsent.unlink()
        if error:
            self.print_line(
                f"The newest files are only in {self.directory}, because uploads failed ({error}). "
                "Repeat the command here with --resume to upload them."
            )
        return not error

    def find_missing_results(
        self, wait: Callable[[], None], finishers: Collection[str], *, needs_model: bool
    ) -> str:
        objects = self._list_after_uploads(wait)
        url = self.bucket.url
        if needs_model and objects.get(_MODEL) in (None, self._earlier_model):
            return f"The final model did not reach {url}. Use --resume to write it."
        if unsent := [name for name in finishers if f"{WRITERS}/{name}" in objects]:
            return (
                f"The last files of {', '.join(unsent)} did not reach {url}. Use --resume to run "
                "the script's end again."
            )
        with contextlib.suppress(BucketError):  # Those of machines that have vanished earlier stay.
            for key in filter(WRITER_KEY.fullmatch, objects):
                self.bucket.delete(key)
            if "model" not in find_results(url, objects, []):
                self.print_line(
                    f"Warning: {url} has no file of weights, other than any checkpoints of shoal's own. "
                    "The script has saved none, or has saved them to a cache or a hidden directory."
                )
        return ""

    def _list_after_uploads(self, wait: Callable[[], None]) -> dict[str, StoredObject]:
        observer = LeaseObserver(self.lease)
        while True:
            view = observer.poll()  # first, since an agent uploads before it leaves
            with contextlib.suppress(BucketError):
                if not (view.error or view.agents):
                    return self.bucket.list()
            wait()

    def close(self) -> None:
        self._admitting.close()
        if self._uploader is not None:
            self._uploader.close(wait=False)
            with contextlib.suppress(OSError):
                self._name_staying_files()
        rundir.remove_control(self.directory)

    def _name_staying_files(self) -> None:
        names = list(map(str, list_staying(self.bucket, self.directory, self._started_ns)))
        if not names:
            return
        text = f"These new files are not uploaded, and stay on this machine: {_name_some(names)}."
        if len(names) > _NAMED_FILES:
            listing = self.directory / _STAYING_FILE
            listing.write_bytes(b"".join(os.fsencode(name) + b"\n" for name in names))
            text += f" {listing} lists all."
        self.print_line(text)

    def _holds(self, launch: str) -> bool:
        marker = self.directory / LAUNCH_FILE
        return marker.exists() and marker.read_text() == launch

    def _empty_directory(self) -> None:
        directory = self.directory
        if self._uploader is not None:
            self._uploader.close()
            self._uploader = None
        is_foreign = any(directory.glob("*")) and not (directory / LAUNCH_FILE).exists()
        keeps_all = is_foreign or (directory / _UNSENT_FILE).exists()
        kept = directory.with_name(f"{directory.name}~{secrets.token_hex(4)}")
        # The rest is in the bucket, and a copy of it for each launch would fill the disk.
        for path in [directory] if keeps_all else list_only_copies(directory):
            target = kept / path.relative_to(directory)
            target.parent.mkdir(parents=True, exist_ok=True)
            path.rename(target)
        if kept.exists():
            self.print_line(f"The run has continued without the files that are now in {kept}.")
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir()

    def _upload_for(self, launch: str) -> mirror.RunUploader:
        """Mark the directory as a launch's, after its downloads, and upload while that has the lease."""
        (self.directory / LAUNCH_FILE).write_text(launch)
        self._launch = launch
        self._uploader = self._uploader or mirror.RunUploader(
            self.bucket,
            self.directory,
            self.bucket.list(),
            check_lease=lambda: check_holder(self.bucket, self._launch),
            is_wanted=lambda name: self._is_wanted(name),
            on_error=self._report_upload_error,
        )
        return self._uploader

    def _report_upload_error(self, error: str) -> None:
        state = f"fail and are retried: {error}" if error else "work again."
        self.print_line(f"Uploads to {self.bucket.url} {state}")
        if self._held is not None:
            self._held.update(upload_error=error)


def _name_some(names: list[str]) -> str:
    first = ", ".join(names[:_NAMED_FILES])
    return f"{first} and {len(names) - _NAMED_FILES} more" if names[_NAMED_FILES:] else first
