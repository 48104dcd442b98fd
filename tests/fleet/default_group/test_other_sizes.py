"""Common idioms of DDP scripts, through a resize and through a resume at another size."""

import inspect
import re
from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import mse_loss
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import prune
from torch.optim.lr_scheduler import LambdaLR, OneCycleLR
from torch.optim.swa_utils import AveragedModel
from torch.testing import assert_close
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import shoal
from shoal.fleet.default_group import registration
from shoal.fleet.default_group.peers import SetupPeers
from shoal.fleet.state.wrapper_names import WrapperNames
from tests.fleet.growth_oracle import X, Y, make_loader, make_model, read_weights
from tests.fleet.scaling_oracle import impose, run_resized
from tests.printed import list_warnings
from tests.support.threads import Ended, ThreadScript, run_workers

pytestmark = pytest.mark.filterwarnings("ignore:Exception ignored .* <generator object Fleet")

STOP = ThreadScript(leaves={0: 2, 1: 2})


@pytest.fixture(autouse=True)
def default_group():
    shoal.init_process_group()
    yield
    dist.destroy_process_group()


def start_with(workers):
    """Stand in for the launcher, which tells a script's set-up the starting size."""
    registration._registration.outside = SetupPeers(0, workers, lambda own: [own] * workers)
    registration._registration.reads = registration.StartupReads(0, workers)


def find_line(function, text):
    lines, first = inspect.getsourcelines(function)
    (offset,) = [i for i, line in enumerate(lines) if text in line]
    return f"{__file__}:{first + offset}"


# Wrapping only above one worker


