"""Under ``--adapt lightning``, what a script sees and can save in its hooks, and after training."""

import json
from pathlib import Path

import pytest

pytestmark = [pytest.mark.processes, pytest.mark.timeout(400)]
LIBRARIES = ["lightning.pytorch"]
SCRIPTS = Path(__file__).with_name("hook_scripts")
LIGHTNING = str(SCRIPTS / "lightning_hooks.py")
NOTE = "An evaluation gives the figures of one process"


def read_rows(directory):
    return [row for path in directory.glob("observed-*") for row in json.loads(path.read_text())]


def list_wrong_shares(rows):
    """Return the places where the ranks' shares, gathered, are not each item once."""
    shares = [row for row in rows if row["kind"] != "copy"]
    return {row["place"] for row in shares if row["items"] != list(range(24))}


def list_copy_faults(rows):
    return [row for row in rows if row["kind"] == "copy" and row["fault"]]


def read_predictions(directory):
    return [json.loads(path.read_text()) for path in sorted(directory.glob("part-*"))]


def start(workers):
    return "--adapt", "lightning", "--run-dir", "run", "--workers", str(workers)


def test_lightning_has_the_ranks_shares_and_pickles_of_ddp(run, tmp_path):
    output = run("job", *start(2), LIGHTNING, "devices=2")
    job, rows = tmp_path / "job", read_rows(tmp_path / "job")
    places = {row["place"] for row in rows}
    assert {"on_fit_start", "on_validation_end", "on_predict_end", "after predict"} <= places
    assert list_wrong_shares(rows) == set()
    assert list_copy_faults(rows) == []
    assert (job / "strategy").read_text() == "DDPStrategy"
    assert read_predictions(job) == [list(range(0, 23, 2)), list(range(1, 23, 2))]
    assert json.loads((job / "scores.json").read_text()) == {"tested": 18, "mean": 8.5}
    assert b"shoal." not in next(job.glob("checkpoints/*.ckpt")).read_bytes()
    assert output.count(NOTE) == 1
    assert "'val' covers only rank 0's samples" in output


@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.release_check
def test_lightning_divides_its_ending_among_the_present_workers(run, tmp_path, workers):
    job, script = tmp_path / "job", (LIGHTNING, "devices=2", "ends")
    first = run("job", *start(2), *script, stop=1, exit_code=75)
    assert read_predictions(job) == []
    second = run("job", "--resume", *start(workers), *script, warnings=workers > 2)
    assert "Resumed from step" in second
    assert read_predictions(job) == [list(range(rank, 23, workers)) for rank in range(workers)]
    assert json.loads((job / "scores.json").read_text()) == {"tested": 18, "mean": 8.5}
    rows = read_rows(job)
    assert {"on_train_epoch_end", "on_predict_end"} <= {row["place"] for row in rows}
    assert list_wrong_shares(rows) == set()
    assert (first + second).count(NOTE) == 1


@pytest.mark.release_check
def test_a_trainer_for_one_device_tests_and_predicts_the_whole_set(run, tmp_path):
    run("job", *start(2), LIGHTNING, "devices=1")
    job, rows = tmp_path / "job", read_rows(tmp_path / "job")
    assert read_predictions(job) == [list(range(23))]
    assert json.loads((job / "scores.json").read_text()) == {"tested": 18, "mean": 8.5}
    assert list_wrong_shares(rows) == set()
    assert list_copy_faults(rows) == []
    assert (job / "strategy").read_text() == "SingleDeviceStrategy"


def test_a_worker_that_is_lost_in_a_prediction_fails_the_run_until_it_is_resumed(run, tmp_path):
    arguments = *start(2), LIGHTNING, "devices=2"
    output = run("job", *arguments, "kill", exit_code=1, warnings=1)
    assert "Only 1 of 2 workers have finished trainer.predict()" in output
    run("job", "--resume", *arguments)
    assert read_predictions(tmp_path / "job") == [list(range(0, 23, 2)), list(range(1, 23, 2))]
