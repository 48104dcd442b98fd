"""Under ``--world-size``, a port has DDP's samples with their padding, in training and in a validation."""

import json
from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

import shoal
from shoal.launcher.outputs.summary import build_summary
from tests.fleet.default_group.positions import assuming_position
from tests.fleet.default_group.test_samplers import X, make_model, survivors
from tests.fleet.scaling_oracle import impose
from tests.printed import list_warnings
from tests.support.threads import ThreadScript, run_workers

pytestmark = pytest.mark.filterwarnings("ignore:Exception ignored .* <generator object Fleet")

RANKS, BATCH, EPOCHS = 3, 4, 3
HELD_OUT = range(37)
START = make_model()[0].state_dict()  # The workers are threads, which share one generator.


@pytest.fixture
def start_group(monkeypatch):
    def start(**overrides):
        impose(monkeypatch, **overrides)
        shoal.init_process_group()

    yield start
    dist.destroy_process_group()


def make_loader(samples, rank, drop_last):
    sampler = DistributedSampler(X[:samples], RANKS, rank)
    return DataLoader(X[:samples], BATCH, sampler=sampler, drop_last=drop_last)


def train_as_ddp(samples, drop_last):
    model, optimizer = make_model()
    loaders = [make_loader(samples, rank, drop_last) for rank in range(RANKS)]
    for epoch in range(EPOCHS):
        for loader in loaders:
            loader.sampler.set_epoch(epoch)
        for batches in zip(*loaders, strict=True):
            optimizer.zero_grad()
            (sum(model(x).square().mean() for x in batches) / RANKS).backward()
            optimizer.step()
    return model.weight.detach()


def train(world, samples, drop_last=False, **options):
    """Return the weights, and each validation's workers and samples."""
    model = torch.nn.Linear(3, 1).double()
    model.load_state_dict(START)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader, validations = make_loader(samples, 0, drop_last), []
    with shoal.init(model, optimizer, world=world, **options) as fleet:
        fleet.ignore_state("validations")
        for _ in fleet.epochs(EPOCHS):
            for x in fleet.batches(loader):
                optimizer.zero_grad()
                model(x).square().mean().backward()
                optimizer.step()
            sampler = DistributedSampler(HELD_OUT)
            shares = [None] * dist.get_world_size()
            dist.all_gather_object(shares, list(sampler))
            assert len(sampler) == len(shares[dist.get_rank()])
            validations.append((len(shares), sorted(i for share in shares for i in share)))
    return model.weight.detach(), validations


@pytest.mark.parametrize("policy", ["split:12", "constant:12"])
@pytest.mark.parametrize(("samples", "drop_last"), [(47, False), (37, False), (47, True)])
def test_a_resized_run_has_ddps_weights_and_validation(
    start_group, policy, samples, drop_last, caplog
):
    start_group(world_size=RANKS)
    worker = partial(train, samples=samples, drop_last=drop_last, batch_policy=policy)
    ((weights, validations),) = survivors(run_workers(3, worker, ThreadScript(kills={1: 7, 2: 13})))
    torch.testing.assert_close(weights, train_as_ddp(samples, drop_last))
    shares = (DistributedSampler(HELD_OUT, RANKS, rank) for rank in range(RANKS))
    expected = sorted(i for share in shares for i in share)
    assert validations == [(workers, expected) for workers in (3, 2, 1)]
    assert list_warnings(caplog) == []


def list_notes(run_dir):
    events = map(json.loads, (run_dir / "events.jsonl").read_text().splitlines())
    return [each["text"] for each in events if "torchrun" in each.get("text", "")]


def test_the_summary_counts_the_padding_apart_from_repeats(start_group, tmp_path):
    start_group(world_size=RANKS)
    train(None, 46, batch_policy="split:12", run_dir=tmp_path)
    summary = build_summary(tmp_path, 0)
    counts = [summary[f"samples_{name}"] for name in ("used", "padding", "repeated", "missed")]
    assert (counts, list_notes(tmp_path)) == ([48 * EPOCHS, 2 * EPOCHS, 0, 0], [])


@pytest.mark.parametrize(
    ("samples", "drop_last", "padding"),
    [(46, False, 2), (45, False, 0), (46, True, 2), (41, True, 0)],
)
def test_a_run_that_leaves_the_padding_out_says_so(
    start_group, tmp_path, samples, drop_last, padding
):
    start_group()
    train(None, samples, drop_last, batch_policy="split:12", run_dir=tmp_path)
    notes = list_notes(tmp_path)
    assert len(notes) == bool(padding)
    assert all(f"repeats {padding} " in note and note.endswith("--world-size 3.") for note in notes)


@pytest.mark.filterwarnings("ignore:.*all_gather_into_tensor. is deprecated")
@pytest.mark.parametrize(("samples", "counted"), [(37, 39), (31, 32)], ids=["same", "padded"])
def test_a_validation_may_gather_and_reduce_each_batch_of_unequal_shares(
    start_group, samples, counted, caplog
):
    """Of 33 samples, one of two workers would have a fifth batch, so the sampler pads to 32 instead."""

    def validate(world):
        model = torch.nn.Linear(3, 1).double()
        model.load_state_dict(START)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with shoal.init(model, optimizer, world=world, batch_policy="split:12") as fleet:
            for _ in fleet.epochs(1):
                for x in fleet.batches(make_loader(48, 0, False)):
                    model(x).square().mean().backward()
                    optimizer.step()
                rows, gathered, joined, count = (
                    torch.arange(samples)[:, None].repeat(1, 2),
                    [],
                    [],
                    0,
                )
                for batch in DataLoader(rows, BATCH, sampler=DistributedSampler(rows)):
                    slots = [torch.empty_like(batch) for _ in range(2)]
                    dist.all_gather(slots, batch)
                    gathered += slots
                    joined.append(batch.new_empty(2 * len(batch), 2))
                    dist.all_gather_into_tensor(joined[-1], batch)
                    dist.all_reduce(size := torch.tensor(len(batch)))
                    count += size.item()
        assert torch.equal(torch.cat(gathered), torch.cat(joined))
        return count, len(torch.cat(joined)), len(torch.cat(joined).unique())

    start_group(world_size=RANKS)
    assert run_workers(2, validate) == [(counted, counted, samples)] * 2
    assert bool(list_warnings(caplog)) == (counted % RANKS > 0)


def test_a_worker_that_leaves_in_an_epochs_last_step_validates_first(start_group, caplog):
    def validate(world):
        model = torch.nn.Linear(3, 1).double()
        model.load_state_dict(START)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with assuming_position(world.number, 2):
            sampler = DistributedSampler(range(20))
        with shoal.init(model, optimizer, world=world, batch_policy="split:12") as fleet:
            for epoch in fleet.epochs(2):
                batches = fleet.batches(make_loader(48, 0, False))
                for x in batches:
                    if (world.number, epoch, batches.index) == (1, 0, 3):
                        world.request_leave()
                    model(x).square().mean().backward()
                    optimizer.step()
                dist.all_reduce(count := torch.tensor(len(list(sampler))))
                assert count == 20
        return fleet.workers

    start_group()
    assert survivors(run_workers(2, validate)) == [1]
    assert [each for each in list_warnings(caplog) if "took part" in each] == []
