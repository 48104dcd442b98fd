"""Start processes through a fork server. :mod:`shoal.forking.server` has the protocol.

Whenever forking fails, the same command is started in a new interpreter instead.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import select
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import IO, ClassVar, NoReturn

from shoal._support.processes import adopt_orphans
from shoal._support.terminal import LoggedTerminal
from shoal.forking.preload import is_per_process
from shoal.forking.server import RESTART_MARK, SERVER_VARIABLE

# "0" turns forking off.
FORK_VARIABLE = "SHOAL_FORK"

# This process adopts orphans only while it waits for a fork, because it reaps no others.
_waiting: set[ForkedProcess] = set()


class _Child:
    """The part of ``Popen`` that a child needs which ``subprocess`` did not start."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None

    def poll(self) -> int | None:
        return self._reap(os.WNOHANG)

    def wait(self) -> int | None:
        return self._reap(0)

    def _reap(self, flags: int) -> int | None:
        if self.returncode is None:
            pid, status = os.waitpid(self.pid, flags)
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


class ForkedProcess:
    """A child of this process that leads its own session. It may have to wait for the server's imports.

    Attributes:
        process: None until :meth:`try_start` has started it, and if it never starts.
    """

    def __init__(
        self, command: Sequence[str], environment: Mapping[str, str], stdin: int | None, output: int
    ) -> None:
        self.process: subprocess.Popen[bytes] | _Child | None = None
        self._command = list(command)
        self._environment = dict(environment)
        self._stdin = stdin
        self._output = output
        self._channel: socket.socket | None = None
        self._server_log: IO[bytes] | None = None
        self._owned = contextlib.ExitStack()

    def spawn(self) -> None:
        """Start a new interpreter now, or raise ``OSError``."""
        self.process = _spawn(self._command, self._environment, self._stdin, self._output)

    def request_fork(self, requests: socket.socket, server_log: IO[bytes]) -> None:
        """Ask a server for the fork, or raise ``OSError``. The caller may then close its descriptors."""
        with contextlib.ExitStack() as owned:
            channel, theirs = socket.socketpair()
            owned.enter_context(channel)
            owned.callback(lambda: (_waiting.discard(self), adopt_orphans(bool(_waiting))))
            _waiting.add(self)
            adopt_orphans(True)

            def copy(descriptor: int) -> IO[bytes]:
                return owned.enter_context(open(os.dup(descriptor), "rb", buffering=0))

            output = copy(self._output).fileno()
            stdin = self._stdin
            if stdin is not None and stdin != subprocess.DEVNULL:
                stdin = copy(stdin).fileno()
            self._server_log = copy(server_log.fileno())
            with theirs:
                socket.send_fds(requests, [b"."], [theirs.fileno()])
            self._output = output
            self._stdin = stdin
            self._channel = channel
            self._owned = owned.pop_all()

    def try_start(self, *, wait: bool = False) -> None:
        """Let the process run if the server has forked it or has died. May raise ``OSError``."""
        if (channel := self._channel) is None:
            return
        poller = select.poll()
        poller.register(channel, select.POLLIN)
        if not poller.poll(None if wait else 0):
            return
        self._channel = None
        with self._owned:
            if not (pid := _read_pid(channel)):
                self.spawn()
                return
            self.process = _Child(pid)
            assert self._server_log is not None
            printed = os.pread(self._server_log.fileno(), 1 << 20, 0).rpartition(RESTART_MARK)[2]
            streams = [self._output, *(n for n in [self._stdin] if n is not None and n >= 0)]
            with contextlib.suppress(
                OSError
            ):  # The process may be dead, which its exit code shows.
                socket.send_fds(channel, [b"."], streams)
                channel.sendall(pickle.dumps((self._command, self._environment, printed)))

    def cancel(self) -> None:
        """Withdraw the request, unless the process has started."""
        if (channel := self._channel) is not None:
            self._channel = None
            with self._owned:
                channel.shutdown(socket.SHUT_RDWR)
                if pid := _read_pid(channel):
                    _kill(_Child(pid))

    def kill(self) -> None:
        """End the process and its group, or withdraw the request."""
        self.cancel()
        if self.process is not None:
            _kill(self.process)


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
        process.wait()


class ForkServer:
    """Starts Python programs that call :func:`shoal.forking.server.serve`, from one thread.

    The server is the program itself, paused after its imports. It starts with the first process, and
    again if it has died, or if the command, the directory or a variable that is not per process changes.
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

    def start(
        self,
        command: Sequence[str],
        environment: Mapping[str, str],
        stdin: int | None,
        output: int,
        screen: int | None = None,
    ) -> ForkedProcess:
        """Request a process without waiting for it. A failed spawn raises ``OSError``.

        Args:
            stdin: As for ``Popen``.
            output: The descriptor of its standard output and error.
            screen: If ``output`` is a terminal, the descriptor of one with the same size.
        """
        process = ForkedProcess(command, environment, stdin, output)
        if sys.platform == "linux" and environment.get(FORK_VARIABLE) != "0":
            with contextlib.suppress(OSError):
                self._ensure_running(command, environment, stdin is None, screen)
                assert self._requests is not None
                assert self._log is not None
                process.request_fork(self._requests, self._log)
                return process
        process.spawn()
        return process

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
        self._log = self._owned.enter_context(os.fdopen(os.memfd_create("fork-server"), "ab"))
        self._requests, theirs = socket.socketpair()
        self._owned.enter_context(self._requests).setblocking(False)
        return theirs

    def _ensure_running(
        self,
        command: Sequence[str],
        environment: Mapping[str, str],
        shares_input: bool,
        screen: int | None,
    ) -> None:
        common = {name: value for name, value in environment.items() if not is_per_process(name)}
        key = (list(command), common, os.getcwd(), shares_input, screen)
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
            stdin = None if shares_input else subprocess.DEVNULL
            self._process = _spawn(command, common | own, stdin, output.fileno(), theirs.fileno())
        self._key = key
