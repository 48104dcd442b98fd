"""What `save`, `evaluate` and the user's module hold when the primary is the worse of two workers."""

import json

import pytest

from tests.launcher.supervised import Run

pytestmark = [pytest.mark.processes, pytest.mark.timeout(240)]

# A step adds 1 to the primary's weight and 2 to the other's, and a larger weight has a lower loss.
# The other worker has no batch in the last of an epoch's 9 steps.
TRAIN = """
import json, logging.handlers
from pathlib import Path
import torch
from safetensors.torch import load_file
import shoal
from shoal.fleet.checkpoint.checkpointer import Checkpointer

here, notices = Path(__file__).parent, logging.handlers.BufferingHandler(1000)
logging.getLogger("shoal").addHandler(notices)
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
fleet = shoal.init(model, torch.optim.SGD(model.parameters(), lr=1.0), OPTIONS)
seen = {"saved": [], "own": []}

def evaluate(which=None):
    return fleet.predict(torch.ones(1, 1), which=which).item()

def save(which=None):
    fleet.save(here / "saved", which=which)
    return load_file(here / "saved")["weight"].item() if fleet.is_primary else None

def train(epochs):
    for epoch in fleet.epochs(epochs):
        seen[f"start {epoch}"] = model.weight.item()
        for x in fleet.batches(torch.ones(17, 1), local_batch=1):
            fleet.backward(1000 - model(x).sum() * (1 + fleet.rank))
            fleet.step()
            seen["saved"].append(save())
            seen["own"].append(model.weight.item())
            if fleet.step_count == 9:
                seen["last step"] = evaluate()
        seen[f"end {epoch}"] = {which: evaluate(which) for which in ("own", "mean", "leader")}

train(1)
seen["evaluated"] = {which: evaluate(which) for which in ("own", "mean", "leader")}
seen["final files"] = {which: save(which) for which in ("own", "mean", "leader")}
seen["module"] = model.weight.item()
if fleet.is_primary:
    state = Checkpointer(next(here.glob("*/checkpoints")), every_seconds=1).load_newest()
    seen["checkpoint"] = state["model"]["weight"].item()
train(2)
model.weight.data.fill_(-5)
train(3)
seen["notices"] = [record.getMessage() for record in notices.buffer]
(here / f"{fleet.rank}.json").write_text(json.dumps(seen))
"""


def train(directory, options):
    run = Run(directory, TRAIN.replace("OPTIONS", options), "--workers", "2")
    try:
        assert run.wait(200.0) == 0, run.out + run.err
    finally:
        run.close()
    return [json.loads((directory / f"{rank}.json").read_text()) for rank in range(2)]


def check_end_of_training(workers, output):
    for seen in workers:
        assert seen["evaluated"] == seen["end 0"]
        assert seen["module"] == seen["end 0"][output]
        assert seen["start 1"] == seen["end 0"]["own"]
        assert seen["start 2"] == -5
    assert workers[0]["final files"] == workers[0]["end 0"]
    assert workers[0]["module"] != workers[0]["end 0"]["own"]


def test_leader(tmp_path):
    primary, other = train(tmp_path, "sync=shoal.sync.Leader(sync_every=2, pull=0.1)")
    check_end_of_training([primary, other], "leader")
    assert primary["saved"][:12] == [1, 4, 4, 8, 8, 12, 12, 16, 16, 18, 18, 22]
    assert primary["last step"] == primary["checkpoint"] == 16


@pytest.mark.release_check
def test_a_rule_without_a_leader(tmp_path):
    primary, other = train(tmp_path, "sync=shoal.sync.LocalSGD(sync_every=2)")
    check_end_of_training([primary, other], "mean")
    assert primary["saved"] == primary["own"]
    assert sum("own model" in notice for notice in set(primary["notices"])) == 1
    assert primary["checkpoint"] == primary["end 0"]["own"]
