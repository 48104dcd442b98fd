"""A small unedited script for each framework, on two workers under torchrun and under ``--adapt``."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.whole_result.__main__ import main
from tests.whole_result.comparison import compare_exactly
from tests.whole_result.launch import Program, build_environment
from tests.whole_result.preloaded import INPUTS, SCRIPTS
from tests.whole_result.records import HOOKS, VALUES, add_recorder, read_records

pytestmark = [pytest.mark.processes, pytest.mark.timeout(400)]
CALLS = {"lightning": ["fit", "test", "predict"], "transformers": ["train", "evaluate", "predict"]}
STEP_HOOKS = {"lightning": "module.training_step", "transformers": "callbacks.on_step_begin"}
STEPS = 15


@pytest.fixture(scope="module", params=SCRIPTS)
def framework(request):
    return request.param


@pytest.fixture(scope="module")
def runs(framework, tmp_path_factory):
    """The directories of torchrun and of shoal."""
    output = tmp_path_factory.mktemp(framework)
    done = subprocess.run(
        [sys.executable, "-m", "tests.whole_result.preloaded", framework, output],
        cwd=Path(__file__).parents[2],
        env=add_recorder(build_environment(os.environ), output),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    assert done.returncode == 0, done.stdout
    assert "shoal warning" not in done.stdout
    return output / "torchrun", output / "shoal"


def test_the_recorder_has_each_ranks_steps_and_calls(framework, runs):
    for records in map(read_records, runs):
        for rank in range(2):
            hooks = [row for row in records[HOOKS, rank] if row["hook"] == STEP_HOOKS[framework]]
            steps = [(row["step"], row["torch.distributed"]) for row in hooks]
            assert steps == [(step, f"rank {rank} of 2") for step in range(STEPS)]
            values = records[VALUES, rank]
            assert [row["call"] for row in values] == CALLS[framework]
            assert values[0]["module"]["weights"]["layers.0.weight"].values.shape == (16, 8)


def test_the_whole_result_is_torchruns(framework, runs):
    comparison = compare_exactly(*runs)
    assert not comparison.differences, comparison.format_report()


@pytest.mark.release_check
def test_a_disturbed_trainer_has_torchruns_whole_result(framework, tmp_path, capsys):
    places = ["--inputs", str(INPUTS), "--output", str(tmp_path)]
    code = main(["--adapt", framework, "--disturb", "all", *places, SCRIPTS[framework]])
    report = capsys.readouterr()
    assert code == 0, report.out + report.err
    assert report.out.count(f" of {STEPS}\n") == 3


@pytest.mark.release_check
def test_the_recorder_changes_no_file(framework, tmp_path):
    program = Program([SCRIPTS[framework]], INPUTS)
    command = program.build_shoal_command(framework)
    program.run(command, tmp_path / "plain", is_recorded=False)
    program.run(command, tmp_path / "recorded")
    comparison = compare_exactly(tmp_path / "plain", tmp_path / "recorded", parts=())
    assert not comparison.differences, comparison.format_report()
    assert any("predictions_1" in name for name in comparison.compared)
