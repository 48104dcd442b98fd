"""How many copies of the weights a run sends at its start, and makes at its end."""

import pytest
import torch
from torch import nn

import shoal
from shoal._support.trees import list_tensors
from shoal.fleet.recovery.worker_state import WorkerState
from tests.support.threads import ThreadScript, run_workers

WIDTH = 256
LAYER_BYTES = 4 * WIDTH**2
DATA = torch.randn(8, WIDTH, generator=torch.Generator().manual_seed(0))


def build(seed=0):
    """Return two layers' bytes of weights. The third layer is tied to the first."""
    torch.manual_seed(seed)
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(3)))
    model[2].weight = model[0].weight
    return model


def train(model, epochs=1, after_batches=lambda fleet, epoch: None, **options):
    optimizer = torch.optim.AdamW(model.parameters())
    with shoal.init(model, optimizer, **options) as fleet:
        for epoch in fleet.epochs(epochs):
            for x in fleet.batches(DATA, local_batch=2):
                optimizer.zero_grad()
                model(x).square().mean().backward()
                optimizer.step()
            after_batches(fleet, epoch)
    return model.state_dict()


def count_layers(state):
    return sum(tensor.nbytes for tensor in list_tensors(state)) // LAYER_BYTES


@pytest.fixture
def received(monkeypatch):
    """The layers' worth of weights in each state that a worker has got from a peer."""
    counts = []
    restore = WorkerState.restore

    def count(self, tree):
        counts.append(count_layers(tree["model"]))
        restore(self, tree)

    monkeypatch.setattr(WorkerState, "restore", count)
    return counts


def change_one_weight(model):
    model[1].weight.data[5, 5] += 1


@pytest.mark.parametrize(
    ("change", "layers"),
    [
        (lambda model: None, 0),
        (lambda model: model[1].bias.data.add_(1), 0),
        (change_one_weight, 3),
    ],
    ids=["equal", "another bias", "another weight"],
)
def test_the_start_sends_large_weights_only_if_they_differ(received, change, layers):
    def work(world, change=lambda model: None):
        model = build()
        if world.number:
            change(model)
        return train(model, world=world)

    states = run_workers(2, lambda world: work(world, change))
    assert received == [layers]
    torch.testing.assert_close(states, run_workers(2, work), rtol=0, atol=0)


def test_one_worker_with_other_weights_is_enough_to_send_them(received):
    states = run_workers(3, lambda world: train(build(world.number // 2), world=world))
    assert received[:2] == [3, 3]
    torch.testing.assert_close(states[1:], [states[0]] * 2, rtol=0, atol=0)


def test_a_later_joiner_gets_the_trained_weights(received):
    script = ThreadScript(joins={1: 2})
    states = run_workers(2, lambda world: train(build(), world=world), script)
    assert received == [3]
    torch.testing.assert_close(states[1], states[0], rtol=0, atol=0)


def test_neither_a_frozen_base_nor_the_initial_weights_are_sent(received):
    def work(world):
        model = build()
        model[1].requires_grad_(False)
        return train(model, world=world)

    states = run_workers(2, work)
    assert received == [0]
    torch.testing.assert_close(states[1], states[0], rtol=0, atol=0)
