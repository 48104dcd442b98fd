"""The user's data sets, samplers and streams see what a DataLoader would show them."""

import itertools
import random
from collections import UserDict
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    SequentialSampler,
    Subset,
    SubsetRandomSampler,
    TensorDataset,
    get_worker_info,
)

import shoal
from shoal.data import Draws, streams
from tests.fleet.data_parity import SCENARIOS, build, check_parity, collect, losses
from tests.printed import count_printed
from tests.support.threads import ThreadScript, run_workers

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create")


def seeded(seed=1):
    return torch.Generator().manual_seed(seed)


def trained(make, epochs, *, init=None, **options):
    """Return this worker's committed samples by epoch. ``make(epoch)`` gives the epoch's data."""
    (model, optimizer), seen = build(), {}
    with shoal.init(model, optimizer, **(init or {})) as fleet:
        for epoch in fleet.epochs(epochs):
            for batch in fleet.batches(make(epoch), **options):
                ids = batch[0] if isinstance(batch, list) else batch
                fleet.backward(losses(model, ids.flatten()).mean() * 0)
                if fleet.step():
                    seen.setdefault(epoch, []).extend(ids.flatten().tolist())
    return seen


def plain(make, epochs):
    def values(batch):
        return (batch[0] if isinstance(batch, list) else batch).flatten().tolist()

    return {e: [i for batch in make(e) for i in values(batch)] for e in range(epochs)}


def kept(data):
    return lambda epoch: data


# Loader processes


class Augmented:
    scale = 1
    generator = None

    def __len__(self):
        return 6

    def __getitem__(self, index):
        self.generator = self.generator or np.random.default_rng(get_worker_info().seed)
        return int(self.generator.integers(10**9)) * self.scale


def configure(worker):
    get_worker_info().dataset.scale = -1 - worker


@pytest.mark.slow
@pytest.mark.parametrize("persistent", [False, True])
@pytest.mark.parametrize("shuffle", [False, True])
@pytest.mark.ci_cases("False-True", "True-True")
def test_loader_processes_get_the_info_of_a_dataloader(persistent, shuffle):
    def make():
        options = {"persistent_workers": persistent, "shuffle": shuffle, "generator": seeded()}
        return kept(DataLoader(Augmented(), 2, num_workers=2, worker_init_fn=configure, **options))

    assert trained(make(), 3) == plain(make(), 3)


@pytest.mark.slow
@pytest.mark.release_check
def test_worker_seeds_differ_by_epoch_run_and_worker():
    def draws(seed, world=None):
        loader = DataLoader(Augmented(), 3, num_workers=1)
        seen = trained(kept(loader), 2, init={"seed": seed, "world": world})
        return seen[0] + seen[1]

    assert draws(0) == draws(0)
    assert len({*draws(0), *draws(1)}) == 24
    assert len(set().union(*run_workers(2, lambda world: draws(0, world)))) == 12


class Shifted:
    shift, length = 0, 4

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        return index + self.shift


@pytest.mark.slow
def test_num_workers_sees_changes_between_epochs():
    data = Shifted()
    seen = trained(
        lambda e: setattr(data, "shift", 10 * e) or data,
        2,
        local_batch=2,
        num_workers=1,
        shuffle=False,
    )
    assert seen == {0: [0, 1, 2, 3], 1: [10, 11, 12, 13]}


def test_pinning_keeps_the_type_of_a_mapping(monkeypatch):
    class Encoding(UserDict):
        pass

    monkeypatch.setattr(torch.accelerator, "is_available", lambda: True)
    monkeypatch.setattr(torch.Tensor, "pin_memory", lambda self, device=None: self + 100)
    draws = Draws(
        range(2), seed=0, pin_memory=True, collate=lambda ids: Encoding(ids=torch.tensor(ids))
    )
    batch = draws.fetch(0, 2)
    assert type(batch) is Encoding and batch["ids"].min() == 100


# Changes between epochs


def changing(kind):
    """Return a script's ``make(epoch)``, which changes its data at the top of each epoch."""
    ids, shared = torch.arange(40), seeded()
    data = {"tensors": TensorDataset(ids[:12]), "indices": Subset(ids, range(12))}.get(
        kind, Shifted()
    )
    loader = DataLoader(data, 4)

    def make(epoch):
        if kind == "tensors":
            data.tensors = (ids[epoch : epoch + 12],)
        elif kind == "indices":
            data.indices = range(epoch, epoch + 12)
        elif kind == "length":
            data.length = [9, 22, 14, 30][epoch]
        else:
            generator = shared if kind == "shared_generator" else seeded(epoch)
            return DataLoader(ids, 4, sampler=SubsetRandomSampler(range(12), generator))
        return loader

    return make


CHANGES = ["tensors", "indices", "length", "new_generator", "shared_generator"]