class Counting(nn.Module):
    """Has state that only the names of modules and buffers identify."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.net = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 1)).double()
        self.calls = 0

    def forward(self, x):
        self.calls += 1
        return self.net(x) * (1 + 1 / self.calls)


WRAPPINGS = {
    "whole": lambda model: DistributedDataParallel(model),
    "compiled inside": lambda model: DistributedDataParallel(torch.compile(model, disable=True)),
    "part": lambda model: setattr(model, "net", DistributedDataParallel(model.net)) or model,
}


def train_wrapped(wrap, directory, stop_at=None):
    inner = Counting()
    first_layer = inner.net[0]
    model = wrap(inner)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.05)
    with shoal.init(model, optimizer, run_dir=directory, resume=True) as fleet:
        average = fleet.register("average", AveragedModel(wrap(Counting())))
        for x, y in fleet.steps(make_loader(), max_steps=stop_at or 8):
            fleet.backward(mse_loss(model(x), y))
            fleet.step()
            if fleet.step_count == 2:
                prune.l1_unstructured(first_layer, "bias", 1)
            for mean, new in zip(average.parameters(), model.parameters(), strict=True):
                mean.data.lerp_(new.data, 0.5)
    return [list(each.state_dict().values()) for each in (model, average)]


@pytest.mark.parametrize("wrapping", WRAPPINGS)
@pytest.mark.parametrize("is_saved_wrapped", [True, False])
@pytest.mark.fast_cases(1)
def test_a_checkpoint_opens_with_either_spelling(wrapping, is_saved_wrapped, tmp_path, caplog):
    saving, resuming = WRAPPINGS[wrapping], lambda model: model
    if not is_saved_wrapped:
        saving, resuming = resuming, saving
    train_wrapped(saving, tmp_path / "resumed", stop_at=4)
    resumed = train_wrapped(resuming, tmp_path / "resumed")
    assert_close(resumed, train_wrapped(resuming, tmp_path / "whole"), rtol=0, atol=0)


def test_a_submodule_that_is_called_module_keeps_its_name():
    names = ["weight", "module.weight"]
    assert not WrapperNames(names, names)
    assert not WrapperNames(["module.a.weight"], ["b.weight"])


# A rate times the world size


def train_at_rate(world, directory, write_rate=False, **options):
    rate = 0.02 * dist.get_world_size()
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=rate)
    decay = None if write_rate else torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
    rates = []
    with shoal.init(model, optimizer, world=world, run_dir=directory, **options) as fleet:
        fleet.ignore_state("rates")
        for epoch in fleet.epochs(2):
            for x, y in fleet.batches(make_loader()):
                if write_rate:
                    optimizer.param_groups[0]["lr"] = rate * 0.5**epoch
                fleet.backward(mse_loss(model(x), y))
                if fleet.step():
                    rates.append(fleet.lr)
            if decay:
                decay.step()
    return sorted(set(rates))


def stop_on_two_workers(worker):
    start_with(2)
    assert run_workers(2, worker, STOP) == [Ended("left", 75)] * 2
    start_with(1)


@pytest.mark.parametrize(
    ("overrides", "rates"),
    [({"scaling": "auto"}, [0.01, 0.02]), ({"global_batch": 8}, [0.02, 0.04])],
)
def test_a_rate_times_the_size_is_scaled_once(overrides, rates, monkeypatch, tmp_path, caplog):
    impose(monkeypatch, **overrides)
    stop_on_two_workers(partial(train_at_rate, directory=tmp_path))
    caplog.clear()
    assert train_at_rate(None, tmp_path, resume=True) == pytest.approx(rates)
    assert not list_warnings(caplog)


def test_a_loop_that_writes_such_a_rate_is_told_its_line(monkeypatch, tmp_path, caplog):
    impose(monkeypatch, scaling="auto")
    stop_on_two_workers(partial(train_at_rate, directory=tmp_path, write_rate=True))
    caplog.clear()
    train_at_rate(None, tmp_path, write_rate=True, resume=True)
    (message,) = list_warnings(caplog)
    assert f"At {find_line(train_at_rate, 'get_world_size')}, compute the rate for 2" in message


# len(loader)


def make_split_loader(world):
    data = TensorDataset(X[:60], Y[:60])
    sampler = DistributedSampler(data, num_replicas=2, rank=min(world.number, 1), shuffle=False)
    return DataLoader(data, batch_size=4, sampler=sampler)


def train_by_length(world, reads_at_top=False, is_plain=True):
    """Return the epochs whose last batch the script has recognized."""
    model, loader = make_model(), make_split_loader(world)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    ended = []
    with shoal.init(model, optimizer, world=world) as fleet:
        fleet.ignore_state("ended")
        for epoch in fleet.epochs(3):
            batches = fleet.batches(loader)
            stored = len(loader) if reads_at_top else None
            for x, y in batches:
                if is_plain:
                    mse_loss(model(x), y).backward()
                    optimizer.step()
                    optimizer.zero_grad()
                else:
                    fleet.backward(mse_loss(model(x), y))
                    fleet.step()
                length = stored or len(loader)
                assert stored or batches.index < len(batches) == length
                if batches.index + 1 == length:
                    ended.append((epoch, fleet.epoch))
    return ended


@pytest.mark.parametrize("is_plain", [True, False])
@pytest.mark.parametrize("kill_at", [3, 9])
@pytest.mark.fast_cases(1)
def test_inside_the_loop_the_length_follows_the_workers(is_plain, kill_at, caplog):
    start_with(2)
    worker = partial(train_by_length, is_plain=is_plain)
    assert run_workers(2, worker, ThreadScript(kills={1: kill_at}))[0] == [(0, 1), (1, 2), (2, 3)]
    assert "len()" not in caplog.text


def test_a_joiner_reads_the_same_length():
    start_with(2)
    assert run_resized(train_by_length)[0] == [(0, 1), (1, 2), (2, 3)]


@pytest.mark.slow
def test_a_stored_length_is_named_and_the_advised_batch_keeps_it(monkeypatch, caplog):
    start_with(2)
    worker = partial(train_by_length, reads_at_top=True)
    run_workers(2, worker)
    assert not list_warnings(caplog)
    run_workers(2, worker, ThreadScript(kills={1: 3}))
    (message,) = [message for message in caplog.messages if "len()" in message]
    assert (
        f"has 12 batches, but len() gave 8 at {find_line(train_by_length, 'stored =')}" in message
    )

    caplog.clear()
    impose(monkeypatch, batch_policy=re.search(r"--batch-policy (split:\d+)", message)[1])
    assert run_workers(2, worker, ThreadScript(kills={1: 3}))[0] == [(0, 1), (1, 2), (2, 3)]
    assert list_warnings(caplog) == []


def train_on_schedule(world, is_declared, accumulation=1):
    model, loader = make_model(), make_split_loader(world)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    steps = 3 * len(loader) // accumulation
    cosine = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
    options = {"scheduler": cosine, "scheduler_steps": steps} if is_declared else {}
    with shoal.init(model, optimizer, world=world, **options) as fleet:
        for _ in fleet.epochs(3):
            batches = fleet.batches(loader)
            for x, y in batches:
                mse_loss(model(x), y).backward()
                if (batches.index + 1) % accumulation == 0:
                    optimizer.step()
                    optimizer.zero_grad()
                    if not is_declared:
                        cosine.step()
    return cosine.last_epoch, read_weights(model)


def test_a_schedule_from_the_length_is_named_or_stretched(monkeypatch, caplog):
    impose(monkeypatch, scaling="unscaled")
    start_with(2)
    script = ThreadScript(kills={1: 3})
    run_workers(2, partial(train_on_schedule, is_declared=False), script)
    (message,) = [message for message in caplog.messages if "len(" in message]
    assert find_line(train_on_schedule, "len(loader)") in message
    assert "scheduler_steps=24" in message

    caplog.clear()
    assert run_workers(2, partial(train_on_schedule, is_declared=True), script)[0][0] == 24
    assert "len(" not in caplog.text


@pytest.mark.slow
def test_a_stretched_schedule_allows_the_scripts_own_accumulation():
    start_with(2)
    own, declared = (
        run_workers(2, partial(train_on_schedule, is_declared=is_declared, accumulation=2))[0]
        for is_declared in (False, True)
    )
    assert_close(declared, own)


def make_rank_loader(world, samples=64, **options):
    """Return the loader of a script whose set-up reads the size."""
    data = TensorDataset(X[:samples], Y[:samples])
    workers = registration.read_start_workers()
    rank = min(world.number, workers - 1) if world else 0
    sampler = DistributedSampler(data, num_replicas=workers, rank=rank, shuffle=False)
    return DataLoader(data, batch_size=4, sampler=sampler, **options)


SCHEDULERS = {
    "length in its state": lambda optimizer, steps: OneCycleLR(optimizer, 0.1, total_steps=steps),
    "length in a function": lambda optimizer, steps: LambdaLR(optimizer, lambda i: 1 - i / steps),
}


def train_stretched(world, directory, kind, workers, **options):
    """Return the rate of the step that starts at each number of samples."""
    data = TensorDataset(X, Y)
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    steps = 3 * len(data) // (4 * workers)
    options |= {"scheduler": SCHEDULERS[kind](optimizer, steps), "scheduler_steps": steps}
    options["scaling"] = shoal.scaling.Unscaled()
    rates = {}
    with shoal.init(model, optimizer, world=world, run_dir=directory, **options) as fleet:
        fleet.ignore_state("rates")
        for _ in fleet.epochs(3):
            for x, y in fleet.batches(data, local_batch=4):
                start = fleet.samples_seen
                fleet.backward(mse_loss(model(x), y))
                if fleet.step():
                    rates[start] = fleet.lr
    return rates


@pytest.mark.parametrize("kind", SCHEDULERS)
@pytest.mark.parametrize(("first", "second"), [(2, 1), (1, 2)])
@pytest.mark.fast_cases(1)
@pytest.mark.ci_cases()
def test_a_stretched_schedule_resumes_at_another_size(kind, first, second, tmp_path):
    def run(workers, name, script=None, **options):
        start_with(workers)
        worker = partial(
            train_stretched, directory=tmp_path / name, kind=kind, workers=workers, **options
        )
        return run_workers(workers, worker, script or ThreadScript())[0]

    whole = run(first, "whole")
    run(first, "resumed", ThreadScript(leaves=dict.fromkeys(range(first), 5)))
    resumed = run(second, "resumed", resume=True)
    common = sorted(whole.keys() & resumed.keys())
    assert len(common) > 10
    assert [resumed[at] for at in common] == pytest.approx([whole[at] for at in common])


def list_batch_numbers(world, directory=None, **options):
    """Return each epoch's length, as read before its batches, and the number of its last batch."""
    model, loader = make_model(), make_rank_loader(world, 60, drop_last=True)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    numbers = []
    with shoal.init(model, optimizer, world=world, run_dir=directory, **options) as fleet:
        fleet.ignore_state("numbers")
        for _ in fleet.epochs(2):
            batches = fleet.batches(loader)
            length = len(batches)
            for x, y in batches:
                mse_loss(model(x), y).backward()
                optimizer.step()
                optimizer.zero_grad()
            numbers.append((length, batches.index))
    return numbers, read_weights(model)


