"""A GPU that is too small or shared, and a worker that freezes inside a collective."""

import os
import shlex
import signal

import torch

from tests.cuda.commands import ON_CUDA
from tests.cuda.job import NEVER, Job
from tests.cuda.test_training import TRAININGS, list_warnings

pytestmark = ON_CUDA
DDP = TRAININGS["ddp"]
ARGUMENTS = shlex.split("--global-batch 24 train.py --batch 12")
STEP = "        steps.begin(step, dist.get_rank())\n"


def test_running_out_of_memory_on_every_worker_ends_the_run_with_that_cause(tmp_path):
    allocation = "        torch.empty(2**30 if step == 6 else 1, device=device)\n"
    edits = [*DDP.edits, (STEP, allocation)]
    job = Job(tmp_path, "ddp", edits, CUDA_STAND_IN_MEMORY_BYTES=2**28)
    with job.launch(2, ARGUMENTS, exit_code=1):
        pass
    messages = [line for line in job.output.splitlines() if line.startswith("shoal")]
    assert "CUDA out of memory" in messages[-2] and "To use less memory" in messages[-1]


def test_a_second_worker_on_one_gpu_is_refused_with_that_cause(tmp_path):
    edits = [*DDP.edits, ('int(os.environ["LOCAL_RANK"])', "0")]
    edits.append(("shoal.init(model, optimizer)", "shoal.init(model, optimizer, device=device)"))
    job = Job(tmp_path, "ddp", edits)
    job.hold(1)
    with job.launch(2, ARGUMENTS):
        # The whole run can take less time than the exit of the refused worker.
        job.step_until(lambda: "w1 is not replaced" in job.output, "the exit of w1")
        job.hold(NEVER)
    assert "w1 is not replaced: w0 already uses cuda:0, and NCCL cannot share a GPU" in job.output


def test_the_others_abort_and_go_on_without_a_frozen_worker(tmp_path):
    job, undisturbed = (
        Job(tmp_path / name, "ddp", DDP.edits) for name in ("frozen", "undisturbed")
    )
    job.hold(5)
    with job.launch(2, ARGUMENTS):
        # This script reads its rank, so the others would wait for a frozen rank 0 to be replaced.
        survivor, frozen = (worker["pid"] for worker in job.step_until_size(2))
        os.kill(frozen, signal.SIGSTOP)
        job.step_until(lambda: "which makes 1 worker" in job.output, "a step alone")
        os.kill(frozen, signal.SIGCONT)
        assert survivor in [worker["pid"] for worker in job.step_until_size(2)]
        job.hold(NEVER)
    # A ported script still runs under torchrun, on torch's own NCCL group.
    undisturbed.run_torchrun(2, "--batch 12")
    torch.testing.assert_close(job.read_weights(), undisturbed.read_weights(), atol=1e-5, rtol=0)


def test_a_script_that_chooses_other_gpus_is_told_how_to_keep_them(tmp_path):
    choice = ('int(os.environ["LOCAL_RANK"])', '1 - int(os.environ["LOCAL_RANK"])')
    edits = [*DDP.edits, choice, ("fleet.epochs(task.EPOCHS)", "fleet.epochs(1)")]
    job = Job(tmp_path / "moved", "ddp", edits)
    with job.launch(2, ["--max-restarts=0", *ARGUMENTS], exit_code=1):
        pass
    assert "pass the script's choice to shoal.init as its device argument" in job.output

    edits.append(("shoal.init(model, optimizer)", "shoal.init(model, optimizer, device=device)"))
    job = Job(tmp_path / "kept", "ddp", edits)
    with job.launch(2, ARGUMENTS):
        pass
    assert [report["context_mask"] for report in job.list_reports()] == [0b10, 0b01]
    assert list_warnings(job) == []
