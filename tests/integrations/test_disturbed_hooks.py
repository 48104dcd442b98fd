"""Under ``--adapt lightning``, a kill, a leave or a stop in any hook changes none of a script's files."""

import json
from pathlib import Path

import pytest
import torch

from tests.whole_result.comparison import compare_runs

pytestmark = [pytest.mark.processes, pytest.mark.timeout(400)]
LIBRARIES = ["lightning.pytorch"]
SCRIPT = Path(__file__).with_name("hook_scripts") / "lightning_results.py"
# Step 6 ends the second epoch, which has the best model. Step 12 is the last, by early stopping.
PLACES = [
    *("on_train_epoch_start 6", "on_train_batch_start 4", "on_before_optimizer_step 4"),
    *("on_train_batch_end 4", "on_train_batch_end 6", "on_validation_start 6"),
    *("on_validation_batch_end 6", "on_validation_epoch_end 6", "on_validation_end 6"),
    *("on_save_checkpoint 6", "on_train_epoch_end 6", "on_train_epoch_end 12"),
]
CELLS = [
    pytest.param(event, place, id=f"{event}-{place.replace(' ', '-')}")
    for event in ("kill_primary", "kill_other", "stop")
    for place in PLACES
]
STATES = "Files of random states"
LOST_SHARE = "lack some batches, whose worker was lost"


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    """The results of the runs that the others are compared with, as they are needed."""
    return tmp_path_factory.mktemp("undisturbed")


class Job:
    def __init__(self, run, directory, undisturbed, *arguments):
        self._run = run
        self._arguments = arguments
        self._reference = self._directory = undisturbed / "-".join(["lightning", *arguments])
        if not self._reference.exists():
            self.launch("2")
            results = json.loads((self._reference / "results.json").read_text())
            assert results["epochs"] == 4
        self._directory = directory

    def launch(self, workers, plan="", **options):
        directory = self._directory
        directory.mkdir(exist_ok=True)
        resume = ["--resume"] if (directory / "run").exists() else []
        if plan:
            (directory / "plan").write_text(plan)
        start = "--adapt", "lightning", "--run-dir", "run", "--workers", workers
        script = str(SCRIPT), *self._arguments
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


@pytest.mark.parametrize(("event", "place"), CELLS)
@pytest.mark.ci_cases("kill_primary-on_validation_end-6", "kill_other-on_train_batch_start-4")
def test_an_event_in_a_hook_changes_no_file(run, tmp_path, undisturbed, event, place):
    job = Job(run, tmp_path / "job", undisturbed)
    output = job.launch("2:2", f"{event} {place}")
    if event == "stop":
        output += job.launch("2:2")
    assert output.count(LOST_SHARE) <= (event != "stop")
    partial_means = {"loss_epoch", "meter_epoch"} if LOST_SHARE in output else set()
    if partial_means and place != "on_train_batch_start 4":  # There, the rank's own list is whole.
        partial_means.add("list_epoch")
    job.assert_is_undisturbed(partial_means)


@pytest.mark.parametrize("event", ["leave_primary", "leave_other"])
@pytest.mark.ci_cases("leave_primary")
def test_a_shrink_inside_an_epoch_keeps_its_means_exact(run, tmp_path, undisturbed, event):
    job = Job(run, tmp_path / "job", undisturbed)
    assert "makes 1 worker" in job.launch("1:2", f"{event} on_train_batch_start 3")
    job.assert_is_undisturbed()


@pytest.mark.parametrize("case", ["", "accumulate"])
@pytest.mark.release_check
def test_resumes_at_other_sizes_change_no_file(run, tmp_path, undisturbed, case):
    job = Job(run, tmp_path / "job", undisturbed, *case.split())
    job.launch("2", "stop on_train_batch_start 0")
    job.launch("1", "stop on_train_batch_start 4")
    assert "1 of 3 workers" in job.launch("3", warnings=1)
    job.assert_is_undisturbed()


@pytest.mark.release_check
@pytest.mark.parametrize("plan", ["kill_primary first 2", "kill_primary second 2", "stop second 2"])
def test_a_later_worker_has_the_history_of_an_earlier_fit(run, tmp_path, plan):
    script = str(SCRIPT.with_name("two_fits.py"))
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
@pytest.mark.parametrize("event", ["kill_primary", "stop"])
def test_a_later_worker_continues_an_endless_stream(run, tmp_path, event):
    script = str(SCRIPT.with_name("endless_stream.py"))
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
