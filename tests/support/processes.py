"""Child processes for tests, forked from a server that has already imported torch.

A child starts in milliseconds. The server runs no tensor operations or threads, so it is safe to
fork::

    def worker(steps):  # must be importable
        processes.tell({"pid": os.getpid()})
        return steps * 2

    with processes.WorkerProcesses(tmp_path) as herd:
        child = herd.start(worker, 3, name="w0")
        child.message(timeout=10)  # {"pid": ...}
        child.result(timeout=10)   # 6

Output goes to ``DIRECTORY/NAME.log``. Leaving the block kills the remaining children. On Linux they
also die with the test process.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import multiprocessing
import multiprocessing.forkserver
import os
import pickle
import signal
import sys
import threading
import traceback
from collections import deque
from collections.abc import Callable, Mapping
from multiprocessing.connection import Connection, wait
from multiprocessing.context import ForkServerContext, ForkServerProcess
from multiprocessing.reduction import ForkingPickler
from pathlib import Path
from time import monotonic

from shoal._support.processes import die_with_parent
from shoal.launcher.worker.ports import reserve_port as reserve_port

# The first optimizer in a process imports torch._dynamo, which dominates start-up.
PRELOAD = (
    "torch",
    "torch.distributed",
    "torch._dynamo",
    "numpy",
    "shoal",
    "shoal.fleet.init",
    "tests.support.processes",
)
_OPTIONAL_PRELOAD = (
    "shoal.distributed.elastic.world",
    "torch.distributed.checkpoint",
    "torch.distributed.fsdp",
    "shoal.cli.run",
    "shoal.launcher.node",
    # Each launcher and each writer of a checkpoint would import these on use.
    "typer._adapters",
    "torch.distributed.checkpoint._fsspec_filesystem",
    "encodings.idna",
    "numpy.ctypeslib",
)

_pipe: Connection | None = None
# A child's exit status can be read only once, and starting any child polls all others. The second of
# two threads that poll at once would replace the status with 255.
_polling = threading.Lock()


class ChildFailed(AssertionError):
    """A child raised, died or timed out. The message includes the end of its log."""


def context() -> ForkServerContext:
    """Return the fork server's multiprocessing context."""
    chosen = multiprocessing.get_context("forkserver")
    assert isinstance(chosen, ForkServerContext)
    # The server skips modules that it cannot import.
    chosen.set_forkserver_preload([*PRELOAD, *_OPTIONAL_PRELOAD])
    return chosen


@functools.cache
def _wait_for_server() -> None:
    """Wait for the server's imports once, so that test timeouts need not cover them."""
    first = context().Process(target=os.getpid, name="first", daemon=True)
    with _polling:
        first.start()
        first.join()


def tell(message: object) -> None:
    """Send a picklable message from a child to :meth:`Child.message`."""
    assert _pipe is not None, "tell() works only in a process started by WorkerProcesses"
    _pipe.send(("message", message))


def hear(timeout: float | None = None) -> object:
    """Receive a message from :meth:`Child.send`, or raise TimeoutError after ``timeout`` seconds."""
    assert _pipe is not None, "hear() works only in a process started by WorkerProcesses"
    if not _pipe.poll(timeout):
        raise TimeoutError(f"No message from the test within {timeout} s.")
    return _pipe.recv()


def _release_server() -> None:
    """Close the pipe through which this child would keep the fork server alive after the test dies."""
    server = vars(vars(multiprocessing.forkserver)["_forkserver"])
    held = server["_forkserver_alive_fd"]
    server["_forkserver_alive_fd"] = None
    if held is not None:
        os.close(held)


def _run(
    pipe: Connection,
    log: str,
    path: list[str],
    environment: Mapping[str, str],
    target: str,
    function: bytes,
) -> None:
    global _pipe
    _release_server()
    die_with_parent()
    gc.freeze()  # A collection would copy the pages that this process shares with the server.
    os.environ.update(environment)
    sys.path[:] = path
    descriptor = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
    os.dup2(descriptor, 1)
    os.dup2(descriptor, 2)
    os.close(descriptor)
    sys.stdout = os.fdopen(1, "w", buffering=1, closefd=False)
    sys.stderr = os.fdopen(2, "w", buffering=1, closefd=False)
    _pipe = pipe
    try:
        import torch

        torch.set_num_threads(1)
        call, arguments, keywords = pickle.loads(function)
        outcome = ("result", call(*arguments, **keywords))
        code = 0
    except SystemExit as stop:
        outcome = ("exit", stop.code)
        code = stop.code if isinstance(stop.code, int) else int(stop.code is not None)
    except BaseException as error:
        traceback.print_exc()
        outcome = ("error", f"{target}: {type(error).__name__}: {error}")
        code = 1
    pipe.send(outcome)
    sys.stdout.flush()
    sys.stderr.flush()
    # Exit without waiting for leftover threads.
    os._exit(code)


