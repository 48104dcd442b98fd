"""A script reads its rank and size on two workers, and trains a split batch on one."""

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DistributedSampler

import shoal
from shoal.fleet.default_group import registration
from tests.printed import list_warnings


@pytest.fixture(autouse=True)
def started_as_rank_1_of_2(monkeypatch):
    shoal.init_process_group()
    monkeypatch.setattr(registration._registration, "reads", registration.StartupReads(1, 2))
    yield
    dist.destroy_process_group()


def get_world_size():
    return dist.get_world_size()


def read_both():
    return get_world_size(), dist.get_rank()


def train(
    *, in_step=None, after_step=None, after_epoch=None, factor=1, policy="split:4", set_up=read_both
):
    set_up()
    model = nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with shoal.init(model, optimizer, batch_policy=policy) as fleet:
        for _ in fleet.epochs(1):
            for x in fleet.batches(torch.ones(8, 2), local_batch=2):
                (in_step or list)()
                (factor * (2 * model(x)).mean() / 2).backward()
                optimizer.step()
                (after_step or list)()
            (after_epoch or list)()


def add(*values):
    return lambda: dist.all_reduce(torch.tensor(values))


def average():
    add(0.5)()
    get_world_size()


def add_then_count():
    dist.all_reduce(torch.tensor(0.5))
    dist.all_reduce(torch.tensor(3))


@torch.no_grad()
def validate_with_a_sampler():
    sampler = DistributedSampler(range(8))
    add(len(sampler), 0.5)()


def add_and_print():
    add(0.5)()
    (lambda: dist.get_world_size())()


def gather():
    dist.all_gather([torch.zeros(1) for _ in range(dist.get_world_size())], torch.ones(1))


def gather_and_find_own():
    gather()
    dist.get_rank()


@pytest.mark.parametrize(
    "loop",
    [
        {},
        {"factor": 3},
        {"policy": "proportional", "set_up": lambda: DistributedSampler(range(8))},
        {"in_step": average, "after_step": average, "after_epoch": average},
        {"after_epoch": add(3.0, 0.5)},
        {"after_epoch": add_then_count},
        {"after_epoch": validate_with_a_sampler},
        {"in_step": gather_and_find_own},
        {"after_epoch": gather},
        {"in_step": lambda: dist.all_reduce(torch.tensor(0.5), dist.ReduceOp.AVG)},
    ],
)
def test_a_loop_that_needs_neither_gets_no_warning(loop, caplog):
    train(**loop)
    assert list_warnings(caplog) == []


@pytest.mark.parametrize(
    ("loop", "what", "user"),
    [
        ({"factor": 2}, "world size", f"the factor on the loss of {__file__}:"),
        ({"in_step": add(3.0)}, "world size", f"all_reduce at {__file__}:"),
        ({"after_step": add(0.5)}, "world size", "all_reduce at"),
        ({"after_epoch": add(0.5)}, "world size", "all_reduce at"),
        ({"after_epoch": torch.no_grad()(add(3.0, 0.5))}, "world size", "all_reduce at"),
        ({"after_epoch": add_and_print}, "world size", "all_reduce at"),
        ({"policy": "proportional"}, "world size", "a number of steps"),
        ({"in_step": gather}, "rank", "all_gather at"),
    ],
)
def test_a_place_that_may_use_one_gets_one_warning(loop, what, user, caplog):
    train(**loop)
    (warning,) = list_warnings(caplog)
    assert warning.startswith(f"The {what} is now") and user in warning
    assert f"before training, at {__file__}:" in warning
