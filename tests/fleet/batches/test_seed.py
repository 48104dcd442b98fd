"""Without ``seed=``, the order and dropout follow the seed that the script gave torch."""

import threading

import pytest
import torch

import shoal
from shoal.data import Order
from tests.support.threads import run_workers

SAMPLES = 16


def record(script_seed, *, seeds_after_init=False, steps=4, **options):
    """Return the samples and one draw of each forward pass."""
    model = torch.nn.Linear(1, 1)
    torch.manual_seed(99 if seeds_after_init else script_seed)
    order, draws = [], []
    with shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.1), **options) as fleet:
        torch.manual_seed(script_seed)
        for batch in fleet.steps(torch.arange(SAMPLES), local_batch=4, max_steps=steps):
            order += batch.tolist()
            draws.append(torch.rand(()).item())
            fleet.backward(model(batch[:, None].float()).mean())
            fleet.step()
    return order, draws


def order_of(seed):
    return list(Order(n=SAMPLES, seed=seed, epoch=0).take(0, SAMPLES))


@pytest.mark.parametrize("seeds_after_init", [False, True])
def test_order_and_draws_follow_the_script(seeds_after_init):
    first, second = (record(seed, seeds_after_init=seeds_after_init) for seed in (1, 2))
    assert (first[0], second[0]) == (order_of(1), order_of(2))
    assert set(first[1]).isdisjoint(second[1])


def test_the_argument_wins():
    assert record(1, seed=2) == record(2)


def test_a_resume_keeps_the_stored_seed(tmp_path):
    order, draws = record(1, steps=2, run_dir=tmp_path)
    with pytest.raises(shoal.UsageError, match="seed is 2 here, but 1"):
        record(1, seed=2, run_dir=tmp_path, resume=True)
    rest, later_draws = record(2, run_dir=tmp_path, resume=True)
    assert (order + rest, draws + later_draws) == record(1)


def test_workers_with_their_own_seeds_train_each_sample_once():
    lock = threading.Lock()

    def worker(world):
        model = torch.nn.Linear(1, 1)
        with lock:  # the threads share torch's generator
            torch.manual_seed(7 + world.number)
            fleet = shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.1), world=world)
            batches = fleet.steps(torch.arange(SAMPLES), local_batch=4, max_steps=2)
        seen = []
        with fleet:
            for batch in batches:
                seen += batch.tolist()
                fleet.backward(model(batch[:, None].float()).mean())
                fleet.step()
        return seen

    first, second = run_workers(2, worker)
    assert first[:4] + second[:4] + first[4:] + second[4:] in (order_of(7), order_of(8))
