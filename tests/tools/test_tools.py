"""Each tool leaves torchrun's files through kills and a resume, and keeps its steps through resizes."""

import os
import re
import signal

import pytest

from tests.tools.job import Job
from tests.tools.table import TOOLS
from tests.whole_result.comparison import compare_exactly

pytestmark = [pytest.mark.tools, pytest.mark.timeout(3000)]

WARNING = re.compile(r"shoal (warning|error)|src/shoal/\S+\.py:\d+: ")
# ms-swift plots every figure of its log, and these are times.
TIME_PLOTS = ("out/*/images/*_runtime.png", "out/*/images/*_per_second.png")
# Two runs of Axolotl under torchrun differ in these: a log of process ids, and a cache's random key.
AXOLOTL_NOTES = ("out/debug.log", "last_run_prepared")
NO_RESULTS = ("control", "run", "cache", "output.txt", *TIME_PLOTS, *AXOLOTL_NOTES)
# An epoch has 10 steps. The tools evaluate and save after every eighth, or after each epoch.
KILLS = ((5, 0), (16, 1))
STOP_STEP = 23
# The names under which GRPO and Axolotl log times.
TIMES = {"step_time", "tokens/train_per_sec_per_gpu"}


def list_warnings(job):
    return [line for line in job.output.splitlines() if WARNING.search(line)]


def list_batches(job):
    return sorted((row["step"], row["rate"], row["batch"]) for row in job.list_trained())


def list_samples(job):
    """More workers than batches cut an epoch's last step into other batches."""
    rows = job.list_trained()
    assert all(row["samples"] for row in rows)
    return sorted((row["step"], row["rate"], each) for row in rows for each in row["samples"])


def kill_and_resume(job):
    job.hold_all_steps()
    job.start("--adapt", "transformers", "--workers", "2:2")
    for step, rank in KILLS:
        job.advance_to(step)
        victim = job.list_pids()[rank]
        job.forget_pids()
        os.kill(victim, signal.SIGKILL)
        job.advance_to(step)
    job.advance_to(STOP_STEP)
    job.process.send_signal(signal.SIGTERM)
    job.wait(exit_code=75)
    job.release_all_steps()
    job.start("--resume", "--workers", "2:2")
    job.wait()


def shrink_and_grow(job, most_workers):
    """Each size trains through an epoch's end, whose step is incomplete."""
    job.hold_all_steps()
    job.start("--adapt", "transformers", "--workers", "2")
    before = 2
    for step, workers in (5, 1), (15, most_workers):
        job.advance_to(step, before)
        job.forget_pids()
        job.resize(workers)
        job.advance_to(step, workers)
        before = workers
    job.release_all_steps()
    job.wait()


def ask_for_refused_shrink(job):
    job.hold_all_steps()
    job.start("--adapt", "transformers", "--workers", "2")
    job.advance_to(5)
    job.wait_until(lambda: "can only train on 2 workers" in job.output, "the note on its size")
    assert "Cannot resize to 1 worker" in job.resize(1, exit_code=2)
    job.release_all_steps()
    job.wait()


def assert_same_files(job, reference):
    comparison = compare_exactly(reference.directory, job.directory, ignore=NO_RESULTS)
    faults = [each for each in comparison.differences if TIMES.isdisjoint(each.keys)]
    assert not faults, "\n".join(map(str, faults))
    outputs = [name for name in comparison.compared if name.startswith("out/")]
    assert sum(name.endswith(".safetensors") for name in outputs) >= 2
    assert list_batches(job) == list_batches(reference), "A step was lost or repeated."
    assert list_warnings(job) == []


@pytest.fixture(scope="module", params=TOOLS, ids=lambda tool: tool.name)
def tool(request):
    return request.param


@pytest.fixture(scope="module")
def reference(tool, tmp_path_factory):
    job = Job(tmp_path_factory.mktemp(tool.name) / "torchrun", tool)
    try:
        job.run_torchrun()
    finally:
        job.kill()
    return job


@pytest.fixture
def job(tool, tmp_path):
    job = Job(tmp_path / "shoal", tool)
    yield job
    job.kill()


def test_two_kills_and_a_resume_leave_torchruns_files(job, reference):
    kill_and_resume(job)
    assert_same_files(job, reference)


def test_a_shrink_and_a_growth_keep_each_steps_samples_and_rate(tool, job, reference):
    most_workers = 4 if tool.name == "trl_sft" else 2
    if tool.keeps_size:
        ask_for_refused_shrink(job)
    else:
        shrink_and_grow(job, most_workers)
    assert list_samples(job) == list_samples(reference)
    assert {row["size"] for row in job.list_trained()} == (
        {2} if tool.keeps_size else {1, 2, most_workers}
    )
    assert list_warnings(job) == []
