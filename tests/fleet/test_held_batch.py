"""A constant batch warns, with the line, about what a repeated loop body does."""

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.optim.swa_utils import AveragedModel

import shoal
from tests.printed import list_warnings


@pytest.fixture(autouse=True)
def default_group(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shoal.init_process_group()
    yield
    dist.destroy_process_group()


def train(policy, before=lambda parts: None, after=lambda parts: None):
    model = nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 100)
    with shoal.init(model, optimizer, batch_policy=policy, run_dir="run") as fleet:
        average = fleet.register("average", AveragedModel(model))
        fleet.register("scheduler", scheduler)
        parts = {
            "own": fleet.register("own", 0, per_rank=True),
            "shared": fleet.register("shared", 0),
        }
        for x in fleet.steps(torch.ones(64, 2), local_batch=4, max_steps=4):
            before(parts)
            model(x).mean().backward()
            optimizer.step()
            scheduler.step()
            average.update_parameters(model)
            fleet.log({"one": 1})
            dist.barrier()
            after(parts)
    return {name: part.value for name, part in parts.items()}


def count(name):
    def add(parts):
        parts[name].value += 1

    return add


def append(_):
    with open("log.txt", "a") as file:
        file.write("line")


BODIES = {
    "calls all_reduce at": {"before": lambda _: dist.all_reduce(torch.ones(1))},
    "reads the world size at": {"after": lambda _: dist.get_world_size()},
    "changes 'own', which is registered at": {"after": count("own")},
    "changes 'shared', which is registered at": {"before": count("shared")},
    "writes best.pt at": {"after": lambda _: torch.save(1, "best.pt")},
    "writes log.txt at": {"after": append},
}


@pytest.mark.parametrize("action", BODIES)
def test_a_repeated_body_warns_once_with_its_line(action, caplog):
    train("constant:8", **BODIES[action])
    (warning,) = list_warnings(caplog)
    assert f"{action} {__file__}:" in warning
    assert 'batch_policy="split:8"' in warning


@pytest.mark.parametrize("action", BODIES)
@pytest.mark.parametrize("policy", ["constant:4", "split:8"])
def test_one_pass_needs_no_warning(policy, action, caplog):
    train(policy, **BODIES[action])
    assert list_warnings(caplog) == []


def test_shared_state_that_changes_after_the_update_needs_no_warning(caplog):
    train("constant:8", after=count("shared"))
    assert list_warnings(caplog) == []
