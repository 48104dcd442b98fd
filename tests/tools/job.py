"""A tool's launches in a directory of its own, and the means to disturb them."""

import json
import os
import shlex
import subprocess
import sys
from pathlib import Path

from tests.launcher.supervised import until
from tests.tools.table import ADDITIONS
from tests.tools.workspace import create_workspace
from tests.whole_result.launch import ISOLATE, PRIVATE

SECONDS = 600
MOST_STEPS = 50


class Job:
    """Under shoal, all workers wait before :attr:`step`, until :meth:`advance_to` lets them take it."""

    def __init__(self, directory, tool, *options, environment=os.environ, dropout=0.1):
        self.directory = directory
        self.run_dir = directory / "run"
        self.control = directory / "control"
        self.program = [*shlex.split(tool.program), *shlex.split(tool.arguments), *options]
        self.process = None
        self.step = 0
        self._log = directory / "output.txt"
        create_workspace(directory, dropout)
        paths = [Path(__file__).with_name("startup")]
        if tool.environment in ADDITIONS:
            self._python = Path(sys.executable)
            paths.append(Path(sys.prefix, tool.environment, "site-packages"))
        else:
            self._python = Path(sys.prefix, f"tool-{tool.environment}", "bin", "python")
        assert self._python.exists() and paths[-1].exists(), "`make test-tools` installs this tool."
        self.environment = {**environment, **dict.fromkeys(PRIVATE, "1")}
        self.environment["PYTHONHASHSEED"] = "0"  # TRL writes a set of tags into its model card.
        if tool.name == "axolotl":  # It has no option for this.
            self.environment["ACCELERATE_USE_CPU"] = "true"
        self.environment["PYTHONPATH"] = os.pathsep.join(map(str, paths))
        for variable in ("HF_HOME", "MODELSCOPE_CACHE"):
            self.environment[variable] = str(directory / "cache")

    @property
    def output(self):
        return self._log.read_text()

    def run_torchrun(self):
        self._start("torch.distributed.run", "--nproc-per-node=2", *self.program)
        self.wait()

    def start(self, *options):
        # A held step lasts as long as a new worker's set-up.
        common = ["--run-dir", "run", "--no-report", "--hang-seconds", str(SECONDS)]
        self._start("shoal", "run", *common, *options, *self.program)

    def _start(self, module, *arguments):
        with self._log.open("ab") as log:
            self.process = subprocess.Popen(
                [*ISOLATE, self._python, "-m", module, *arguments],
                cwd=self.directory,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
            )

    def wait(self, exit_code=0):
        assert self.process.wait(SECONDS) == exit_code, self.output

    def wait_until(self, condition, what):
        until(lambda: self.process.poll() is not None or condition(), what, SECONDS)
        assert condition(), f"The run ended before {what}:\n{self.output}"

    def hold_all_steps(self):
        for step in range(MOST_STEPS):
            (self.control / f"hold-{step}").touch()

    def release_all_steps(self):
        for path in self.control.glob("hold-*"):
            path.unlink()

    def list_pids(self):
        """Return, by rank, the workers that have begun the current step."""
        paths = sorted(self.control.glob(f"step-{self.step}-rank-*"))
        return [int(text) for path in paths if (text := path.read_text())]

    def advance_to(self, step, workers=2):
        """Let the run go on until that many workers wait before this step."""
        for earlier in range(step):
            (self.control / f"hold-{earlier}").unlink(missing_ok=True)
        self.step = step
        self.wait_until(lambda: len(self.list_pids()) == workers, f"step {step} on {workers}")

    def forget_pids(self):
        for path in self.control.glob("step-*"):
            path.unlink()

    def list_trained(self):
        """Return the step, digests, rate and world size of each batch that has reached the weights."""
        return list(map(json.loads, (self.control / "trained.jsonl").read_text().splitlines()))

    def resize(self, workers, exit_code=0):
        """Return what the command has printed."""
        enter = [
            "nsenter",
            f"--target={self.process.pid}",
            "--user",
            "--net",
            "--preserve-credentials",
        ]
        command = [self._python, "-m", "shoal", "resize", self.run_dir, str(workers)]
        done = subprocess.run([*enter, *command], capture_output=True, text=True)
        assert done.returncode == exit_code, done.stderr
        return done.stdout + done.stderr

    def kill(self):
        if self.process is not None:
            self.process.kill()
            self.process.wait()
