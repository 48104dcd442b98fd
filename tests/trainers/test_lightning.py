"""The three promises of ``--adapt lightning``, against the same script without the adapter."""

import shutil
from pathlib import Path

import pytest
import torch

from shoal.check.files.tolerances import is_rounding
from tests.trainers.job import ScriptJob, list_restarts, list_resumed_steps, read_steps

pytestmark = [pytest.mark.processes, pytest.mark.timeout(400)]
LIBRARIES = ["lightning.pytorch"]
# An epoch has 4 steps, and ends with a validation and a save. Each kill is followed by its restart's step.
HOOKS = {
    "on_sanity_check_end 0": None,
    "on_train_start 0": None,
    "on_train_batch_start 1": 1,
    "on_before_zero_grad 2": 2,
    "on_before_backward 3": 3,
    "on_train_batch_end 4": 4,
    "on_before_optimizer_step 5": 5,
    "on_after_backward 6": 6,
    "on_train_batch_end 7": 7,
    "on_validation_start 8": 8,
    "on_validation_batch_end 12": 12,
    "on_validation_epoch_end 16": 16,
    "on_validation_end 20": 20,
    "on_train_epoch_end 24": 24,
    "on_train_epoch_start 28": 28,
    "on_save_checkpoint 32": 32,
    "on_train_end 36": 36,
    "on_test_end 36": 36,
}


class Job(ScriptJob):
    framework = "lightning"
    script = str(Path(__file__).with_name("lightning_script.py"))

    def resize(self, sizes):
        self.launch(*(f"resize={size} 0 on_train_batch_end {step}" for step, size in sizes.items()))
        attempts = [
            (each["resumed_step"] or 0, each["workers"]) for each in list_restarts(self.directory)
        ]
        assert attempts == [(0, 2), *sizes.items()]

    def list_faults(self, prefix):
        """A checkpoint counts the present ranks' validation batches."""
        differences = (
            each for each in self.compare().differences if each.source.startswith(prefix)
        )
        return [
            str(each) for each in differences if not (is_rounding(each) or "val_loop" in str(each))
        ]


@pytest.mark.release_check
@pytest.mark.parametrize("rank", [0, 1])
def test_a_kill_in_each_hook_loses_no_finished_step_and_changes_no_file(run, tmp_path, rank):
    job = Job(run, tmp_path, "long")
    output = job.launch(*(f"kill {rank} {place}" for place in HOOKS))
    job.assert_is_undisturbed()
    assert list_resumed_steps(output) == [step for step in HOOKS.values() if step]


@pytest.mark.parametrize(
    "options",
    [
        *("noise often bar", "noise workers", "workers", "stream", "weighted", "reload"),
        *("weighted workers", "numpy", "counting"),
        *("swa", "average", "prune", "unfreeze", "twice"),
    ],
)
@pytest.mark.ci_cases("swa")
def test_kills_and_a_stop_change_no_file(run, tmp_path, options):
    job = Job(run, tmp_path, options)
    plan = (
        "kill 1 on_train_batch_end 2",
        "kill 0 on_after_backward 6",
        "kill 1 on_train_epoch_end 8",
    )
    job.launch(*plan, "stop 0 on_train_batch_end 10", exit_code=75)
    assert list_resumed_steps(job.launch("kill 0 on_train_batch_start 14")) == [10, 14]
    job.assert_is_undisturbed()


@pytest.mark.release_check
def test_an_epochs_hooks_run_again_if_they_replace_a_part_of_the_data_set(run, tmp_path):
    job = Job(run, tmp_path, "curriculum")
    assert "replaced `Subset.indices`" in job.launch("kill 0 on_after_backward 6", warnings=1)
    job.assert_is_undisturbed()


@pytest.mark.release_check
def test_manual_optimization_keeps_its_size_and_the_gradients_that_it_carries(run, tmp_path):
    job = Job(run, tmp_path, "manual")
    plan = "kill 1 on_train_batch_start 3", "stop 0 on_train_batch_end 11"
    assert "optimizes manually" in job.launch(*plan, exit_code=75)
    assert list_resumed_steps(job.launch("kill 0 on_train_batch_end 17")) == [11, 11]
    job.assert_is_undisturbed()


@pytest.mark.parametrize(
    "options",
    ["steady", "steady often", "steady weighted", "steady reload", "steady reload shrinking"],
)
@pytest.mark.ci_cases("steady")
def test_each_step_has_the_same_samples_and_rate_at_other_sizes(run, tmp_path, options):
    job = Job(run, tmp_path, options)
    job.resize({2: 1, 5: 4, 7: 2})
    job.assert_has_same_steps()
    assert job.list_faults("out/only") == []


