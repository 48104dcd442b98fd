"""Starting processes so that none outlives the supervisor, and learning of their ends.

Every process gets a session of its own. Two things end it with its supervisor: the kernel's
parent-death signal, which reaches the process itself at once, and a guard process, which kills
whole groups and so the children that a worker had. Both work for a supervisor killed by SIGKILL.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from types import FrameType
from typing import IO

from shoal.launcher.worker_main import PARENT_VARIABLE
from shoal.transfer.leftovers import sweep

HERE = Path(__file__).parent


class ChildProcess:
    """One child in a process group of its own."""

    def __init__(self, popen: subprocess.Popen[bytes]) -> None:
        self._popen = popen
        self.pid = popen.pid

    def poll(self) -> int | None:
        """Its exit status (negative: the signal that ended it), None while it runs.

        What is left of its group is killed before the status is taken: until then the number of the
        group belongs to nobody else.
        """
        if self._popen.returncode is None:
            flags = os.WEXITED | os.WNOHANG | os.WNOWAIT
            if os.waitid(os.P_PID, self.pid, flags) is None:
                return None
            self.kill()
        return self._popen.poll()

    def wait(self) -> None:
        """Block until it has ended."""
        self._popen.wait()

    def send(self, number: int) -> None:
        """Send a signal to the process alone, if it is still there."""
        if self._popen.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def kill(self) -> None:
        """SIGKILL for the whole group."""
        if self._popen.returncode is None:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(self.pid, signal.SIGKILL)


class ProcessManager:
    """Starts children and keeps the guard informed. To be used from the main thread alone.

    The parent-death signal fires when the *thread* that started the child ends, so the starting
    thread must be one that lives as long as the process.

    Args:
        python: the interpreter for the children.

    Attributes:
        say: shows a line.
    """

    def __init__(self, python: str = sys.executable) -> None:
        assert threading.current_thread() is threading.main_thread()
        self._python = python
        self.say: Callable[[str], None] = lambda _text: None
        self._children: list[ChildProcess] = []
        self._guard = subprocess.Popen(
            [sys.executable, "-I", "-S", str(HERE / "guard_main.py")],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            start_new_session=True,
        )

    def start(
        self, program: str, arguments: Sequence[str], environment: Mapping[str, str], log: Path
    ) -> ChildProcess:
        """Start ``program`` (a file beside this one) with both outputs appended to ``log``.

        Raises:
            OSError: no process can be started. A log that cannot be opened is said, and done without.
        """
        with self._open(log) as output:
            popen = subprocess.Popen(
                [self._python, str(HERE / program), *arguments],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                env={**environment, PARENT_VARIABLE: str(os.getpid())},
                start_new_session=True,
            )
        process = ChildProcess(popen)
        self._children.append(process)
        self._tell("+", process.pid)
        return process

    def forget(self, process: ChildProcess) -> None:
        """The process has ended and its status was taken; what it left in shared memory is removed."""
        if process in self._children:
            self._children.remove(process)
            self._tell("-", process.pid)
            sweep()

    def close(self) -> None:
        """Kill every child that is left, and end the guard."""
        for process in list(self._children):
            process.kill()
            process.wait()
            self.forget(process)
        assert self._guard.stdin is not None
        with contextlib.suppress(OSError):
            self._guard.stdin.close()
        self._guard.wait()

    def _open(self, log: Path) -> IO[bytes]:
        try:
            log.parent.mkdir(parents=True, exist_ok=True)
            return log.open("ab")
        except OSError as error:
            self.say(f"{log.name}: cannot be written ({error.strerror or error})")
            return open(os.devnull, "ab")

    def _tell(self, sign: str, group: int) -> None:
        assert self._guard.stdin is not None
        with contextlib.suppress(OSError):
            self._guard.stdin.write(f"{sign}{group}\n".encode())
            self._guard.stdin.flush()


def last_line(log: Path) -> str:
    """The last line with something on it, or an empty text."""
    lines = [line for line in _tail(log).splitlines() if line.strip()]
    return lines[-1].strip() if lines else ""


def last_traceback(log: Path) -> str:
    """The last traceback in a log, to the end of the log; its last lines where there is none."""
    text = _tail(log)
    start = text.rfind("Traceback (most recent call last):")
    # A chained exception has several headers: go back to the first of the chain.
    chain = ("another exception occurred:\n\n", "direct cause of the following exception:\n\n")
    while start > 0 and text[:start].endswith(chain):
        start = text.rfind("Traceback (most recent call last):", 0, start)
    if start >= 0:
        return text[start:].rstrip()
    return "\n".join(text.rstrip().splitlines()[-10:])


def _tail(log: Path, size: int = 1 << 16) -> str:
    try:
        with log.open("rb") as file:
            file.seek(max(0, os.fstat(file.fileno()).st_size - size))
            return file.read().decode(errors="replace")
    except OSError:
        return ""


"""Signals as a queue that a loop reads, and a way for other threads to wake that loop."""


STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class SignalQueue:
    """Installs handlers for the stop signals and the end of children. Main thread only.

    Handlers only note the signal's number; a byte in a pipe ends the loop's wait. No lock is taken,
    so a signal may come at any moment.
    """

    def __init__(self) -> None:
        self._read, self._write = os.pipe()
        os.set_blocking(self._read, False)
        os.set_blocking(self._write, False)
        self._taken: list[int] = []
        self._old_wakeup = signal.set_wakeup_fd(self._write, warn_on_full_buffer=False)
        self._old = {number: signal.signal(number, self._note) for number in STOP_SIGNALS}
        self._old[signal.SIGCHLD] = signal.signal(signal.SIGCHLD, lambda _number, _frame: None)

    def wake(self) -> None:
        """End the loop's wait; from any thread."""
        # A full pipe wakes as well; a closed one has nobody to wake.
        with contextlib.suppress(OSError):
            os.write(self._write, b"\0")

    def wait(self, seconds: float) -> None:
        """Wait for a signal, an ended child or a :meth:`wake`, at most ``seconds``."""
        select.select([self._read], [], [], seconds)
        with contextlib.suppress(BlockingIOError):
            while os.read(self._read, 4096):
                pass

    def take(self) -> list[int]:
        """Stop signals since the last call, oldest first."""
        taken: list[int] = []
        while self._taken:
            taken.append(self._taken.pop(0))
        return taken

    def close(self) -> None:
        """Restore what was there before."""
        for number, handler in self._old.items():
            signal.signal(number, handler)
        signal.set_wakeup_fd(self._old_wakeup)
        read, write, self._write = self._read, self._write, -1
        os.close(read)
        os.close(write)

    def _note(self, number: int, _frame: FrameType | None) -> None:
        self._taken.append(number)
