"""The program's side of the fork server.

The owner starts the program with ``SERVER_VARIABLE``, and sends a new socket for each process:

1. The server forks twice, so that the owner adopts the process and can treat it like any other child.
2. The process sends its pid. If the owner sees the socket close instead, it starts a new interpreter.
3. The owner sends the streams, command, environment and directory, and what the imports have printed. If
   the process sees the socket close instead, it exits, so none runs that the owner does not know.
"""

from __future__ import annotations

import contextlib
import gc
import os
import pickle
import random
import select
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterable
from typing import NoReturn

from shoal._support.processes import die_with_parent
from shoal.launcher.forking.imports import LeadingImports
from shoal.launcher.forking.late_imports import LateImports
from shoal.launcher.forking.preload import NEVER, Preload, UnsafeImport

# The owner's pid, the socket, and after a restart the number of statements that are safe.
SERVER_VARIABLE = "SHOAL_FORK_SERVER"
# Every process gets what the server has printed since this mark.
RESTART_MARK = b"\0shoal\0"
# Forking a process with torch is slow on a busy machine, so batches of this size are forked in parallel.
_BATCH = 8
_REPORT_POLL_SECONDS = 0.25


def serve(
    statements: Iterable[str] = (),
    ahead: Iterable[str] = (),
    script: LeadingImports | None = None,
    late: LateImports | None = None,
) -> None:
    """In a fork server, run the statements and then return once in each fork. Otherwise do nothing.

    A fork has the arguments, the environment and the streams that were requested for it.

    Args:
        statements: What the program will do first, in order. See :class:`Preload`. It is iterated again
            before each fork, and may then yield more.
        ahead: Imports that it will probably need later.
        script: The source of the statements. Once it is edited, a fork starts a new interpreter.
        late: It is opened, so that a fork can report further imports. Each fork must record or close it.
    """
    if (setting := os.environ.pop(SERVER_VARIABLE, None)) is None:
        return
    owner, descriptor, *limit = map(int, setting.split())
    die_with_parent(owner)
    if late is None:
        late = LateImports()
    else:
        late.open()
    awaits_report = late.is_open
    original = dict(os.environ)
    directory = os.getcwd()
    script = script or LeadingImports()
    preload = Preload(statements, ahead, script.assignments, *limit)

    def load() -> None:
        nonlocal awaits_report
        try:
            preload.run()
            if awaits_report and (imports := late.read()) is not None:
                awaits_report = False
                preload.run_late(imports)
        except UnsafeImport as error:
            # An import cannot be undone.
            with contextlib.suppress(OSError):
                os.write(1, RESTART_MARK + os.fsencode(f"shoal: {error}\n" * bool(str(error))))
            again = {SERVER_VARIABLE: f"{owner} {descriptor} {error.safe_statements}"}
            _start_afresh(sys.orig_argv, original | again, directory)
        sys.stdout.flush()
        gc.freeze()  # A collection in a fork would copy the shared pages.

    def wait_for_request() -> bool:
        """Return False once the owner has closed the socket."""
        poller = select.poll()
        poller.register(requests, select.POLLIN)
        while awaits_report and not poller.poll(1000 * _REPORT_POLL_SECONDS):
            if late.read() is not None:
                load()
        # The request stays in the socket while ``load`` may start the server again.
        if not requests.recv(1, socket.MSG_PEEK):
            return False
        load()
        return True

    requests = socket.socket(fileno=descriptor)
    with _fork_on_request(requests, owner, wait_for_request) as channel:
        try:
            channel.send(b"%d" % os.getpid())
            os.kill(owner, signal.SIGCHLD)  # This wakes a launcher.
            streams = socket.recv_fds(channel, 1, 2)[1]
            with channel.makefile("rb") as file:
                command, environment, directory, printed = pickle.load(file)
            os.chdir(directory)
        except (OSError, EOFError, pickle.UnpicklingError):
            os._exit(1)
    for stream, targets in zip(streams, [(1, 2), (0,)], strict=False):
        for target in targets:
            os.dup2(stream, target)
        os.close(stream)
    # Only the differences are applied, because imports set variables too.
    for name in original.keys() - environment.keys():
        os.environ.pop(name, None)
    os.environ.update({k: v for k, v in environment.items() if original.get(k) != v})
    sys.orig_argv = command

    def start_afresh() -> NoReturn:
        late.close()
        _start_afresh(command, environment, directory)

    if script.is_outdated():
        start_afresh()
    with contextlib.suppress(OSError):  # The disk may be full.
        os.write(1, printed)
    if limit == [NEVER]:
        start_afresh()
    preload.adapt_to_fork()


def _start_afresh(command: list[str], environment: dict[str, str], directory: str) -> NoReturn:
    os.chdir(directory)
    os.execve(sys.executable, command, environment)


def _fork_on_request(
    requests: socket.socket, owner: int, wait_for_request: Callable[[], bool]
) -> socket.socket:
    """Return, in a new child of ``owner``, the socket that was sent for it."""
    with requests:
        while wait_for_request():
            state = random.getstate()
            descriptors = _receive_requests(requests)
            middles = []
            while descriptors:
                batch, descriptors = descriptors[:_BATCH], descriptors[_BATCH:]
                if (middle := os.fork()) == 0:
                    _close_all(descriptors)
                    channel = _fork_orphans(batch)
                    die_with_parent(owner)
                    random.setstate(state)  # A fork reseeds it.
                    return channel
                middles.append(middle)
                _close_all(batch)
            for middle in middles:
                with contextlib.suppress(ChildProcessError):  # A library may ignore SIGCHLD.
                    os.waitpid(middle, 0)
    os._exit(0)


def _receive_requests(requests: socket.socket) -> list[int]:
    """Return the sockets of all requests that have arrived."""
    descriptors: list[int] = []
    with contextlib.suppress(BlockingIOError):
        while requests.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT):
            descriptors += socket.recv_fds(requests, 1, 1)[1]
    return descriptors


def _fork_orphans(descriptors: list[int]) -> socket.socket:
    """Fork once for each socket and exit. Each child returns its own, once it has been adopted."""
    os.setsid()  # Linux shares the CPU between sessions, and each training worker is one.
    middle = os.getpid()
    exited, running = os.pipe()
    for own in descriptors:
        if os.fork() == 0:
            os.setsid()
            _close_all({running, *descriptors} - {own})
            os.read(exited, 1)
            os.close(exited)
            while os.getppid() == middle:
                time.sleep(0.001)
            return socket.socket(fileno=own)
    os._exit(0)


def _close_all(descriptors: Iterable[int]) -> None:
    for descriptor in descriptors:
        os.close(descriptor)
