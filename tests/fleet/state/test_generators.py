"""Between steps and epochs, the global generators are equal or different as the script seeded them."""

import random

import numpy as np
import pytest
import torch
import torch.nn.functional as F

import shoal
from tests.fleet.small_fleet import classes, classifier
from tests.support.threads import ThreadScript, run_workers


def seed_all(seed):
    torch.manual_seed(seed)
    np.random.seed(seed)
    random.seed(seed)


def draw():
    return torch.rand(()).item(), np.random.rand(), random.random()


def draws_by_place(seed, *, epoch_seed=None, stop_at=None, **options):
    model, draws = classifier(dropout=0.5), {}
    seed_all(seed)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with shoal.init(model, optimizer, batch_policy="constant:8", **options) as fleet:
        for epoch in fleet.epochs(3):
            if epoch_seed is not None:
                seed_all(100 * epoch + epoch_seed)
            draws["top", epoch] = draw()
            for x, y in fleet.batches(classes(25), local_batch=4):  # the last step has one sample
                fleet.backward(F.cross_entropy(model(x), y))
                if fleet.sync_gradients:
                    draws["gradient", fleet.step_count] = draw()
                if fleet.step():
                    draws["step", fleet.step_count] = draw()
                    if fleet.step_count == stop_at:
                        fleet.stop()
            draws["bottom", epoch] = draw()
    return draws | {"end": draw()}


@pytest.mark.parametrize("joins_at", [0, 2, 7])
@pytest.mark.parametrize("in_loop", [False, True])
@pytest.mark.fast_cases(1)
def test_equal_seeds_give_the_draws_of_one_worker(joins_at, in_loop):
    def worker(world):
        if in_loop:
            return draws_by_place(world.number, epoch_seed=0, world=world)
        return draws_by_place(0, world=world)

    expected = draws_by_place(0, epoch_seed=0 if in_loop else None)
    assert len(set(expected.values())) == len(expected)
    for draws in run_workers(2, worker, ThreadScript(joins={1: joins_at})):
        if in_loop:
            del draws["end"]
        assert len(draws) >= 10 and draws.items() <= expected.items()


@pytest.mark.parametrize("in_loop", [False, True])
def test_seeds_per_worker_stay_different(in_loop):
    def worker(world):
        if in_loop:
            return draws_by_place(0, epoch_seed=world.number, world=world)
        return draws_by_place(world.number, world=world)

    first, second = run_workers(2, worker, ThreadScript(joins={1: 2}))
    for place in second.keys() - ({"end"} if in_loop else set()):
        assert set(first[place]).isdisjoint(second[place]), place


def test_a_resume_continues_the_draws(tmp_path):
    draws_by_place(0, run_dir=tmp_path, stop_at=6)
    resumed = draws_by_place(0, run_dir=tmp_path, resume=True)
    assert ("top", 1) in resumed and resumed.items() <= draws_by_place(0).items()


def test_an_optimizer_draws_the_same_noise_on_busy_and_idle_workers():
    class Noisy(torch.optim.SGD):
        def step(self):
            for parameter in self.param_groups[0]["params"]:
                parameter.data += torch.randn_like(parameter)

    def worker(world):
        model = classifier(dropout=0.5)
        optimizer = Noisy(model.parameters())
        with shoal.init(model, optimizer, world=world, batch_policy="constant:8") as fleet:
            for x, y in fleet.steps(classes(25), local_batch=4, max_steps=6):
                fleet.backward(F.cross_entropy(model(x), y))
                fleet.step()
        return model.state_dict()

    torch.testing.assert_close(run_workers(2, worker), [worker(None)] * 2, rtol=0, atol=0)
