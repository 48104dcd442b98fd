"""A framework's script in a directory of its own, and its launches."""

import contextlib
import itertools
import json
import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

from shoal.launcher.forking.client import ChildProcess
from shoal.launcher.rundir import read_events
from tests.frameworks.table import Mode
from tests.launcher.supervised import is_running, until

HERE = Path(__file__).parent
SECONDS = 200
LLAMA = "transformers.models.llama.modeling_llama"
LIBRARIES = {
    "trainer_peft": ["transformers.trainer", "peft", LLAMA],
    "trl_sft": ["trl.trainer.sft_trainer", LLAMA],
    "lightning_fit": ["lightning"],
    "accelerate_loop": ["accelerate"],
    "deepspeed_zero": ["deepspeed"],
}


class Job:
    """With a ``server``, launchers are forked from a process that has imported the script's libraries."""

    def __init__(self, directory, framework, mode, server=None):
        self.directory = directory
        self.framework = framework
        self.mode = mode
        self.run_dir = directory / "runs" / "train-1"
        self.control = directory / "control"
        self.process = None
        self.first_pids = set()
        self.further_arguments = []
        self._server = server
        self._log = directory / "output.txt"
        self.control.mkdir(parents=True)
        (directory / "train.py").write_text(framework.read_script(mode))
        for name in ("task.py", "steps.py"):
            shutil.copy(HERE / "scripts" / name, directory)
        self.environment = os.environ | {"HF_HUB_OFFLINE": "1", "PYTHONHASHSEED": "0"}
        self.environment.pop("PYTEST_CURRENT_TEST")  # A change would restart the server.
        if framework.package:
            packages = Path(sys.prefix, framework.package, "site-packages")
            assert packages.exists(), "`make test-frameworks` installs this framework."
            self.environment["PYTHONPATH"] += f"{os.pathsep}{packages}"

    @property
    def output(self):
        return self._log.read_text()

    @property
    def restarts_trainer(self):
        return self.framework.restarts_trainer(self.mode)

    def start(self, *options, workers=2):
        """Run the manual's command with further options."""
        words = shlex.split(self.framework.format_command(self.mode, workers).replace("\\\n", ""))
        arguments = ["run", *options, *words[2:], *self.further_arguments]
        if self._server is None:
            self.start_module("shoal", *arguments)
        else:
            arguments.insert(1, "--no-report")
            self.environment["SHOAL_TEST_ARGUMENTS"] = json.dumps(arguments)
            libraries = LIBRARIES.get(self.framework.script, [])
            self._start([str(HERE / "preloaded.py"), *libraries], self._server.start)

    def start_torchrun(self):
        assert self.mode is Mode.UNEDITED
        arguments = self.framework.torchrun_arguments
        options = ["--nproc-per-node=2", "--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0"]
        self.start_module("torch.distributed.run", *options, "train.py", *shlex.split(arguments))

    def start_module(self, *words):
        self._start(["-m", *words], ChildProcess.spawn)

    def _start(self, words, start):
        with contextlib.chdir(self.directory), self._log.open("ab") as log:
            command = [sys.executable, *words]
            self.process = ChildProcess(command, self.environment, subprocess.DEVNULL, log.fileno())
            start(self.process)

    def wait_until(self, condition, what):
        until(lambda: self.process.poll() is not None or condition(), what, SECONDS)
        assert condition(), f"The run ended before {what}:\n{self.output}"

    def wait(self, exit_code=0):
        until(lambda: self.process.poll() is not None, "the run's end", SECONDS)
        assert self.process.poll() == exit_code, self.output

    def list_pids(self, step):
        """Return, by rank, the workers that last began this step."""
        texts = [path.read_text() for path in sorted(self.control.glob(f"step-{step}-rank-*"))]
        return [int(text) for text in texts if text]

    def count_kept_steps(self):
        """Return the first step that a later worker than ``first_pids`` has begun, or the run's length."""
        for step in itertools.count():
            pids = set(self.list_pids(step))
            if not pids or not pids <= self.first_pids:
                return step

    def list_events(self, kind):
        return [event for event in read_events(self.run_dir) if event["kind"] == kind]

    def kill(self):
        """Kill the launcher, and wait for its workers to die with it."""
        if self.process is None or self.process.poll() is not None:
            return
        self.process.kill()
        self.process.wait()
        pids = [event["pid"] for event in self.list_events("worker_started")]
        until(lambda: not any(map(is_running, pids)), "the end of the workers")
