"""The Accelerator on two GPUs."""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path

import pytest
import torch

from tests.gpu import job
from tests.gpu.devices import ON_GPU, needs_two
from tests.support import forked
from tests.support.processes import WorkerProcesses

pytestmark = ON_GPU


@needs_two
@pytest.mark.skipif(not find_spec("accelerate"), reason="needs Accelerate")
def test_each_worker_uses_only_its_own_gpu(tmp_path: Path) -> None:
    command = [
        "run",
        "--workers=2",
        "--max-restarts=0",
        "--run-dir",
        str(tmp_path / "run"),
        "--no-report",
    ]
    command += [str(Path(__file__).with_name("accelerate_job.py")), str(tmp_path)]
    with WorkerProcesses(tmp_path) as processes:
        launcher = processes.start(forked.main, command, name="launcher")
        assert launcher.wait(250) == 0, launcher.log[-3000:]
    model = job.make_model()
    optimizer = job.make_optimizer(model)
    for x, y in zip(*(part.split(job.GLOBAL_BATCH) for part in job.make_data()), strict=True):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
    for rank in range(2):
        devices, weights = torch.load(tmp_path / f"{rank}.pt")
        assert devices == [f"cuda:{rank}"]
        torch.testing.assert_close(weights, model.state_dict(), rtol=1e-3, atol=1e-5)
