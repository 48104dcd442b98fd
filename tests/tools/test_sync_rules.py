"""TRL's unedited ``sft`` under Leader SGD, on two network namespaces."""

import contextlib
import json
import sys

import pytest

from tests.launcher.test_multi_host import hosts  # noqa: F401
from tests.launcher.two_machines import SETTINGS, TwoMachines
from tests.tools.job import Job
from tests.tools.table import TOOLS
from tests.tools.test_tools import WARNING

pytestmark = [pytest.mark.tools, pytest.mark.timeout(3000)]

EPOCHS = 24


@pytest.mark.parametrize("form", ["synchronous", "multi_leader"])
def test_trl_sft_trains_through_a_kill_of_the_leader(form, hosts, tmp_path):  # noqa: F811
    job = Job(tmp_path / "job", TOOLS[0], "--num_train_epochs", str(EPOCHS), dropout=0.0)
    workers_each = 2 if form == "multi_leader" else 1
    options = ["--adapt", "transformers", "--sync", f"leader:sync_every=3{SETTINGS[form]}"]
    (job.control / "slow").touch()
    machines = TwoMachines(hosts, job.directory, sys.executable, job.environment)
    with contextlib.closing(machines) as run:
        run.start(workers_each, options, job.program)
        last_round = run.kill_leader(workers=2 * workers_each, awaited="resume")
        (job.control / "slow").unlink()
        assert run.wait() == [0, 0], run.output
    assert [line for line in run.output.splitlines() if WARNING.search(line)] == []
    assert len(set(last_round["local_leaders"])) == workers_each

    checkpoints = (job.directory / "out").glob("checkpoint-*")
    newest = max(checkpoints, key=lambda path: int(path.name.rpartition("-")[2]))
    # Both have the output model, although the replicas differ.
    saved = (each / "model.safetensors" for each in (job.directory / "out", newest))
    assert len({file.read_bytes() for file in saved}) == 1
    state = json.loads((newest / "trainer_state.json").read_text())
    losses = [row["loss"] for row in state["log_history"] if "loss" in row]
    assert losses[-1] < 0.9 * losses[0]
    assert state["epoch"] == EPOCHS
