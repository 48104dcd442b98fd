"""A ported script's samplers give DDP's batches in training, and the present workers' shares elsewhere."""

import itertools
import random
from contextlib import nullcontext

import pytest
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

import shoal
from shoal.data.epoch_readers import DatasetReader
from tests.fleet.default_group.positions import assuming_position
from tests.printed import list_warnings
from tests.support.threads import Ended, ThreadScript, run_workers

pytestmark = pytest.mark.filterwarnings("ignore:Exception ignored .* <generator object Fleet")

SAMPLES = range(47)
X = torch.randn(47, 3, generator=torch.Generator().manual_seed(0), dtype=torch.float64)


@pytest.fixture(autouse=True)
def process_group():
    shoal.init_process_group()
    yield
    dist.destroy_process_group()


def make_model():
    torch.manual_seed(0)
    model = torch.nn.Linear(3, 1).double()
    return model, torch.optim.SGD(model.parameters(), lr=0.1)


def survivors(results):
    return [result for result in results if not isinstance(result, Ended)]


# Batch samplers


class Buckets:
    """Sorts its share, cuts it into batches of different sizes, and shuffles those."""

    batch_size = 4

    def __init__(self, rank, ranks):
        self.sampler = DistributedSampler(SAMPLES, ranks, rank)
        self.random = random.Random(0)

    def cut(self):
        order = sorted(self.sampler)
        limits = [0, 1 + order[0] % 3, 8, 10 + order[1] % 5, len(order)]
        batches = [order[start:stop] for start, stop in itertools.pairwise(limits)]
        self.random.shuffle(batches)
        return batches

    def set_epoch(self, epoch):
        self.sampler.set_epoch(epoch)

    def __iter__(self):
        return iter(self.cut())

    def __len__(self):
        return 4


class CutsInSetEpoch(Buckets):
    def set_epoch(self, epoch):
        super().set_epoch(epoch)
        self.batches = self.cut()

    def __iter__(self):
        return iter(self.batches)


def train_ddp(kind, accumulation=1, weights_by_samples=False):
    model, optimizer = make_model()
    samplers = [kind(rank, 2) for rank in range(2)]
    for epoch in range(2):
        for sampler in samplers:
            sampler.set_epoch(epoch)
        for number, batches in enumerate(zip(*samplers, strict=True), start=1):
            for batch in batches:
                share = len(batch) / sum(map(len, batches)) if weights_by_samples else 0.5
                (share * model(X[batch]).square().mean()).backward()
            if number % accumulation == 0:
                optimizer.step()
                optimizer.zero_grad()
    return model.state_dict()


def train_ported(world, kind, ranks=2, accumulation=1, max_steps=None, seen=None, **options):
    model, optimizer = make_model()
    wrapper = torch.nn.parallel.DistributedDataParallel(model)
    loader = DataLoader(SAMPLES, batch_sampler=kind(world.number % ranks, ranks))
    with shoal.init(wrapper, optimizer, world=world, **options) as fleet:
        for _ in fleet.epochs(2, max_steps=max_steps):
            for batch in (batches := fleet.batches(loader)):
                updates = (batches.index + 1) % accumulation == 0
                with nullcontext() if updates else wrapper.no_sync():
                    wrapper(X[batch]).square().mean().backward()
                if updates:
                    optimizer.step()
                    optimizer.zero_grad()
                if seen is not None:
                    seen += batch.tolist()
    return model.state_dict()


@pytest.mark.parametrize(
    ("kind", "accumulation"), [(Buckets, 1), (Buckets, 2), (CutsInSetEpoch, 1)]
)
@pytest.mark.fast_cases(1)
def test_a_batch_sampler_trains_as_under_ddp(kind, accumulation, caplog):
    expected = train_ddp(kind, accumulation)
    for result in run_workers(2, lambda world: train_ported(world, kind, 2, accumulation)):
        torch.testing.assert_close(result, expected, rtol=0, atol=1e-13)
    assert list_warnings(caplog) == []


