"""A scheduler sends SIGTERM to every process of a job."""

import json

import pytest

from shoal.testing import forked
from shoal.testing.processes import WorkerProcesses

SCRIPT = """
import os, subprocess, torch, shoal
from torch.utils.data import DataLoader

model = torch.nn.Linear(1, 1)
fleet = shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.01))
data = [torch.zeros(1)] * 10_000
validation = iter(DataLoader(data, num_workers=1, multiprocessing_context="fork"))
for x in fleet.batches(DataLoader(data, num_workers=1)):
    if fleet.step_count == 3:
        subprocess.run(["bash", "-c", f"kill -- {os.getppid()} -{os.getpid()}"], start_new_session=True)
    for _ in range(10):
        next(validation)
    fleet.backward(model(x).mean())
    fleet.step()
"""


@pytest.mark.processes
def test_loader_processes_last_until_their_worker_has_left(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    run_dir = tmp_path / "run"
    arguments = ["run", "--no-report", f"--run-dir={run_dir}", str(tmp_path / "train.py")]
    with WorkerProcesses(tmp_path) as herd:
        launcher = herd.start(forked.main, arguments)
        assert launcher.wait(90) == 75, launcher.log
    summary = json.loads((run_dir / "summary.json").read_text())
    assert summary["workers"] == {"w0": 75}
    assert (run_dir / "checkpoints" / f"step-{summary['steps']:012d}").exists()
