"""The gain benchmark trains as a script does."""

import pytest
import torch
from torch import nn

import shoal
from benchmarks.sync.gain.scripts import SCRIPTS, Script
from benchmarks.sync.gain.simulated import Cell, simulate_loss
from benchmarks.sync.rules import create_rule
from shoal.papers.simulation.training import OptimizerConfig
from shoal.scaling import schedules
from shoal.study.workloads.workload import Workload, cross_entropy


@pytest.mark.parametrize("updates", [24, 25], ids=["ends on a round", "ends after one"])
@pytest.mark.parametrize("option", ["diloco", "leader"])
def test_a_simulated_loss_is_that_of_a_real_run(monkeypatch, option, updates):
    """All samples are equal, so their order and the number of workers do not matter."""
    data = torch.ones(8, 2), torch.zeros(8, dtype=torch.int64)
    workload = Workload(
        name="equal", model=lambda: nn.Linear(2, 2), loss=cross_entropy, train=data, val=data
    )
    optimizer = OptimizerConfig(kind="sgd", lr=0.05)
    script = Script(lambda: workload, 2, optimizer, lambda _: schedules.cosine(floor=0.5))
    monkeypatch.setitem(SCRIPTS, "equal", script)
    rule = create_rule(option, updates=updates, workers=3)

    model = workload.build(0)
    sgd = torch.optim.SGD(model.parameters(), lr=0.05)
    schedule = script.create_schedule(updates).resolve(updates)
    scheduler = torch.optim.lr_scheduler.LambdaLR(sgd, schedule)
    with shoal.init(model, sgd, sync=rule) as fleet:
        for x, y in fleet.steps(data, local_batch=2, max_steps=updates):
            fleet.backward(cross_entropy(model(x), y).mean())
            fleet.step()
            scheduler.step()
        real = workload.mean_loss(model, "val")
    assert simulate_loss(Cell("equal", 3, updates, 0), rule) == pytest.approx(real, rel=1e-4)
