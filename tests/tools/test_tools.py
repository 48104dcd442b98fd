"""Each tool must end with torchrun's weights and files, through kills, resizes and a resume."""

import contextlib
import os
import re
import signal

import pytest

from shoal.check.files.differences import Kind
from shoal.check.files.readers import EVENT_FILE
from tests.tools.job import Job
from tests.tools.table import TOOLS
from tests.whole_result.accepted import EVALUATION_FIGURES, PARTIAL_MEANS
from tests.whole_result.comparison import compare_runs

pytestmark = [pytest.mark.tools, pytest.mark.timeout(3000)]

WARNING = re.compile(r"shoal (warning|error)|src/shoal/\S+\.py:\d+: ")
# ms-swift draws its images from only one primary's TensorBoard file.
NO_RESULTS = ("control", "run", "cache", "output.txt", "out/*/images")
# Of the other tools, the tests compare the tree, the weights and the training log.
WHOLE_RESULT = ("trl_sft",)
# LLaMA-Factory draws its log's losses. Their rounding changes pixels, so the log is compared instead.
PLOTS = ("out/training_loss.png", "out/training_eval_loss.png")


def is_in_training_result(difference):
    source, keys = difference.source, difference.keys
    if not source.startswith("out/") or EVENT_FILE in source:
        return False
    if source in PLOTS:
        return difference.kind is not Kind.CHANGED
    if source.endswith("trainer_state.json") and keys[:1] == ("log_history",):
        is_row = len(keys) == 2 and "loss" in (difference.reference or difference.actual)
        return is_row or keys[-1] in ("loss", "grad_norm")
    return not keys or source.endswith(".safetensors")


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


def compare_with_torchrun(job, reference, most_workers=3, *, is_whole=False):
    with contextlib.ExitStack() as stack:
        stack.callback(reference.kill)
        stack.callback(job.kill)
        reference.run_torchrun()
        disturb(job, most_workers)
    accept = [EVALUATION_FIGURES, PARTIAL_MEANS]
    comparison = compare_runs(reference.directory, job.directory, accept=accept, ignore=NO_RESULTS)
    faults = comparison.differences
    assert [str(each) for each in faults if is_whole or is_in_training_result(each)] == []
    outputs = [name for name in comparison.compared if name.startswith("out/")]
    assert sum(name.endswith(".safetensors") for name in outputs) >= 2
    assert [line for line in job.output.splitlines() if WARNING.search(line)] == []


@pytest.mark.parametrize("tool", TOOLS, ids=lambda tool: tool.name)
def test_a_disturbed_run_ends_like_torchrun(tmp_path, tool):
    jobs = Job(tmp_path / "shoal", tool), Job(tmp_path / "torchrun", tool)
    compare_with_torchrun(*jobs, is_whole=tool.name in WHOLE_RESULT)


def test_axolotl_is_refused_where_its_own_epoch_acts(tmp_path):
    (axolotl,) = (tool for tool in TOOLS if tool.name == "axolotl")
    job = Job(tmp_path / "shoal", axolotl)
    with (job.directory / "axolotl.yaml").open("a") as config:
        config.write("balance_labels: true\n")
    try:
        job.start("--workers", "2", "--adapt", "transformers")
        job.wait(exit_code=2)
    finally:
        job.kill()
    assert "shoal does not support balance_labels" in job.output