@pytest.mark.slow
def test_fleet_backward_weights_those_batches_by_their_samples():
    def work(world):
        model, optimizer = make_model()
        loader = DataLoader(SAMPLES, batch_sampler=Buckets(world.number, 2))
        with shoal.init(model, optimizer, world=world) as fleet:
            for _ in fleet.epochs(2):
                for batch in fleet.batches(loader):
                    fleet.backward(model(X[batch]).square().mean())
                    fleet.step()
        return model.state_dict()

    expected = train_ddp(Buckets, weights_by_samples=True)
    torch.testing.assert_close(run_workers(2, work), [expected] * 2)


@pytest.mark.slow
def test_a_held_batch_keeps_them_through_a_kill_and_a_join():
    script = ThreadScript(kills={1: 2}, joins={2: 6})
    results = run_workers(
        3, lambda world: train_ported(world, Buckets, batch_policy="constant:8"), script
    )
    torch.testing.assert_close(survivors(results), [train_ddp(Buckets)] * 2)


@pytest.mark.slow
def test_a_resume_at_another_size_keeps_them(tmp_path):
    options = {"batch_policy": "constant:8", "run_dir": tmp_path, "resume": True}
    run_workers(2, lambda world: train_ported(world, Buckets, max_steps=2, **options))
    results = run_workers(1, lambda world: train_ported(world, Buckets, ranks=1, **options))
    torch.testing.assert_close(results, [train_ddp(Buckets)])


@pytest.mark.slow
def test_an_epoch_that_was_drawn_as_one_rank_keeps_its_order(tmp_path, monkeypatch):
    seen = []
    options = {"seen": seen, "run_dir": tmp_path, "resume": True, "unregistered_state": "ignore"}
    with monkeypatch.context() as earlier:
        earlier.setattr(DatasetReader, "_find_batch_ranks", lambda reader: 1)
        run_workers(2, lambda world: train_ported(world, Buckets, max_steps=1, **options))
    assert 0 < len(seen) < len(SAMPLES)
    run_workers(2, lambda world: train_ported(world, Buckets, **options))
    assert sorted(seen) == sorted([*SAMPLES] * 2)


def test_a_batch_sampler_that_stored_its_share_is_refused():
    class Stored(Buckets):
        def __init__(self, rank, ranks):
            super().__init__(rank, ranks)
            self.batches = self.cut()

        def __iter__(self):
            return iter(self.batches)

    with pytest.raises(shoal.UsageError, match="Stored fixed its share"):
        run_workers(1, lambda world: train_ported(world, Stored))


# Samplers that the script iterates itself

HELD_OUT = range(20)


class Unpadded(DistributedSampler):
    def __init__(self, dataset, **options):
        super().__init__(dataset, **options)
        self.total_size = len(dataset)
        self.num_samples = len(range(self.rank, self.total_size, self.num_replicas))

    def __iter__(self):
        yield from range(self.rank, self.total_size, self.num_replicas)


class Blocks(DistributedSampler):
    def __iter__(self):
        first = self.rank * self.num_samples
        return (index % len(self.dataset) for index in range(first, first + self.num_samples))


class Fixed(DistributedSampler):
    def __init__(self, dataset, **options):
        super().__init__(dataset, **options)
        self.indices = list(super().__iter__())

    def __iter__(self):
        return iter(self.indices)


def validate(world, kind, use=None, **options):
    """Train on two starting workers, and return what the last validation saw."""
    model, optimizer = make_model()
    with assuming_position(min(world.number, 1), 2):
        loader = DataLoader(X, 4, sampler=DistributedSampler(X))
        sampler = kind(HELD_OUT, shuffle=False, **options)
    with shoal.init(model, optimizer, world=world) as fleet:
        for _ in fleet.epochs(2):
            assert len(loader.sampler) == 24
            for x in fleet.batches(loader):
                fleet.backward(model(x).mean())
                fleet.step()
            assert len(list(loader.sampler)) == 24
            seen = list(sampler) if use is None else use(fleet, sampler)
            assert use is not None or len(sampler) == len(seen)
        return fleet.rank, seen