def test_a_held_batch_drops_the_last_step_that_ddp_drops(monkeypatch, caplog):
    start_with(2)
    expected = run_workers(2, list_batch_numbers)[0]
    impose(monkeypatch, global_batch=8)
    numbers, weights = run_workers(2, list_batch_numbers, ThreadScript(kills={1: 3}))[0]
    assert numbers == expected[0] == [(7, 6)] * 2
    assert_close(weights, expected[1])
    assert list_warnings(caplog) == []


@pytest.mark.parametrize("cap", [8, 256])
@pytest.mark.fast_cases(1)
def test_a_capped_batch_drops_that_step_too(cap, monkeypatch):
    start_with(2)
    expected = run_workers(2, list_batch_numbers)
    impose(monkeypatch, batch_policy=f"capped:{cap}")
    assert_close(run_workers(2, list_batch_numbers), expected)


def test_the_scripts_own_constant_batch_keeps_that_step():
    start_with(2)
    numbers, _ = run_workers(2, partial(list_batch_numbers, batch_policy="constant:8"))[0]
    assert [last for _, last in numbers] == [7, 7]


def test_a_scheduler_per_epoch_does_not_hide_a_stored_length(caplog):
    def worker(world):
        model, loader = make_model(), make_split_loader(world)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
        cosine = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 200)
        stored = len(loader)
        with shoal.init(model, optimizer, world=world) as fleet:
            for _ in fleet.epochs(2):
                for x, y in fleet.batches(loader):
                    fleet.backward(mse_loss(model(x), y) / stored)
                    fleet.step()
                cosine.step()

    start_with(2)
    run_workers(2, worker, ThreadScript(kills={1: 10}))
    assert f"len() gave 8 at {find_line(worker, 'stored =')}" in caplog.text