@pytest.mark.slow
@pytest.mark.parametrize("kind", CHANGES)
def test_changes_between_epochs_survive_a_resume(kind, tmp_path):
    expected, init = plain(changing(kind), 4), {"run_dir": tmp_path, "resume": True}
    seen = {}
    # Tensors that change for the first time at a resume are taken for another data set.
    for epochs in (2, 3, 4) if kind in ("tensors", "indices") else (1, 2, 3, 4):
        seen |= trained(changing(kind), epochs, init=init)
    assert seen == expected


@pytest.mark.slow
@pytest.mark.parametrize("join", [2, 4, 5])
@pytest.mark.parametrize("kind", CHANGES)
def test_changes_between_epochs_survive_a_join(kind, join):
    results = run_workers(
        2,
        lambda world: trained(changing(kind), 4, init={"world": world}),
        ThreadScript(joins={1: join}),
    )
    assert results[1]
    for epoch, expected in plain(changing(kind), 4).items():
        assert sorted(i for own in results for i in own.get(epoch, [])) == sorted(expected)


def test_a_worker_that_missed_the_change_does_not_train_the_old_data():
    def worker(world):
        return trained(changing("indices"), 2, init={"world": world}, local_batch=2)

    first, second = run_workers(2, worker, ThreadScript(failures={2: [1]}))
    assert second[1] and sorted(first[1] + second[1]) == list(range(1, 13))


# Samplers


class Repeated(DistributedSampler):
    def __init__(self, dataset, num_replicas, rank):
        super().__init__(dataset, num_replicas, rank)
        self.num_samples = 3 * len(dataset) // num_replicas
        self.total_size = self.num_samples * num_replicas

    def __iter__(self):
        indices = [(i + self.epoch) % 12 for i in range(12) for _ in range(3)]
        return iter(indices[self.rank : self.total_size : self.num_replicas])


class OwnRanks:
    """Does not inherit from DistributedSampler, and keeps a generator."""

    def __init__(self, dataset, num_replicas, rank):
        self.num_replicas, self.rank, self.random = num_replicas, rank, random.Random(0)

    def __len__(self):
        return 8

    def __iter__(self):
        return iter(self.random.choices(range(12), k=16)[self.rank :: self.num_replicas])


@pytest.mark.parametrize("kind", [Repeated, OwnRanks])
def test_a_sampler_with_ranks_gives_the_steps_of_ddp(kind):
    def loader(rank):
        return DataLoader(torch.arange(12), 2, sampler=kind(range(12), 2, rank))

    loaders, ddp = [loader(0), loader(1)], []
    for epoch in range(2):
        for each in loaders:
            getattr(each.sampler, "set_epoch", int)(epoch)
        ddp += [sorted(torch.cat(step).tolist()) for step in zip(*loaders, strict=True)]
    ours = run_workers(2, lambda w: collect(loader(w.number), epochs=2, init={"world": w}))
    assert [sorted(a + b) for a, b in zip(*ours, strict=True)] == ddp


class ByEpoch(IterableDataset):
    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        return iter(range(self.epoch, self.epoch + 8))


@pytest.mark.parametrize("number", [lambda epoch: epoch + 1, lambda epoch: 7 * epoch])
@pytest.mark.parametrize("is_stream", [False, True])
def test_the_scripts_own_set_epoch_wins(number, is_stream):
    def script():
        target = ByEpoch() if is_stream else DistributedSampler(range(8), 1, 0)
        loader = DataLoader(target, 4) if is_stream else DataLoader(range(8), 4, sampler=target)
        return lambda epoch: target.set_epoch(number(epoch)) or loader

    assert trained(script(), 3) == plain(script(), 3)


def test_a_sampler_that_fixed_its_share_is_refused():
    class Fixed(list):
        def __init__(self, rank, world_size):
            super().__init__(range(rank, 8, world_size))
            self.rank, self.world_size = rank, world_size

    with pytest.raises(shoal.UsageError, match="rank 0 of 1"):
        collect(DataLoader(range(8), 4, sampler=Fixed(0, 2)))
    assert len(collect(DataLoader(range(8), 4, sampler=Fixed(0, 1)))) == 2


class TwiceEach:
    def __init__(self, rank):
        self.rank, self.num_replicas = rank, 2

    def __iter__(self):
        return iter([i for i in range(4) for _ in range(2)][self.rank :: self.num_replicas])


def test_a_sampler_may_give_all_ranks_the_same_indices():
    assert collect(DataLoader(range(4), 4, sampler=TwiceEach(0))) == [[0, 0, 1, 1], [2, 2, 3, 3]]


