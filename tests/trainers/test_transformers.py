"""The three promises of ``--adapt transformers``, against the same script without the adapter."""

import re
from pathlib import Path

import pytest

from shoal.check.files.tolerances import is_random_state_file, is_rounding
from tests.trainers.job import ScriptJob, list_restarts, list_resumed_steps, read_steps
from tests.whole_result.comparison import compare_exactly

pytestmark = [pytest.mark.processes, pytest.mark.timeout(400)]
LIBRARIES = ["transformers.trainer"]
# An epoch has 4 steps, and ends with an evaluation and a save. Each kill is followed by its restart's step.
HOOKS = {
    "on_train_begin 0": None,
    "on_prediction_step 0": 0,
    "on_step_begin 1": 1,
    "on_substep_end 2": 2,
    "on_pre_optimizer_step 3": 3,
    "on_prediction_step 4": 4,
    "on_optimizer_step 4": 5,
    "on_log 6": 6,
    "on_step_end 7": 7,
    "on_evaluate 8": 8,
    "on_step_begin 8": 8,
    "save 12": 12,
    "on_save 12": 12,
    "on_epoch_end 12": 12,
    "on_epoch_begin 12": 12,
    "on_evaluate 16": 16,
    "save 16": 16,
    "on_train_end 16": 16,
    "ending 16": 16,
}


class Job(ScriptJob):
    framework = "transformers"
    script = str(Path(__file__).with_name("script.py"))


@pytest.mark.parametrize("rank", [0, 1])
@pytest.mark.ci_cases("0")
def test_a_kill_in_each_hook_loses_no_finished_step_and_changes_no_file(run, tmp_path, rank):
    job = Job(run, tmp_path, "norm")
    output = job.launch(*(f"kill {rank} {place}" for place in HOOKS))
    job.assert_is_undisturbed()
    assert list_resumed_steps(output) == [step for step in HOOKS.values() if step]


@pytest.mark.parametrize(
    "options",
    [
        "noise layer",
        "noise single",
        "noise processes",
        "stream noise",
        "grouped",
        "overflow",
        "average",
        "twice",
    ],
)
@pytest.mark.ci_cases("noise layer")
def test_kills_and_a_stop_change_no_file(run, tmp_path, options):
    job = Job(run, tmp_path, options)
    plan = "kill 1 on_optimizer_step 0", "kill 0 on_pre_optimizer_step 5", "kill 1 on_evaluate 8"
    job.launch(*plan, "stop 0 on_step_end 11", exit_code=75)
    assert list_resumed_steps(job.launch("kill 0 on_step_begin 14")) == [11, 14]
    job.assert_is_undisturbed()


@pytest.mark.release_check
def test_a_single_worker_keeps_its_last_step_when_its_script_raises(run, tmp_path):
    job = Job(run, tmp_path, workers=1)
    output = job.launch("raise 0 on_substep_end 6", "kill 0 on_substep_end 13", workers="1")
    assert list_resumed_steps(output) == [6, 6]
    comparison = compare_exactly(job.reference, job.directory, ignore=["run*", "output.txt", ".*"])
    assert not comparison.differences, comparison.format_report()


@pytest.mark.parametrize(
    "options",
    [
        *("steady", "steady grouped", "steady stream", "steady sampler"),
        *("steady counted", "steady counted grouped", "steady counted ignored"),
    ],
)
@pytest.mark.ci_cases("steady counted")
def test_each_step_has_the_same_samples_and_rate_at_other_sizes(run, tmp_path, options):
    job = Job(run, tmp_path, options)
    plan = "resize=1 0 on_step_end 2", "resize=4 0 on_step_end 7", "resize=2 0 on_step_end 13"
    job.launch(*plan)
    assert [attempt["workers"] for attempt in list_restarts(job.directory)] == [2, 1, 4, 2]
    job.assert_has_same_steps()
    # The ranks' own notes and draws follow the size.
    faults = [each for each in job.compare().differences if each.source.startswith("out/only/")]
    assert [
        str(each) for each in faults if not (is_rounding(each) or is_random_state_file(each))
    ] == []


@pytest.mark.release_check
def test_a_run_below_its_world_size_records_and_evaluates_as_that_size(run, tmp_path):
    job = Job(run, tmp_path, "steady counted")
    job.launch(workers="1", options=["--world-size=2"])
    comparison = compare_exactly(job.reference / "out/only", job.directory / "out/only")
    faults = [each for each in comparison.differences if not is_random_state_file(each)]
    assert [str(each) for each in faults if not is_rounding(each)] == []
    assert {"training_args.bin", "trainer_state.json"} <= set(comparison.compared)


