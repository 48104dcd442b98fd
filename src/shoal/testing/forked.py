"""The ``shoal`` command with forked workers, for tests and benchmarks on Linux.

Workers are forked from a process that has imported torch, so they start in milliseconds and share
its memory. They are still the launcher's children, with their own sessions, logs and exit codes::

    python -m shoal.testing.forked run --workers 64 train.py
    herd.start(forked.main, ["run", "--workers", "64", "train.py"])  # also forks the launcher

Variables that a library reads on import must be set before the launcher starts. A fork also keeps its
parent's string hashes, so the command restarts itself with ``PYTHONHASHSEED=0`` unless that is set.
Forking is slow on a saturated machine, so ``SHOAL_PREFORK=N`` forks the first N workers before the
run begins.
"""

from __future__ import annotations

import atexit
import ctypes
import gc
import importlib
import os
import subprocess
import sys
import time
import traceback
from collections.abc import Mapping, Sequence
from multiprocessing.connection import Connection, Pipe
from typing import Any, NoReturn

from shoal._support.processes import die_with_parent
from shoal.launcher import worker_main
from shoal.launcher.processes import ProcessManager
from shoal.testing.processes import PRELOAD

_PR_SET_CHILD_SUBREAPER = 36


def main(arguments: Sequence[str]) -> NoReturn:
    """Run ``shoal ARGUMENTS`` and exit with its code. Call this before starting any thread."""
    for module in (*PRELOAD, "shoal.distributed.elastic.world", "torch.distributed.checkpoint"):
        importlib.import_module(module)
    # A garbage collection in a worker would otherwise copy the shared pages.
    gc.freeze()
    # The server orphans each worker, and this process adopts it.
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    launcher, (server, requests) = os.getpid(), Pipe()
    if os.fork() == 0:
        try:
            _serve(requests, launcher)
        finally:
            os._exit(1)
    requests.close()

    def popen(command: Sequence[str], **options: Any) -> Any:
        if command[1] != worker_main.__file__:
            return subprocess.Popen(command, **options)
        server.send((command[2:], options["env"], options["stdout"].name))
        return _AdoptedProcess(server.recv())

    ProcessManager.popen = staticmethod(popen)
    sys.exit(importlib.import_module("shoal.cli").main(arguments))


class _AdoptedProcess:
    """The part of ``Popen`` that the launcher uses."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None

    def poll(self) -> int | None:
        return self.wait(os.WNOHANG)

    def wait(self, flags: int = 0) -> int | None:
        if self.returncode is None:
            pid, status = os.waitpid(self.pid, flags)
            self.returncode = os.waitstatus_to_exitcode(status) if pid else None
        return self.returncode


def _serve(requests: Connection, launcher: int) -> NoReturn:
    die_with_parent(launcher)
    os.setsid()
    idle = [_fork_idle(launcher) for _ in range(int(os.environ.get("SHOAL_PREFORK", "0")))]
    while True:
        request = requests.recv()
        with idle.pop() if idle else _fork_idle(launcher) as worker:
            worker.send(request)
            requests.send(worker.recv())


def _fork_idle(launcher: int) -> Connection:
    """Fork a child of the launcher, which sends its pid and then waits for a command."""
    ours, theirs = Pipe()
    if os.fork() == 0:
        parent = os.getpid()
        if os.fork() != 0:
            os._exit(0)
        os.setsid()
        theirs.send(os.getpid())
        while os.getppid() == parent:
            time.sleep(0.001)
        die_with_parent(launcher)
        _run_worker(*theirs.recv())
    os.wait()
    theirs.close()
    return ours


def _run_worker(command: list[str], environment: Mapping[str, str], log: str) -> NoReturn:
    import torch

    os.environ.clear()
    os.environ.update(environment)
    with open(log, "ab") as output:
        os.dup2(output.fileno(), 1)
        os.dup2(output.fileno(), 2)
    torch.set_num_threads(int(environment["OMP_NUM_THREADS"]))
    code: object = 1
    try:
        code = worker_main.main(command[0], command[1:])
    except SystemExit as stop:
        code = stop.code or 0
    except BaseException:
        traceback.print_exc()
    atexit._run_exitfuncs()
    os._exit(code if isinstance(code, int) else 1)


if __name__ == "__main__":
    if not os.environ.get("PYTHONHASHSEED", "").isdecimal():
        os.execve(sys.executable, sys.orig_argv, {**os.environ, "PYTHONHASHSEED": "0"})
    main(sys.argv[1:])
