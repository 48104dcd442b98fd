"""Tell a launcher that its machine is about to be preempted."""

from __future__ import annotations

import contextlib
import subprocess
import threading
from collections.abc import Callable
from pathlib import Path

COMMAND_INTERVAL_SECONDS = 1.0
COMMAND_TIMEOUT_SECONDS = 10.0
_SHELL_ERRORS = (126, 127)  # not executable, not found


class PreemptionNotices:
    """Watches a file and a command. One object serves all the roles that a launcher has in a run.

    Args:
        path: Creating or modifying this file is a notice. It lists worker names (``w1 w2``), or is
            empty to address the machine. A file that exists already is not a notice, because a
            stopped spot machine keeps its disk.
        command: A shell command that exits with 0 once the machine has a notice.
    """

    def __init__(
        self, path: Path | None, command: str | None, print_line: Callable[[str], None]
    ) -> None:
        self._path = path
        self._print = print_line
        self._seen = self._read_stamp()
        self._is_preempted = threading.Event()
        self._is_closed = threading.Event()
        if self._seen is not None:
            print_line(f"Ignoring the notice file {path}, which is older than this launch.")
        if command:
            threading.Thread(
                target=self._run_command, args=(command,), name="shoal-notice", daemon=True
            ).start()

    def poll(self) -> list[str] | None:
        """Return the workers that a new notice names (none for the machine), or else None."""
        if self._is_preempted.is_set():
            self._is_preempted.clear()
            return []
        stamp = self._read_stamp()
        if self._path is None or stamp in (None, self._seen):
            return None
        try:
            names = self._path.read_text(errors="replace").split()
        except OSError:
            return None
        self._seen = stamp
        return names

    def close(self) -> None:
        self._is_closed.set()

    def _read_stamp(self) -> tuple[int, int] | None:
        if self._path is not None:
            with contextlib.suppress(OSError):
                status = self._path.stat()
                return status.st_mtime_ns, status.st_ino
        return None

    def _run_command(self, command: str) -> None:
        has_warned = False
        while not self._is_closed.is_set():
            try:
                done = subprocess.run(
                    command,
                    shell=True,
                    stdin=subprocess.DEVNULL,
                    capture_output=True,
                    timeout=COMMAND_TIMEOUT_SECONDS,
                )
            except subprocess.TimeoutExpired:  # its text quotes the command, which may hold a key
                problem = f"it took over {COMMAND_TIMEOUT_SECONDS:g} s"
            except OSError as error:
                problem = str(error)
            else:
                if done.returncode == 0:
                    self._is_preempted.set()
                    return
                is_broken = done.returncode in _SHELL_ERRORS
                problem = done.stderr.decode(errors="replace").strip() if is_broken else ""
            if problem and not has_warned:
                has_warned = True
                self._print(f"--notice-command failed, so a preemption may be missed: {problem}")
            self._is_closed.wait(COMMAND_INTERVAL_SECONDS)