def test_the_advised_position_keeps_a_schedule_of_the_scripts_own(caplog):
    def list_positions(world, formula):
        model, loader = make_model(), make_split_loader(world)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
        planned = 3 * len(loader)
        positions = []
        with shoal.init(model, optimizer, world=world) as fleet:
            for epoch in fleet.epochs(3):
                batches = fleet.batches(loader)
                for x, y in batches:
                    names = {"epoch": epoch, "batches": batches, "loader": loader}
                    positions.append(eval(formula, names) / planned)
                    fleet.backward(mse_loss(model(x), y))
                    fleet.step()
        return positions

    def find_end(formula):
        return run_workers(2, partial(list_positions, formula=formula), ThreadScript(kills={1: 3}))[
            0
        ][-1]

    start_with(2)
    assert find_end("epoch * len(loader) + batches.index") > 1.5
    advised = re.search(r"the position (.*), in batches", caplog.text)[1]
    assert find_end(advised) == pytest.approx(1 - 1 / 45)


def test_a_held_batch_keeps_the_length_of_the_batches_through_a_resume(monkeypatch, tmp_path):
    impose(monkeypatch, global_batch=8)
    stop_on_two_workers(partial(list_batch_numbers, directory=tmp_path))
    assert list_batch_numbers(None, tmp_path, resume=True)[0] == [(7, 6)] * 2


def accumulate_on_schedule(world, directory, **options):
    model, loader = make_model(), make_rank_loader(world)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    cosine = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 3 * len(loader) // 2)
    with shoal.init(model, optimizer, world=world, run_dir=directory, **options) as fleet:
        for _ in fleet.epochs(3):
            batches = fleet.batches(loader)
            for x, y in batches:
                mse_loss(model(x), y).backward()
                if batches.index % 2:
                    optimizer.step()
                    optimizer.zero_grad()
                    cosine.step()


@pytest.mark.parametrize(
    ("overrides", "count"), [({"global_batch": 8}, 0), ({"scaling": "unscaled"}, 1)]
)
@pytest.mark.fast_cases(1)
def test_a_schedules_pace_is_measured_between_updates(
    overrides, count, monkeypatch, tmp_path, caplog
):
    impose(monkeypatch, **overrides)
    stop_on_two_workers(partial(accumulate_on_schedule, directory=tmp_path))
    accumulate_on_schedule(None, tmp_path, resume=True)
    messages = [message for message in caplog.messages if "len(" in message]
    assert ["planned for 12 steps" in text and "about 22" in text for text in messages] == [
        True
    ] * count
