"""A part with ``per_rank="auto"`` keeps the values that the ranks' set-ups gave it."""

import pytest
import torch

import shoal
from tests.support.threads import Ended, ThreadScript, run_workers

pytestmark = pytest.mark.filterwarnings("ignore:Exception ignored .* <generator object Fleet")


def train(world, steps=6, joins_first=False, **options):
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with shoal.init(model, optimizer, world=world, **options) as fleet:
        if joins_first:
            assert fleet.rank == world.number
        offset = fleet.register("offset", 100 * world.number, per_rank="auto")
        epochs = fleet.register("epochs", 0, per_rank="auto")
        for _ in fleet.epochs(1, max_steps=steps):
            epochs.value += 1
            for x in fleet.batches(torch.ones(64, 1), local_batch=2):
                fleet.backward(model(x).mean())
                if fleet.step():
                    offset.value += 1
        return fleet.rank, offset.value, epochs.value


@pytest.mark.parametrize("joins_first", [False, True])
def test_values_that_differ_at_the_start_stay(joins_first):
    results = run_workers(2, lambda world: train(world, joins_first=joins_first))
    assert results == [(0, 6, 1), (1, 106, 1)]


@pytest.mark.parametrize("exchange", [0, 3])
def test_the_survivor_takes_rank_zeros_value(exchange):
    results = run_workers(2, train, ThreadScript(kills={0: exchange}))
    assert [result for result in results if not isinstance(result, Ended)] == [(0, 6, 1)]


def test_a_resume_keeps_them(tmp_path):
    run_workers(2, lambda world: train(world, 3, run_dir=tmp_path))
    results = run_workers(2, lambda world: train(world, run_dir=tmp_path, resume=True))
    assert results == [(0, 6, 1), (1, 106, 1)]
