"""The adapters on two processes of ``shoal run``, against real DDP and under sync rules."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integrations.support import assert_close

pytestmark = [pytest.mark.processes, pytest.mark.timeout(400)]
LEADER_CASES = [
    "transformers_leader-epoch",
    "transformers_leader-steps",
    "lightning_leader-1.0",
    "lightning_leader-0.5",
    "lightning_leader-0",
]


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
    cases = ["bert-ddp", "bert-shoal", "bert-group", "plain_accelerator"]
    cases += [f"accelerate_loop-{kind}" for kind in ("ddp", "shoal", "kill")]
    ddp_log, log, group_log, steps, ddp_outputs, outputs, after_kill = launch(*cases)
    for (
        rows
    ) in ddp_log:  # Trainer also multiplies BERT's evaluation loss by the number of processes.
        for row in rows:
            if len(row) == 2:
                row[1] /= 2
    assert_close(log, ddp_log)
    assert_close(group_log, ddp_log)
    assert_close(outputs, ddp_outputs)
    assert_close(after_kill, ddp_outputs)
    assert steps == [1, 1]


@pytest.mark.release_check
def test_several_optimizers_and_collectives_in_a_loss(launch):
    cases = [f"accelerate_gan-{kind}" for kind in ("ddp", "shoal", "kill")]
    cases += [f"lightning_collective-{kind}" for kind in ("whole", "split", "ddp")]
    ddp_weights, weights, after_kill, whole, split, ddp = launch(*cases)
    assert_close([weights, after_kill], [ddp_weights] * 2)
    assert_close([whole, split], [ddp] * 2)


@pytest.mark.release_check
def test_a_replacement_of_rank_zero_continues_its_set_up(launch):
    accelerate, lightning = launch("accelerate_setup", "lightning_replaced")
    assert accelerate == [["w0", [0, "a", "b", 1, "c"], 32, [[0, 0], [1, 1]]]] * 2
    assert lightning == [[1, 1, 12, 1, []], [0, 0, 12, 1, [3]]]


@pytest.mark.release_check
def test_collectives_outside_training_equal_those_of_ddp(launch):
    ddp, results = launch("accelerate_outside-ddp", "accelerate_outside-shoal")
    assert results == ddp == [[[0, 1], [0], list("abc")]] * 2


@pytest.mark.release_check
def test_checkpoints_under_sync_rules(launch):
    resumed, *results = launch("lightning_resumes", *LEADER_CASES)
    for case, workers in zip(LEADER_CASES, results, strict=True):
        for weight, best_loss in workers:
            assert weight == pytest.approx(1, abs=0.1), case
            assert best_loss == pytest.approx((weight - 1) ** 2, abs=1e-6), case
    assert resumed == [[16, 3, 3]] * 2


@pytest.mark.release_check
def test_accelerate_with_a_round_after_each_update_equals_ddp(launch):
    """With SGD, the mean of the workers' updates is the update for their mean gradient."""
    ddp, local = launch("accelerate_loop-ddp", "accelerate_loop-local_sgd")
    assert_close(local, ddp)


@pytest.mark.parametrize(
    "trigger", ["total-count", pytest.param("background", marks=pytest.mark.release_check)]
)
@pytest.mark.release_check
def test_trainers_follow_the_fleet_if_workers_differ_in_speed(launch, trigger):
    transformers, lightning = launch(
        f"transformers_uneven-{trigger}", f"lightning_uneven-{trigger}"
    )
    primary = transformers[0]
    # It saves once for each multiple of 20, also for one that it skips, and perhaps at the end.
    intervals = [step // 20 for step in primary["saved"] if step < primary["steps"] - 8]
    assert intervals == list(range(1, len(intervals) + 1))
    assert len(intervals) >= primary["steps"] // 20 - 1 >= 3
    for worker in transformers:
        assert worker["losses"] == pytest.approx([1.0] * len(worker["losses"]))
        assert worker["lr_share"] < 0.1
    assert lightning == [[[0, 0, 1, 2], 0.2 / 8]] * 2  # The first validation is the sanity check.