def test_a_fixed_share_is_refused_although_its_pass_looks_at_the_rank():
    class Logging:
        rank, num_replicas = 0, 2

        def __init__(self):
            self.rank, self.indices = 0, [0, 2, 4, 6]

        def __iter__(self):
            if self.rank == 0:
                print(f"rank {self.rank} begins an epoch")
            return iter(self.indices)

    with pytest.raises(shoal.UsageError, match="fixed its share"):
        collect(DataLoader(range(8), 4, sampler=Logging()))


class Keyed:
    def __getitem__(self, key):
        return key[0] * key[1]


@pytest.mark.parametrize(
    "loader",
    [
        DataLoader(Keyed(), 2, sampler=[(1, 2), (2, 2), (3, 5)]),
        DataLoader({"a": 5, "b": 7}, 2, sampler=["b", "a", "b"]),
        DataLoader(TensorDataset(torch.arange(7)), None, sampler=[[0, 1, 2], [5, 6]]),
    ],
)
def test_a_sampler_may_yield_any_key(loader):
    assert trained(kept(loader), 1) == plain(kept(loader), 1)


@pytest.mark.parametrize("scenario", ["alone", "kill_and_join"])
def test_a_batch_sampler_passed_as_the_sampler_counts_its_samples(scenario, tmp_path):
    sampler = BatchSampler(SequentialSampler(range(54)), 4, drop_last=False)
    check_parity(lambda: DataLoader(torch.arange(54), None, sampler=sampler), scenario, tmp_path)


class Iterations:
    """Repeats a batch sampler, as the detection libraries' IterationBasedBatchSampler does."""

    def __init__(self, batch_sampler):
        self.batch_sampler = batch_sampler

    def __iter__(self):
        for epoch in range(3):
            self.batch_sampler.sampler.set_epoch(epoch)
            yield from self.batch_sampler


def test_a_wrapped_batch_sampler_gives_the_steps_of_ddp():
    def loader(rank):
        batches = BatchSampler(DistributedSampler(range(8), 2, rank), 2, drop_last=False)
        return DataLoader(range(8), batch_sampler=Iterations(batches))

    ddp = [sorted(torch.cat(step).tolist()) for step in zip(loader(0), loader(1), strict=True)]
    ours = run_workers(2, lambda world: collect(loader(world.number), init={"world": world}))
    assert [sorted(a + b) for a, b in zip(*ours, strict=True)] == ddp


# Streams


def test_a_stream_may_seed_the_global_generators():
    class Seeding(IterableDataset):
        def __iter__(self):
            random.seed(3)
            return (random.randrange(99) for _ in range(300))

    make = kept(DataLoader(Seeding(), 100))
    assert trained(make, 1) == plain(make, 1)


class Reusing(IterableDataset):
    def __init__(self, buffer):
        self.buffer = buffer

    def __iter__(self):
        for start in range(0, 8, 2):
            self.buffer[0], self.buffer[1] = start, start + 1
            yield [self.buffer]


@pytest.mark.parametrize("buffer", [torch.zeros(2), np.zeros(2)])
def test_a_stream_may_reuse_its_buffer(buffer):
    loader = DataLoader(Reusing(buffer), None)
    assert trained(kept(loader), 1) == {0: list(range(8))}
    with shoal.init(*build()) as fleet:
        assert fleet.predict(loader, lambda _, batch: batch[0]).tolist() == list(range(8))


class NextShard(IterableDataset):
    passes = 0

    def __iter__(self):
        self.passes += 1
        return iter(range(48 * self.passes, 48 * self.passes + 48))


class OwnGenerator(IterableDataset):
    def __init__(self):
        self.random = random.Random(0)

    def __iter__(self):
        return (self.random.randrange(99) for _ in range(48))


class NeedsArguments(NextShard):
    def state_dict(self, num_samples):
        raise AssertionError

    def load_state_dict(self, state):
        raise AssertionError


