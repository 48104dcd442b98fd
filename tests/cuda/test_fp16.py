"""The trainers in float16, which Accelerate offers only on a GPU. Their checkpoints have a loss scale."""

import pytest
import torch

from tests.cuda.commands import ON_CUDA
from tests.cuda.job import NEVER, Job
from tests.cuda.test_training import list_warnings

pytestmark = ON_CUDA

# The larger loss makes the first steps overflow.
VARIANTS = {
    "classifier_trainer": (
        ("    max_grad_norm=0.5,\n", "    max_grad_norm=0.5,\n    fp16=True,\n"),
        ('{"loss": torch', '{"loss": 64 * torch'),
    ),
    "lightning_fit": (
        ("    devices=2,\n", '    precision="16-mixed",\n    devices=2,\n'),
        ("return torch.nn.functional", "return 64 * torch.nn.functional"),
    ),
}


def read_scaler(job):
    if paths := list(job.directory.glob("lightning_logs/*/checkpoints/*.ckpt")):
        (path,) = paths
        return torch.load(path, map_location="cpu")["MixedPrecision"]
    return torch.load(job.directory / "out/checkpoint-80/scaler.pt")


@pytest.mark.parametrize(
    ("framework", "script"),
    [("transformers", "classifier_trainer"), ("lightning", "lightning_fit")],
)
def test_a_run_with_a_kill_skips_the_steps_that_torchrun_skips(tmp_path, framework, script):
    job, control = (
        Job(tmp_path / name, script, VARIANTS[script]) for name in ("shoal", "torchrun")
    )
    job.hold(2)
    with job.launch(2, ["--adapt", framework, "train.py"]):
        job.wait_until_held(2)
        job.step_until_size(2, without=job.kill_rank(0))
        job.hold(NEVER)
    control.run_torchrun(2, "")
    assert read_scaler(control)["scale"] < 2**14
    assert read_scaler(job) == read_scaler(control)
    torch.testing.assert_close(job.read_weights(), control.read_weights(), atol=0, rtol=0)
    assert list_warnings(job) == []