RESIZES = {
    "shrink": (2, ThreadScript(kills={0: 3})),
    "growth": (3, ThreadScript(joins={2: 3})),
    "replacement": (3, ThreadScript(kills={0: 2}, joins={2: 4})),
}


def list_shares(resize, *args, **options):
    threads, script = RESIZES[resize]
    results = run_workers(threads, lambda world: validate(world, *args, **options), script)
    return [seen for _, seen in sorted(survivors(results))]


@pytest.mark.parametrize("resize", RESIZES)
@pytest.mark.parametrize("kind", [DistributedSampler, Unpadded, Blocks])
@pytest.mark.fast_cases(2)
def test_a_validation_has_the_shares_of_a_run_at_the_present_size(kind, resize, caplog):
    size = {"shrink": 1, "growth": 3, "replacement": 2}[resize]
    shares = list_shares(resize, kind)
    with assuming_position(0, 99):
        samplers = [kind(HELD_OUT, num_replicas=size, rank=r, shuffle=False) for r in range(size)]
    assert shares == list(map(list, samplers))
    assert [message for message in list_warnings(caplog) if "cannot be split" in message] == []


def test_a_joiner_splits_only_the_validation_before_its_first_batch():
    def work(world):
        model, optimizer = make_model()
        with assuming_position(0, 1):
            loader = DataLoader(X, 4, sampler=DistributedSampler(X))
            held_out = DistributedSampler(HELD_OUT)
        with shoal.init(model, optimizer, world=world) as fleet:
            for _ in fleet.epochs(1):
                lengths = len(loader.sampler), len(held_out)
                for x in fleet.batches(loader):
                    fleet.backward(model(x).mean())
                    fleet.step()
        return lengths

    assert run_workers(2, work, ThreadScript(joins={1: 2})) == [(47, 20), (47, 10)]


def test_a_sampler_for_one_rank_stays_whole():
    def use(fleet, _):
        return list(DistributedSampler(HELD_OUT, 1, 0, shuffle=False))

    with assuming_position(0, 2):  # The set-up's size counts, too.
        dist.destroy_process_group()
        shoal.init_process_group()
    assert list_shares("growth", DistributedSampler, use) == [[*HELD_OUT]] * 3


@pytest.mark.slow
def test_a_sampler_may_be_created_later_from_the_set_ups_values():
    def use(fleet, _):
        return list(DistributedSampler(HELD_OUT, 2, 1, shuffle=False))

    with assuming_position(1, 2):
        dist.destroy_process_group()
        shoal.init_process_group()
    assert list_shares("shrink", DistributedSampler, use) == [[*HELD_OUT]]


@pytest.mark.slow
def test_a_subclass_that_cannot_follow_is_reported_once(caplog):
    assert list_shares("shrink", Fixed) == [[*HELD_OUT][1::2]]
    assert caplog.text.count("Fixed cannot be split among the present 1 worker(s)") == 1


@pytest.mark.slow
def test_fleet_evaluate_reads_each_sample_once():
    def use(fleet, sampler):
        loader = DataLoader(HELD_OUT, 4, sampler=sampler)
        return fleet.predict(loader, lambda model, batch: batch).tolist()

    assert list_shares("growth", DistributedSampler, use) == [[*HELD_OUT]] * 3


@pytest.mark.slow
def test_a_registered_loader_ends_its_pass_and_begins_the_next_for_the_present_workers():
    def work(world):
        model, optimizer = make_model()
        with assuming_position(world.number, 2):
            second = DataLoader(HELD_OUT, 2, sampler=DistributedSampler(HELD_OUT, shuffle=False))
        with shoal.init(model, optimizer, world=world) as fleet:
            fleet.register("second", second)
            drawn = fleet.register("drawn", [], per_rank=True)
            for _ in fleet.epochs(2):
                batches = fleet.batches(X, local_batch=4, limit_steps=5)
                for x, indices in zip(batches, second, strict=False):
                    drawn += indices.tolist()
                    fleet.backward(model(x).mean())
                    fleet.step()
        return drawn

    results = run_workers(2, work, ThreadScript(kills={0: 3}))
    assert survivors(results) == [[*range(0, 20, 2), *range(10)]]
