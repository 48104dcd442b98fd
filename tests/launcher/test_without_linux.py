"""One machine needs nothing that only Linux has."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = """
import os, pathlib, signal, torch, shoal
from shoal._support.limits import available_cpus
from shoal.distributed.transfer.shm import boot_identity

assert not hasattr(os, "eventfd") and not boot_identity() and available_cpus()
killed = pathlib.Path("killed")
is_replacement = killed.exists()
model = torch.nn.Linear(2, 1)
data = torch.utils.data.TensorDataset(torch.ones(16, 2))
fleet = shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.1))
for epoch in fleet.epochs(3):
    for (x,) in fleet.batches(data, local_batch=2):
        if fleet.step_count == 5 and fleet.is_primary and not is_replacement and not killed.exists():
            killed.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        fleet.backward(model(x).mean())
        fleet.step()
fleet.save("model.safetensors")
"""


@pytest.mark.processes
@pytest.mark.timeout(300)
@pytest.mark.release_check
def test_a_run_survives_a_kill_without_proc_and_the_calls_of_linux(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    paths = [str(Path(__file__).with_name("without_linux")), os.environ.get("PYTHONPATH", "")]
    command = [sys.executable, "-m", "shoal", "run", "--workers=2:2", "--no-report", "train.py"]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, paths))}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    logs = "".join(path.read_text() for path in tmp_path.glob("runs/*/logs/*"))
    assert done.returncode == 0 and "Traceback" not in logs + done.stderr, done.stderr + logs
    assert list(tmp_path.glob("runs/train-1/checkpoints/step-*")), logs
    summary = json.loads((tmp_path / "runs/train-1/summary.json").read_text())
    assert (summary["samples_used"], summary["samples_repeated"]) == (48, 0)
    assert summary["workers"] == {"w0": -9, "w1": 0, "w2": 0}
    assert summary["restarts_of_survivors"] == 0 and (tmp_path / "model.safetensors").exists()
