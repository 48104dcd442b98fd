"""Recipes that train a user's workload."""

import json
import subprocess
import sys

import pytest
import torch

from shoal.papers.recipes.config import parse_command
from shoal.papers.recipes.training import open_workload, train
from tests.support.threads import run_workers

WORKLOAD = """
import torch
from shoal.study import Workload
from shoal.study.workloads.metrics import SetMetric, WeightedMean

def loss(output, target):
    return torch.nn.functional.cross_entropy(output, target, ignore_index=2)

def count(target):
    return (target != 2).sum()

def make(torchmetric=False):
    data = torch.randn(12, 4, generator=torch.Generator().manual_seed(0)), torch.arange(12) % 3
    metrics = {
        "loss": WeightedMean(loss, count),
        "norm": lambda output, target: output.norm(dim=1),
        "median": SetMetric(torch.median, prepare=lambda output, target: (output.flatten(),)),
    }
    if torchmetric:
        from torchmetrics.classification import MulticlassAUROC
        metrics["auc_error"] = SetMetric(MulticlassAUROC(3), value=lambda auc: 1 - auc)
    return Workload(name="mine", model=lambda: torch.nn.Linear(4, 3), loss=loss, loss_weight=count,
                    train=data, val=data, test=data, metrics=metrics, micro_batch=2)
"""
RECIPE = """
workload = "mine.py:make"
epochs = 3
local_batch = 6
optimizer = { name = "nesterov", lr = 0.5, momentum = 0.8, clip = 0.2 }
schedule = { name = "step", milestones_epochs = [1.25] }
"""


@pytest.fixture
def path(tmp_path):
    (tmp_path / "mine.py").write_text(WORKLOAD)
    (tmp_path / "mine.toml").write_text(RECIPE)
    return tmp_path / "mine.toml"


@pytest.mark.slow
@pytest.mark.parametrize("length", ["epochs=3", "max_steps=3"])
@pytest.mark.release_check
def test_two_workers_match_plain_pytorch(path, length):
    recipe = parse_command(
        str(path), ["--set", length, "--set=workload_parameters.torchmetric=true"]
    )
    with open_workload(recipe) as workload:
        plain, *models = (workload.build(0) for _ in range(3))
        scores = run_workers(2, lambda w: train(recipe, workload, models[w.number], world=w))
    optimizer = torch.optim.SGD(plain.parameters(), momentum=0.8, nesterov=True)
    x, y = workload.train
    for lr in (0.5, 0.5, 0.05):
        optimizer.param_groups[0]["lr"] = lr
        optimizer.zero_grad()
        workload.loss(plain(x), y).backward()
        torch.nn.utils.clip_grad_norm_(plain.parameters(), 0.2)
        optimizer.step()
    torch.testing.assert_close(models[0].state_dict(), plain.state_dict())
    assert scores[0] == scores[1] == pytest.approx(workload.evaluate(plain), abs=1e-5)


@pytest.mark.processes
@pytest.mark.parametrize("options", [[], ["--sync", "diloco:sync_every=1"]], ids=["", "sync"])
@pytest.mark.ci_cases("")
def test_run_command_trains_a_recipe_file(path, options):
    options = ["--no-report", "--workers", "2", *options]
    command = [sys.executable, "-m", "shoal", "run", *options, path.name]
    done = subprocess.run(command, cwd=path.parent, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    run = path.parent / "runs/mine-1"
    events = map(json.loads, (run / "events.jsonl").read_text().splitlines())
    assert [e["name"] for e in events if e["kind"] == "evaluate"] == ["val"] * 3 + ["test"]
    assert (run / "model.safetensors").is_file()
    rule = json.loads((run / "run.json").read_text())["config"].get("sync", "AllReduce()")
    assert rule.startswith("DiLoCo(sync_every=1," if "--sync" in options else "AllReduce(")