class Child:
    """One process started by :class:`WorkerProcesses`."""

    def __init__(self, name: str, process: ForkServerProcess, pipe: Connection, log: Path):
        self.name = name
        self.log_path = log
        self._process = process
        self._pipe = pipe
        self._messages: deque[object] = deque()
        self._outcome: tuple[str, object] | None = None

    @property
    def pid(self) -> int:
        """The process id, also available after exit."""
        pid = self._process.pid
        assert pid is not None
        return pid

    @property
    def alive(self) -> bool:
        """Whether the process is running or suspended."""
        return self.exitcode is None

    @property
    def exitcode(self) -> int | None:
        """Exit status, negative for a signal, None while it runs."""
        with _polling:
            return self._process.exitcode

    @property
    def log(self) -> str:
        """What the child has written so far."""
        return self.log_path.read_text(errors="replace") if self.log_path.exists() else ""

    def send(self, message: object) -> None:
        """Send ``message`` to the child, which reads it with :func:`hear`."""
        self._pipe.send(message)

    def signal(self, number: int) -> None:
        """Send a signal unless the child has exited."""
        # The child can exit and be reaped between the check and the signal.
        if self.alive:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def kill(self) -> None:
        """Send SIGKILL and wait for the exit."""
        self.signal(signal.SIGKILL)
        self._join(None)

    def suspend(self) -> None:
        """Send SIGSTOP."""
        self.signal(signal.SIGSTOP)

    def proceed(self) -> None:
        """Send SIGCONT."""
        self.signal(signal.SIGCONT)

    def terminate(self) -> None:
        """Send SIGTERM."""
        self.signal(signal.SIGTERM)

    def message(self, timeout: float = 30.0) -> object:
        """Return the next message. Raise :class:`ChildFailed` on exit or after ``timeout`` seconds."""
        deadline = monotonic() + timeout
        while not self._messages:
            self._receive(deadline, "a message")
            if self._outcome is not None and not self._messages:
                raise ChildFailed(
                    f"{self.name} ended without a message: {self._outcome}{self._tail()}"
                )
        return self._messages.popleft()

    def messages(self) -> list[object]:
        """Return all unread messages without waiting."""
        while self._outcome is None and self._pipe.poll(0):
            self._receive(monotonic(), "a message")
        taken = list(self._messages)
        self._messages.clear()
        return taken

    def result(self, timeout: float = 60.0) -> object:
        """Return the function's result. Raise :class:`ChildFailed` on error, death or timeout."""
        deadline = monotonic() + timeout
        while self._outcome is None:
            self._receive(deadline, "a result")
        kind, value = self._outcome
        if kind != "result":
            raise ChildFailed(f"{self.name}: {kind} {value}{self._tail()}")
        return value

    def wait(self, timeout: float = 60.0) -> int:
        """Return the exit status. Raise :class:`ChildFailed` after ``timeout`` seconds."""
        deadline = monotonic() + timeout
        # Drain the pipe, because a child blocked on writing cannot exit.
        while self._outcome is None and self.alive:
            self._receive(deadline, "the process to exit")
        self._join(max(0.0, deadline - monotonic()))
        if self.exitcode is None:
            raise ChildFailed(f"{self.name} is still running after {timeout} s{self._tail()}")
        return self.exitcode

    def _join(self, timeout: float | None) -> None:
        if self.alive and wait([self._process.sentinel], timeout):
            with _polling:
                self._process.join()

    def _receive(self, deadline: float, awaited: str) -> None:
        if not self._pipe.poll(max(0.0, deadline - monotonic())):
            raise ChildFailed(f"{self.name}: timed out waiting for {awaited}{self._tail()}")
        try:
            kind, value = self._pipe.recv()
        except (EOFError, OSError):
            self._join(5.0)
            self._outcome = ("died", f"with exit status {self.exitcode}")
            return
        if kind == "message":
            self._messages.append(value)
        else:
            self._outcome = (kind, value)

    def _tail(self, lines: int = 30) -> str:
        return f"\n--- end of {self.log_path.name}:\n" + "\n".join(self.log.splitlines()[-lines:])


class WorkerProcesses:
    """Starts child processes and kills them on exit.

    Args:
        directory: Receives the log files.
        environment: Variables to set in every child.
    """

    def __init__(self, directory: Path | str, environment: Mapping[str, str] | None = None):
        self._directory = Path(directory)
        self._environment = dict(environment or {})
        self._context = context()
        _wait_for_server()
        self.children: list[Child] = []

    def start(
        self,
        function: Callable[..., object],
        *arguments: object,
        name: str = "",
        **keywords: object,
    ) -> Child:
        """Run an importable function with picklable arguments in a child with a unique ``name``."""
        name = name or f"{function.__name__}-{len(self.children)}"
        if any(child.name == name for child in self.children):
            raise ValueError(f"The name {name!r} is taken. Give each child its own name.")
        mine, theirs = self._context.Pipe()
        log = self._directory / f"{name}.log"
        call = bytes(ForkingPickler.dumps((function, arguments, keywords)))
        process = self._context.Process(
            target=_run,
            args=(theirs, str(log), list(sys.path), self._environment, function.__name__, call),
            name=name,
            daemon=True,
        )
        with _polling:
            process.start()
        # Close this copy, or the child's death would not produce an end of file.
        theirs.close()
        child = Child(name, process, mine, log)
        self.children.append(child)
        return child

    def close(self) -> None:
        """Kill and reap all children."""
        for child in self.children:
            child.kill()

    def __enter__(self) -> WorkerProcesses:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
