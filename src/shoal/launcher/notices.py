"""What a launcher polls for: a notice that its machine will be preempted, and edits to the script."""

from __future__ import annotations

import contextlib
import hashlib
import subprocess
import threading
from collections.abc import Callable
from pathlib import Path

COMMAND_INTERVAL_SECONDS = 1.0
COMMAND_TIMEOUT_SECONDS = 10.0
_MAX_NOTICE_BYTES = 1 << 16
SCRIPT_POLL_SECONDS = 1.0


class PreemptionNotices:
    """Watches a file and a command. One object serves all the roles that a launcher has in a run.

    Args:
        path: Creating or modifying this file is a notice. It lists worker names (``w1 w2``), or is
            empty to address the machine. A file that exists already is not a notice, because a
            stopped spot machine keeps its disk.
        command: A shell command that exits with 0 once the machine has a notice. It is taken to be
            broken if it fails and writes to standard error, since a pipeline hides the exit code.
    """

    def __init__(
        self, path: Path | None, command: str | None, print_line: Callable[[str], None]
    ) -> None:
        self._path = path
        self._command = command
        self._print = print_line
        self._seen = self._read_stamp()
        self._is_preempted = False
        self._is_reported = False
        self._has_warned = False
        self._is_closed = threading.Event()
        if self._seen is not None:
            print_line(f"Ignoring the notice file {path}, which is older than this launch.")
        if command:
            threading.Thread(target=self._watch_command, name="shoal-notice", daemon=True).start()

    def poll(self) -> list[str] | None:
        """Return the workers that a new notice names (none for the machine), or else None."""
        stamp, names = self._read_file()
        if names is None and self._is_preempted and not self._is_reported:
            names = []
        if names is not None:
            self._seen = stamp
        if names == []:
            self._is_preempted = self._is_reported = True
        return names

    def check_now(self, seconds: float = 2.0) -> bool:
        """Return whether the machine has a notice, asking the command now. :meth:`poll` still reports it."""
        return self._is_preempted or self._read_file()[1] == [] or self._ask(seconds)

    def close(self) -> None:
        self._is_closed.set()

    def _read_stamp(self) -> tuple[int, int] | None:
        if self._path is not None:
            with contextlib.suppress(OSError):
                status = self._path.stat()
                return status.st_mtime_ns, status.st_ino
        return None

    def _read_file(self) -> tuple[tuple[int, int] | None, list[str] | None]:
        stamp = self._read_stamp()
        if self._path is not None and stamp not in (None, self._seen):
            with contextlib.suppress(OSError), self._path.open("rb") as file:
                text = file.read(_MAX_NOTICE_BYTES).decode("utf-8-sig", errors="replace")
                return stamp, text.split()
        return self._seen, None

    def _watch_command(self) -> None:
        while not (self._is_closed.is_set() or self._ask(COMMAND_TIMEOUT_SECONDS)):
            self._is_closed.wait(COMMAND_INTERVAL_SECONDS)

    def _ask(self, seconds: float) -> bool:
        if not self._command:
            return False
        try:
            done = subprocess.run(
                self._command, shell=True, input=b"", capture_output=True, timeout=seconds
            )
        except subprocess.TimeoutExpired:  # its text quotes the command, which may hold a key
            problem = f"it took over {seconds:g} s"
        except OSError as error:
            problem = str(error)
        else:
            if done.returncode == 0:
                self._is_preempted = True
                return True
            problem = done.stderr.decode(errors="replace").strip()
        if problem and not self._has_warned:
            self._has_warned = True
            self._print(f"--notice-command failed, so a preemption may be missed: {problem}")
        return self._is_preempted


class ScriptChangeWatcher:
    """Detects edits to the training script, which workers started later would pick up.

    Attributes:
        sha256: Hash of the script at the start of the run, or None if it was unreadable.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self.sha256 = self._hash()
        self._known = self.sha256
        self._next_poll = 0.0

    def poll(self, now: float, *, force: bool = False) -> dict[str, object] | None:
        """Return event fields if the script changed. Checks once a second unless forced."""
        if now < self._next_poll and not force:
            return None
        self._next_poll = now + SCRIPT_POLL_SECONDS
        digest = self._hash()
        if digest == self._known:
            return None
        self._known = digest
        if digest == self.sha256:
            text = "has been restored to its original content."
        elif digest is None:
            text = "is no longer readable, so new workers will fail. Restore it."
        else:
            text = (
                "has changed since the start, so new workers will run different code. Restore it, "
                "or stop and resume the run."
            )
        return {
            "text": f"{self._path.name} {text}",
            "sha256_at_start": self.sha256 and self.sha256[:16],
            "sha256": digest and digest[:16],
        }

    def _hash(self) -> str | None:
        try:
            return hashlib.sha256(self._path.read_bytes()).hexdigest()
        except OSError:
            return None
