"""A registered second DataLoader continues exactly, and an unregistered one is reported."""

import copy
import itertools
import pickle
import random

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, get_worker_info

import shoal
from shoal.check.variables.deep_search import DeepSearch
from tests.printed import list_warnings
from tests.support.threads import ThreadScript, run_workers

SAMPLES = torch.arange(10.0)
STEPS = 8


class Augmented:
    offset = 0

    def __len__(self):
        return len(SAMPLES)

    def __getitem__(self, index):
        assert self.offset or get_worker_info() is None
        return SAMPLES[index] + torch.rand(()) + random.random()


class Stream(IterableDataset):
    def __iter__(self):
        return (sample + torch.rand(()) for sample in SAMPLES)


def start_process(_):
    get_worker_info().dataset.offset = 1


def with_processes(**options):
    return DataLoader(Augmented(), 2, True, num_workers=2, worker_init_fn=start_process, **options)


LOADERS = {
    "sequential": lambda _: DataLoader(SAMPLES, 2),
    "generator": lambda rank: DataLoader(
        SAMPLES, 2, True, generator=torch.Generator().manual_seed(rank)
    ),
    "distributed": lambda rank: DataLoader(SAMPLES, sampler=DistributedSampler(SAMPLES, 2, rank)),
    "shuffle": lambda _: DataLoader(Augmented(), 2, shuffle=True),
    "stream": lambda _: DataLoader(Stream(), 2),
    "processes": lambda _: with_processes(),
    "persistent": lambda _: with_processes(
        persistent_workers=True, generator=torch.Generator().manual_seed(0)
    ),
}
FORMS = ["zip", "top", "on demand", "set-up", "endless"]


def repeat(loader):
    while True:
        yield from loader


def loop(form, second, epochs, batches, update):
    if form in ("set-up", "endless", "cycle"):
        iterator = {"set-up": iter, "endless": repeat, "cycle": itertools.cycle}[form](second)
    for epoch in epochs:
        if hasattr(second.sampler, "set_epoch"):
            second.sampler.set_epoch(epoch)
        if form == "zip":
            for _, extra in zip(batches(), second, strict=False):
                update(extra)
            continue
        if form == "zip first":
            for extra, _ in zip(second, batches(), strict=False):
                update(extra)
            continue
        if form == "top":
            iterator = iter(second)
        for _ in batches():
            try:
                extra = next(iter(second) if form == "first only" else iterator)
            except (NameError, StopIteration):
                iterator = iter(second)
                extra = next(iterator)
            update(extra)


def train(form, kind, world=None, *, registers=True, stop=None, **options):
    """Return the second loader's batch of each step in which this worker had rank 0."""
    torch.manual_seed(0)
    model, drawn = nn.Linear(1, 1), {}
    second = LOADERS[kind](world.number if world else 0)
    optimizer = torch.optim.SGD(model.parameters())

    def update(extra):
        fleet.backward(model(extra[:, None]).mean())
        if fleet.step() and fleet.rank == 0:
            drawn[fleet.step_count] = extra.tolist()
        if fleet.step_count == stop:
            fleet.stop()

    with shoal.init(model, optimizer, world=world, batch_policy="constant:2", **options) as fleet:
        fleet.ignore_state("drawn")
        if registers:
            assert fleet.register("second", second) is second
        loop(
            form,
            second,
            fleet.epochs(2),
            lambda: fleet.batches(torch.ones(8), local_batch=2),
            update,
        )
    return drawn


@pytest.mark.parametrize("kind", ["generator", "distributed"])
@pytest.mark.parametrize("form", FORMS[:3])
def test_a_seeded_loader_has_the_plain_loops_batches(form, kind):
    expected = []
    loop(form, LOADERS[kind](0), range(2), lambda: range(4), lambda x: expected.append(x.tolist()))
    assert list(train(form, kind).values()) == expected


FAST = [("zip", "shuffle"), ("top", "generator"), ("on demand", "distributed")]
SLOW = [
    ("set-up", "stream"),
    ("endless", "persistent"),
    ("on demand", "processes"),
    ("first only", "shuffle"),
]
CASES = [
    pytest.param(
        *case,
        marks=()
        if case in FAST
        else pytest.mark.slow
        if case in SLOW
        else pytest.mark.release_check,
    )
    for case in dict.fromkeys([*SLOW, *itertools.product(FORMS, LOADERS)])
]


@pytest.mark.parametrize(("form", "kind"), CASES)
@pytest.mark.fast_cases(1)
@pytest.mark.ci_cases("set-up-stream", "endless-persistent", "first only-shuffle")
def test_resumes_and_retries_have_the_undisturbed_batches(form, kind, tmp_path, caplog):
    expected = train(form, kind)
    assert len(expected) == STEPS and len(set(map(tuple, expected.values()))) > 3
    found = train(form, kind, run_dir=tmp_path, stop=2)
    for stop in (4, 5, None):  # the ends of an epoch, and of a pass
        found |= train(form, kind, run_dir=tmp_path, resume=True, stop=stop)
    assert found == expected
    script = ThreadScript(failures={1: [0, 1], 3: [0, 1]}, kills={1: 8})
    assert run_workers(2, lambda world: train(form, kind, world), script)[0] == expected
    assert "fleet.register" not in caplog.text and "registered" not in caplog.text


