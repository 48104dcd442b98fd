"""Write a run's events, forwarded metrics, configuration and summary, and display its progress."""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path

from shoal._support.foreign_files import has_signature, set_aside_if_foreign
from shoal._support.fs import atomic_write, read_tail
from shoal._support.history import BoundedJournal
from shoal._support.masking import hide_secrets, mask_secrets
from shoal.errors import UsageError
from shoal.launcher.config import LaunchConfig
from shoal.launcher.membership.records import WorkerRecord
from shoal.launcher.membership.restart_policy import RESUMABLE
from shoal.launcher.outputs import summary
from shoal.launcher.outputs.console import RunConsole
from shoal.launcher.outputs.display import (
    RunStatus,
    count_workers,
    describe_event,
    describe_finish,
    label_workers,
    progress_line,
)
from shoal.launcher.outputs.noise_scale import format_options, is_faster_with_more
from shoal.launcher.outputs.summary import format_goal
from shoal.launcher.rundir import (
    explain_os_error,
    list_worker_files,
    log_file,
    remove_created,
    remove_paths,
)
from shoal.launcher.worker.exit_line import EXIT_LINE

MAX_BUFFERED_ROWS = 10_000
# The fields of events that can hold secrets.
_SETTINGS_FIELDS = ("arguments", "resume_options", "config")
_MESSAGE_FIELDS = ("text", "error")
# A script whose output directory is the run's may write files of the same names.
_CONFIG_SIGNATURE = rb'(?s)"command": \[.*"workers": "|"workers": "[\d:]+".*"command": \['
_SUMMARY_SIGNATURE = rb'"samples_used":'


