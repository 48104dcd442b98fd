"""Run the ``shoal`` command in a fork of a process that has imported torch, which saves seconds.

Its workers are forks of it. A test of imports, or of the workers' own fork server, needs a new interpreter.
"""

import os
import subprocess
import tempfile
from pathlib import Path

from tests.support import forked
from tests.support.processes import WorkerProcesses


def _run_in(directory, arguments, stdout):
    os.chdir(directory)
    with stdout.open("a") as file:
        os.dup2(file.fileno(), 1)
    forked.main(arguments)


def run_shoal(*arguments, cwd=None, timeout=200):
    """Return what ``subprocess.run`` would, with the output as text."""
    arguments = list(map(str, arguments))
    with tempfile.TemporaryDirectory() as logs, WorkerProcesses(logs, os.environ) as processes:
        stdout = Path(logs, "stdout")
        child = processes.start(_run_in, cwd or Path.cwd(), arguments, stdout)
        code = child.wait(timeout)
        return subprocess.CompletedProcess(arguments, code, stdout.read_text(), child.log)
