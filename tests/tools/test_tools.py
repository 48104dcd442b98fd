"""Each tool must end with torchrun's weights and files, through kills, resizes and a resume."""

import contextlib
import json
import os
import re
import signal

import pytest
import torch
from safetensors.torch import load_file

from tests.tools.job import Job
from tests.tools.table import TOOLS

pytestmark = [pytest.mark.tools, pytest.mark.timeout(3000)]

WARNING = re.compile(r"shoal (warning|error)|src/shoal/\S+\.py:\d+: ")
# These are written per rank, per primary, and by ms-swift from one primary's TensorBoard file.
NOT_COMPARED = re.compile(r".*/(rng_state.*\.pth|events\.out\..*|images/.*\.png)")
DATED_DIRECTORY = re.compile(r"v\d+-\d{8}-\d{6}|[A-Z][a-z]{2}\d\d_\d\d-\d\d-\d\d_[^/]*")


def list_files(job):
    """Return the paths of the tool's output, by names without their dates."""
    paths = (path for path in sorted((job.directory / "out").rglob("*")) if path.is_file())
    return {
        DATED_DIRECTORY.sub("DATE", str(path.relative_to(job.directory))): path
        for path in paths
        if not NOT_COMPARED.fullmatch(str(path))
    }


def read_training_log(path):
    rows = json.loads(path.read_text())["log_history"]
    return [[row["step"], row["loss"], row["grad_norm"]] for row in rows if "loss" in row]


def assert_same_output(job, reference):
    ours, theirs = list_files(job), list_files(reference)
    assert sorted(ours) == sorted(theirs)
    weights = [name for name in theirs if name.endswith(".safetensors")]
    assert len(weights) >= 2
    for name in weights:
        torch.testing.assert_close(
            load_file(ours[name]), load_file(theirs[name]), atol=1e-5, rtol=0
        )
    # Losing the first directory's checkpoints would leave the same names in another one.
    assert len({path.parent for path in (job.directory / "out").rglob("checkpoint-*")}) == 1
    for name in (name for name in theirs if name.endswith("trainer_state.json")):
        logs = (torch.tensor(read_training_log(files[name])) for files in (ours, theirs))
        torch.testing.assert_close(*logs, atol=1e-4, rtol=1e-4)


def disturb(job, most_workers):
    job.hold_all_steps()
    job.start("--adapt", "transformers", "--workers", "2")
    job.wait_until(lambda: len(job.list_pids()) == 2, "the first step")
    job.advance(3)
    for rank, ready in (0, 3), (1, 4):
        job.wait_until(lambda: len(job.list_pids()) == 2, "both workers' step")
        os.kill(job.list_pids()[rank], signal.SIGKILL)
        job.advance_to_size(2, ready=ready)
    job.resize(1)
    job.advance_to_size(1, ready=4)
    job.resize(most_workers)
    job.advance_to_size(most_workers, ready=3 + most_workers)
    job.advance(2)
    job.process.send_signal(signal.SIGTERM)
    job.wait_until(lambda: "Stopping after SIGTERM" in job.output, "the stop")
    job.stop_between_steps()
    stopped_at = job.step

    job.release_all_steps()
    for path in job.control.glob("step-*"):
        path.unlink()
    job.start("--resume", "--workers", "1")
    job.wait()
    trained = [int(path.name.split("-")[1]) for path in job.control.glob("step-*")]
    assert min(trained) >= stopped_at, "The resume has repeated steps."


def compare_with_torchrun(job, reference, most_workers=3):
    with contextlib.ExitStack() as stack:
        stack.callback(reference.kill)
        stack.callback(job.kill)
        reference.run_torchrun()
        disturb(job, most_workers)
    assert_same_output(job, reference)
    assert [line for line in job.output.splitlines() if WARNING.search(line)] == []


@pytest.mark.parametrize("tool", TOOLS, ids=lambda tool: tool.name)
def test_a_disturbed_run_ends_like_torchrun(tmp_path, tool):
    compare_with_torchrun(Job(tmp_path / "shoal", tool), Job(tmp_path / "torchrun", tool))
