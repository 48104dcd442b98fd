"""Run a program under torchrun and under ``shoal run --adapt``, each in a copy of one directory."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.whole_result.records import OWN_DIRECTORY, add_recorder

PRIVATE = ("DO_NOT_TRACK", "HF_HUB_DISABLE_TELEMETRY", "HF_HUB_OFFLINE", "HF_DATASETS_OFFLINE")
# Tools contact hubs and trackers by themselves, so they get a network that has only loopback.
ISOLATE = ["unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "-"]
_STOP_SECONDS = 40


class LaunchError(Exception):
    """A run has not ended with exit code 0."""


@dataclass(frozen=True)
class Program:
    """What both launchers start.

    Attributes:
        words: A script or ``-m MODULE``, and its arguments.
        inputs: The working directory, of which each run gets a copy.
        is_isolated: It runs in a network that has only loopback, which needs ``unshare``.
    """

    words: Sequence[str]
    inputs: Path
    workers: int = 2
    python: str = sys.executable
    is_isolated: bool = True
    timeout_seconds: float = 900

    def build_torchrun_command(self) -> list[str]:
        """Return a module and its arguments."""
        options = ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"]
        return ["torch.distributed.run", f"--nproc-per-node={self.workers}", *options, *self.words]

    def build_shoal_command(
        self, framework: str, options: Sequence[str] = (), *, is_elastic: bool = False
    ) -> list[str]:
        fixed = ["--no-report", "--run-dir", f"{OWN_DIRECTORY}/run", "--adapt", framework]
        # Without the lower limit, training could begin before all workers have started.
        size = ["--workers", f"{self.workers}:{self.workers}"]
        if is_elastic:  # A step that the recorder holds lasts as long as a new worker's set-up.
            size = ["--workers", str(self.workers), "--hang-seconds", str(self.timeout_seconds)]
        return ["shoal", "run", *fixed, *size, *options, *self.words]

    def prepare(self, directory: Path) -> None:
        shutil.copytree(self.inputs, directory, symlinks=True, ignore=lambda *_: [OWN_DIRECTORY])
        (directory / OWN_DIRECTORY).mkdir()

    def start(self, command: Sequence[str], directory: Path, *, is_recorded: bool = True) -> Launch:
        environment = build_environment(os.environ)
        if is_recorded:
            environment = add_recorder(environment, directory)
        return Launch(self, command, directory, environment)

    def run(self, command: Sequence[str], directory: Path, *, is_recorded: bool = True) -> None:
        """Run one of these commands in a new ``directory``, or raise :class:`LaunchError`."""
        self.prepare(directory)
        self.start(command, directory, is_recorded=is_recorded).wait()


class Launch:
    """A launcher's process."""

    def __init__(
        self, program: Program, command: Sequence[str], directory: Path, environment: dict[str, str]
    ) -> None:
        self._program = program
        self._name = command[0]
        self._output = directory / OWN_DIRECTORY / "output.txt"
        self._deadline = time.monotonic() + program.timeout_seconds
        prefix = ISOLATE if program.is_isolated else []
        with self._output.open("ab") as log:
            self.process = subprocess.Popen(
                [*prefix, program.python, "-m", *command],
                cwd=directory,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
            )

    @property
    def is_overdue(self) -> bool:
        return time.monotonic() > self._deadline

    def wait(self, exit_code: int = 0) -> None:
        try:
            code = self.process.wait(max(0, self._deadline - time.monotonic()))
        except subprocess.TimeoutExpired:
            raise self.explain(f"did not end within {self._program.timeout_seconds:g} s") from None
        finally:
            self.stop()
        if code != exit_code:
            raise self.explain(f"exited with {code}")

    def call_shoal(self, *arguments: str) -> None:
        """Run a command of shoal in this launch's network."""
        enter = [
            "nsenter",
            f"--target={self.process.pid}",
            "--user",
            "--net",
            "--preserve-credentials",
        ]
        prefix = enter if self._program.is_isolated else []
        command = [*prefix, self._program.python, "-m", "shoal", *arguments]
        done = subprocess.run(command, capture_output=True, text=True)
        if done.returncode:
            raise LaunchError(f"shoal {' '.join(arguments)} failed: {done.stderr}")

    def explain(self, failure: str) -> LaunchError:
        # torchrun's own traceback follows the worker's.
        text, *_ = self._output.read_text(errors="replace").partition("] failed (exitcode")
        last_lines = "\n".join(text.splitlines()[-30:])
        return LaunchError(f"{self._name} {failure}. The end of {self._output}:\n{last_lines}")

    def stop(self) -> None:
        """torchrun ends its workers only if it gets a signal that it can handle."""
        self.process.terminate()
        try:
            self.process.wait(_STOP_SECONDS)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()


def build_environment(inherited: Mapping[str, str]) -> dict[str, str]:
    defaults = {"OMP_NUM_THREADS": "1", "PYTHONHASHSEED": "0", "WANDB_MODE": "offline"}
    environment = {**defaults, **dict.fromkeys(PRIVATE, "1"), **inherited}
    # That directory installs the kernels of the stand-in for CUDA.
    paths = [inherited.get("PYTHONPATH"), str(Path(__file__).parents[1] / "startup")]
    return environment | {"PYTHONPATH": os.pathsep.join(filter(None, paths))}
