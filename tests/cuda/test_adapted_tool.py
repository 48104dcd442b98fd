"""TRL's ``sft``, unedited, goes through kills, resizes and a resume on GPUs."""

import shlex

import pytest
from safetensors.torch import load_file

from shoal._support.trees import list_tensors
from shoal.fleet.checkpoint.checkpointer import Checkpointer
from tests.cuda import stand_in
from tests.cuda.commands import ON_CUDA
from tests.tools.job import Job
from tests.tools.table import TOOLS
from tests.tools.test_tools import compare_with_torchrun
from tests.tools.workspace import write_model

pytestmark = ON_CUDA
# Each matrix of the MLP has over 64 KiB even in 4 bits, and bitsandbytes keeps 8 bits for the state of an
# adapter with 4,096 elements.
WIDTH = 288
LORA = "--use_peft --lora_r 16 --lora_dropout 0 --lora_target_modules all-linear"
# The 8-bit state turns another order of a sum into a large difference. Two batches have only one order.
QLORA = (
    f"{LORA} --load_in_4bit --optim adamw_bnb_8bit "
    "--per_device_train_batch_size 4 --gradient_accumulation_steps 1"
)


def create_jobs(directory, options=""):
    (tool,) = (each for each in TOOLS if each.name == "trl_sft")
    arguments = ["--use_cpu", "false", *shlex.split(options)]
    environment = stand_in.create_environment(3)
    names = ("shoal", "torchrun")
    return [Job(directory / name, tool, *arguments, environment=environment) for name in names]


def list_devices(job):
    return {path.read_text() for path in job.control.glob("device-*")}


def fine_tune(directory, options, most_workers):
    """Compare with torchrun, and return the state in shoal's last checkpoint."""
    job, reference = create_jobs(directory, options)
    for each in (job, reference):
        write_model(each.directory / "model", WIDTH)
    compare_with_torchrun(job, reference, most_workers)
    assert list_devices(job) == {f"cuda:{gpu}" for gpu in range(most_workers)}
    adapter = load_file(job.directory / "out/adapter_model.safetensors")
    # These start as zeros.
    assert min(value.abs().max() for name, value in adapter.items() if "lora_B" in name) > 1e-3
    state = Checkpointer(job.run_dir / "checkpoints", every_seconds=None).load_newest()
    assert any("mlp.up_proj" in name for name in state["base_weights"])
    return state


@pytest.mark.timeout(3000)
def test_trl_ends_like_torchrun(tmp_path):
    job, reference = create_jobs(tmp_path)
    compare_with_torchrun(job, reference)
    assert list_devices(job) == {"cuda:0", "cuda:1", "cuda:2"}


@pytest.mark.timeout(3000)
def test_trl_with_lora_ends_like_torchrun(tmp_path):
    fine_tune(tmp_path, LORA, most_workers=3)


@pytest.mark.timeout(3000)
def test_trl_with_a_4_bit_base_and_an_8_bit_optimizer_ends_like_torchrun(tmp_path):
    state = fine_tune(tmp_path, QLORA, most_workers=2)
    assert any("bitsandbytes__nf4" in name for name in state["model"])
    assert "torch.uint8" in {str(each.dtype) for each in list_tensors(state["optimizer"])}
