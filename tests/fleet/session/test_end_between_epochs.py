"""One worker stops or leaves after an epoch, while its peer changes the model at the top of the next."""

import pytest
import torch

import shoal
from tests.support.threads import run_workers


def train(world, epochs, samples, action=None, rank=0):
    torch.manual_seed(0)
    model = torch.nn.Linear(2, 1).double()
    data = torch.randn(samples, 2).double()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with shoal.init(model, optimizer, world=world, batch_policy="constant:4") as fleet:
        for epoch in fleet.epochs(epochs):
            model.weight.data.mul_(0.9)
            for x in fleet.batches(data, local_batch=2, shuffle=False):
                fleet.backward(model(x).square().mean())
                fleet.step()
            if action and epoch == 1 and world.number == rank:
                if action == "break":
                    break
                fleet.stop()
    return model.state_dict()


# Two epochs take 2 or 8 steps, after which the replicas are compared. With 2 samples a worker is idle.
@pytest.mark.parametrize("samples", [2, 16])
@pytest.mark.parametrize("rank", [0, 1])
class TestOneWorker:
    @pytest.mark.fast_cases(1)
    def test_stops(self, samples, rank):
        results = run_workers(2, lambda world: train(world, 3, samples, "stop", rank))
        torch.testing.assert_close(results, [train(None, 2, samples)] * 2)

    @pytest.mark.fast_cases(1)
    def test_leaves(self, samples, rank):
        results = run_workers(2, lambda world: train(world, 3, samples, "break", rank))
        torch.testing.assert_close(results[1 - rank], train(None, 3, samples))
