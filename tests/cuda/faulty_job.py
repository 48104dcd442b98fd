"""Launches of ``scripts/faulty_trainer.py``, on the stand-in or on CPUs, and what they have left."""

import json
import os
import shlex
import shutil
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

import torch
from safetensors.torch import load_file

from tests.whole_result.comparison import compare_exactly

SECONDS = 900


class FaultyJob:
    def __init__(self, directory, options="", environment=os.environ):
        self.directory = directory
        self._script = ["train.py", *shlex.split(options)]
        self._environment = {**environment, "HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1"}
        self._log = directory / ".output"
        directory.mkdir(parents=True)
        shutil.copy(Path(__file__).parent / "scripts/faulty_trainer.py", directory / "train.py")

    @property
    def output(self):
        return self._log.read_text()

    def run_torchrun(self, workers):
        options = f"--nproc-per-node={workers} --rdzv-backend=c10d --rdzv-endpoint=127.0.0.1:0"
        self._run(["torch.distributed.run", *options.split()], "", 0)
        return self

    def run_shoal(self, options, faults="", exit_code=0):
        fixed = "run --run-dir=run --no-report --max-restarts=9 --adapt=transformers"
        self._run(["shoal", *fixed.split(), *options.split()], faults, exit_code)
        assert all((self.directory / f".fired-{fault}").exists() for fault in faults.split())
        return self

    def _run(self, module, faults, exit_code):
        command = [sys.executable, "-m", *module, *self._script]
        environment = self._environment | {"FAULTS": faults}
        with (
            self._log.open("a") as log,
            subprocess.Popen(
                command, cwd=self.directory, env=environment, stdout=log, stderr=log
            ) as process,
        ):
            (self.directory / ".launcher").write_text(str(process.pid))
            try:
                assert process.wait(SECONDS) == exit_code, self.output
            finally:
                process.kill()

    def read_notes(self, name):
        """Return the rows of all processes, oldest process first."""
        paths = sorted(self.directory.glob(f".{name}-*"), key=lambda path: path.stat().st_mtime_ns)
        return [json.loads(line) for path in paths for line in path.read_text().splitlines()]

    def list_updates(self):
        """Return the number of each step in which rank 0 has updated its weights."""
        return [step for step, _size, _rate in self.read_notes("updates")]

    def assert_same_files(self, reference):
        comparison = compare_exactly(reference.directory / "out", self.directory / "out")
        assert "model.safetensors" in " ".join(comparison.compared)
        assert not comparison.differences, comparison.format_report()
        assert "shoal warning" not in self.output

    def assert_same_steps(self, reference):
        """Compare samples and rates, and the weights up to the order of sums."""
        ours, theirs = (job._describe_steps() for job in (self, reference))
        assert ours == theirs
        weights = (load_file(job.directory / "out/model.safetensors") for job in (self, reference))
        torch.testing.assert_close(*weights, atol=1e-5, rtol=0)
        assert "shoal warning" not in self.output

    def _describe_steps(self):
        samples = defaultdict(set)
        for step, batch in self.read_notes("samples"):
            samples[step].update(batch)
        return [(step, rate, samples[step]) for step, _size, rate in self.read_notes("updates")]
