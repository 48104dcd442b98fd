"""Scripts that were written for torchrun, with torchrun as the oracle."""

import json
import os
import subprocess
import sys

import pytest

from shoal.launcher.membership.mode import Attempt
from shoal.launcher.supervisor.stalls import StallDetector

RECORDS_START = """
import json, os, random
import numpy, torch, torch.distributed as dist

numpy.random.seed(1)
random.random()
dist.init_process_group("gloo")
rank = dist.get_rank()
draws = [random.random(), numpy.random.rand(), torch.rand(()).item()]
with open(f"rank{rank}.json", "w") as file:
    json.dump({"environment": dict(os.environ), "draws": draws}, file)
dist.barrier()
dist.destroy_process_group()
"""
# Written for a release that set no RANK, and for torchrun.
FOR_BOTH_LAUNCHERS = """
import os, torch, shoal
if "RANK" in os.environ:
    torch.distributed.init_process_group("gloo")
model = torch.nn.Linear(1, 1)
fleet = shoal.init(model, torch.optim.SGD(model.parameters(), 0.1))
for x in fleet.steps(torch.ones(8, 1), local_batch=2, max_steps=2):
    fleet.backward(model(x).mean())
    fleet.step()
"""
GROUP_AFTER_INIT = """
import os, torch, shoal
model = torch.nn.Linear(1, 1)
fleet = shoal.init(model, torch.optim.SGD(model.parameters(), 0.1))
if "RANK" in os.environ:
    torch.distributed.init_process_group("gloo")
for x in fleet.steps(torch.ones(8, 1), local_batch=2, max_steps=2):
    if (fleet.step_count, os.environ["SHOAL_WORKER"]) == (1, "w1"):
        os.kill(os.getpid(), 9)
    fleet.backward(model(x).mean())
    fleet.step()
"""
LATE_ADAPTER = (
    """
import os, torch
if "RANK" in os.environ:  # as a framework would
    torch.distributed.init_process_group("gloo")
import shoal.frameworks.start
assert not torch.distributed.is_initialized()
"""
    + FOR_BOTH_LAUNCHERS
)
ALONE = """
import torch
torch.optim.SGD([torch.zeros(1, requires_grad=True)]).step()
"""


def launch(directory, script, *command):
    directory.mkdir(exist_ok=True)
    (directory / "train.py").write_text(script)
    done = subprocess.run(
        [sys.executable, "-m", *command],
        cwd=directory,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    return done.returncode, done.stdout


def launch_with_shoal(directory, script, *arguments):
    options = ("--no-report", "--run-dir", "run", "--nproc-per-node", "2")
    return launch(directory, script, "shoal", "run", *options, *arguments)


def read_ranks(directory):
    return [json.loads((directory / f"rank{rank}.json").read_text()) for rank in range(2)]


@pytest.mark.processes
@pytest.mark.timeout(300)
@pytest.mark.release_check
def test_a_rank_has_the_variables_and_generators_that_torchrun_gives_it(tmp_path):
    theirs, ours = tmp_path / "torchrun", tmp_path / "shoal"
    torchrun = ("torch.distributed.run", "--nproc-per-node=2", "--rdzv-backend=c10d")
    code, output = launch(
        theirs, RECORDS_START, *torchrun, "--rdzv-endpoint=127.0.0.1:0", "train.py"
    )
    assert code == 0, output
    code, output = launch_with_shoal(ours, RECORDS_START, "train.py")
    assert code == 0, output

    for own, expected in zip(read_ranks(ours), read_ranks(theirs), strict=True):
        added = expected["environment"].keys() - os.environ.keys()
        assert added - own["environment"].keys() <= {"TORCHELASTIC_SIGNALS_TO_HANDLE"}
        for name in (name for name in added if name.endswith(("RANK", "SIZE", "ROLE_NAME"))):
            assert own["environment"][name] == expected["environment"][name], name
    for directory in (ours, theirs):
        first, second = (rank["draws"] for rank in read_ranks(directory))
        assert [a == b for a, b in zip(first, second, strict=True)] == [False, True, False]


@pytest.mark.processes
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "script",
    [FOR_BOTH_LAUNCHERS, GROUP_AFTER_INIT, LATE_ADAPTER],
    ids=["before", "after", "adapter"],
)
@pytest.mark.release_check
def test_a_ported_script_may_create_a_process_group_because_it_finds_rank(tmp_path, script):
    code, output = launch_with_shoal(tmp_path, script, "train.py")
    assert code == 0, output
    assert json.loads((tmp_path / "run" / "summary.json").read_text())["samples_used"] == 8


@pytest.mark.processes
@pytest.mark.timeout(300)
def test_a_script_without_a_process_group_is_warned_at_its_first_step(tmp_path):
    code, output = launch_with_shoal(tmp_path, ALONE, "train.py")
    assert code == 1
    assert "each of the 2 workers trains its own copy" in output


def test_a_stall_is_measured_against_the_longest_pause():
    stalls = StallDetector(hang_seconds=2.0, silence_seconds=1.0)
    assert not stalls.measure_stall(Attempt(active_at=0.0), now=1000.0), "set-up has no limit"
    attempt = Attempt(steps=1, active_at=0.0)
    assert not stalls.measure_stall(attempt, now=19.0)
    attempt.active_at = 19.5
    assert not stalls.measure_stall(attempt, now=20.0)
    assert not stalls.measure_stall(attempt, now=19.5 + 95)
    assert stalls.measure_stall(attempt, now=19.5 + 96) == 96
    stalls.restart(now=200.0)
    assert not stalls.measure_stall(attempt, now=400.0), "the next attempt gets more time"
