"""One run under ``--sync`` on two network namespaces, and the kill of its leader."""

import contextlib
import os
import signal
import subprocess
from pathlib import Path

from shoal.launcher.rundir import read_events
from tests.launcher.supervised import until

SECONDS = 400
SETTINGS = {
    "synchronous": "",
    "asynchronous": ",trigger=total-count",
    "background": ",trigger=background",
    "multi_leader": ",groups=machine",
}
"""What follows the period in ``--sync leader:sync_every=N``."""


class TwoMachines:
    """Each host has its own launcher. They share the directory, as with a network file system."""

    def __init__(self, hosts, directory, python, environment=os.environ):
        self._hosts = hosts
        self._directory = directory
        self._python = python
        self._environment = {**environment, "SHOAL_TOKEN": "0123456789abcdef"}
        self._log = directory / "output.txt"
        self.launchers = []

    @property
    def output(self):
        return self._log.read_text()

    def start(self, workers_each, options, program):
        """Only the first machine gets the ``options``."""
        first, second = self._hosts[:2]
        common = ["--run-dir", "run", "--workers", str(workers_each)]
        own = ["--no-report", "--bind", first.address, "--port", "7000", "--gather-machines", "2"]
        self.launchers = [self._launch(first, [*common, *own, *options, *program])]
        self.launchers.append(
            self._launch(second, [*common, "--join", f"{first.address}:7000", *program])
        )

    def _launch(self, host, arguments):
        with self._log.open("ab") as log:
            return subprocess.Popen(
                [*host.place, self._python, "-m", "shoal", "run", *arguments],
                cwd=self._directory,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
            )

    def list_events(self, kind):
        return [row for row in read_events(self._directory / "run") if row["kind"] == kind]

    def wait_until(self, condition, what):
        until(lambda: self.launchers[0].poll() is not None or condition(), what, SECONDS)
        assert condition(), f"The run ended before {what}:\n{self.output}"

    def wait_for_rounds(self, workers):
        """Wait for two more rounds in which that many workers have a score, and return the last."""

        def list_full():
            return [row for row in self.list_events("round") if len(row["scores"]) == workers]

        earlier = len(list_full())
        self.wait_until(lambda: len(list_full()) >= earlier + 2, f"rounds of {workers} workers")
        return list_full()[-1]

    def kill_leader(self, workers, awaited="join"):
        """Kill the leader of a round, and wait for the ``awaited`` event and a round with its replacement."""
        leader = self.wait_for_rounds(workers)["leader"]
        earlier = len(self.list_events(awaited))
        os.kill(self._find_pid(leader), signal.SIGKILL)
        self.wait_until(lambda: len(self.list_events(awaited)) > earlier, f"a {awaited}")
        return self.wait_for_rounds(workers)

    def _find_pid(self, worker):
        """The events have no pid of another machine's worker, so find the process that writes its log."""
        log = self._directory / "run" / "logs" / f"{worker}.log"
        for output in Path("/proc").glob("[0-9]*/fd/1"):
            with contextlib.suppress(OSError):
                if output.samefile(log):
                    return int(output.parts[2])
        raise AssertionError(f"No process writes {log}.")

    def wait(self):
        return [launcher.wait(SECONDS) for launcher in self.launchers]

    def close(self):
        for launcher in self.launchers:
            with contextlib.suppress(ProcessLookupError):
                launcher.kill()
            launcher.wait()
