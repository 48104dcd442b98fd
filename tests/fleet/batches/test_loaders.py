"""DataLoaders, samplers and shortened epochs give the plain loop's result."""

import random
from itertools import chain, zip_longest

import numpy as np
import pytest
import torch
from torch.utils.data import (
    DataLoader,
    DistributedSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

import shoal
from shoal._support.journal import read
from shoal.launcher.outputs.summary import sample_coverage
from tests.fleet.data_parity import SCENARIOS, build, check_parity, collect, train, train_plain
from tests.support.threads import run_workers

pytestmark = pytest.mark.slow

IDS = torch.arange(54)
FEW = IDS[:30]  # two full steps and a short one


def seeded(seed=1):
    return torch.Generator().manual_seed(seed)


class UnevenBatches:
    """Keeps its generator from epoch to epoch, and yields another number of samples in each."""

    batch_size = 4

    def __init__(self):
        self.random = random.Random(0)

    def __iter__(self):
        return (self.random.sample(range(54), self.random.randint(1, 7)) for _ in range(13))


class EndlessSampler:
    def __init__(self, sampler):
        self.sampler = sampler

    def __iter__(self):
        for _ in range(100):  # enough for any test, and a failing one does not run out of memory
            yield from self.sampler


class MultiEpochsLoader(DataLoader):
    """Keeps one iterator for all epochs, as the loaders of timm and YOLO do."""

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        vars(self)["batch_sampler"] = EndlessSampler(self.batch_sampler)
        self.iterator = super().__iter__()

    def __len__(self):
        return len(self.batch_sampler.sampler)

    def __iter__(self):
        return (next(self.iterator) for _ in range(len(self)))


def table():
    return pytest.importorskip("datasets").Dataset.from_dict({"id": FEW.tolist()})


LOADERS = {
    "sequential": lambda: DataLoader(FEW, 4),
    "drop_last": lambda: DataLoader(FEW, 4, shuffle=True, generator=seeded(), drop_last=True),
    "weighted": lambda: DataLoader(FEW, 4, sampler=WeightedRandomSampler(FEW, 34, True, seeded())),
    "subset": lambda: DataLoader(IDS, 4, sampler=SubsetRandomSampler(range(9, 38), seeded())),
    "distributed": lambda: DataLoader(IDS, 4, sampler=DistributedSampler(IDS, 1, 0)),
    "batch_sampler": lambda: DataLoader(IDS, batch_sampler=UnevenBatches()),
    "endless": lambda: MultiEpochsLoader(IDS, 4, sampler=SubsetRandomSampler(range(26), seeded())),
    "collate": lambda: DataLoader(tuple(FEW[:, None]), 4, collate_fn=torch.cat),
    "datasets": lambda: DataLoader(table(), 4, shuffle=True, generator=seeded()),
}


@pytest.mark.parametrize("scenario", SCENARIOS)
@pytest.mark.parametrize("name", LOADERS)
def test_loader_matches_the_plain_loop(name, scenario, tmp_path):
    check_parity(LOADERS[name], scenario, tmp_path)


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_limit_steps_matches_the_plain_loop(scenario, tmp_path):
    check_parity(LOADERS["distributed"], scenario, tmp_path, limit_steps=3)


@pytest.mark.release_check
def test_loader_processes_follow_the_sampler(tmp_path):
    def make():
        return DataLoader(range(54), batch_sampler=UnevenBatches(), num_workers=1)

    check_parity(make, "alone", tmp_path)


@pytest.mark.parametrize("sync", [None, shoal.sync.Leader(sync_every=2, pull=0.1)])
def test_schedule_and_metrics_count_only_trained_samples(sync, tmp_path):
    init = {"run_dir": tmp_path, "schedule": shoal.schedules.cosine(), "sync": sync}
    collect(IDS, epochs=2, init=init, local_batch=4, limit_steps=3)
    rows = read(next((tmp_path / "metrics").iterdir()))
    assert sample_coverage(rows, 24) == (24, 0, 0)
    assert [row["epoch"] for row in rows] == [0, 0, 0, 1, 1, 1]
    assert rows[3]["lr"] == pytest.approx(0.025)


def test_distributed_sampler_with_drop_last_gives_the_steps_of_ddp():
    def loader(rank):
        return DataLoader(IDS, 4, sampler=DistributedSampler(IDS, 2, rank), drop_last=True)

    ours = run_workers(2, lambda world: collect(loader(world.number), init={"world": world}))
    ddp = [sorted(torch.cat(step).tolist()) for step in zip(loader(0), loader(1), strict=True)]
    assert [sorted(a + b) for a, b in zip(*ours, strict=True)] == ddp


@pytest.mark.parametrize("samples", [12, 13, 14, 17, 23])
def test_the_samplers_own_drop_last_gives_the_steps_of_ddp(samples):
    def loader(rank):
        data = IDS[:samples]
        return DataLoader(data, 4, sampler=DistributedSampler(data, 3, rank, drop_last=True))

    ours = run_workers(3, lambda world: collect(loader(world.number), init={"world": world}))
    steps = [sorted(chain(*step)) for step in zip_longest(*ours, fillvalue=[])]
    ddp = zip(*map(loader, range(3)), strict=True)
    assert steps == [sorted(torch.cat(step).tolist()) for step in ddp]


def test_arguments_and_loader_defaults():
    ordered = collect(IDS, local_batch=10, shuffle=False, drop_last=True)
    assert ordered == IDS[:50].view(5, 10).tolist()
    assert collect(DataLoader(IDS, 4, shuffle=True)) == collect(IDS, local_batch=4)
    assert collect(DataLoader(IDS, 2), local_batch=4, limit_steps=1) == [[0, 1], [2, 3]]
    assert collect(DataLoader(IDS.view(9, 6), None)) == IDS.view(9, 6).tolist()


class Noisy:
    def __init__(self, draw):
        self.draw, self.batched_reads = draw, 0

    def __len__(self):
        return 8

    def __getitem__(self, index):
        return index + float(self.draw())


class Batched(Noisy):
    def __getitems__(self, indices):
        self.batched_reads += len(indices) > 1
        return [self[index] for index in indices]


def test_getitems_is_used_and_a_random_collate_keeps_its_draws():
    options = {"local_batch": 4, "collate": lambda items: torch.tensor(items) + torch.rand(4)}
    data = Batched(int)
    assert collect(data, **options) == collect(Noisy(int), **options)
    assert data.batched_reads == 2


@pytest.mark.parametrize(
    "draw",
    [
        random.random,
        np.random.rand,
        lambda: torch.rand(()),
        lambda: torch.rand((), generator=shoal.data.sample_generator()),
    ],
)
def test_getitems_keeps_per_sample_randomness(draw):
    assert collect(Batched(draw), local_batch=4) == collect(Noisy(draw), local_batch=4)


def test_fetching_ahead_does_not_change_the_draws_of_the_loop():
    def draws(fetch):
        with shoal.init(*build()) as fleet:
            step = fleet.begin_step(
                fleet.source(DataLoader(Noisy(random.random), 4), local_batch=8)
            )
            for _ in fetch(step.micro_batches):
                yield torch.rand(()).item(), random.random()
                step.skip()
            step.commit()

    assert list(draws(list)) == list(draws(iter))


def test_a_sample_drawn_twice_is_augmented_differently():
    (batch,) = collect(DataLoader(Noisy(random.random), 4, sampler=[0] * 4))
    assert len(set(batch)) == 4


def test_samplers_that_differ_are_refused_and_the_checkpoint_survives(tmp_path):
    def loader(seed):
        return DataLoader(IDS, 4, shuffle=True, generator=seeded(seed))

    with pytest.raises(shoal.UsageError, match=r"differs between workers at step 0.*same seed"):
        run_workers(2, lambda world: train(loader(world.number), world=world))
    train(loader(0), stop_at=2, run_dir=tmp_path)
    with pytest.raises(shoal.UsageError, match="the run's sampler and seed"):
        train(loader(1), run_dir=tmp_path, resume=True)
    torch.testing.assert_close(
        train(loader(0), run_dir=tmp_path, resume=True), train_plain(loader(0))
    )


FIXED = {"sync": shoal.sync.Leader(sync_every=2, pull=0.1), "shards": "fixed"}


@pytest.mark.parametrize(
    ("data", "options", "message"),
    [
        (DataLoader(IDS, 4, sampler=[]), {}, "sampler yielded no samples"),
        (
            DataLoader(IDS, 4, sampler=torch.utils.data.RandomSampler(IDS, True, 10**10)),
            {},
            "fleet.steps",
        ),
        (DataLoader(IDS, 4, sampler=["a"]), {}, "integer indices"),
        (DataLoader(IDS, 4, sampler=[1]), {"shuffle": True}, "conflicts"),
        (DataLoader(IDS, 64, drop_last=True), {}, "drops all 54"),
        (DataLoader(IDS, 4), {"limit_steps": 0}, "limit_steps"),
        (DataLoader(IDS, 4), {"init": FIXED}, "shuffle=False.*fixed"),
        (LOADERS["batch_sampler"](), {"micro_batch": 2}, "cannot be resized"),
    ],
)
def test_bad_input(data, options, message):
    with pytest.raises(shoal.UsageError, match=message):
        collect(data, **options)


class ScalingLoader(DataLoader):
    def __iter__(self):
        return (batch / 255 for batch in super().__iter__())


def test_a_loader_whose_own_iter_would_not_run_is_refused(caplog):
    model = torch.nn.Linear(1, 1)
    with shoal.init(model, torch.optim.SGD(model.parameters())) as fleet:
        with pytest.raises(shoal.UsageError, match=r"ScalingLoader\.__iter__ does not run"):
            fleet.batches(ScalingLoader(FEW, 4))
        with pytest.raises(shoal.UsageError, match=r"ScalingLoader\.__iter__ does not run"):
            fleet.predict(ScalingLoader(FEW, 4), lambda model, batch: batch)
        fleet.register("second", second := DataLoader(FEW, 4))
        assert torch.equal(fleet.predict(second, lambda model, batch: batch), FEW)
    assert not caplog.text
