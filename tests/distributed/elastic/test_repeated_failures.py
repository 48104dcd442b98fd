"""A lasting error stops the run with its cause, and lost peers do not."""

import subprocess
import sys
from pathlib import Path

import pytest

from shoal.distributed.elastic.repeated_failures import MAX_FAILURES, RepeatedFailures
from shoal.errors import ResumableStop

PAIR = ("w0", "w1")
SCRIPT = """
import sys
import torch
import shoal
from shoal.distributed.elastic.process_group import ElasticProcessGroup

def refuse(group, tensor, seconds, all_reduce=ElasticProcessGroup.all_reduce):
    if fleet.step_count == 2 and fleet.rank == 1 and tensor.numel() > 100:
        raise RuntimeError("unsupported layout")
    return all_reduce(group, tensor, seconds)

if sys.argv[1] == "cpu":
    ElasticProcessGroup.all_reduce = refuse
else:
    sys.path.append(sys.argv[2])
    from tests.gpu.simulation import device

    device.install()
    torch.sim.manual_seed = device.state.generator.manual_seed
    torch.sim.synchronize = lambda *_: None
model = torch.nn.Linear(200, 1, bias=False)
torch.nn.init.zeros_(model.weight)
fleet = shoal.init(model, torch.optim.SGD(model.parameters(), 1.0), device=sys.argv[1])
for x in fleet.steps(torch.arange(16.0)[:, None].repeat(1, 200), local_batch=2, max_steps=4):
    fleet.backward(model(x).mean())
    fleet.step()
print("weight", model.weight.mean().item())
"""


def fail_often():
    failures = RepeatedFailures("w0", print)
    for _ in range(MAX_FAILURES):
        failures.check(PAIR)
        failures.record(RuntimeError("no such kernel"), is_own=True)
    return failures


def test_only_failures_of_the_same_members_stop_a_worker():
    fail_often().check(("w0", "w2"))
    failures = fail_often()
    with pytest.raises(ResumableStop, match=r"all 2 workers are alive.*was: no such kernel$"):
        failures.check(PAIR)
    failures.reset()
    failures.check(PAIR)


def launch(directory, device):
    (directory / "train.py").write_text(SCRIPT)
    command = [sys.executable, "-m", "shoal", "run", "--workers=2", "--no-report", "--run-dir=run"]
    command += ["train.py", device, str(Path(__file__).parents[3])]
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=110)
    return done.returncode, done.stdout + done.stderr


@pytest.mark.processes
def test_a_run_stops_with_the_cause_and_a_checkpoint(tmp_path):
    code, output = launch(tmp_path, "cpu")
    assert code == 75 and "w1 keep failing: unsupported layout" in output, output
    assert list(tmp_path.glob("run/checkpoints/step-*2"))


@pytest.mark.processes
def test_a_device_other_than_cuda_sums_through_host_memory(tmp_path):
    code, output = launch(tmp_path, "sim:0")
    assert code == 0 and "weight -30.0" in output, output
