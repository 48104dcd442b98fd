"""Child processes that cannot outlive the launcher, and signal handling for its main loop.

Each child gets its own session. If the launcher dies, even by SIGKILL, the kernel's parent-death
signal kills the child and a guard process kills the rest of its process group.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import subprocess
import sys
import tempfile
import termios
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property, partial
from pathlib import Path
from types import FrameType
from typing import IO, TextIO

from shoal._support.fs import atomic_write
from shoal._support.processes import SCHEDULER_SIGNALS, LoggedTerminal
from shoal._support.worker_env import TOKEN_FILE_VARIABLE, TOKEN_VARIABLE
from shoal.distributed.transfer.leftovers import sweep
from shoal.launcher.forking.client import ChildProcess, ForkServer
from shoal.launcher.worker.exit_line import read_until_exit
from shoal.launcher.worker.worker_main import PARENT_VARIABLE

HERE = Path(__file__).parent

STOP_SIGNALS = (signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, *SCHEDULER_SIGNALS)


class ProcessManager:
    """Starts children and registers them with the guard process.

    Use it only from the main thread: the parent-death signal fires when the starting thread exits.

    Args:
        stream: Where the workers' output is shown. If that is standard output or error, they share the
            launcher's input. If it is a terminal, each of them writes to a terminal too.
    """

    def __init__(self, python: str = sys.executable, stream: TextIO | None = None) -> None:
        assert threading.current_thread() is threading.main_thread()
        self._python = python
        self._stream = stream if stream in (sys.stdout, sys.stderr) else None
        # A worker that is killed at a debugger's prompt leaves the terminal without echo.
        self._input_modes = termios.tcgetattr(0) if self._stream and os.isatty(0) else None
        self.print_line: Callable[[str], None] = lambda _text: None
        self._children: list[ChildProcess] = []
        self._after_exit: dict[ChildProcess, Callable[[], None]] = {}
        self._server = ForkServer()
        self._guard = subprocess.Popen(
            [sys.executable, "-I", "-S", str(HERE / "guard_main.py")],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            start_new_session=True,
        )

    def start(
        self, program: str, arguments: Sequence[str], environment: Mapping[str, str], log: Path
    ) -> ChildProcess:
        """Start ``program``, a file in this package or ``-m``, and append its output to ``log``.

        If the log cannot be opened, the output is discarded. A failed spawn raises ``OSError``.
        """
        is_worker = program == "worker_main.py"
        stream = self._stream if is_worker else None
        command = [self._python, program if program == "-m" else str(HERE / program), *arguments]
        environment = {**environment, PARENT_VARIABLE: str(os.getpid())}
        if token := environment.pop(TOKEN_VARIABLE, None):
            environment[TOKEN_FILE_VARIABLE] = str(self._store_token(token))
        stdin = None if stream else subprocess.DEVNULL
        terminal = None
        with contextlib.ExitStack() as cleanup:
            output = cleanup.enter_context(self._open(log))
            if stream is not None and stream.isatty():
                with contextlib.suppress(OSError):
                    terminal = LoggedTerminal(output, stream.fileno())
                    cleanup.pop_all()
                    cleanup.push(lambda failure, *_: failure and terminal.close())
                    output = terminal.output
            process = ChildProcess(command, environment, stdin, output.fileno())
            process.terminal = terminal
            process.on_start = partial(self._notify_guard, "+")
            if is_worker:
                screen = stream.fileno() if stream and terminal else None
                (ForkServer.shared or self._server).start(process, screen)
            else:
                process.spawn()
        self._children.append(process)
        return process

    def after_exit(self, process: ChildProcess, action: Callable[[], None]) -> None:
        """Call ``action`` once the child has been reaped, however it ends."""
        self._after_exit[process] = action

    def forget(self, process: ChildProcess) -> None:
        """Unregister a reaped child and free the shared memory it left."""
        if process in self._children:
            self._children.remove(process)
            if process.pid is not None:
                self._notify_guard("-", process.pid)
                sweep()
            if action := self._after_exit.pop(process, None):
                action()

    def allow_until(self, deadline: float) -> None:
        """Have the children suspended from this monotonic time until a later one is set. Thread-safe."""
        self._notify_guard("=", deadline)

    @cached_property
    def directory(self) -> Path:
        """A private directory on the local disk, which is removed however the launcher ends."""
        path = tempfile.mkdtemp(prefix="shoal-")
        self._notify_guard(":", path)
        return Path(path)

    def close(self) -> None:
        """Kill the remaining children and stop the guard."""
        for process in self._children:
            process.kill()
        for process in list(self._children):
            process.wait()
            self.forget(process)
        self._server.close()
        assert self._guard.stdin is not None
        with contextlib.suppress(OSError):
            self._guard.stdin.close()
        self._guard.wait()
        with contextlib.suppress(OSError, termios.error):
            # A background job would be stopped for this, and has not read the terminal.
            if self._input_modes is not None and os.tcgetpgrp(0) == os.getpgrp():
                termios.tcsetattr(0, termios.TCSANOW, self._input_modes)

    def _store_token(self, token: str) -> Path:
        """Write it only if needed, so that a replacement also starts on a full disk."""
        path = self.directory / "token"
        if not path.exists() or path.read_text() != token:
            self.directory.mkdir(mode=0o700, exist_ok=True)  # Systems remove old temporary files.
            atomic_write(path, token, fsync=False, mode=0o600)
        return path

    def _open(self, log: Path) -> IO[bytes]:
        try:
            log.parent.mkdir(parents=True, exist_ok=True)
            return log.open("ab")
        except OSError as error:
            self.print_line(f"{log.name} cannot be written ({error.strerror or error}).")
            return open(os.devnull, "ab")

    def _notify_guard(self, sign: str, value: object) -> None:
        assert self._guard.stdin is not None
        with contextlib.suppress(OSError, ValueError):  # ValueError: it is closed
            self._guard.stdin.write(os.fsencode(f"{sign}{value}\n"))
            self._guard.stdin.flush()


def last_traceback(log: Path) -> str:
    """Return a log from its last traceback onward, or its last lines if it has none."""
    text = read_until_exit(log)
    start = text.rfind("Traceback (most recent call last):")
    # A chained exception has several headers: go back to the first of the chain.
    chain = ("another exception occurred:\n\n", "direct cause of the following exception:\n\n")
    while start > 0 and text[:start].endswith(chain):
        start = text.rfind("Traceback (most recent call last):", 0, start)
    if start >= 0:
        return text[start:].rstrip()
    return "\n".join(text.rstrip().splitlines()[-10:])


class SignalQueue:
    """Queues stop signals and wakes the main loop through a pipe. Main thread only.

    The handlers take no locks, so a signal is safe at any point.

    Args:
        listed: Those of ``--signals-to-handle``, which stop the run too.

    Attributes:
        has_received: Whether any stop signal has arrived, even one that the main loop has not read.
    """

    def __init__(self, listed: Sequence[int] = ()) -> None:
        self._forwarded = {*SCHEDULER_SIGNALS, *listed}
        self._read, self._write = os.pipe()
        os.set_blocking(self._read, False)
        os.set_blocking(self._write, False)
        self._received: list[int] = []
        self.has_received = False
        self._old_wakeup = signal.set_wakeup_fd(self._write, warn_on_full_buffer=False)
        handled = {*STOP_SIGNALS, *listed}
        self._old = {signum: signal.signal(signum, self._enqueue) for signum in handled}
        self._old[signal.SIGCHLD] = signal.signal(signal.SIGCHLD, lambda _number, _frame: None)

    def choose_forwarded(self, received: int) -> int:
        """Return the signal that ends the ranks in restart mode, after the launcher has received one."""
        return received if received in self._forwarded else signal.SIGTERM

    def wake(self) -> None:
        """Interrupt :meth:`wait`. Safe from any thread."""
        # A full pipe already wakes the loop, and a closed one has no reader.
        with contextlib.suppress(OSError):
            os.write(self._write, b"\0")

    def wait(self, seconds: float) -> None:
        """Wait up to ``seconds`` for a signal, a child's exit or :meth:`wake`."""
        select.select([self._read], [], [], seconds)
        with contextlib.suppress(BlockingIOError):
            while os.read(self._read, 4096):
                pass

    def drain(self) -> list[int]:
        """Return the stop signals received since the last call, oldest first."""
        received: list[int] = []
        while self._received:
            received.append(self._received.pop(0))
        return received

    @contextlib.contextmanager
    def interruptible(self) -> Iterator[None]:
        """Let Ctrl-C raise ``KeyboardInterrupt`` in a long transfer, during which nothing reads the queue."""
        signal.signal(signal.SIGINT, signal.default_int_handler)
        try:
            yield
        finally:
            signal.signal(signal.SIGINT, self._enqueue)

    def close(self) -> None:
        """Restore the previous handlers."""
        for signum, handler in self._old.items():
            signal.signal(signum, handler)
        signal.set_wakeup_fd(self._old_wakeup)
        read, write, self._write = self._read, self._write, -1
        os.close(read)
        os.close(write)

    def _enqueue(self, signum: int, _frame: FrameType | None) -> None:
        self._received.append(signum)
        self.has_received = True
