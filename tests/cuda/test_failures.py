"""A GPU that is too small or shared, and a worker that is lost inside a collective."""

import os
import shlex
import signal

import torch

from tests.cuda.commands import ON_CUDA
from tests.cuda.job import NEVER, Job
from tests.cuda.test_training import TRAININGS, assert_own_gpus, list_warnings
from tests.launcher.supervised import is_running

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
    assert "w1 is not replaced: w0 already uses cuda:0." in job.output
    assert "--share-gpus" in job.output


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


# It fails on gradients that are not finite, as many scripts do.
CHECKED_CLIP = ("model.parameters(), 0.5)", "model.parameters(), 0.5, error_if_nonfinite=True)")
WAIT_IN_BACKWARD = """
fleet = shoal.init(model, optimizer, sync=shoal.sync.AllReduce(bucket_bytes=1024))
classifier[0][0].weight.register_hook(lambda _: torch.cuda.synchronize())
"""


def test_survivors_that_wait_for_their_device_abort_on_their_own_gpus(tmp_path):
    """Their monitors have many turns before the peer counts as lost, and one poll would block them."""
    edits = [*DDP.edits, ("fleet = shoal.init(model, optimizer)\n", WAIT_IN_BACKWARD), CHECKED_CLIP]
    job = Job(tmp_path, "ddp", edits)
    job.hold(5)
    with job.launch(3, shlex.split(DDP.command)):
        first, frozen, last = (worker["pid"] for worker in job.step_until_size(3))
        job.wait_until_held(3)
        os.kill(frozen, signal.SIGSTOP)
        job.step_until(lambda: "is not responding" in job.output, "the aborts")
        os.kill(frozen, signal.SIGKILL)
        workers = job.step_until_size(3, without=frozen)
        assert {first, last} < {worker["pid"] for worker in workers}
        assert_own_gpus(workers)
        job.hold(NEVER)


LOSS = "        torch.nn.functional.cross_entropy(model(x.to(device)), y.to(device)).backward()\n"
CHECKED_LOSS = """\
        loss = torch.nn.functional.cross_entropy(model(x.to(device)), y.to(device))
        assert loss.isfinite()
        loss.backward()
"""
DIE_BEFORE_GATHER = """
def die(*_):
    if os.environ["SHOAL_WORKER"] == "w3" and fleet.step_count == 3:
        os.kill(os.getpid(), 9)

model[1].register_forward_pre_hook(die, prepend=True)
optimizer = task"""


def test_a_sharded_survivor_sees_no_garbage_and_stays_on_its_gpu(tmp_path):
    training = TRAININGS["fsdp2"]
    edits = [*training.edits, (LOSS, CHECKED_LOSS), ("\noptimizer = task", DIE_BEFORE_GATHER)]
    job = Job(tmp_path, "fsdp2", [*edits, CHECKED_CLIP])
    job.hold(2)
    with job.launch(4, shlex.split(training.command)):
        first, second, _, killed = (worker["pid"] for worker in job.wait_until_held(4))
        job.step_until(lambda: not is_running(killed), "the kill")
        workers = job.step_until_size(4, without=killed)
        # The third is a spare meanwhile, which may start again.
        assert {first, second} < {worker["pid"] for worker in workers}
        assert_own_gpus(workers)
        job.hold(NEVER)
    assert "Traceback" not in "".join(path.read_text() for path in job.run_dir.glob("logs/*.log"))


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
