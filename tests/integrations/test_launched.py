"""The Accelerator on two processes of ``shoal run``, against real DDP and under a sync rule."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integrations.support import assert_close

pytestmark = [pytest.mark.processes, pytest.mark.timeout(400)]


@pytest.fixture
def launch(tmp_path):
    def run(*cases):
        command = [sys.executable, Path(__file__).with_name("launched.py"), tmp_path, *cases]
        variables = os.environ | {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
        done = subprocess.run(command, env=variables, capture_output=True, text=True)
        results = []
        for case in cases:
            paths = sorted(tmp_path.glob(f"{case}/w*.json"))
            status = (tmp_path / case / "exit").read_text()
            assert (status, len(paths)) == ("0", 2), case + done.stdout + done.stderr
            results.append([json.loads(path.read_text()) for path in paths])
        return results

    return run


@pytest.mark.release_check
def test_results_equal_those_of_ddp(launch):
    cases = [f"accelerate_loop-{kind}" for kind in ("ddp", "shoal", "kill")]
    steps, ddp_outputs, outputs, after_kill = launch("plain_accelerator", *cases)
    assert_close(outputs, ddp_outputs)
    assert_close(after_kill, ddp_outputs)
    assert steps == [1, 1]


@pytest.mark.release_check
def test_several_optimizers(launch):
    cases = [f"accelerate_gan-{kind}" for kind in ("ddp", "shoal", "kill")]
    ddp_weights, weights, after_kill = launch(*cases)
    assert_close([weights, after_kill], [ddp_weights] * 2)


@pytest.mark.release_check
def test_a_replacement_of_rank_zero_continues_its_set_up(launch):
    (accelerate,) = launch("accelerate_setup")
    assert accelerate == [["w0", [0, "a", "b", 1, "c"], 32, [[0, 0], [1, 1]]]] * 2


@pytest.mark.release_check
def test_collectives_outside_training_equal_those_of_ddp(launch):
    ddp, results = launch("accelerate_outside-ddp", "accelerate_outside-shoal")
    assert results == ddp == [[[0, 1], [0], list("abc")]] * 2


@pytest.mark.release_check
def test_accelerate_with_a_round_after_each_update_equals_ddp(launch):
    """With SGD, the mean of the workers' updates is the update for their mean gradient."""
    ddp, local = launch("accelerate_loop-ddp", "accelerate_loop-local_sgd")
    assert_close(local, ddp)
