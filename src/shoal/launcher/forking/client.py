"""Start processes through a fork server. :mod:`shoal.launcher.forking.server` has the protocol.

Whenever forking fails, the same command is started in a new interpreter instead.
"""

from __future__ import annotations

import contextlib
import math
import os
import pickle
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import IO, ClassVar, NoReturn

from shoal._support.fs import open_nameless_file
from shoal._support.processes import STACK_SIGNAL, LoggedTerminal, adopt_orphans, signal_main_thread
from shoal._support.worker_env import RUN_FILES_VARIABLE
from shoal.launcher.forking.preload import is_per_process
from shoal.launcher.forking.server import RESTART_MARK, SERVER_VARIABLE

# "0" turns forking off.
FORK_VARIABLE = "SHOAL_FORK"
# A process in a hung driver call survives SIGKILL. A healthy one may need a while to free its memory.
KILL_SECONDS = 60.0

# This process adopts orphans only while it waits for a fork, because it reaps no others.
_waiting: set[ChildProcess] = set()


class _Child:
    """The part of ``Popen`` that a child needs which ``subprocess`` did not start."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None

    def poll(self) -> int | None:
        if self.returncode is None:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            self.returncode = os.waitstatus_to_exitcode(status) if pid else None
        return self.returncode


def _spawn(
    command: Sequence[str],
    environment: Mapping[str, str],
    stdin: int | None,
    output: int,
    *inherited: int,
) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        command,
        env=environment,
        stdin=stdin,
        stdout=output,
        stderr=output,
        pass_fds=inherited,
        start_new_session=True,
    )


class ChildProcess:
    """A child of this process that leads its own session and process group.

    Attributes:
        pid: None while it waits for the fork server. :meth:`poll` then starts it, and a signal ends it.
        on_start: Receives the pid.
        terminal: It is closed after the exit.
        has_survived_kill: It still existed ``KILL_SECONDS`` after SIGKILL, and counts as killed.
    """

    def __init__(
        self, command: Sequence[str], environment: Mapping[str, str], stdin: int | None, output: int
    ) -> None:
        """``stdin`` is as for ``Popen``, and ``output`` receives standard output and error."""
        self.pid: int | None = None
        self.on_start: Callable[[int], object] = lambda _pid: None
        self.terminal: LoggedTerminal | None = None
        self.has_survived_kill = False
        self._give_up_at = math.inf
        self.command = list(command)
        self.environment = dict(environment)
        self.stdin = stdin
        self._output = output
        self._directory = os.getcwd()
        self._process: subprocess.Popen[bytes] | _Child | None = None
        self._code: int | None = None
        self._channel: socket.socket | None = None
        self._server_log = -1
        self._close_server: Callable[[], None] = lambda: None
        self._owned = contextlib.ExitStack()

    def spawn(self) -> None:
        """Start a new interpreter now, or raise ``OSError``."""
        self._adopt(_spawn(self.command, self.environment, self.stdin, self._output))

    def _adopt(self, process: subprocess.Popen[bytes] | _Child) -> None:
        self._process = process
        self.pid = process.pid
        self.on_start(process.pid)

    def request_fork(
        self, requests: socket.socket, server_log: IO[bytes], close_server: Callable[[], None]
    ) -> None:
        """Ask a server for the fork, or raise ``OSError``. The caller may then close its descriptors."""
        self._close_server = close_server
        with contextlib.ExitStack() as owned:
            channel, theirs = socket.socketpair()
            owned.enter_context(channel)
            owned.callback(lambda: (_waiting.discard(self), adopt_orphans(bool(_waiting))))
            _waiting.add(self)
            adopt_orphans(True)

            def copy(descriptor: int) -> int:
                owned.callback(os.close, descriptor := os.dup(descriptor))
                return descriptor

            output = copy(self._output)
            stdin = self.stdin if self.stdin is None or self.stdin < 0 else copy(self.stdin)
            self._server_log = copy(server_log.fileno())
            with theirs:
                socket.send_fds(requests, [b"."], [theirs.fileno()])
            self._output = output
            self.stdin = stdin
            self._channel = channel
            self._owned = owned.pop_all()

    def try_start(self, *, wait: bool = False) -> None:
        """Let a waiting process run if the server has forked it or has died."""
        if (channel := self._channel) is None:
            return
        poller = select.poll()
        poller.register(channel, select.POLLIN)
        if not poller.poll(None if wait else 0):
            return
        self._channel = None
        # The process may be dead, which its exit code shows.
        with self._owned, contextlib.suppress(OSError):
            if pid := _read_pid(channel):
                self._adopt(_Child(pid))
                streams = [n for n in (self._output, self.stdin) if n is not None and n >= 0]
                socket.send_fds(channel, [b"."], streams)
                request = (self.command, self.environment, self._directory, self._read_server_log())
                channel.sendall(pickle.dumps(request))
            else:
                self.spawn()
        if self._process is None:
            self._code = 1

    def _read_server_log(self) -> bytes:
        return os.pread(self._server_log, 1 << 20, 0).rpartition(RESTART_MARK)[2]

    def poll(self) -> int | None:
        """Return the exit code (negative for a signal), or None while the process runs.

        The rest of its group is killed before it is reaped, while the group id cannot be reused.
        """
        if self._process is None:
            self.try_start()
        elif self._code is None and (
            _has_exited(self._process) or time.monotonic() >= self._give_up_at
        ):
            self.kill()
            self.wait()
        return self._code

    def wait(self) -> None:
        """Wait until a process that was killed has exited or is given up, and its log is complete."""
        if self._process is not None and self._code is None:
            code = _wait_until(self._process, self._give_up_at)
            self.has_survived_kill = code is None
            self._code = -signal.SIGKILL if code is None else code
        if self.terminal is not None:
            self.terminal.close()

    def send(self, signum: int) -> None:
        """Send a signal to the process only."""
        # A thread that is starting can take a process's signal first, and has no stack to print.
        self._signal(signal_main_thread if signum == STACK_SIGNAL else os.kill, signum)

    def kill(self) -> None:
        """Send SIGKILL to the whole process group."""
        self._give_up_at = min(self._give_up_at, time.monotonic() + KILL_SECONDS)
        self._signal(os.killpg, signal.SIGKILL)

    def _signal(self, send: Callable[[int, int], None], signum: int) -> None:
        if (channel := self._channel) is not None:
            self._channel = None
            with self._owned:
                channel.shutdown(socket.SHUT_RDWR)
                if pid := _read_pid(channel):
                    _kill(_Child(pid))
                elif signum == signal.SIGKILL:
                    # An import may hang, and would hold up every replacement too.
                    self._close_server()
                    with contextlib.suppress(OSError):
                        os.write(self._output, self._read_server_log())
            self._code = -signum
            self.wait()
        elif self._code is None and self.pid is not None:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                send(self.pid, signum)


def _has_exited(process: subprocess.Popen[bytes] | _Child) -> bool:
    if not hasattr(os, "waitid"):  # macOS before Python 3.13
        return process.poll() is not None
    return os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None


def _read_pid(channel: socket.socket) -> int:
    """Return 0 if the other end is closed."""
    try:
        return int(channel.recv(32) or 0)
    except ConnectionError:
        return 0


def _kill(process: subprocess.Popen[bytes] | _Child) -> None:
    if process.returncode is None:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, signal.SIGKILL)
        os.kill(process.pid, signal.SIGKILL)  # It may not lead its group yet.
        _wait_until(process, time.monotonic() + KILL_SECONDS)


def _wait_until(process: subprocess.Popen[bytes] | _Child, deadline: float) -> int | None:
    while (code := process.poll()) is None and time.monotonic() < deadline:
        time.sleep(0.002)
    return code


class ForkServer:
    """Starts Python programs that call :func:`shoal.launcher.forking.server.serve`, from one thread.

    The server is the program itself, paused after its imports. It starts with the first process, and
    again if it has died, or if the command or a variable that is not per process changes.
    """

    # The one that launchers in this process use instead of their own.
    shared: ClassVar[ForkServer | None] = None

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | _Child | None = None
        self._key: object = None
        self._requests: socket.socket | None = None
        self._log: IO[bytes] | None = None
        self._owned = contextlib.ExitStack()

    @contextlib.contextmanager
    def share(self) -> Iterator[None]:
        """Serve all launches in the block, unless another server does, and then close."""
        previous = ForkServer.shared
        ForkServer.shared = previous or self
        try:
            yield
        finally:
            ForkServer.shared = previous
            self.close()

    def start(self, process: ChildProcess, screen: int | None = None) -> None:
        """Request a process without waiting for it. A failed spawn raises ``OSError``.

        If it writes to a terminal, ``screen`` is the descriptor of one with the same size.
        """
        if sys.platform == "linux" and process.environment.get(FORK_VARIABLE) != "0":
            with contextlib.suppress(OSError):
                self._ensure_running(process, screen)
                assert self._requests is not None
                assert self._log is not None
                process.request_fork(self._requests, self._log, self.close)
                return
        process.spawn()

    def fork_from_here(self, run: Callable[[], NoReturn]) -> None:
        """Serve every command from a fork of this process, which calls ``run`` instead of the program.

        Nothing is checked: the processes get whatever this one has imported, and its hash seed.
        """
        with self._open() as theirs:
            if (pid := os.fork()) == 0:
                try:
                    self._owned.close()
                    os.setsid()
                    os.environ[SERVER_VARIABLE] = f"{os.getppid()} {theirs.detach()}"
                    run()
                finally:
                    os._exit(1)
        self._process = _Child(pid)

    def close(self) -> None:
        """End the server. Its processes go on."""
        if self._process is not None:
            _kill(self._process)
        self._process = None
        self._key = None
        self._owned.close()

    def _open(self) -> socket.socket:
        """Create the log and the connection of a new server, and return its end."""
        self.close()
        self._log = self._owned.enter_context(open_nameless_file("fork-server"))
        self._requests, theirs = socket.socketpair()
        self._owned.enter_context(self._requests).setblocking(False)
        return theirs

    def _ensure_running(self, process: ChildProcess, screen: int | None) -> None:
        common = {k: v for k, v in process.environment.items() if not is_per_process(k)}
        command = process.command
        stdin = None if process.stdin is None else subprocess.DEVNULL
        key = (command, common, stdin, screen)
        if self._process is not None and self._process.poll() is None and self._key in (None, key):
            return
        with self._open() as theirs:
            output = self._log
            assert output is not None
            if screen is not None:
                terminal = LoggedTerminal(open(os.dup(output.fileno()), "ab"), screen)  # noqa: SIM115
                self._owned.callback(terminal.close)
                output = terminal.output
            own = {"LOCAL_RANK": "0", SERVER_VARIABLE: f"{os.getpid()} {theirs.fileno()}"}
            if RUN_FILES_VARIABLE in process.environment:
                own[RUN_FILES_VARIABLE] = process.environment[RUN_FILES_VARIABLE]
            self._process = _spawn(command, common | own, stdin, output.fileno(), theirs.fileno())
        self._key = key
