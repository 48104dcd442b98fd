"""A script that trains several models in turn. The oracle is the plain loop."""

import json

import pytest
import torch

from shoal._support.journal import read
from tests.fleet.default_group.launching import launch

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]

# Each stage continues the last one's model. The first stops early, and only the second is closed.
SCRIPT = """
import os, signal, sys, torch, shoal, torch.distributed as dist
output, fault = sys.argv[1:]
me = os.environ["SHOAL_WORKER"]
shoal.init_process_group()
torch.manual_seed(0)
model, data, results, names = torch.nn.Linear(4, 1), torch.randn(16, 4), [], [me]
for stage in range(3):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1 / (1 + stage), momentum=0.9)
    fleet = shoal.init(model, optimizer, batch_policy="constant:8")
    steps = fleet.register("steps", [])
    for epoch in fleet.epochs(3):
        for x in fleet.batches(data, local_batch=4, shuffle=False):
            if (stage, fleet.step_count, me) == (2, 3, "w0") and fault == "kill":
                os.kill(os.getpid(), signal.SIGKILL)
            if (stage, fleet.step_count) == (2, 3) and me in ("w0", "w1") and fault == "stop":
                os.kill(os.getppid(), signal.SIGTERM)
                os.kill(os.getpid(), signal.SIGTERM)
                fault = ""
            fleet.backward(model(x).square().mean())
            if fleet.step():
                steps.append(fleet.step_count)
        if (stage, epoch) == (0, 1):
            fleet.stop()
    results.append((steps, {k: v.clone() for k, v in model.state_dict().items()}))
    if fleet.is_primary:
        print("trained", stage, file=open(output + "log", "a"))
    if stage == 1:
        fleet.close()
        dist.broadcast_object_list(names)
torch.save((names, results), output + me)
"""


def train_plain():
    torch.manual_seed(0)
    model, data, results = torch.nn.Linear(4, 1), torch.randn(16, 4), []
    for stage, epochs in enumerate([2, 3, 3]):
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1 / (1 + stage), momentum=0.9)
        for x in data.split(8) * epochs:
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()
        weights = {key: value.clone() for key, value in model.state_dict().items()}
        results.append((list(range(1, 2 * epochs + 1)), weights))
    return results


@pytest.mark.parametrize(
    ("fault", "workers", "first"), [("kill", ["w1", "w2"], "w0"), ("stop", ["w2", "w3"], "w2")]
)
@pytest.mark.ci_cases("stop-workers1-w2")
def test_a_replacement_and_a_resume_find_the_current_fleet(tmp_path, fault, workers, first):
    (tmp_path / "train.py").write_text(SCRIPT)
    command = ["--workers", "2:2", tmp_path / "train.py", tmp_path / "by-", fault]
    code, log = launch(tmp_path, *command)
    if fault == "stop":
        assert code == 75, log
        code, log = launch(tmp_path, "--resume", *command)
    assert code == 0, log
    for name in workers:
        names, results = torch.load(tmp_path / f"by-{name}")
        assert names == [first]
        torch.testing.assert_close(results, train_plain())
    assert (tmp_path / "by-log").read_text().split()[1::2] == ["0", "1", "2"]
    events = read(tmp_path / "run/events.jsonl")
    assert [row["step"] for row in events if row["kind"] == "finish"] == [4, 6, 6]
    summary = json.loads((tmp_path / "run/summary.json").read_text())
    assert (summary["samples_used"], summary["samples_missed"]) == (48, 0)
