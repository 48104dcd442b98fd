"""A large model's short last step leaves no worker idle, so that none copies its state."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import shoal
from shoal.distributed.virtual import VirtualWorld
from shoal.fleet.strategies import short_steps
from tests.support.threads import ThreadScript, run_workers

X = torch.randn(21, 4, generator=torch.Generator().manual_seed(0))


@pytest.fixture(autouse=True)
def every_model_is_large(monkeypatch):
    monkeypatch.setattr(short_steps, "LARGE_MODEL_BYTES", 0)


def make():
    torch.manual_seed(0)
    model = nn.Linear(4, 1)
    return model, torch.optim.SGD(model.parameters(), 0.1)


def train(world, samples=21, epochs=1, **options):
    """Return the sizes of this worker's batches, and the weights."""
    model, optimizer = make()
    sizes = []
    with shoal.init(model, optimizer, world=world, **options) as fleet:
        for _ in fleet.epochs(epochs):
            for x in fleet.batches(DataLoader(X[:samples], 8)):
                sizes.append(len(x))
                fleet.backward(model(x).square().mean())
                fleet.step()
    return sizes, model.state_dict()


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, [[8, 3], [8, 2]]),
        ({"samples": 19}, [[8, 3], [8]]),
        ({"deterministic": True}, [[8, 5], [8]]),
        ({"batch_policy": "constant:16"}, [[8, 5], [8]]),
    ],
    ids=str,
)
@pytest.mark.fast_cases(1)
def test_the_split_and_the_weights(options, expected):
    model, optimizer = make()
    for x in X[: options.get("samples")].split(16):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
    results = run_workers(2, partial(train, **options))
    torch.testing.assert_close(results, [(sizes, model.state_dict()) for sizes in expected])


def test_virtual_workers_get_the_same_batches():
    assert train(VirtualWorld(2))[0] == [8, 8, 3, 2]


def test_a_joiner_follows_the_run():
    results = run_workers(2, partial(train, epochs=3), ThreadScript(joins={1: 2}))
    assert [sizes[-1] for sizes, _ in results] == [3, 2]


@pytest.mark.parametrize(("first_limit", "expected"), [(0, [8, 8, 3, 2]), (2**60, [8, 8, 5])])
def test_a_resumed_run_keeps_its_rule(monkeypatch, tmp_path, first_limit, expected):
    with monkeypatch.context() as patch:
        patch.setattr(short_steps, "LARGE_MODEL_BYTES", first_limit)
        train(VirtualWorld(2), run_dir=tmp_path)
    assert train(VirtualWorld(2), epochs=2, run_dir=tmp_path, resume=True)[0] == expected