@pytest.mark.slow
@pytest.mark.parametrize("scenario", SCENARIOS)
@pytest.mark.parametrize("kind", [NextShard, OwnGenerator, NeedsArguments])
def test_a_stream_may_remember_its_passes(kind, scenario, tmp_path):
    check_parity(lambda: DataLoader(kind(), 4), scenario, tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("scenario", ["kill_and_join", "resume"])
@pytest.mark.parametrize("persistent", [False, True])
@pytest.mark.release_check
def test_a_stream_follows_persistent_workers(persistent, scenario, tmp_path):
    def make():
        return DataLoader(NextShard(), 4, num_workers=1, persistent_workers=persistent)

    check_parity(make, scenario, tmp_path)


class WithEpoch(NextShard):
    def set_epoch(self, epoch):
        pass


@pytest.mark.parametrize(
    ("kind", "persistent", "warnings"),
    [(WithEpoch, True, 1), (WithEpoch, False, 0), (NextShard, True, 0)],
)
@pytest.mark.fast_cases(1)
def test_restarting_persistent_processes_warns_once(kind, persistent, warnings, caplog):
    loader = DataLoader(kind(), 4, num_workers=1, persistent_workers=persistent)
    trained(lambda epoch: loader, 3)
    assert count_printed(caplog, "gets new loader processes in each epoch") == warnings


def test_long_passes_are_repeated_only_in_part(tmp_path, monkeypatch):
    monkeypatch.setattr(streams, "REPEAT_SECONDS", 0)
    check_parity(lambda: DataLoader(NextShard(), 4), "resume", tmp_path)


@pytest.mark.parametrize(
    "script",
    [
        lambda: kept(itertools.count()),
        lambda: lambda epoch: itertools.count(100 * epoch),
        lambda: lambda epoch: iter(range(3)),
    ],
)
@pytest.mark.fast_cases(1)
def test_generators_continue_after_a_resume_between_epochs(script, tmp_path):
    options, init, seen = {"local_batch": 2, "limit_steps": 2}, {"run_dir": tmp_path}, {}
    for epochs in (1, 3, 4):
        seen |= trained(script(), epochs, init=init | {"resume": True}, **options)
    assert seen == trained(script(), 4, **options)


@dataclass
class Record:
    number: int


@pytest.mark.parametrize("wrap", [Record, lambda i: Path(f"{i}.npy")])
def test_streams_of_dataclasses_and_paths_are_compared(wrap):
    def worker(world, numbers, **options):
        stream, options = map(wrap, numbers), options | {"init": {"world": world}}
        return collect(stream, local_batch=2, collate=lambda s: torch.ones(len(s)), **options)

    with pytest.raises(shoal.UsageError, match="differs between workers at step 0"):
        run_workers(2, lambda w: worker(w, range(w.number, w.number + 4)))
    run_workers(2, lambda w: worker(w, range(w.number, w.number + 4), worker_data="unchecked"))
    run_workers(2, lambda w: worker(w, range(4)))


# Wrappers and len()


class Wrapper:
    def __init__(self, loader, iterate):
        self.loader, self.iterate = loader, iterate

    def __len__(self):
        return len(self.loader)

    def __iter__(self):
        return self.iterate(self.loader)


def prefetching(loader):
    last = None
    for batch in loader:
        if last is not None:
            yield last
        last = batch * 2
    yield last


@pytest.mark.parametrize(
    "iterate", [prefetching, lambda loader: (x + 100 * i for i, x in enumerate(loader))]
)
def test_a_wrapper_around_a_loader_changes_each_batch(iterate):
    wrapped = Wrapper(DataLoader(range(10), 4), iterate)
    expected = plain(kept(wrapped), 2)
    assert trained(kept(wrapped), 2) == expected
    with shoal.init(*build()) as fleet:
        assert fleet.predict(wrapped, lambda _, ids: ids).tolist() == expected[0]


@pytest.mark.slow
def test_fabrics_loader_keeps_its_order_through_a_resume(tmp_path):
    fabric = pytest.importorskip("lightning.fabric").Fabric(accelerator="cpu")

    def script():
        loader = DataLoader(range(8), 4, sampler=DistributedSampler(range(8), 1, 0))
        return kept(fabric.setup_dataloaders(loader))

    init = {"run_dir": tmp_path, "resume": True}
    seen = trained(script(), 3, init=init) | trained(script(), 7, init=init)
    assert seen == plain(script(), 7)


@pytest.mark.parametrize(
    "iterate",
    [
        lambda loader: (half for x in loader for half in x.chunk(2)),
        lambda loader: (x for x in loader if x[0]),
    ],
)
def test_a_wrapper_that_regroups_batches_is_refused(iterate):
    with pytest.raises(shoal.UsageError, match=r"Pass that DataLoader \(.loader\)"):
        collect(Wrapper(DataLoader(range(8), 4), iterate))


@pytest.mark.parametrize(
    ("data", "options"),
    [
        (DataLoader(range(21), 4), {}),
        (DataLoader(range(21), 4, drop_last=True), {}),
        (DataLoader(range(21), 2), {"local_batch": 4}),
        (DataLoader(range(21), 4), {"limit_steps": 2}),
        (DataLoader(range(21), batch_sampler=[[0], [1, 2], [3]]), {"local_batch": 2}),
    ],
)
@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.fast_cases(2)
def test_len_is_the_first_workers_batches(data, options, workers):
    def worker(world):
        with shoal.init(*build(), world=world) as fleet:
            batches = fleet.batches(data, **options)
            return len(batches), sum(fleet.skip() or 1 for _ in batches)

    (length, count), *others = run_workers(workers, worker)
    assert length == count and all(other == length for other, _ in others)


def test_a_stream_has_no_len():
    with shoal.init(*build()) as fleet, pytest.raises(TypeError, match="no len"):
        len(fleet.batches(NextShard(), local_batch=2))
