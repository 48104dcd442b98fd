"""Helpers for comparing the Accelerate port with Accelerate."""

import runpy
import subprocess
import sys
from pathlib import Path

import torch

import shoal
from tests.support.thread_coordinator import Over
from tests.support.threads import Ended, ThreadScript, run_workers

EXAMPLES = Path(__file__).parents[2] / "examples"
SCRIPTS = {
    "idle": ThreadScript(),
    "kill and join": ThreadScript(kills={0: 3}, joins={2: 8}),
    "one-sided failures": ThreadScript(failures={2: [0], 8: [1], 13: [0, 1, 2]}),
}


class FleetOrder(torch.utils.data.Sampler):
    """The order in which a fleet reads a shuffled data set."""

    def __init__(self, dataset, seed):
        self.n, self.seed, self.epoch = len(dataset), seed, 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return self.n

    def __iter__(self):
        return (
            shoal.data.order(i, n=self.n, seed=self.seed, epoch=self.epoch) for i in range(self.n)
        )


def plan_for(workers, monkeypatch):
    """Stand in for the launcher, which tells the port how many workers it has started."""
    for module in ("run", "accelerator"):
        if (imported := sys.modules.get(f"shoal.ports.accelerate.{module}")) is not None:
            monkeypatch.setattr(imported, "count_start_workers", lambda: workers)


def die(world, fleet):
    """End this thread's worker as a kill would."""
    fleet._session.stop_communicating()
    world.close()
    raise Over("killed")


def assert_close(actual, expected):
    torch.testing.assert_close(actual, expected, atol=1e-5, rtol=0)


def survivors(workers, function, script):
    results = [r for r in run_workers(workers, function, script) if not isinstance(r, Ended)]
    assert len(results) == workers - len(script.kills)
    return results


def run_example_with_failure(name, directory, *arguments, kill_step):
    """Run on two workers. The survivor waits for the killed primary's replacement."""
    command = [sys.executable, "-m", "shoal", "run", "--workers", "2:2", "--no-report"]
    command += ["--run-dir", directory / "run", Path(__file__).with_name("kill_primary.py")]
    command += [str(kill_step), EXAMPLES / name, "--out", directory / "shoal", *arguments]
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    assert len(list(directory.glob("run/trained-*"))) == 3, result.stdout + result.stderr


def run_example_plainly(name, directory, *arguments, monkeypatch, **replacements):
    main = runpy.run_path(str(EXAMPLES / name))["main"]
    main.__globals__.update(replacements)
    monkeypatch.setattr(sys, "argv", [name, "--out", str(directory / "plain"), *arguments])
    main()
