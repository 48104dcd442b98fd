"""``torch.nn.utils.prune`` renames and reorders parameters, and adds buffers, during training."""

import pytest
import torch
import torch.nn.functional as F
from torch.nn.utils import prune

import shoal
from tests.fleet.small_fleet import classes, classifier
from tests.support.threads import ThreadScript, run_workers

DATA = classes(48)


def thin(model, epoch):
    """Prune more in each epoch, and make it permanent in the last."""
    if epoch in (1, 2):
        prune.l1_unstructured(model[0], "weight", 0.25)
    if epoch == 3 and prune.is_pruned(model):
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


@pytest.mark.slow
@pytest.mark.parametrize("stop_at", [3, 4, 6, 8, 9, 14])
@pytest.mark.parametrize("sync", [None, shoal.sync.LocalSGD(sync_every=2)])
def test_a_resume_prunes_once(tmp_path, stop_at, sync):
    fleet_run(4, stop_at=stop_at, run_dir=tmp_path, sync=sync)
    found = fleet_run(4, run_dir=tmp_path, resume=True, sync=sync)
    torch.testing.assert_close(found, plain_run(4), rtol=0, atol=0)


@pytest.mark.parametrize("joins_at", [4, 6, 9, 13])
@pytest.mark.fast_cases(1)
def test_a_joiner_prunes_once(joins_at):
    def worker(world):
        return fleet_run(4, world=world, batch_policy="constant:12")

    for found in run_workers(2, worker, ThreadScript(joins={1: joins_at})):
        torch.testing.assert_close(found, plain_run(4))


def test_masks_that_differ_take_those_of_rank_zero():
    def worker(world):
        model = classifier(seed=world.number)
        with shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.1), world=world) as fleet:
            masks = []
            for epoch in fleet.epochs(2):
                if epoch:
                    prune.random_unstructured(model[0], "weight", 0.5)
                for x, y in fleet.batches(DATA, local_batch=4):
                    masks += [mask.clone() for mask in model.buffers()]
                    fleet.backward(F.cross_entropy(model(x), y))
                    fleet.step()
        return masks

    first, second = run_workers(2, worker)
    assert not torch.equal(first[0], second[0])
    torch.testing.assert_close(second[1:], first[1:])
