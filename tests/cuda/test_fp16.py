"""The trainers in float16, which Accelerate offers only on a GPU. Their checkpoints have a loss scale."""

import os
import shlex

import pytest
import torch
from safetensors.torch import load_file

from tests.cuda.commands import ON_CUDA
from tests.cuda.job import NEVER, Job
from tests.cuda.test_training import HELD_BATCH, TRAININGS, list_warnings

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


def test_a_new_primary_restores_the_whole_best_checkpoint(tmp_path):
    """Each worker works in its own directory. The highest loss counts as the best, so it is the first."""
    own_directory = """\
import os

os.mkdir(directory := str(os.getpid()))
os.symlink("../control", f"{directory}/control")
os.chdir(directory)
parser = Hf"""
    job = Job(tmp_path, "trainer", (*TRAININGS["trainer"].edits, ("parser = Hf", own_directory)))
    arguments = "--fp16 --load_best_model_at_end --metric_for_best_model loss --greater_is_better 1"
    job.hold(18)
    with job.launch(2, shlex.split(f"{HELD_BATCH} --max-restarts 0 train.py {arguments}")):
        first, second = (tmp_path / str(worker["pid"]) for worker in job.wait_until_held(2))
        job.kill_rank(0)
        job.hold(NEVER)

    written, restored = (directory / "out/checkpoint-16" for directory in (first, second))
    assert sorted(os.listdir(restored)) == sorted(os.listdir(written))
    for name in ("scheduler.pt", "scaler.pt"):
        assert torch.load(restored / name) == torch.load(written / name)
    expected, moments = (
        torch.load(directory / "optimizer.pt", map_location="cpu")["state"]
        for directory in (written, restored)
    )
    assert expected
    torch.testing.assert_close(moments, expected, atol=0, rtol=0)
    best_weights = load_file(written / "model.safetensors")
    torch.testing.assert_close(torch.load(second / "final.pt"), best_weights, atol=0, rtol=0)
    assert list_warnings(job) == []
