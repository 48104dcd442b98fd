"""A script of ``scripts/`` in a directory of its own, and its launches on the stand-in."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import torch

from shoal.cli import main
from tests.cuda import stand_in
from tests.cuda.commands import SECONDS, run
from tests.launcher.supervised import is_running, until

SCRIPTS = Path(__file__).with_name("scripts")
NEVER = 10**9


class Job:
    """``edits`` are the replacements of text that port the script."""

    def __init__(self, directory, script, edits=(), **variables):
        self.directory = directory
        self.run_dir = directory / "run"
        self._variables = {"HF_HUB_OFFLINE": 1, **variables}
        self._control = directory / "control"
        self._control.mkdir(parents=True)
        self._log = directory / "output.txt"
        self._process = None
        text = (SCRIPTS / f"{script}.py").read_text()
        for old, new in edits:
            assert text.count(old) == 1, old
            text = text.replace(old, new)
        (directory / "train.py").write_text(text)
        for name in ("task.py", "steps.py"):
            shutil.copy(SCRIPTS / name, directory)
        self.hold(NEVER)

    @property
    def output(self):
        return self._log.read_text()

    def read_weights(self):
        return torch.load(self.directory / "final.pt")

    def read_summary(self):
        return json.loads((self.run_dir / "summary.json").read_text())

    def run_torchrun(self, workers, arguments):
        options = f"--nproc-per-node={workers} --rdzv-backend=c10d --rdzv-endpoint=127.0.0.1:0"
        run(f"torchrun {options} train.py {arguments}", self.directory, workers, **self._variables)

    @contextlib.contextmanager
    def launch(self, workers, arguments, exit_code=0):
        """Run ``shoal run`` on a machine with one GPU per worker. The block's end waits for it."""
        command = [sys.executable, "-m", "shoal", "run", "--run-dir=run", "--no-report"]
        command += [f"--workers={workers}", *arguments]
        environment = stand_in.create_environment(workers, **self._variables)
        with (
            self._log.open("a") as log,
            subprocess.Popen(
                command, cwd=self.directory, env=environment, stdout=log, stderr=log
            ) as self._process,
        ):
            try:
                yield
                assert self._process.wait(SECONDS) == exit_code
            finally:
                self._process.kill()
                print(self.output)

    def hold(self, step):
        """Let the workers train up to this step."""
        self.held_step = step
        part = self._control / "held_step.part"
        part.write_text(str(step))
        part.replace(self._control / "held_step")

    def list_reports(self):
        """Return, by rank, what each worker reported when it last began a step."""
        reports = [json.loads(path.read_text()) for path in self._control.glob("*.json")]
        return sorted(reports, key=lambda report: report["rank"])

    def list_workers(self):
        return [report for report in self.list_reports() if is_running(report["pid"])]

    def wait_until_held(self, size):
        """Return the workers, once ``size`` of them wait before the held step."""

        def are_held():
            assert self._process.poll() is None, "The run ended before the held step."
            return [worker["step"] for worker in self.list_workers()] == [self.held_step] * size

        until(are_held, "the held step", 300)
        return self.list_workers()

    def step_until(self, condition, what):
        """Allow further steps, ever more slowly, so that a slow start of a worker uses up few of them."""
        pause_seconds = 0.25
        next_step_at = 0.0

        def is_done():
            nonlocal pause_seconds, next_step_at
            if condition():
                return True
            assert self._process.poll() is None, f"The run ended before {what}."
            is_held = any(worker["step"] >= self.held_step for worker in self.list_workers())
            if is_held and time.monotonic() >= next_step_at:
                self.hold(self.held_step + 1)
                pause_seconds = min(2 * pause_seconds, 8.0)
                next_step_at = time.monotonic() + pause_seconds
            return False

        until(is_done, what, 300)

    def step_until_size(self, size, without=None):
        """Return the workers, once ``size`` of them have trained a step together."""
        first_step = self.held_step

        def has_size():
            workers = self.list_workers()
            is_whole = [one["rank"] for one in workers] == list(range(size))
            return is_whole and all(
                one["step"] > first_step and one["pid"] != without for one in workers
            )

        self.step_until(has_size, f"training on {size} workers")
        first_step = max(one["step"] for one in self.list_workers())
        self.step_until(has_size, f"a whole step on {size} workers")
        return self.list_workers()

    def kill_rank(self, rank):
        """Return the process that was killed."""
        pid = self.list_workers()[rank]["pid"]
        os.kill(pid, signal.SIGKILL)
        return pid

    def resize(self, size):
        assert main(["resize", str(self.run_dir), str(size)]) == 0

    def stop(self):
        self._process.terminate()
        self.step_until(lambda: self._process.poll() is not None, "the stop")
