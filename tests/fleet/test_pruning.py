"""``torch.nn.utils.prune`` renames and reorders parameters, and adds buffers, during training."""

import pytest
import torch
import torch.nn.functional as F
from torch.nn.utils import prune

import shoal
from tests.fleet.small_fleet import classes, classifier

DATA = classes(48)


def thin(model, epoch):
    """Prune more in each epoch, and make it permanent in the last."""
    if epoch in (1, 2):
        prune.l1_unstructured(model[0], "weight", 0.25)
    if epoch == 3:
        prune.remove(model[0], "weight")


def plain_run(epochs):
    model = classifier()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    for epoch in range(epochs):
        thin(model, epoch)
        for x, y in zip(DATA[0].split(12), DATA[1].split(12), strict=True):
            optimizer.zero_grad()
            F.cross_entropy(model(x), y).backward()
            optimizer.step()
    return model.state_dict()


def fleet_run(epochs, *, stop_at=None, **options):
    model = classifier()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    with shoal.init(model, optimizer, **options) as fleet:
        for epoch in fleet.epochs(epochs):
            thin(model, epoch)
            for x, y in fleet.batches(DATA, local_batch=12, shuffle=False):
                fleet.backward(F.cross_entropy(model(x), y))
                if fleet.step() and fleet.step_count == stop_at:
                    fleet.stop()
    return model.state_dict()


@pytest.mark.parametrize("epochs", [3, 4])
def test_pruning_under_a_sync_rule_equals_the_plain_loop(epochs):
    found = fleet_run(epochs, sync=shoal.sync.LocalSGD(sync_every=2))
    torch.testing.assert_close(found, plain_run(epochs), rtol=0, atol=0)
