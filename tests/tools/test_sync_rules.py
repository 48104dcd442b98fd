"""TRL's unedited ``sft`` under each form of Leader SGD, on two network namespaces."""

import contextlib
import json
import sys

import pytest
import torch
from safetensors.torch import load_file

from shoal.fleet.checkpoint.checkpointer import Checkpointer
from tests.launcher.test_multi_host import hosts  # noqa: F401
from tests.launcher.two_machines import SETTINGS, TwoMachines
from tests.tools.job import Job
from tests.tools.table import TOOLS
from tests.tools.test_tools import WARNING

pytestmark = [pytest.mark.tools, pytest.mark.timeout(3000)]

EPOCHS = 24


@pytest.mark.parametrize("form", SETTINGS)
def test_trl_sft_trains_through_a_kill_of_the_leader(form, hosts, tmp_path):  # noqa: F811
    job = Job(tmp_path / "job", TOOLS[0], "--num_train_epochs", str(EPOCHS), dropout=0.0)
    workers_each = 2 if form == "multi_leader" else 1
    options = ["--adapt", "transformers", "--sync", f"leader:sync_every=3{SETTINGS[form]}"]
    (job.control / "slow").touch()
    machines = TwoMachines(hosts, job.directory, sys.executable, job.environment)
    with contextlib.closing(machines) as run:
        run.start(workers_each, options, job.program)
        last_round = run.kill_leader(workers=2 * workers_each)
        (job.control / "slow").unlink()
        assert run.wait() == [0, 0], run.output
    assert [line for line in run.output.splitlines() if WARNING.search(line)] == []
    assert len(set(last_round["local_leaders"])) == workers_each

    saved = load_file(job.directory / "out/model.safetensors")
    stored = Checkpointer(job.run_dir / "checkpoints", every_seconds=None).load_newest()
    final = stored["extra"]["shoal.sync"]["final"]
    assert final["which"] == "near"
    torch.testing.assert_close(saved, final["model"], rtol=0, atol=0)
    checkpoints = (job.directory / "out").glob("checkpoint-*")
    newest = max(checkpoints, key=lambda path: int(path.name.rpartition("-")[2]))
    state = json.loads((newest / "trainer_state.json").read_text())
    losses = [row["loss"] for row in state["log_history"] if "loss" in row]
    assert losses[-1] < 0.9 * losses[0]
    assert state["epoch"] == pytest.approx(EPOCHS, abs=1)
