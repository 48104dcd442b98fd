"""Under ``--adapt``, a kill, a leave or a stop in any hook changes none of the files that a script leaves."""

import json
from pathlib import Path

import pytest
import torch

from tests.whole_result.comparison import compare_runs

pytestmark = [pytest.mark.processes, pytest.mark.timeout(400)]
LIBRARIES = ["lightning.pytorch", "transformers.trainer"]
SCRIPTS = {
    "lightning": str(Path(__file__).with_name("hook_scripts") / "lightning_results.py"),
    "transformers": str(Path(__file__).with_name("hook_scripts") / "trainer_results.py"),
}
# Step 6 ends the second epoch, which has the best model. Step 12 is the last, by early stopping.
PLACES = {
    "lightning": [
        *("on_train_epoch_start 6", "on_train_batch_start 4", "on_before_optimizer_step 4"),
        *("on_train_batch_end 4", "on_train_batch_end 6", "on_validation_start 6"),
        *("on_validation_batch_end 6", "on_validation_epoch_end 6", "on_validation_end 6"),
        *("on_save_checkpoint 6", "on_train_epoch_end 6", "on_train_epoch_end 12"),
    ],
    "transformers": [
        *("on_epoch_begin 6", "on_step_begin 4", "on_pre_optimizer_step 4", "on_optimizer_step 4"),
        *("on_step_end 4", "on_step_end 6", "on_log 4", "on_epoch_end 6", "on_prediction_step 6"),
        *("on_evaluate 6", "on_save 6", "on_evaluate 12"),
    ],
}
CELLS = [
    pytest.param(framework, event, place, id=f"{framework}-{event}-{place.replace(' ', '-')}")
    for framework, places in PLACES.items()
    for event in ("kill_primary", "kill_other", "stop")
    for place in places
]
STATES = "Files of random states"
OTHER_BATCHES = "covers other batches than at the first"
LOST_SHARE = "lack some batches, whose worker was lost"


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    """The results of the runs that the others are compared with, as they are needed."""
    return tmp_path_factory.mktemp("undisturbed")


class Job:
    def __init__(self, run, directory, undisturbed, framework, *arguments):
        self._run = run
        self._framework = framework
        self._arguments = arguments
        self._reference = self._directory = undisturbed / "-".join([framework, *arguments])
        if not self._reference.exists():
            self.launch("2")
            results = json.loads((self._reference / "results.json").read_text())
            assert results.get("epochs", results.get("evaluations")) == 4
        self._directory = directory

    def launch(self, workers, plan="", **options):
        directory = self._directory
        directory.mkdir(exist_ok=True)
        resume = ["--resume"] if (directory / "run").exists() else []
        if plan:
            (directory / "plan").write_text(plan)
        start = "--adapt", self._framework, "--run-dir", "run", "--workers", workers
        script = SCRIPTS[self._framework], *self._arguments
        exit_code = 75 if plan.startswith("stop") else 0
        output = self._run(directory, *resume, *start, *script, exit_code=exit_code, **options)
        assert not (directory / "plan").exists(), output
        return output

    def assert_is_undisturbed(self, excused=frozenset()):
        ignored = ["run", "run/*", "output.txt"]
        comparison = compare_runs(self._reference, self._directory, ignore=ignored)
        faults = [
            each for each in comparison.differences if excused.isdisjoint(map(str, each.keys))
        ]
        assert not faults, "\n".join(map(str, faults))
        assert not {entry.name for entry in comparison.accepted} - {"Times", "Rounding", STATES}
        assert {"results.json", "calls.csv", "best.pt"} <= set(comparison.compared)


@pytest.mark.parametrize(("framework", "event", "place"), CELLS)
@pytest.mark.ci_cases(
    "lightning-kill_primary-on_validation_end-6",
    "lightning-kill_other-on_train_batch_start-4",
    "transformers-kill_primary-on_evaluate-6",
    "transformers-stop-on_evaluate-12",
)
def test_an_event_in_a_hook_changes_no_file(run, tmp_path, undisturbed, framework, event, place):
    job = Job(run, tmp_path / "job", undisturbed, framework)
    output = job.launch("2:2", f"{event} {place}")
    if event == "stop":
        output += job.launch("2:2")
    assert output.count(LOST_SHARE) <= (event != "stop")
    partial_means = {"loss_epoch", "meter_epoch"} if LOST_SHARE in output else set()
    if partial_means and place != "on_train_batch_start 4":  # There, the rank's own list is whole.
        partial_means.add("list_epoch")
    job.assert_is_undisturbed(partial_means)