@pytest.mark.release_check
def test_an_epochs_last_step_is_padded_without_weight(run, tmp_path):
    job = Job(run, tmp_path, "steady")
    job.resize({3: 4, 9: 2})
    job.assert_has_same_steps()
    assert job.list_faults("out/only-0.pt") == []


@pytest.mark.release_check
@pytest.mark.parametrize(
    ("option", "reason"),
    [
        ("unsynced", "sync_dist=True"),
        ("sized", "from the world size"),
        ("teacher", "in every batch"),
    ],
)
def test_a_run_that_another_size_would_change_keeps_its_own(run, tmp_path, option, reason):
    job = Job(run, tmp_path, option)
    job.launch("stop 0 on_train_batch_end 5", exit_code=75)
    assert reason in job.launch(workers="1", options=["--patience", "1"], exit_code=75)
    job.launch()
    job.assert_is_undisturbed()


@pytest.mark.release_check
def test_a_trainer_for_one_device_trains_on_all_workers(run, tmp_path):
    job = Job(run, tmp_path, "steady single", workers=0)
    run("ddp", "--run-dir", "run", "--workers", "2", job.script, "steady")
    job.launch("kill 0 on_train_batch_end 6")
    job.assert_has_same_steps()


@pytest.mark.release_check
def test_the_scripts_own_checkpoint_counts_only_at_the_first_start(run, tmp_path):
    job = Job(run, tmp_path, workers=0)
    (first := tmp_path / "first").mkdir()
    (first / ".epochs").write_text("1")
    run("first", "--run-dir", "run", "--workers", "2", job.script)
    for directory in (job.reference, job.directory):
        directory.mkdir(exist_ok=True)
        shutil.copy(first / "out/only/version_0/checkpoints/last.ckpt", directory / ".ckpt")
        (directory / ".start").write_text(".ckpt")
    run("ddp", "--run-dir", "run", "--workers", "2", job.script)
    output = job.launch("kill 1 on_train_batch_end 6", "kill 0 on_validation_end 12")
    assert list_resumed_steps(output)[-2:] == [6, 12]
    job.assert_is_undisturbed()


@pytest.mark.release_check
def test_a_finished_run_trains_on_with_more_epochs(run, tmp_path):
    job = Job(run, tmp_path, "steady")
    (job.directory / ".epochs").write_text("2")
    job.launch()
    (job.directory / ".epochs").unlink()
    assert list_resumed_steps(job.launch()) == [8]
    expected, actual = map(read_steps, (job.reference, job.directory))
    assert [actual[step][1] for step in range(16)] == [expected[step][1] for step in range(16)]


def start_saving_job(run, tmp_path, options):
    job = Job(run, tmp_path, options, workers=0, script="saving_script.py")
    return job, lambda: [path.name for path in job.directory.glob("out/**/*.ckpt")]


@pytest.mark.release_check
def test_a_trackers_new_run_does_not_move_the_checkpoints(run, tmp_path):
    job, list_saves = start_saving_job(run, tmp_path, "tracked 2")
    job.launch("kill 0 training_step 3")
    assert list_saves() == ["epoch=2-step=6.ckpt"]


@pytest.mark.release_check
def test_only_one_rank_may_remove_a_checkpoint(run, tmp_path):
    job, list_saves = start_saving_job(run, tmp_path, "own 2")
    job.launch()
    assert list_saves() == ["own=2.0.ckpt"]


@pytest.mark.release_check
def test_an_early_stop_stays_until_the_command_changes(run, tmp_path):
    job, _ = start_saving_job(run, tmp_path, "tracked 1")
    for patience, steps in (("1", "4"), ("1", "4"), ("3", "8")):
        job.arguments = "tracked", patience
        job.launch()
        assert (job.directory / "steps.json").read_text() == steps


@pytest.mark.release_check
def test_a_sharded_module_has_ddps_result_through_resizes_and_a_crash(run, tmp_path):
    job = Job(run, tmp_path, "steady sharded")
    options = ["--replica-size", "2"]
    plan = "resize=4 0 on_train_batch_end 2", "resize=2 0 on_train_batch_end 7"
    output = job.launch(*plan, "kill 1 on_train_batch_end 10", options=options)
    assert list_resumed_steps(output) == [2, 7, 7]
    job.assert_has_same_steps()
    paths = (
        each / "out/only/version_0/checkpoints/last.ckpt" for each in (job.reference, job.directory)
    )
    expected, actual = (torch.load(path, weights_only=False) for path in paths)
    torch.testing.assert_close(actual["state_dict"], expected["state_dict"])
    torch.testing.assert_close(
        *(each["optimizer_states"][0]["state"] for each in (actual, expected))
    )
    assert "that of a sharded trainer" in job.launch(options=["--replica-size", "1"], exit_code=2)
