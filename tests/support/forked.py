"""The ``shoal`` command for tests on Linux, with a fork server that is a fork of this process.

A launcher that has already imported torch then starts its workers without another import::

    herd.start(forked.main, ["run", "--workers", "64", "train.py"])

Variables that a library reads on import must be set before the launcher starts. A fork also keeps its
parent's string hashes, so ``python -m tests.support.forked`` restarts itself with ``PYTHONHASHSEED=0``
unless that is set.
"""

from __future__ import annotations

import atexit
import gc
import importlib
import multiprocessing
import os
import sys
import traceback
import weakref
from collections.abc import Sequence
from typing import NoReturn

from shoal.launcher.forking.client import ForkServer
from shoal.launcher.forking.server import serve
from shoal.launcher.worker import worker_main
from tests.support.processes import PRELOAD


def main(arguments: Sequence[str]) -> NoReturn:
    """Run ``shoal ARGUMENTS`` and exit with its code. Call this before starting any thread."""
    for module in (*PRELOAD, *worker_main.TRAINING_MODULES):
        importlib.import_module(module)
    gc.freeze()  # A collection would copy the pages that this process shares with its parent.
    server = ForkServer()
    server.fork_from_here(_run_workers)
    with server.share():
        sys.exit(importlib.import_module("shoal.cli").main(arguments))


def _run_workers() -> NoReturn:
    import torch

    # Unregistering torch's operators at each worker's exit would take a tenth of a short run's CPU time.
    for finalizer in list(vars(weakref.finalize)["_registry"]):
        finalizer.atexit = False
    serve()
    multiprocessing.current_process().daemon = False  # A worker may start loader processes.
    torch.set_num_threads(int(os.environ["OMP_NUM_THREADS"]))
    code: object = 1
    try:
        code = worker_main.main(sys.orig_argv[2], sys.orig_argv[3:])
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
