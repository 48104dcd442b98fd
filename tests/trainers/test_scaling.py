"""``--global-batch``, ``--scaling``, ``--batch-growth`` and ``--schedule`` on an unedited trainer."""

import itertools
import json
import math

import pytest

from tests.trainers.job import list_restarts
from tests.trainers.options_job import EPOCHS, FRAMEWORKS, RATE, SAMPLES, OptionsJob

pytestmark = [pytest.mark.processes, pytest.mark.timeout(400)]
LIBRARIES = ["transformers.trainer", "lightning.pytorch"]


def follow_samples(batches, reference=8):
    """Return the script's rates, if its schedule has a step for each ``reference`` samples."""
    before = [0, *itertools.accumulate(len(set(batch)) for batch in batches[:-1])]
    return [
        RATE * (1 - samples // reference * reference / (SAMPLES * EPOCHS)) for samples in before
    ]


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_the_batch_follows_the_workers_and_the_ramp_continues_through_a_kill(
    run, tmp_path, framework
):
    job = OptionsJob(run, tmp_path, framework)
    plan = "resize=1 0 pass 1", "resize=2 0 pass 4", "kill 1 pass 7"
    output = job.launch(*plan, options=["--scaling", "auto"])
    assert "The global batch is now 4. The rate follows it by the rule dynamic." in output
    batches = job.list_batches()
    # The first epoch's last step has what is left.
    assert list(map(len, batches)) == [8, 8, 4, 4, 4, 8, 8, 4, *[8] * 12]
    job.assert_trains_each_sample_once_per_epoch()
    # The rate falls at once, and rises over 8 steps per ratio.
    factors = [1, 1, 0.5, 0.5, 0.5, *(0.5 + step / 32 for step in range(15))]
    expected = [
        rate * factor for rate, factor in zip(follow_samples(batches), factors, strict=True)
    ]
    assert job.list_rates() == pytest.approx(expected)


@pytest.mark.release_check
@pytest.mark.parametrize("framework", FRAMEWORKS)
@pytest.mark.parametrize(("step", "rest"), [(2, [20, 12]), (6, [])])
def test_an_interrupted_evaluation_resumes_at_another_batch(run, tmp_path, framework, step, rest):
    job = OptionsJob(run, tmp_path, framework, "often")
    options = ["--scaling", "square_root", "--max-restarts", "0"]
    job.launch(f"kill 1 evaluation {step}", options=options, exit_code=75)
    job.launch(workers="5", options=["--max-restarts", "3"])
    batches = job.list_batches()
    assert [len(set(batch)) for batch in batches] == [*[8] * step, *rest, *[20, 20, 8] * 2]
    job.assert_trains_each_sample_once_per_epoch()
    rates = enumerate(follow_samples(batches))
    expected = [rate * (1 if number < step else math.sqrt(2.5)) for number, rate in rates]
    assert job.list_rates() == pytest.approx(expected)
    assert min(row["step"] for row in job.read(".evaluations") if row["RANK"] == 4) == step


@pytest.mark.release_check
@pytest.mark.parametrize(
    ("framework", "options"),
    [*((each, "steps") for each in FRAMEWORKS), ("transformers", "stream")],
)
def test_a_length_in_steps_stays_and_a_cap_leaves_workers_idle(run, tmp_path, framework, options):
    job = OptionsJob(run, tmp_path, framework, options)
    policy = ["--batch-policy", "capped:8", "--scaling", "unscaled"]
    job.launch("resize=1 0 pass 1", "stop 0 pass 3", options=policy, exit_code=75)
    assert "room for 2 workers" in job.launch(workers="3")
    batches = job.list_batches()
    assert list(map(len, batches)) == [8, 8, 4, 4, *[8] * 14]
    assert sorted(itertools.chain(*batches[:7])) == list(range(SAMPLES))
    assert job.list_rates() == pytest.approx([RATE * (1 - step / 18) for step in range(18)])


@pytest.mark.parametrize("framework", FRAMEWORKS)
@pytest.mark.ci_cases("lightning")
def test_a_batch_grows_with_the_samples_and_its_workers_start_then(run, tmp_path, framework):
    job = OptionsJob(run, tmp_path, framework)
    job.launch(workers="1:2", options=["--global-batch", "8", "--batch-growth", "0.1,0.5"])
    batches = job.list_batches()
    sizes = [*[2] * 8, *[4] * 14, *[8] * 9]
    assert list(map(len, batches)) == sizes
    assert [len(ranks) for ranks in job.list_updates()[::8]] == [1, 2, 2, 2]
    job.assert_trains_each_sample_once_per_epoch()
    pairs = zip(follow_samples(batches), sizes, strict=True)
    assert job.list_rates() == pytest.approx([rate * math.sqrt(size / 8) for rate, size in pairs])
    assert len(job.list_events("worker_started")) == sum(
        attempt["workers"] for attempt in list_restarts(job.directory)
    )


@pytest.mark.release_check
@pytest.mark.parametrize("framework", FRAMEWORKS)
@pytest.mark.parametrize(("batch", "workers"), [(12, 2), (6, 1), (3, 1)])
def test_a_held_batch_sets_the_accumulation(run, tmp_path, framework, batch, workers):
    job = OptionsJob(run, tmp_path, framework)
    job.launch("stop 0 pass 2", options=["--global-batch", str(batch)], exit_code=75)
    refusal = job.launch(options=["--global-batch", "16"], exit_code=2)
    assert "cannot resume with a global batch of 16" in refusal
    job.launch(options=["--global-batch", str(batch)])
    batches = job.list_batches()
    assert set(map(len, batches)) == {batch}
    assert set(map(len, job.list_updates())) == {workers}
    job.assert_trains_each_sample_once_per_epoch()
    assert job.list_rates() == pytest.approx(follow_samples(batches, batch))


@pytest.mark.parametrize("framework", FRAMEWORKS)
@pytest.mark.ci_cases("transformers")
def test_the_framework_logs_the_rates_of_a_recorded_schedule(run, tmp_path, framework):
    job = OptionsJob(run, tmp_path, framework)
    groups = [{"lr": [0.01, 0]}]
    schedule = {"shapes": [[[0, 1], [0, 1]]], "groups": groups, "default_lrs": [RATE]}
    (tmp_path / "schedule.json").write_text(json.dumps(schedule))
    options = "--global-batch 4 --max-steps 14 --lr-factor 3 --schedule ../schedule.json"
    job.launch(workers="1", options=options.split())
    assert job.list_rates() == pytest.approx([0.03 * (step + 0.5) / 14 for step in range(14)])


@pytest.mark.release_check
def test_a_resume_with_other_shares_changes_a_growing_batch_after_one_step(run, tmp_path):
    job = OptionsJob(run, tmp_path, "transformers")
    options = ["--global-batch", "8", "--batch-growth"]
    job.launch("stop 0 pass 3", workers="1", options=[*options, "0.9"], exit_code=75)
    job.launch(workers="1", options=[*options, "0.01"])
    assert list(map(len, job.list_batches())) == [*[4] * 6, *[8] * 15]
    job.assert_trains_each_sample_once_per_epoch()
