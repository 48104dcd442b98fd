"""Real supervisors with tiny workers, for the tests of ``shoal run``."""

from __future__ import annotations

import itertools
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import shoal
from shoal._support.journal import read
from shoal.distributed.control.client import ControlClient
from shoal.errors import UsageError
from shoal.launcher.rundir import find_control

# Neither the supervisor nor these workers need torch: without the package's own __init__ they start
# in a fifth of a second instead of several.
PRELUDE = f"""
import importlib.util, sys
spec = importlib.util.spec_from_file_location("shoal", {shoal.__file__!r})
shoal = importlib.util.module_from_spec(spec)
shoal.__version__ = {shoal.__version__!r}
sys.modules["shoal"] = shoal
"""

# Trains until it is asked to leave or the file appears.
WORKER = (
    PRELUDE
    + """
import os, time
from pathlib import Path
from shoal._support.worker_env import worker_env
from shoal.distributed.control.client import ControlClient
from shoal.distributed.control.supervisor_client import connect

here = Path(__file__).parent
link = connect()
link.leave_on_signals()
link.ready()
link.event({"kind": "through", "trained": link.trained(), "joins": link.joins()})

def leave():
    link.close()
    client = ControlClient(worker_env.control_address, worker_env.token)
    sys.exit(75 if client.call("status")["stopping"] else 0)

def report(step, phase="compute"):
    row = {"step": step, "samples": 10 * step, "commits": step, "phase": phase}
    link.report({**row, "phase_seconds": 0.0, "workers": 2, "global_batch": 20, "lr": 0.1})

def work(step):
    report(step)

def train(*last_events):
    step = 0
    while not (here / "finish").exists():
        if link.leave_requested():
            leave()
        step += 1
        work(step)
        time.sleep(0.02)
    for event in (*last_events, {"kind": "finish"}):
        link.event(event)
    link.close()
"""
)
TRAIN = WORKER + "\ntrain()\n"
SECONDS = 60.0
_launches = itertools.count()


def until(condition, what, seconds=SECONDS):
    """Wait for a condition, and fail with ``what`` on timeout."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        result = condition()
        if result:
            return result
        time.sleep(0.02)
    raise AssertionError(f"not within {seconds} s: {what}")


def is_running(pid):
    """Return whether a process exists and is not a zombie."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False


class Run:
    """A ``shoal run`` process. :meth:`close` stops it and its children.

    ``place`` is a command prefix, for example to enter another network namespace. ``arguments`` are the
    script's.
    """

    def __init__(
        self,
        directory,
        script,
        *options,
        run_dir=None,
        environment=None,
        piped=False,
        place=(),
        arguments=(),
    ):
        self.directory = directory
        self.run_dir = Path(run_dir or directory / "run")
        train = directory / "train.py"
        # The workers of an earlier launcher may be reading the script.
        staged = directory / "train.py.new"
        staged.write_text(script)
        staged.replace(train)
        main = PRELUDE + "from shoal.cli import main; sys.exit(main())"
        page = [] if "--join" in options else ["--no-report"]
        command = [*place, sys.executable, "-c", main, "run", "--run-dir", str(self.run_dir), *page]
        # Launchers that share a run directory would overwrite each other in a file of one name.
        name = f"{self.run_dir.name}-{next(_launches)}"
        self._out = (directory / f"out-{name}").open("x")
        self._err = (directory / f"err-{name}").open("x")
        # A pipe keeps the output from being affected by the process's file size limit.
        self._reader = None
        if piped:
            self._reader = subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=self._out)
        self.process = subprocess.Popen(
            [*command, *options, str(train), *arguments],
            stdout=self._reader.stdin if self._reader else self._out,
            stderr=self._err,
            stdin=subprocess.DEVNULL,
            start_new_session=True,
            env={**os.environ, **(environment or {})},
        )

    @property
    def out(self):
        """Standard output so far."""
        return Path(self._out.name).read_text()

    @property
    def err(self):
        """Standard error so far."""
        return Path(self._err.name).read_text()

    def events(self, kind=None):
        """Return the events so far, optionally of one kind."""
        path = self.run_dir / "events.jsonl"
        rows = read(path) if path.exists() else []
        return [row for row in rows if kind is None or row["kind"] == kind]

    def until_events(self, kind, count):
        """Wait for the given number of events of one kind and return them."""
        return until(
            lambda: found if len(found := self.events(kind)) >= count else None,
            f"{count} x {kind}; events {self.events()}; out {self.out} err {self.err}",
        )

    def until_at_work(self, *names):
        """Wait until these workers have reported a step."""

        def at_work():
            try:
                members = {m["name"]: m for m in self.control("status")["members"]}
            except (UsageError, OSError):
                return False  # not listening yet
            return all(members.get(name, {}).get("commits", 0) > 0 for name in names)

        until(at_work, f"{names} at work; {self.process.poll()} out {self.out} err {self.err}")

    def control(self, verb, **body):
        """Send a request to the run's control endpoint."""
        address, token = find_control(str(self.run_dir))
        client = ControlClient(address, token)
        try:
            return client.call(verb, body)
        finally:
            client.close()

    def pids(self):
        """Process ids of the workers by name."""
        return {row["worker"]: row["pid"] for row in self.events("worker_started")}

    def finish(self):
        """Let the workers finish."""
        (self.directory / "finish").touch()

    def wait(self, seconds=SECONDS):
        """Wait for the exit status."""
        status = self.process.wait(seconds)
        if self._reader is not None:
            self._reader.stdin.close()
            self._reader.wait(seconds)
        return status

    def close(self):
        """Stop the run and all of its processes."""
        self.process.kill()
        self.process.wait()
        if self._reader is not None:
            self._reader.stdin.close()
            self._reader.wait()
        self._out.close()
        self._err.close()
        for pid in self.pids().values():
            until(lambda pid=pid: not is_running(pid), f"end of worker {pid}")


def stop(pid):
    """Send SIGKILL to one process."""
    os.kill(pid, signal.SIGKILL)