class RunOutputs:
    """The only writer of ``events.jsonl``, ``run.json`` and ``summary.json``.

    Disk errors during the run are reported once per file and do not stop training.

    Args:
        created: The directories that this launch created, innermost first.
        check_lease: Called before writing. It raises if another supervisor has taken over.

    Raises:
        UsageError: ``events.jsonl`` cannot be opened.
    """

    def __init__(
        self,
        config: LaunchConfig,
        console: RunConsole,
        created: Sequence[Path],
        check_lease: Callable[[], None],
    ) -> None:
        self.config = config
        self.console = console
        self.created = created
        self.check_lease = check_lease

        self._run_dir = config.run_dir
        self._warned: set[str] = set()
        self.print = console.print
        path = self._run_dir / "events.jsonl"
        self._journal = BufferedJournal(path, self.print, check=check_lease)
        with explain_os_error(f"{path} cannot be written", "Choose another --run-dir."):
            self._journal.open()
            self._journal_start = path.stat().st_size
            self._earlier_files = list_worker_files(self._run_dir)
        self.summary: dict[str, object] | None = None
        self.summary_path: Path | None = None
        self._logs: dict[str, Path] = {}
        self._metrics: dict[str, BufferedJournal] = {}

    def log_path(self, name: str) -> Path:
        return self._logs.setdefault(name, log_file(self._run_dir, name))

    def _warn_once(self, what: str, error: OSError) -> None:
        if what not in self._warned:
            self._warned.add(what)
            self.print(f"{what}: {error.strerror or error}")

    def record(self, kind: str, **fields: object) -> None:
        """Append an event to the journal, and print it if the user needs to see it."""
        self.check_lease()
        row = {"kind": kind, "time": time.time(), **fields}
        row |= {name: mask_secrets(row[name]) for name in _SETTINGS_FIELDS if name in row}
        row |= {name: hide_secrets(str(row[name])) for name in _MESSAGE_FIELDS if row.get(name)}
        self._journal.append(row)
        if kind == "start" and not self.config.takeover:
            self._announce()
        elif text := describe_event(row, self.config.minimum):
            self.print(text)

    def note(self, text: str) -> None:
        """Record and print a message."""
        self.record("note", text=text)

    def _announce(self) -> None:
        config = self.config
        where = config.location
        self.print(f"Starting {count_workers(config.first_workers)}. The run directory is {where}.")
        if config.gather_machines > 1:
            self.print(
                f"Waiting up to {config.gather_seconds:g} s for all {config.gather_machines} machines."
            )
        if config.minimum > config.start:
            self.print(
                f"Training starts once other machines bring the run to {config.minimum} workers."
            )
        has_one_replica = max(config.first_workers, config.minimum) == config.replica_size > 1
        if has_one_replica and not config.restarts_trainer:
            self.print(
                "The run starts with a single replica, so a failure restarts all workers from the last "
                f"checkpoint. With {2 * config.replica_size} workers, a failure would cost one step."
            )
        has_checkpoint = any(self._run_dir.glob("checkpoints/**/step-*"))
        if config.resume and not has_checkpoint and not config.restart_option:
            self.print(f"{where} has no checkpoint, so training starts at step 0.")

    def write_metrics(self, rows: Iterable[tuple[str, Mapping[str, object]]]) -> None:
        for name, row in rows:
            if name not in self._metrics:
                path = self._run_dir / "metrics" / f"{name}.jsonl"
                self._metrics[name] = BufferedJournal(path, self.print)
            self._metrics[name].append(row)

    def close_metrics(self, is_alive: Callable[[str], bool]) -> None:
        """Close the forwarded metrics of the workers that have exited."""
        for name, journal in list(self._metrics.items()):
            if not is_alive(name) and not journal.unwritten:
                self._metrics.pop(name).close()

    def has_open_metrics(self, name: str) -> bool:
        return name in self._metrics

    def show(self, status: RunStatus, local: Sequence[WorkerRecord]) -> None:
        """Show the ``local`` workers' new output, and the status."""
        for member in local:
            if member.advanced_at > self.console.debugged.get(member.name, math.inf):
                del self.console.debugged[member.name]
        self.console.follow(label_workers(local))
        if status.step > 0:
            self.console.show_status(progress_line(status))

    def write_run_config(self, row: dict[str, object]) -> None:
        config = self.config
        described = {key: value for key, value in row.items() if key not in ("kind", "time")}
        command = [config.python, *config.command]
        document = {**described, "command": command, "workers": config.workers_text}
        if config.groups is not None:
            document["groups"] = config.groups
        try:
            set_aside_if_foreign(self._run_dir, "run.json", _CONFIG_SIGNATURE)
            atomic_write(self._run_dir / "run.json", summary.to_json(mask_secrets(document)) + "\n")
        except OSError as error:
            self._warn_once("run.json cannot be written", error)

    def finish(
        self,
        exit_code: int,
        total_samples: int | None,
        *,
        is_handing_over: bool,
        has_progressed: bool,
    ) -> None:
        """Close the journals and write the summary. ``total_samples`` is the planned total."""
        self.record(
            "end",
            exit_code=exit_code,
            total_samples=total_samples,
            has_progressed=has_progressed,
            is_handed_over=is_handing_over,
        )
        where = self.config.location
        if is_handing_over:
            self.print("Another machine takes over and continues the run.")
        elif exit_code == RESUMABLE and self.config.auto_resume:
            self.print("The run stopped early. To continue, repeat the command.")
        elif exit_code == RESUMABLE:
            self.print(
                f"The run stopped early. To continue, put --resume --run-dir {where} before the script."
            )
        for journal in (self._journal, *self._metrics.values()):
            journal.close()
        self._write_summary(exit_code)
        results = self.summary if exit_code == 0 and self.summary else {}
        if results.get("steps") or results.get("attempts"):
            self.print(describe_finish(results))
        if isinstance(goal := results.get("goal"), dict):
            self.print(format_goal(goal))
        elif results.get("wanted_workers"):
            return  # The estimate below is for a batch that follows the workers.
        elif isinstance(noise := results.get("noise_scale"), dict) and is_faster_with_more(noise):
            self.print(f"{format_options(noise)} See `shoal advise {where}`.")

    def _write_summary(self, exit_code: int) -> None:
        path = self._run_dir / "summary.json"
        try:
            self.summary = summary.build_summary(self._run_dir, exit_code, self._journal.unwritten)
            self.check_lease()
            set_aside_if_foreign(self._run_dir, path.name, _SUMMARY_SIGNATURE)
            atomic_write(path, summary.to_json(self.summary) + "\n")
            self.summary_path = path
        except (OSError, UsageError) as error:
            self.print(f"Could not write summary.json: {error}")
            if has_signature(path, _SUMMARY_SIGNATURE):  # An earlier launch's would be stale.
                with contextlib.suppress(OSError):
                    path.unlink()

    def discard(self, error: str) -> None:
        """Remove what shoal has written in this launch, which has failed with ``error``.

        The logs stay if they say more than that, and so does every file of the script's or the user's.
        """
        self.check_lease()
        self._journal.close()
        try:
            self._keep_logs(error)
            for log in self._logs.values():
                log.unlink(missing_ok=True)
            if self._journal_start == 0:
                self._journal.path.unlink()
                remove_paths(list_worker_files(self._run_dir) - self._earlier_files)
                remove_created(self.created)
            elif not self._journal.open().was_thinned:
                os.truncate(self._journal.path, self._journal_start)
        except OSError as failure:
            self._warn_once(f"Could not clean up {self._run_dir}", failure)

    def _keep_logs(self, error: str) -> None:
        """Rename the logs that say more than ``error``. The next launch's workers get the same names."""
        logs = [log for log in self._logs.values() if log.exists()]
        if all(EXIT_LINE.sub("", read_tail(log)).strip() in ("", error) for log in logs):
            return
        directory = logs[0].parent
        prefixes = (f"failed-start-{number}-" for number in itertools.count(1))
        prefix = next(each for each in prefixes if not any(directory.glob(f"{each}*")))
        for log in logs:
            log.rename(log.with_name(prefix + log.name))
        self.print(f"The workers' output is in {directory / prefix}*.log.")


