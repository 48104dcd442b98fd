"""A sampler that splits by rank and keeps state between epochs gives DDP's order, also after a resume."""

import random

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, Sampler

import shoal
from tests.support.threads import ThreadScript, run_workers

DATA = torch.arange(12.0)
EPOCHS = 4


class ShufflesInPlace(Sampler):
    def __init__(self, rank):
        self.rank = rank
        self.num_replicas = 2
        self.random = random.Random(0)
        self.buckets = {"all": list(range(12))}

    def __len__(self):
        return 6

    def __iter__(self):
        self.random.shuffle(self.buckets["all"])
        return iter(self.buckets["all"][self.rank :: 2])


class SeededByEpoch(ShufflesInPlace):
    def set_epoch(self, epoch):
        self.epoch = epoch
        self.random.seed(epoch)


class CountsPasses(DistributedSampler):
    def __init__(self, rank):
        super().__init__(DATA, 2, rank)

    def __iter__(self):
        self.seed += 10
        return super().__iter__()


def set_epoch(sampler, epoch):
    if hasattr(sampler, "set_epoch"):
        sampler.set_epoch(epoch)


def train(sampler, stop_at=None, **options):
    model = torch.nn.Linear(1, 1)
    loader = DataLoader(DATA, 4, sampler=sampler)
    seen = []
    with shoal.init(model, torch.optim.SGD(model.parameters()), **options) as fleet:
        for epoch in fleet.epochs(EPOCHS):
            set_epoch(sampler, epoch)
            for batch in fleet.batches(loader):
                seen += batch.tolist()
                fleet.backward(model(batch[:, None]).mean())
                if fleet.step() and fleet.step_count == stop_at:
                    fleet.stop()
    return seen


@pytest.mark.parametrize("stop_at", [3, 6, 7])
@pytest.mark.parametrize("kind", [ShufflesInPlace, SeededByEpoch, CountsPasses])
@pytest.mark.fast_cases(1)
def test_the_order_is_that_of_ddp(kind, stop_at, tmp_path):
    ranks = [kind(0), kind(1)]
    expected = []
    for epoch in range(EPOCHS):
        for sampler in ranks:
            set_epoch(sampler, epoch)
        expected += [index for pair in zip(*ranks, strict=True) for index in pair]
    before = train(kind(0), stop_at, run_dir=tmp_path)
    assert before + train(kind(1), run_dir=tmp_path, resume=True) == expected


@pytest.mark.parametrize("step", [2, 3, 6, 7])
@pytest.mark.fast_cases(1)
def test_a_registered_generator_of_the_loader_advances_once(step, tmp_path):
    def run(stop_at=None, **options):
        model = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.ones_(model.weight)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        generator = torch.Generator().manual_seed(0)
        loader = DataLoader(DATA, 2, shuffle=True, generator=generator)
        with shoal.init(model, optimizer, batch_policy="constant:4", **options) as fleet:
            fleet.register("generator", generator)
            for _ in fleet.epochs(EPOCHS):
                batches = fleet.batches(loader)
                assert len(batches)
                for batch in batches:
                    fleet.backward((model.weight - batch).square().mean())
                    if fleet.step() and fleet.step_count == stop_at:
                        fleet.stop()
        return model.weight.item()

    expected = pytest.approx(run(), rel=1e-5)
    run(step, run_dir=tmp_path)
    assert run(run_dir=tmp_path, resume=True) == expected
    joined = run_workers(2, lambda world: run(world=world), ThreadScript(joins={1: step}))
    assert joined == [expected] * 2