@pytest.mark.release_check
def test_a_loader_that_makes_a_collective_keeps_its_size(run, tmp_path):
    job = Job(run, tmp_path, "steady sampler barrier")
    job.launch("stop 0 on_step_end 5", exit_code=75)
    output = job.launch(workers="1", options=["--patience", "1"], exit_code=75)
    assert "own loader divides the data" in output
    job.launch()
    job.assert_is_undisturbed()


@pytest.mark.release_check
def test_an_own_sampler_grows_from_one_worker(run, tmp_path):
    job = Job(run, tmp_path, "steady sampler", workers=1)
    job.launch("resize=2 0 on_step_end 5", workers="1")
    assert [attempt["workers"] for attempt in list_restarts(job.directory)] == [1, 2]
    job.assert_has_same_steps()


@pytest.mark.release_check
def test_a_collator_that_draws_gets_no_warning_at_another_size(run, tmp_path):
    job = Job(run, tmp_path, "noise")
    assert "draws random numbers" in job.launch("resize=1 0 on_step_end 5")
    job.assert_has_same_steps()


@pytest.mark.release_check
def test_the_run_takes_the_largest_size_that_divides_its_batch(run, tmp_path):
    job = Job(run, tmp_path, "steady")
    job.launch("stop 0 on_step_end 5", exit_code=75)
    assert "stay idle" in job.launch(workers="3")
    job.assert_is_undisturbed()


@pytest.mark.release_check
def test_a_loss_that_gathers_keeps_its_size(run, tmp_path):
    job = Job(run, tmp_path, "gather")
    assert "through a gather" in job.launch("stop 0 on_step_end 5", exit_code=75)
    output = job.launch(workers="1", options=["--patience", "1"], exit_code=75)
    assert "through a gather" in output
    job.launch()
    job.assert_is_undisturbed()


@pytest.mark.release_check
def test_a_gather_is_named_if_the_run_starts_below_its_world_size(run, tmp_path):
    job = Job(run, tmp_path, "gather", workers=0)
    assert "through a gather" in job.launch(workers="1", options=["--world-size=2"], warnings=1)


@pytest.mark.release_check
def test_a_restart_names_the_rank_whose_loss_differs(run, tmp_path):
    job = Job(run, tmp_path, "native")
    job.launch("stop 0 on_step_end 5", exit_code=75)
    output = job.launch(warnings=1)
    assert re.search(r"Step 6 differs .* rank 0 has a loss of .*; rank 1 has a loss of", output)
    assert job.compare().differences


@pytest.mark.release_check
def test_a_flag_does_not_arrive_without_its_hook(run, tmp_path):
    job = Job(run, tmp_path, "hook")
    output = job.launch("kill 1 on_step_begin 5", "kill 0 on_step_begin 9", warnings=2)
    assert "cannot restore model, because model.head._forward_hooks" in output
    assert "cannot restore Changes, because Changes.has_hook" in output
    job.assert_is_undisturbed()


@pytest.mark.release_check
def test_a_frozen_base_is_not_stored_and_must_stay_the_same(run, tmp_path):
    job = Job(run, tmp_path, "frozen")
    job.launch("kill 0 on_step_begin 2", "stop 0 on_step_end 5", exit_code=75)
    (job.directory / ".other base").touch()
    assert "frozen weight model.base.weight" in job.launch(exit_code=2)
    (job.directory / ".other base").unlink()
    job.launch()
    job.assert_is_undisturbed()
    sizes = [file.stat().st_size for file in job.directory.glob("run/checkpoints/step-*/*.pt")]
    assert 0 < sum(sizes) < 2**13 * 4 * 4


@pytest.mark.release_check
def test_a_finished_run_trains_on_with_more_epochs(run, tmp_path):
    job = Job(run, tmp_path, "steady")
    (job.directory / ".epochs").write_text("2")
    job.launch()
    (job.directory / ".epochs").unlink()
    assert list_resumed_steps(job.launch()) == [8]
    expected, actual = map(read_steps, (job.reference, job.directory))
    assert [actual[step][1] for step in range(16)] == [expected[step][1] for step in range(16)]