class BufferedJournal:
    """A journal that buffers rows in memory while the disk is full or unavailable.

    Each append retries the buffered rows in order. Rows beyond ``max_rows`` are dropped.
    ``check`` is that of :class:`BoundedJournal`.
    """

    def __init__(
        self,
        path: Path,
        print_line: Callable[[str], None],
        max_rows: int = MAX_BUFFERED_ROWS,
        check: Callable[[], None] = lambda: None,
    ) -> None:
        self.path = path
        self.unwritten: list[Mapping[str, object]] = []
        self._print, self._max_rows = print_line, max_rows
        self._check = check
        self._journal: BoundedJournal | None = None
        self._lost = 0
        self._has_failed = False

    def open(self) -> BoundedJournal:
        """Open the file now instead of on the first append. May raise ``OSError``."""
        self._journal = self._journal or BoundedJournal(self.path, self._check)
        return self._journal

    def append(self, row: Mapping[str, object]) -> None:
        if len(self.unwritten) < self._max_rows:
            self.unwritten.append(row)
        else:
            self._lost += 1
        try:
            self._write()
        except OSError as error:
            if not self._has_failed:
                self._has_failed = True
                self._print(
                    f"Cannot write {self.path.name} ({error.strerror or error}). Training continues, "
                    "and buffered rows will be written when possible."
                )

    def close(self) -> None:
        """Retry the buffered rows, close the file and report how many were lost."""
        with contextlib.suppress(OSError):
            self._write()
        if self._journal is not None:
            with contextlib.suppress(OSError):
                self._journal.close()
        missing = len(self.unwritten) + self._lost
        if missing:
            self._print(f"{missing} rows of {self.path.name} could not be written")

    def _write(self) -> None:
        while self.unwritten:
            self.open().append(self.unwritten[0])
            del self.unwritten[0]
