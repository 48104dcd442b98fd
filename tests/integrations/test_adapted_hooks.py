"""Under ``--adapt lightning``, what a script sees and can save in its hooks, and after training."""

import json
from pathlib import Path

import pytest

pytestmark = [pytest.mark.processes, pytest.mark.timeout(400)]
LIBRARIES = ["lightning.pytorch"]
SCRIPTS = Path(__file__).with_name("hook_scripts")
LIGHTNING = str(SCRIPTS / "lightning_hooks.py")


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
    run("job", *start(2), LIGHTNING, "devices=2")
    job, rows = tmp_path / "job", read_rows(tmp_path / "job")
    places = {row["place"] for row in rows}
    assert {"on_fit_start", "on_validation_end", "on_predict_end", "after predict"} <= places
    assert list_wrong_shares(rows) == set()
    assert list_copy_faults(rows) == []
    assert (job / "strategy").read_text() == "DDPStrategy"
    assert read_predictions(job) == [list(range(0, 23, 2)), list(range(1, 23, 2))]
    assert json.loads((job / "scores.json").read_text()) == {"tested": 18, "mean": 8.5}
    assert b"shoal." not in next(job.glob("checkpoints/*.ckpt")).read_bytes()


@pytest.mark.release_check
def test_a_trainer_for_one_device_tests_and_predicts_the_whole_set(run, tmp_path):
    run("job", *start(2), LIGHTNING, "devices=1")
    job, rows = tmp_path / "job", read_rows(tmp_path / "job")
    assert read_predictions(job) == [list(range(23))] * 2
    assert json.loads((job / "scores.json").read_text())["mean"] == 8.5
    assert list_wrong_shares(rows) == set()
    assert list_copy_faults(rows) == []


def test_a_worker_that_is_lost_in_a_prediction_repeats_the_scripts_end(run, tmp_path):
    assert "Resumed from step 4" in run("job", *start(2), LIGHTNING, "devices=2", "kill")
    assert read_predictions(tmp_path / "job") == [list(range(0, 23, 2)), list(range(1, 23, 2))]
