"""The elastic adapter for an unedited ``Trainer``, which ``--batch-policy`` selects."""

import json
import shlex
from collections import Counter
from pathlib import Path

import pytest

from tests.integrations.support import assert_close

pytestmark = [pytest.mark.processes, pytest.mark.timeout(400)]
SCRIPT = str(Path(__file__).with_name("unedited_trainer.py"))
LIBRARIES = ["transformers.trainer", "transformers.models.llama.modeling_llama"]
ELASTIC = ("--adapt", "transformers", "--batch-policy", "split:8")
ADAPT = (*ELASTIC, "--workers", "2")


def read_result(directory):
    """Exactly one worker has been the main process."""
    (line,) = (directory / "results.jsonl").read_text().splitlines()
    return json.loads(line)


@pytest.mark.release_check
def test_gather_for_metrics_cuts_an_epochs_last_step_as_under_ddp(run, tmp_path):
    script = str(Path(SCRIPT).with_name("gathering_trainer.py"))
    run("ddp", "--workers", "2", script)
    run("shoal", *ADAPT, script)
    assert read_result(tmp_path / "shoal") == read_result(tmp_path / "ddp")


def count_bytes(directory):
    return sum(path.stat().st_size for path in directory.rglob("*") if path.is_file())


@pytest.mark.release_check
def test_a_frozen_base_is_not_stored_and_must_stay_the_same(run, tmp_path):
    run("ddp", "--workers", "2", SCRIPT, "base")
    directory = tmp_path / "shoal"
    directory.mkdir()
    (directory / "kill").write_text("1")
    run("shoal", *ADAPT, "--run-dir", "run", SCRIPT, "base", stop=6, exit_code=75)
    resume = ["--resume", "--run-dir", "run", "--workers"]
    (directory / "base").write_text("1")
    assert "frozen weights differ" in run("shoal", *resume, "1", SCRIPT, "base", exit_code=2)
    (directory / "base").unlink()
    run("shoal", *resume, "2", SCRIPT, "base")
    assert_close(read_result(directory), read_result(tmp_path / "ddp"))
    one_frozen_layer = 2**13 * 8 * 4
    assert 0 < count_bytes(directory / "run/checkpoints") < one_frozen_layer
    assert not (directory / "run/model.safetensors").exists()


@pytest.mark.release_check
def test_frozen_weights_that_differ_between_ranks_are_stored(run, tmp_path):
    run("ddp", "--workers", "2", SCRIPT, "random_base")
    run("shoal", *ADAPT, "--run-dir", "run", SCRIPT, "random_base", stop=2, exit_code=75)
    assert len(list(tmp_path.glob("shoal/run/checkpoints/step-*/frozen-*"))) == 3
    run("shoal", "--resume", "--run-dir", "run", "--workers", "2", SCRIPT, "random_base")
    assert_close(read_result(tmp_path / "shoal"), read_result(tmp_path / "ddp"))


@pytest.mark.release_check
def test_only_the_start_and_shoals_checkpoint_make_the_tool_save_again(run, tmp_path):
    run("ddp", "--workers", "2", SCRIPT, "counting")
    run("shoal", *ADAPT, SCRIPT, "counting")
    ddp, own = (
        Counter((tmp_path / folder / "saves").read_text().splitlines())
        for folder in ("ddp", "shoal")
    )
    assert own - ddp == Counter(["0 13"])


def test_a_split_batch_has_the_result_of_ddp(run, tmp_path):
    run("ddp", "--workers", "2", SCRIPT, "plain")
    options = [*ADAPT, "--run-dir", "run"]
    run("shoal", *options, SCRIPT, "plain", stop=2, exit_code=75)
    resume = ["--resume", "--run-dir", "run", "--workers"]
    run("shoal", *resume, "3", SCRIPT, "plain", stop=7, exit_code=75)
    run("shoal", *resume, "1", SCRIPT, "plain")
    assert_close(read_result(tmp_path / "shoal"), read_result(tmp_path / "ddp"))


@pytest.mark.release_check
def test_a_replacement_and_a_resume_write_to_the_first_dated_directory(run, tmp_path):
    (tmp_path / "shoal").mkdir()
    (tmp_path / "shoal/kill").write_text("3")
    options = ["--run-dir", "run", "--workers", "2:2"]
    output = run("shoal", *options, *ELASTIC, SCRIPT, "dated", stop=7, exit_code=75)
    assert "makes 2 workers" in output
    run("shoal", *options, "--resume", SCRIPT, "dated")
    directories = list(tmp_path.glob("shoal/out/*"))
    (first,) = {path.resolve() for path in directories}
    assert len(directories) == 5 and len(list(first.glob("checkpoint-*"))) == 7
    assert (first / "final").exists()
    assert len(list(tmp_path.glob("shoal/run/other_versions/*/arguments.txt"))) == 4


@pytest.mark.release_check
def test_the_end_runs_again_if_rank_zero_was_not_replaced_in_time(run, tmp_path):
    (tmp_path / "shoal").mkdir()
    (tmp_path / "shoal/kill").write_text("11")
    output = run("shoal", *ADAPT, SCRIPT, "stored_rank")
    assert output.count("Running the script's end again") == 1
    assert (tmp_path / "shoal/saved-by-rank-0").read_text() == "13"
    first, repeated = (tmp_path / "shoal/results.jsonl").read_text().splitlines()
    assert first == repeated


@pytest.mark.release_check
def test_a_refusal_gives_a_command_in_restart_mode_that_works(run, tmp_path):
    output = run("shoal", *ADAPT, SCRIPT, "regrouping", exit_code=2)
    assert "RegroupingTrainer, which regroups its batches" in output
    assert not list(tmp_path.glob("shoal/out/checkpoint-*"))
    command = next(line for line in output.splitlines() if "--resume-args" in line)
    (tmp_path / "shoal/kill").write_text("3")
    words = shlex.split(command[command.index("shoal run") :])[2:]
    assert "out/checkpoint-2" in run("shoal", *words)
    assert len(read_result(tmp_path / "shoal")[0]) == 13


@pytest.mark.release_check
def test_deepspeed_is_refused_before_it_starts(run):
    output = run("shoal", *ADAPT, SCRIPT, "deepspeed", exit_code=2)
    assert "shoal does not support deepspeed" in output
    assert "--resume-from 'out/checkpoint-*/trainer_state.json'" in output
