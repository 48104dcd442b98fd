"""Workers, joiners and resumed runs must have the same data, unless it differs on purpose."""

import itertools
import multiprocessing
import random
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, random_split

import shoal
from shoal.data.fingerprint import fingerprint_dataset
from tests.fleet.data_parity import build, collect, losses
from tests.support.threads import ThreadScript, run_workers

IDS = torch.arange(48)


class Computed:
    def __init__(self, read, length=48):
        self.read, self.length = read, length

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        return self.read(index)


@dataclass
class Record:
    value: int


def train(data, *, init=None, stop_at=None, **options):
    with shoal.init(*build(), **(init or {})) as fleet:
        for _ in fleet.epochs(2):
            for _ in fleet.batches(DataLoader(data, 4, collate_fn=len), **options):
                if fleet.skip() and fleet.step_count == stop_at:
                    fleet.stop()
    return fleet.samples_seen


def order(other):
    return list(range(48))[:: -1 if other else 1]


DIFFERENT = {
    "length": (lambda other: IDS[: 48 - other], "4[78] samples"),
    "tensor": (lambda other: torch.tensor(order(other)).float(), "other values"),
    "list": (order, r"other values in data\[0\]"),
    "split": (
        lambda other: random_split(
            Computed(lambda _: random.SystemRandom().random(), 64),
            [48, 16],
            torch.Generator().manual_seed(other),
        )[0],
        "Subset has other indices",
    ),
    "paths": (lambda other: [Path(f"{i}.npy") for i in order(other)], "other values"),
    "dataclass": (lambda other: Computed(lambda i: Record(order(other)[i])), r"data\[0\].value"),
    "labels": (
        lambda other: Computed(lambda i: (random.SystemRandom().random(), order(other)[i])),
        r"data\[0\]\[1\]",
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("when", ["start", "join", "resume"])
@pytest.mark.parametrize("name", DIFFERENT)
def test_different_data_is_refused_and_the_difference_named(name, when, tmp_path):
    make, message = DIFFERENT[name]
    if when == "resume":
        train(make(0), init={"run_dir": tmp_path}, stop_at=3)
    with pytest.raises(shoal.UsageError, match=message):
        if when == "resume":
            train(make(1), init={"run_dir": tmp_path, "resume": True})
        else:
            script = ThreadScript(joins={1: 3} if when == "join" else {})
            run_workers(2, lambda w: train(make(w.number), init={"world": w}), script)


def rarely_inverted(worker):
    own = random.Random(worker)
    return Computed(lambda i: -i if own.random() < 0.1 else i)


EQUAL = {
    "global_generator": lambda _: Computed(lambda i: i + torch.rand(())),
    "own_generator": rarely_inverted,
    "folders": lambda worker: [(Path(f"/m{worker}/{i}"), f"/m{worker}/{i}") for i in range(48)],
    "rounding": lambda worker: IDS.double() * (1 + 1e-6 * worker),
}


@pytest.mark.parametrize("name", EQUAL)
@pytest.mark.fast_cases(1)
def test_augmentation_folders_and_rounding_are_no_difference(name):
    def worker(world):
        return train(EQUAL[name](world.number), init={"world": world})

    assert run_workers(3, worker, ThreadScript(joins={2: 8})) == [96] * 3


def test_unchecked_data_may_differ_in_values_but_not_in_length():
    def worker(world, data):
        return train(data, init={"world": world}, worker_data="unchecked")

    script = ThreadScript(joins={2: 3})
    assert run_workers(3, lambda w: worker(w, IDS + w.number), script) == [96] * 3
    with pytest.raises(shoal.UsageError, match="47 samples instead of 48"):
        run_workers(2, lambda w: worker(w, IDS[w.number :]))


@pytest.mark.parametrize("source", ["iterator", "file", "pipe", "shared_memory", "log"])
@pytest.mark.fast_cases(1)
def test_a_fingerprint_consumes_nothing(source, tmp_path):
    (tmp_path / "records").write_bytes(bytes(range(100)))
    numbers, counter = itertools.count(), multiprocessing.Value("i", -1)
    receiver, sender = multiprocessing.Pipe()
    for number in range(30):
        sender.send(number)

    def count():
        counter.value += 1
        return counter.value

    def log():
        with open(tmp_path / "log", "ab") as file:
            return file.tell() + 0 * file.write(b".")

    with open(tmp_path / "records", "rb", buffering=0) as file, receiver, sender:
        reads = {"iterator": numbers.__next__, "file": lambda: file.read(1)[0], "log": log}
        read = (reads | {"pipe": receiver.recv, "shared_memory": count})[source]
        data = DataLoader(Computed(lambda _: read(), 8), 8)
        seen = collect(data, epochs=2, init={"run_dir": tmp_path / "run"})
    assert seen == [list(range(8)), list(range(8, 16))]


def test_a_fingerprint_reads_through_an_open_file(tmp_path):
    (tmp_path / "records").write_bytes(bytes(range(48)))
    with open(tmp_path / "records", "rb") as file:
        found = fingerprint_dataset(Computed(lambda i: file.read(1)[0] if file.seek(i) >= 0 else 0))
    assert found.samples == fingerprint_dataset(range(48)).samples


def shard_loader(rank, length=22):
    return DataLoader(torch.arange(2 * length - 1)[rank::2], 4)


@pytest.mark.parametrize(
    "make",
    [shard_loader, lambda rank: DataLoader(IDS, 5, sampler=DistributedSampler(IDS, 2, rank))],
)
@pytest.mark.parametrize("accumulate", [1, 4])
@pytest.mark.fast_cases(1)
def test_shards_give_the_result_of_ddp(make, accumulate, tmp_path):
    model, optimizer = build()
    for epoch in range(2):
        loaders = [make(0), make(1)]
        for loader in loaders:
            getattr(loader.sampler, "set_epoch", int)(epoch)
        pairs = zip(*loaders, strict=True)
        while step := list(itertools.chain(*itertools.islice(pairs, accumulate))):
            optimizer.zero_grad()
            (sum(losses(model, batch).mean() for batch in step) / len(step)).backward()
            optimizer.step()

    def worker(world, stop_at):
        own, loader = build(), make(world.number)
        options = {"worker_data": "shard", "local_batch": accumulate * loader.batch_size}
        with shoal.init(*own, world=world, run_dir=tmp_path, resume=True) as fleet:
            for _ in fleet.epochs(2):
                for batch in fleet.batches(loader, **options):
                    fleet.backward(losses(own[0], batch).mean())
                    if fleet.step() and fleet.step_count == stop_at:
                        fleet.stop()
        return own[0].state_dict()

    run_workers(2, lambda world: worker(world, 3), ThreadScript(failures={1: [0, 1]}))
    for result in run_workers(2, lambda world: worker(world, None)):
        torch.testing.assert_close(result, model.state_dict())


@pytest.mark.parametrize(
    ("init", "options", "message"),
    [
        ({}, {"worker_data": "shard"}, "all shards must have the same number of batches"),
        ({"batch_policy": "constant:8"}, {"worker_data": "shard"}, "proportional"),
        ({}, {"worker_data": "own"}, "worker_data must be"),
    ],
)
def test_bad_shards(init, options, message):
    with pytest.raises(shoal.UsageError, match=message):
        run_workers(2, lambda w: train(IDS[: 8 + w.number], init=init | {"world": w}, **options))


def test_a_sample_that_is_a_module_is_compared_by_its_buffers():
    def fingerprint(offset):
        def read(index):
            sample = torch.nn.Module()
            sample.register_buffer("source", torch.tensor([index + offset]))
            return sample

        return fingerprint_dataset(Computed(read))

    assert ".source" in fingerprint(0).find_difference(fingerprint(1))
