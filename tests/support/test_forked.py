"""``shoal run`` with forked workers."""

import pytest

from shoal._support.journal import read
from tests.support import forked
from tests.support.processes import WorkerProcesses

pytestmark = [pytest.mark.processes, pytest.mark.release_check]

SCRIPT = """
import os, signal, sys
print("preloaded" if "torch" in sys.modules else "fresh", os.getppid())
import torch, shoal

if os.environ["SHOAL_WORKER"] == "w1":
    os.kill(os.getpid(), signal.SIGKILL)
model = torch.nn.Linear(2, 1)
fleet = shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.1))
for (x,) in fleet.batches((torch.ones(32, 2),), local_batch=4):
    fleet.backward(model(x).mean())
    fleet.step()
"""


def test_forked_workers_are_supervised_and_replaced(tmp_path):
    script, run_dir = tmp_path / "train.py", tmp_path / "run"
    script.write_text(SCRIPT)
    options = ["--workers=2", f"--run-dir={run_dir}", "--no-report"]
    with WorkerProcesses(tmp_path) as herd:
        launcher = herd.start(forked.main, ["run", *options, str(script)])
        assert launcher.wait(120) == 0, launcher.log
    rows = read(run_dir / "events.jsonl")
    codes = {row["worker"]: row["code"] for row in rows if {"worker", "code"} <= set(row)}
    assert codes == {"w0": 0, "w1": -9, "w2": 0}
    assert f"preloaded {launcher.pid}" in (run_dir / "logs" / "w2.log").read_text()
