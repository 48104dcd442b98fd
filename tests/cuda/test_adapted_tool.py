"""TRL's ``sft``, unedited, goes through kills, resizes and a resume on GPUs."""

import contextlib
import shlex

import pytest
from safetensors.torch import load_file

from tests.cuda import stand_in
from tests.cuda.commands import ON_CUDA
from tests.tools.job import Job
from tests.tools.table import TOOLS
from tests.tools.test_tools import assert_same_files, kill_and_resume, list_samples, shrink_and_grow
from tests.tools.workspace import write_model

pytestmark = ON_CUDA
# Each matrix of the MLP has over 64 KiB even in 4 bits, and bitsandbytes keeps 8 bits for the state of an
# adapter with 4,096 elements.
WIDTH = 288
GPUS = 4
LORA = "--use_peft --lora_r 16 --lora_dropout 0.1 --lora_target_modules all-linear"
QLORA = f"{LORA} --load_in_4bit --optim adamw_bnb_8bit"


@contextlib.contextmanager
def create_jobs(directory, options=""):
    """Yield a job that has not started, and one that torchrun has finished."""
    (tool,) = (each for each in TOOLS if each.name == "trl_sft")
    arguments = ["--use_cpu", "false", *shlex.split(options)]
    environment = stand_in.create_environment(GPUS)
    names = ("shoal", "torchrun")
    jobs = [Job(directory / name, tool, *arguments, environment=environment) for name in names]
    with contextlib.ExitStack() as stack:
        for job in jobs:
            stack.callback(job.kill)
            if options:
                write_model(job.directory / "model", WIDTH, dropout=0.1)
        jobs[1].run_torchrun()
        yield jobs


def list_devices(job):
    return {path.read_text() for path in job.control.glob("device-*")}


@pytest.mark.timeout(3000)
@pytest.mark.parametrize("options", ["", LORA, QLORA], ids=["full", "lora", "qlora"])
def test_trl_leaves_torchruns_files_through_kills_and_a_resume(tmp_path, options):
    with create_jobs(tmp_path, options) as (job, reference):
        kill_and_resume(job)
    assert_same_files(job, reference)
    assert list_devices(job) == {"cuda:0", "cuda:1"}
    if options:
        adapter = load_file(job.directory / "out/adapter_model.safetensors")
        # These start as zeros.
        assert min(value.abs().max() for name, value in adapter.items() if "lora_B" in name) > 1e-3
        base_bytes = (job.directory / "model/model.safetensors").stat().st_size
        stored = list(job.run_dir.glob("checkpoints/*/*.safetensors"))
        assert stored and max(path.stat().st_size for path in stored) < base_bytes / 4


@pytest.mark.timeout(3000)
def test_trl_keeps_its_steps_through_a_shrink_and_a_growth(tmp_path):
    with create_jobs(tmp_path) as (job, reference):
        shrink_and_grow(job, GPUS)
    assert list_samples(job) == list_samples(reference)
    assert list_devices(job) == {f"cuda:{gpu}" for gpu in range(GPUS)}
