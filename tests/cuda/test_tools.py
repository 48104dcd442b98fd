"""``shoal check``, ``shoal advise`` and a study, for scripts that train on GPUs."""

import json
import re

import pytest

from tests.cuda.commands import ON_CUDA, run
from tests.cuda.job import Job
from tests.cuda.test_training import TRAININGS
from tests.examples.test_guides import read

pytestmark = ON_CUDA


def test_a_ported_nccl_script_passes_the_check(tmp_path):
    """Its training is so short that the last worker to join comes too late, which is no error."""
    edits = [
        *TRAININGS["ddp"].edits,
        ("fleet.epochs(task.EPOCHS)", "fleet.epochs(3)"),
        ("        steps.begin(step, dist.get_rank())\n", ""),
        ("        step = task.STEPS_PER_EPOCH * epoch + index // args.accumulation\n", ""),
    ]
    Job(tmp_path, "ddp", edits)
    output = run("shoal check --global-batch 24 train.py --batch 12", tmp_path, gpus=2)
    assert "SAME" in output and "warning" not in output.lower()


@pytest.fixture
def directory(tmp_path):
    """It has the tutorial's example for advice, which here asks for a GPU."""
    script = read("examples/quadrants.py")
    assert script.count('device="cpu"') == 1
    (tmp_path / "train.py").write_text(script.replace('device="cpu"', 'device="cuda"'))
    return tmp_path


def test_the_advised_command_runs_on_the_gpus_that_the_machine_has(directory):
    """The step time is given, because the stand-in's would decide how many workers pay."""
    output = run("shoal advise train.py --step-seconds 0.04", directory, gpus=2)
    assert "this machine has 2. With --workers 2 it trains" in " ".join(output.split())
    command = next(line for line in output.splitlines() if line.startswith("shoal run "))
    command = re.sub(r"--workers \d+", "--workers 2", command)
    assert "shoal: Finished" in run(command, directory, gpus=2)


def test_a_study_trains_on_the_gpus_and_its_advice_reaches_the_goal(directory):
    run("shoal study run train.py --goal 'loss<0.3'", directory, gpus=2)
    assert json.loads((directory / "studies/train/study.json").read_text())["device"] == "cuda"
    output = run("shoal run --workers 2 --advice studies/train train.py", directory, gpus=2)
    assert "The advice predicted" in output
