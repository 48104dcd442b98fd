"""Fork a runner for each input line, and print its pid and then its exit status.

A line is ``DIRECTORY NAME MOST_BYTES LOG CHECKPOINT_SECONDS``. An empty one ends the process.
"""

from __future__ import annotations

import os
import resource
import sys

import scipy.stats.qmc  # noqa: F401  (imported on use, for a second each, by every runner)
import sklearn.datasets  # noqa: F401
import torch

from shoal.study.execution import search_run
from shoal.study.execution.runner import main

# Checkpoint often, so that short-lived runners make progress.
search_run.CHECKPOINT_TIME_FRACTION = 0.5
torch.set_num_threads(1)


def run(directory: str, name: str, most_bytes: str, log: str, pause_seconds: str) -> int:
    """A runner in a process of its own."""
    search_run.CHECKPOINT_SECONDS = float(pause_seconds)
    if search_run.CHECKPOINT_SECONDS == 0:
        search_run.CHECKPOINT_TIME_FRACTION = 2.0
    log_fd = os.open(log, os.O_WRONLY)
    os.dup2(log_fd, 1)
    os.dup2(log_fd, 2)
    resource.setrlimit(resource.RLIMIT_FSIZE, (int(most_bytes), int(most_bytes)))
    return main([directory, "--runner", name, "--parent", str(os.getppid())])


while line := sys.stdin.readline().strip():
    pid = os.fork()
    if pid == 0:
        os._exit(run(*line.split()))
    print(pid, flush=True)
    _, status = os.waitpid(pid, 0)
    print(os.waitstatus_to_exitcode(status), flush=True)
