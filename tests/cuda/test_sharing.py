"""Workers share a GPU under ``--share-gpus``, and under ``shoal check`` if the script needs that."""

import json
import sys

import torch

from tests.cuda.commands import ON_CUDA, run
from tests.cuda.job import Job
from tests.cuda.test_training import TRAININGS
from tests.examples.test_readme_port import port_example

pytestmark = ON_CUDA
SHOAL = [sys.executable, "-m", "shoal"]
ON_GPU = """
import torch
import shoal

torch.manual_seed(0)
inputs = torch.randn(256, 4)
model = torch.nn.Linear(4, 1)
fleet = shoal.init(model, torch.optim.SGD(model.parameters(), 0.1), device="cuda")
for _ in fleet.epochs(3):
    for (x,) in fleet.batches((inputs,), local_batch=8):
        fleet.backward(model(x).square().mean())
        fleet.step()
"""


def check(script, directory, options=""):
    (directory / "train.py").write_text(script)
    run(f"python -m shoal check --json {options} train.py > report.json", directory, gpus=1)
    return json.loads((directory / "report.json").read_text())


def test_the_refusal_of_a_second_worker_names_an_option_that_works(tmp_path):
    (tmp_path / "train.py").write_text(ON_GPU)
    command = [*SHOAL, "run", "--workers=2:2", "--no-report"]
    assert "pass --share-gpus" in run([*command, "train.py"], tmp_path, gpus=1, exit_code=2)
    output = run([*command, "--share-gpus", "train.py"], tmp_path, gpus=1)
    assert "Finished after 48 steps on 768 samples" in output


def test_restart_mode_shares_a_gpu_over_torchs_own_group(tmp_path):
    shared, control = (Job(tmp_path / name, "ddp") for name in ("shared", "control"))
    options = ["--workers=2", "--share-gpus", "--no-report"]
    run([*SHOAL, "run", *options, "train.py", "--batch=12"], shared.directory, gpus=1)
    control.run_torchrun(2, TRAININGS["ddp"].control)
    torch.testing.assert_close(shared.read_weights(), control.read_weights())


def test_the_check_shares_one_gpu_by_itself(tmp_path):
    report = check(ON_GPU, tmp_path)
    assert report["verdict"] == "same"
    assert {"survey on shared GPUs", "kill and join"} <= set(report["scenarios"])


def test_the_check_leaves_the_local_ranks_of_a_script_on_the_cpu(tmp_path):
    report = check(port_example(), tmp_path, "--batch-policy=split:96")
    assert report["verdict"] == "same" and "survey on shared GPUs" not in report["scenarios"]


SHARED_GPU = """
import os, torch, torch.distributed as dist
os.environ["NCCL_HOSTID"] = os.environ["RANK"]
dist.init_process_group("nccl", device_id=torch.device("cuda", 0))
torch.manual_seed(0)
batch = torch.randn(6, 3, 4)
own = slice(0, 2) if dist.get_rank() == 0 else slice(2, 6)
results = []
for layer, x in (torch.nn.BatchNorm1d(3), batch), (torch.nn.SyncBatchNorm(3).cuda(), batch[own].cuda()):
    x = x.clone().requires_grad_()
    layer(x).pow(3).sum().backward()
    results.append((x.grad.cpu(), layer.running_var.cpu()))
(whole_gradient, whole_variance), found = results
torch.testing.assert_close(found, (whole_gradient[own], whole_variance), atol=1e-4, rtol=1e-4)
dist.destroy_process_group()
print("equal")
"""


def test_ranks_with_other_host_ids_share_a_gpu_and_synchronize_batch_norm(tmp_path):
    (tmp_path / "train.py").write_text(SHARED_GPU)
    options = "--nproc-per-node=2 --rdzv-backend=c10d --rdzv-endpoint=127.0.0.1:0"
    assert run(f"torchrun {options} train.py", tmp_path, 1).count("equal") == 2
