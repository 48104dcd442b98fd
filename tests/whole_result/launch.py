"""Run a program under torchrun and under ``shoal run --adapt``, each in a copy of one directory."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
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

    def build_shoal_command(self, framework: str, options: Sequence[str] = ()) -> list[str]:
        fixed = ["--no-report", "--run-dir", f"{OWN_DIRECTORY}/run", "--adapt", framework]
        # Without the lower limit, training could begin before all workers have started.
        size = ["--workers", f"{self.workers}:{self.workers}"]
        return ["shoal", "run", *fixed, *size, *options, *self.words]

    def run(self, command: Sequence[str], directory: Path, *, is_recorded: bool = True) -> None:
        """Run one of these commands in a new ``directory``, or raise :class:`LaunchError`."""
        shutil.copytree(self.inputs, directory, symlinks=True, ignore=lambda *_: [OWN_DIRECTORY])
        (directory / OWN_DIRECTORY).mkdir()
        environment = build_environment(os.environ)
        if is_recorded:
            environment = add_recorder(environment, directory)
        prefix = ISOLATE if self.is_isolated else []
        output = directory / OWN_DIRECTORY / "output.txt"
        with output.open("wb") as log:
            process = subprocess.Popen(
                [*prefix, self.python, "-m", *command],
                cwd=directory,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
            )
        try:
            code = process.wait(self.timeout_seconds)
            ending = f"exited with {code}"
        except subprocess.TimeoutExpired:
            code, ending = None, f"did not end within {self.timeout_seconds:g} s"
        finally:
            _stop(process)
        if code != 0:
            # torchrun's own traceback follows the worker's.
            text, *_ = output.read_text(errors="replace").partition("] failed (exitcode")
            last_lines = "\n".join(text.splitlines()[-30:])
            raise LaunchError(f"{command[0]} {ending}. The end of {output}:\n{last_lines}")


def build_environment(inherited: Mapping[str, str]) -> dict[str, str]:
    defaults = {"OMP_NUM_THREADS": "1", "PYTHONHASHSEED": "0", "WANDB_MODE": "offline"}
    environment = {**defaults, **dict.fromkeys(PRIVATE, "1"), **inherited}
    # That directory lets torchvision import beside a CPU build of torch.
    paths = [inherited.get("PYTHONPATH"), str(Path(__file__).parents[1] / "startup")]
    return environment | {"PYTHONPATH": os.pathsep.join(filter(None, paths))}


def _stop(process: subprocess.Popen[bytes]) -> None:
    """torchrun ends its workers only if it gets a signal that it can handle."""
    process.terminate()
    try:
        process.wait(_STOP_SECONDS)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