@pytest.mark.parametrize("framework", list(PLACES))
@pytest.mark.parametrize("event", ["leave_primary", "leave_other"])
@pytest.mark.ci_cases("leave_primary-lightning")
def test_a_shrink_inside_an_epoch_keeps_its_means_exact(
    run, tmp_path, undisturbed, framework, event
):
    job = Job(run, tmp_path / "job", undisturbed, framework)
    hook = {"lightning": "on_train_batch_start", "transformers": "on_step_begin"}[framework]
    assert "makes 1 worker" in job.launch("1:2", f"{event} {hook} 3")
    job.assert_is_undisturbed()


@pytest.mark.parametrize(
    "case", ["lightning", "lightning accumulate", "transformers", "transformers accumulate"]
)
@pytest.mark.release_check
def test_resumes_at_other_sizes_change_no_file(run, tmp_path, undisturbed, case):
    job = Job(run, tmp_path / "job", undisturbed, *case.split())
    hook = "on_step_begin" if case.startswith("transformers") else "on_train_batch_start"
    job.launch("2", f"stop {hook} 0")
    job.launch("1", f"stop {hook} 4")
    is_idle = case != "transformers accumulate"  # That step has four batches for any worker.
    assert ("1 of 3 workers" in job.launch("3", warnings=int(is_idle))) == is_idle
    job.assert_is_undisturbed()


@pytest.mark.release_check
@pytest.mark.parametrize("plan", ["kill_primary first 2", "kill_primary second 2", "stop second 2"])
def test_a_later_worker_has_the_history_of_an_earlier_fit(run, tmp_path, plan):
    script = str(Path(SCRIPTS["lightning"]).with_name("two_fits.py"))
    arguments = "--adapt", "lightning", "--run-dir", "run", "--workers", "2", script
    run("reference", *arguments)
    (tmp_path / "job").mkdir()
    (tmp_path / "job/plan").write_text(plan)
    if plan.startswith("stop"):
        run("job", *arguments, exit_code=75)
        run("job", "--resume", *arguments)
    else:
        assert "killed by SIGKILL" in run("job", *arguments)
    expected, actual = (
        json.loads((tmp_path / n / "results.json").read_text()) for n in ("reference", "job")
    )
    counts = [
        (len(trajectory), ends, validations[0]) for trajectory, ends, _, validations in expected
    ]
    assert counts == [(5, 2, 0)] * 2
    torch.testing.assert_close(actual, expected, rtol=1e-5, atol=1e-6)


@pytest.mark.release_check
def test_a_subclass_gathers_three_ranks_on_two_workers(run, tmp_path):
    options = "--adapt", "transformers", "--run-dir", "run", "--world-size", "3", "--workers"
    for workers in "32":
        output = run(workers, *options, workers, SCRIPTS["transformers"])
        assert OTHER_BATCHES not in output
    comparison = compare_runs(tmp_path / "3", tmp_path / "2", ignore=["run", "run/*", "output.txt"])
    assert comparison.differences == []
    assert "out/trainer_state.json" in comparison.compared


@pytest.mark.release_check
@pytest.mark.parametrize("event", ["kill_primary", "stop"])
def test_a_later_worker_continues_an_endless_stream(run, tmp_path, event):
    script = str(Path(SCRIPTS["lightning"]).with_name("endless_stream.py"))
    arguments = "--adapt", "lightning", "--run-dir", "run", "--workers", "2:2", script
    run("reference", *arguments)
    (tmp_path / "job").mkdir()
    (tmp_path / "job/plan").write_text(f"{event} training_step 6")
    if event == "stop":
        run("job", *arguments, exit_code=75)
        run("job", "--resume", *arguments)
    else:
        assert "killed by SIGKILL" in run("job", *arguments)
    torch.testing.assert_close(
        *(torch.load(tmp_path / n / "model.pt") for n in ("job", "reference"))
    )