@pytest.mark.parametrize("form", FORMS[:3])
@pytest.mark.fast_cases(1)
def test_a_survivor_continues_the_pass_of_the_rank_that_it_takes(form):
    """Each step has two exchanges, because rank 1 is idle."""
    expected = train(form, "distributed")
    found = run_workers(2, lambda w: train(form, "distributed", w), ThreadScript(kills={0: 13}))[1]
    assert found == {step: expected[step] for step in (7, 8)}


def test_a_rank_that_returns_in_a_later_epoch_begins_that_epochs_pass():
    def work(world):
        model, second, drawn = nn.Linear(1, 1), LOADERS["sequential"](0), []
        optimizer = torch.optim.SGD(model.parameters())
        with shoal.init(model, optimizer, world=world) as fleet:
            fleet.register("second", second)
            for _ in fleet.epochs(2):
                for x, extra in zip(
                    fleet.batches(torch.ones(5), local_batch=1), second, strict=False
                ):
                    fleet.backward(model(x).mean())
                    fleet.step()
                    drawn.append(extra.tolist())
        return drawn

    assert run_workers(3, work, ThreadScript(leaves={1: 2}, joins={2: 5}))[2] == [[0, 1], [2, 3]]


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.fast_cases(1)
def test_the_checks_search_names_an_unregistered_loader_once(form, tmp_path, caplog, monkeypatch):
    monkeypatch.setattr("shoal.fleet.fleet.ScriptVariables", DeepSearch)
    train(form, "sequential", registers=False, run_dir=tmp_path)
    assert caplog.text.count("fleet.register") == 1
    assert 'fleet.register("second", second)' in caplog.text


@pytest.mark.parametrize(
    ("form", "text"), [("cycle", "has run out"), ("zip first", "before the step")]
)
def test_a_use_that_cannot_continue_is_reported(form, text, caplog):
    train(form, "sequential")
    assert text in caplog.text


def test_two_iterators_and_a_shared_generator_are_refused():
    model, second = nn.Linear(1, 1), LOADERS["generator"](0)
    with shoal.init(model, torch.optim.SGD(model.parameters())) as fleet:
        fleet.register("second", second)
        with pytest.raises(shoal.UsageError, match="two of its iterators"):
            next(zip(second, second, strict=True))
        with pytest.raises(shoal.UsageError, match="shares a generator"):
            for x in fleet.batches(DataLoader(SAMPLES, generator=second.generator)):
                fleet.backward(model(x).mean())
                fleet.step()


def test_the_only_loader_of_a_loop_over_updates_continues(tmp_path, caplog):
    def run(updates, **options):
        torch.manual_seed(0)
        model, loader = nn.Linear(2, 1), LOADERS["shuffle"](0)
        optimizer = torch.optim.SGD(model.parameters())
        with shoal.init(model, optimizer, **options) as fleet:
            batches = repeat(fleet.register("loader", loader))
            for _ in fleet.updates(updates):
                model(next(batches)).sum().backward()
                optimizer.step()
                optimizer.zero_grad()
        return model.weight

    run(2, run_dir=tmp_path)
    assert torch.equal(run(7, run_dir=tmp_path, resume=True), run(7))
    assert list_warnings(caplog) == []


@pytest.mark.parametrize(
    "clone", [copy.copy, copy.deepcopy, lambda x: pickle.loads(pickle.dumps(x))]
)
def test_a_copy_is_an_ordinary_loader(clone):
    model = nn.Linear(1, 1)
    with shoal.init(model, torch.optim.SGD(model.parameters())) as fleet:
        loader = fleet.register("second", DataLoader(range(3)))
        iterator = iter(loader)
        assert next(iterator) == 0
        other = clone(loader)
        assert type(other) is DataLoader and list(other) == [0, 1, 2]
        assert list(iterator) == [1, 2]


@pytest.mark.filterwarnings("ignore:.*set_vital")
def test_a_loader_with_a_state_dict_saves_itself(tmp_path):
    kind = pytest.importorskip("torchdata.stateful_dataloader").StatefulDataLoader
    drawn = []
    for resume in (False, True):
        model = nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters())
        with shoal.init(model, optimizer, run_dir=tmp_path, resume=resume) as fleet:
            loader = fleet.register("second", kind(range(5)))
            assert type(loader) is kind
            for x in fleet.steps(torch.ones(8, 1), local_batch=1, max_steps=3):
                drawn.append(next(iter(loader)))
                fleet.backward(model(x).mean())
                fleet.step()
                fleet.stop()
    assert drawn == [0, 1]
