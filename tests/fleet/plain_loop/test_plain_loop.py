"""Loops that keep ``loss.backward()`` and ``optimizer.step()``. The oracles are plain PyTorch and DDP."""

import os
import runpy
import sys
from contextlib import nullcontext
from functools import partial
from itertools import count, islice

import pytest
import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader

import shoal
from shoal.scaling import Linear
from tests.fleet.default_group.launching import launch, run_ranks
from tests.printed import count_printed
from tests.support.threads import Ended, ThreadScript, run_workers

pytestmark = pytest.mark.filterwarnings("ignore:Exception ignored .* <generator object Fleet")

X = torch.randn(42, 4, generator=torch.Generator().manual_seed(0))
SCRIPTS = {
    "steady": ThreadScript(),
    "kill in an accumulation": ThreadScript(kills={0: 1}),
    "kill in an update": ThreadScript(kills={0: 2}),
    "leave": ThreadScript(leaves={1: 1}),
    "kill and join": ThreadScript(kills={0: 2}, joins={2: 5}),
    "join": ThreadScript(joins={2: 4}),
    "one worker sees a failure": ThreadScript(failures={1: [1], 3: [0], 5: [2]}),
}


class Script:
    """Accumulates by ``enumerate``, scales, clips, overflows once per epoch, and schedules."""

    def __init__(self, accumulation=3, optimizers=1, set_to_none=True):
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(4, 3), nn.Tanh(), nn.Linear(3, 1))
        parameters = list(self.model.parameters())
        self.optimizers = [
            torch.optim.SGD(parameters[i::optimizers], lr=0.1, momentum=0.9)
            for i in range(optimizers)
        ]
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizers[0], 0.9)
        self.scaler = torch.amp.GradScaler("cpu", growth_interval=2)
        self.average = AveragedModel(self.model)
        self.accumulation = accumulation
        self.set_to_none = set_to_none

    def train_epoch(self, batches):
        self.model.zero_grad()
        for i, x in enumerate(batches):
            loss = self.model(x).square().mean() * (torch.inf if i == 4 else 1 + i)
            self.scaler.scale(loss / self.accumulation).backward()
            if (i + 1) % self.accumulation == 0:
                for optimizer in self.optimizers:
                    self.scaler.unscale_(optimizer)
                nn.utils.clip_grad_norm_(self.model.parameters(), 0.5)
                for optimizer in self.optimizers:
                    self.scaler.step(optimizer)
                self.scaler.update()
                self.model.zero_grad(self.set_to_none)
                self.scheduler.step()
                self.average.update_parameters(self.model)

    def train(self, batch=None, stop_at=None, **options):
        """Train two epochs with a global batch of 6: under shoal if ``batch`` is given."""
        if batch is None:
            for _ in range(2):
                self.train_epoch(X.split(6))
        else:
            with shoal.init(self.model, self.optimizers, **options) as fleet:
                fleet.register("average", self.average)
                fleet._session.steps.on_commit.append(
                    lambda _: fleet.step_count == stop_at and fleet.stop()
                )
                for _ in fleet.epochs(2):
                    self.train_epoch(fleet.batches(DataLoader(X, batch)))
            assert fleet.samples_seen == (6 * stop_at if stop_at else 2 * len(X))
        rate = self.scheduler.get_last_lr()
        return self.model.state_dict(), self.average.state_dict(), self.scaler.get_scale(), rate


@pytest.mark.parametrize(
    "options", [{}, {"accumulation": 1}, {"optimizers": 2}, {"set_to_none": False}], ids=str
)
def test_one_worker_has_the_bits_of_plain_pytorch(options):
    torch.testing.assert_close(
        Script(**options).train(6), Script(**options).train(), rtol=0, atol=0
    )


@pytest.mark.slow
@pytest.mark.parametrize("batch", [2, 3], ids=["micro-batches", "idle worker"])
@pytest.mark.parametrize("script", SCRIPTS)
@pytest.mark.ci_cases(
    "steady-micro-batches",
    "kill in an accumulation-micro-batches",
    "kill in an accumulation-idle worker",
    "kill in an update-idle worker",
    "leave-idle worker",
    "kill and join-idle worker",
    "one worker sees a failure-idle worker",
)
def test_workers_equal_plain_pytorch(script, batch):
    def worker(world):
        return Script().train(batch, world=world, batch_policy="constant:6")

    results = [r for r in run_workers(3, worker, SCRIPTS[script]) if not isinstance(r, Ended)]
    assert len(results) >= 2
    for result in results:
        torch.testing.assert_close(result, Script().train())


@pytest.mark.parametrize("stop_at", [2, 7, 9])
@pytest.mark.fast_cases(1)
def test_a_resume_continues_an_accumulation(tmp_path, stop_at):
    Script().train(6, stop_at, run_dir=tmp_path)
    resumed = Script().train(6, run_dir=tmp_path, resume=True)
    torch.testing.assert_close(resumed, Script().train(), rtol=0, atol=0)


@pytest.mark.parametrize("is_registered", [True, False])
def test_a_resume_gives_one_of_two_scalers_its_state_or_warns(tmp_path, caplog, is_registered):
    def train(epochs, **options):
        """Return the scale at the start of each epoch."""
        model, optimizer = build()
        scaler, unused = (torch.amp.GradScaler("cpu", 2.0, growth_interval=1) for _ in range(2))
        scales = []
        with shoal.init(model, optimizer, run_dir=tmp_path, **options) as fleet:
            if is_registered:
                fleet.register("scaler", scaler)
            for _ in fleet.epochs(epochs):
                scales.append(scaler.get_scale())
                for x in fleet.batches(DataLoader(X, 21)):
                    scaler.scale(model(x).mean()).backward()
                    scaler.step(optimizer)
                    scaler.update()
        assert (scaler.get_scale(), unused.get_scale()) == (2.0 * 4**epochs, 2.0)
        return scales

    train(1)
    assert train(2, resume=True)[-1] == (8.0 if is_registered else 2.0)
    assert count_printed(caplog, "The run has a GradScaler, but shoal found 2") == (
        not is_registered
    )


def build():
    torch.manual_seed(0)
    model = nn.Linear(4, 1)
    return model, torch.optim.SGD(model.parameters(), lr=0.1)


def test_the_scaling_rule_and_the_schedule_see_the_accumulated_batch():
    def train(is_plain):
        model, optimizer = build()
        options = {"scaling": Linear(reference_batch=3), "schedule": lambda seen: 1 / (1 + seen)}
        with shoal.init(model, optimizer, **options) as fleet:
            batches = fleet.steps(
                DataLoader(X[:36], 3), local_batch=3 if is_plain else 6, max_samples=72
            )
            for i, x in enumerate(batches):
                if is_plain:
                    (model(x).square().mean() / 2).backward()
                    if i % 2:
                        optimizer.step()
                        optimizer.zero_grad()
                else:
                    fleet.backward(model(x).square().mean())
                    fleet.step()
        return model.state_dict()

    torch.testing.assert_close(train(True), train(False))


@pytest.mark.slow
@pytest.mark.parametrize("script", SCRIPTS)
@pytest.mark.release_check
def test_a_loop_evaluates_after_any_batch_and_keeps_buffers_as_fleet_step_does(script):
    def worker(world, is_plain):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(4, 2), nn.BatchNorm1d(2), nn.Linear(2, 1))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        with shoal.init(model, optimizer, world=world) as fleet:
            for x in fleet.steps(DataLoader(X[:36], 3), max_steps=6):
                optimizer.zero_grad()
                loss = model(x).square().mean()
                loss.backward() if is_plain else fleet.backward(loss)
                if fleet.step_count != 1:
                    optimizer.step() if is_plain else fleet.step()
                elif not is_plain:
                    optimizer.zero_grad()
                    fleet.step()
                fleet.evaluate(X, lambda m, b: {"mean": (m(b).sum(), len(b))})
        return model.state_dict()

    plain, expected = (
        [
            r
            for r in run_workers(3, partial(worker, is_plain=p), SCRIPTS[script])
            if type(r) is not Ended
        ]
        for p in (True, False)
    )
    assert plain
    torch.testing.assert_close(plain, expected)


def test_gradients_last_until_the_script_clears_them():
    def train_epoch(model, optimizer, batches):
        for i, x in enumerate(batches):
            if i == 2:
                continue
            if i % 4 == 1:
                optimizer.zero_grad()
            x.requires_grad_()
            model(x).sum().backward(inputs=[x])
            output = model(x)
            output.backward(torch.ones_like(output), retain_graph=True)
            torch.autograd.grad(output.sum(), model.bias)
            if i < 6:
                optimizer.step()
        optimizer.step()

    expected = build()
    for _ in range(2):
        train_epoch(*expected, DataLoader(X, 6))
    model, optimizer = build()
    original = torch.Tensor.backward
    with shoal.init(model, optimizer) as fleet:
        for _ in fleet.epochs(2):
            train_epoch(model, optimizer, fleet.batches(DataLoader(X, 6)))
    torch.testing.assert_close(model.state_dict(), expected[0].state_dict())
    assert torch.Tensor.backward is original and "step" not in vars(optimizer)


def update_late(fleet, loss):
    fleet.gather(loss.item())
    fleet._session.executor.optimizer.step()


@pytest.mark.parametrize(
    ("options", "batching", "then", "message"),
    [
        ({"scaling": Linear(reference_batch=3)}, {}, update_late, "after its batch has ended"),
        ({"precision": "fp16"}, {}, None, "fp16"),
        ({}, {"local_batch": 12}, None, "several micro-batches"),
        ({}, {}, lambda fleet, loss: loss.backward(), "twice for one batch"),
        ({}, {}, lambda fleet, loss: fleet.backward(loss), "Use either"),
        ({}, {}, lambda fleet, loss: fleet.step(), "Use either"),
    ],
)
def test_what_cannot_work_is_refused(options, batching, then, message):
    model, optimizer = build()
    with (
        pytest.raises(shoal.UsageError, match=message),
        shoal.init(model, optimizer, **options) as fleet,
    ):
        for x in fleet.batches(DataLoader(X, 6), **batching):
            model(x).mean().backward()
            then(fleet, model(x).mean())


def accumulate(batches, model, optimizer, after_batch=lambda: None):
    for i, x in enumerate(batches):
        model(x).square().mean().backward()
        if i % 3 == 2:
            optimizer.step()
            optimizer.zero_grad()
        after_batch()


def test_a_checkpoint_in_an_accumulation_survives_the_set_up_code(tmp_path):
    def crash():
        if fleet.step_count == 1:
            fleet.checkpoint()
        if fleet.step_count == 3:
            raise KeyboardInterrupt

    model, optimizer = build()
    with pytest.raises(KeyboardInterrupt), shoal.init(model, optimizer, run_dir=tmp_path) as fleet:
        accumulate(fleet.steps(DataLoader(X, 6), max_steps=6), model, optimizer, crash)
    model, optimizer = build()
    with shoal.init(model, optimizer, run_dir=tmp_path, resume=True) as fleet:
        assert fleet.is_primary and fleet.step_count == 2
        model.zero_grad()
        accumulate(fleet.steps(DataLoader(X, 6), max_steps=6), model, optimizer)
    expected = build()
    accumulate(X.split(6)[:6], *expected)
    torch.testing.assert_close(model.state_dict(), expected[0].state_dict())


def test_an_idle_worker_has_the_last_index_and_a_short_epoch_warns(caplog):
    def worker(world):
        model, optimizer = build()
        with shoal.init(model, optimizer, world=world) as fleet:
            for _ in fleet.epochs(1):
                batches = fleet.batches(DataLoader(X, 6))
                accumulate(batches, model, optimizer)
        return batches.index

    assert run_workers(2, worker) == [3, 3]
    assert "An epoch ended in an accumulation" in caplog.text


@pytest.mark.parametrize("number", [enumerate, lambda batches: zip(count(), batches)])
def test_a_counter_that_misses_a_retry_warns(number, caplog):
    def worker(world):
        model, optimizer = build()
        with shoal.init(model, optimizer, world=world) as fleet:
            for i, x in number(fleet.steps(DataLoader(X, 3), max_steps=4)):
                model(x).mean().backward()
                if i % 2:
                    optimizer.step()
                    optimizer.zero_grad()

    run_workers(2, worker, ThreadScript(kills={0: 1}))
    assert ("a counter of its own" in caplog.text) == (number is not enumerate)


@pytest.mark.parametrize("is_registered", [False, True])
@pytest.mark.parametrize("fault", ["retry", "resume"])
@pytest.mark.fast_cases(1)
def test_an_accumulation_counter_warns_only_if_the_updates_move(
    is_registered, fault, tmp_path, caplog
):
    def worker(world=None, stop=None, **options):
        model, optimizer = build()
        counter = {"batches": 0}
        with shoal.init(model, optimizer, world=world, **options) as fleet:
            if is_registered:
                fleet.register("counter", counter)
            for x in fleet.steps(DataLoader(X, 1), max_steps=9):
                counter["batches"] += 1
                model(x).mean().backward()
                if counter["batches"] % 3 == 0:
                    optimizer.step()
                    optimizer.zero_grad()
                if counter["batches"] == stop:
                    fleet.stop()

    if fault == "retry":
        run_workers(2, worker, ThreadScript(kills={0: 4}))
    else:
        worker(stop=4, run_dir=tmp_path)
        worker(run_dir=tmp_path, resume=True)
    assert ("a counter of its own" in caplog.text) == (not is_registered)


def test_code_around_the_backward_pass_counts_once_per_step():
    def worker(world):
        model, optimizer = build()
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
        with shoal.init(model, optimizer, world=world, batch_policy="constant:6") as fleet:
            batches = fleet.register("batches", 0)
            for x in fleet.steps(DataLoader(X, 3), max_steps=4):
                batches.value += fleet.step_count == 3
                model(x).mean().backward()
                scheduler.step()
                optimizer.step()
        return batches.value, scheduler.last_epoch

    assert run_workers(2, worker, ThreadScript(kills={0: 1}))[1] == (1, 4)


@pytest.mark.parametrize("is_sparse", [True, False], ids=["sparse", "reentrant checkpoint"])
def test_a_backward_pass_is_recognized_without_a_visible_dense_parameter(is_sparse):
    def train(is_fleet):
        torch.manual_seed(0)
        model = nn.Embedding(2, 1, sparse=True) if is_sparse else nn.Linear(4, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with shoal.init(model, optimizer) if is_fleet else nullcontext() as fleet:
            for x in fleet.batches(DataLoader(X, 6)) if fleet else DataLoader(X, 6):
                if is_sparse:
                    output = model((x > 0).long())
                else:
                    output = checkpoint(model, x.requires_grad_(), use_reentrant=True)
                output.square().mean().backward()
                optimizer.step()
                optimizer.zero_grad()
        return model.state_dict()

    torch.testing.assert_close(train(True), train(False))


class Wrapper:
    def __init__(self, iterator):
        self.iterator = iterator

    def __iter__(self):
        return self

    def __next__(self):
        return next(self.iterator)


@pytest.mark.slow
@pytest.mark.parametrize("spans_epochs", [False, True])
@pytest.mark.parametrize(
    "wrap",
    [iter, Wrapper, lambda b: (x for x, _ in zip(b, count())), lambda b: map(abs, islice(b, 99))],
)
def test_enumerate_follows_the_run_through_a_kill_and_a_join(wrap, spans_epochs):
    def worker(world):
        model, optimizer = build()
        unrelated = enumerate(x for x in "ab")
        next(unrelated)
        with shoal.init(model, optimizer, world=world, batch_policy="constant:6") as fleet:
            loader = DataLoader(X[:18], 3)
            for epoch in [0] if spans_epochs else fleet.epochs(3):
                batches = (
                    fleet.steps(loader, max_steps=9) if spans_epochs else fleet.batches(loader)
                )
                for i, x in enumerate(wrap(batches), start=3 * epoch):
                    assert i == fleet.step_count
                    model(x).mean().backward()
                    optimizer.step()
        return fleet.step_count, next(unrelated)

    results = run_workers(3, worker, ThreadScript(kills={0: 1}, joins={2: 4}))
    assert results[1:] == [(9, (1, "b"))] * 2


def test_a_batch_that_only_one_worker_skips_is_refused():
    def worker(world):
        model, optimizer = build()
        with shoal.init(model, optimizer, world=world) as fleet:
            for i, x in enumerate(fleet.batches(DataLoader(X, 3))):
                if (i, fleet.rank) != (1, 1):
                    model(x).mean().backward()
                    optimizer.step()

    with pytest.raises(shoal.UsageError, match="on all workers or on none"):
        run_workers(2, worker)


# MAE's loop: a rate from the batch's number, accumulation with a leftover batch, and a wrapped scaler.
DDP_SCRIPT = """
import contextlib, os, sys, torch, shoal, torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler
output, fault = sys.argv[1:]
name = os.environ.get("SHOAL_WORKER")
if name:
    shoal.init_process_group()
if not dist.is_initialized():
    dist.init_process_group("gloo")
data = torch.randn(28, 4, generator=torch.Generator().manual_seed(0))
loader = DataLoader(data, 2, sampler=DistributedSampler(data), drop_last=True)
torch.manual_seed(dist.get_rank())
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 3))
class SplitAdamW(torch.optim.AdamW):
    def step(self):
        for i, parameter in enumerate(model.parameters()):
            if i != dist.get_rank():
                parameter.grad = None
        super().step()
        for i, parameter in enumerate(model.parameters()):
            dist.broadcast(parameter.detach(), i)
is_split = os.path.basename(output) == "split"
optimizer = SplitAdamW(model.parameters()) if is_split else torch.optim.AdamW(model.parameters(), fused=True)
class NativeScaler:
    def __init__(self):
        self.inner = torch.amp.GradScaler("cpu", init_scale=2.0**19, growth_interval=2)
    def __call__(self, loss, update):
        self.inner.scale(loss).backward(create_graph=False)
        fail("update")
        if update:
            self.inner.unscale_(optimizer)
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            self.inner.step(optimizer)
            self.inner.update()
    def state_dict(self):
        return self.inner.state_dict()
    def load_state_dict(self, state):
        self.inner.load_state_dict(state)
def fail(place):
    if name == "w0" and fault == f"{place} {fleet.step_count}":
        os.kill(os.getpid(), 9)
def log_every(iterable):
    yield from iterable
def train_one_epoch(loader, epoch):
    optimizer.zero_grad()
    for i, x in enumerate(log_every(loader)):
        fail("forward")
        if i % 2 == 0:
            optimizer.param_groups[0]["lr"] = 0.1 / (1 + epoch + i / len(loader))
        with contextlib.nullcontext() if i % 2 else model.no_sync():
            with torch.autocast("cpu", torch.float16):
                loss = model(x).float().square().mean()
            scaler(loss / 2, update=i % 2)
        if i % 2:
            optimizer.zero_grad()
        dist.all_reduce(loss.detach())
scaler = NativeScaler()
fleet = name and shoal.init(model, optimizer)
for epoch in fleet.epochs(4) if fleet else range(4):
    loader.sampler.set_epoch(epoch)
    train_one_epoch(fleet.batches(loader) if fleet else loader, epoch)
if dist.get_rank() == 0:
    torch.save([model.state_dict(), scaler.inner.get_scale()], output + ".pt")
"""


def run_rank(rank, script, directory):
    os.environ["RANK"] = str(rank)
    for optimizer in ("fused", "split"):
        sys.argv = [script, f"{directory}/{optimizer}", "none"]
        runpy.run_path(script)


@pytest.fixture(scope="module")
def ddp_script(tmp_path_factory):
    path = tmp_path_factory.mktemp("ddp") / "train.py"
    path.write_text(DDP_SCRIPT)
    run_ranks(path.parent, run_rank, str(path), str(path.parent))
    return path


@pytest.mark.processes
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("fault", "optimizer"),
    [
        ("forward 17", "fused"),
        ("update 17", "fused"),
        ("update 16", "fused"),
        ("forward 16", "split"),
    ],
)
@pytest.mark.release_check
def test_a_ddp_script_equals_ddp_when_rank_zero_is_killed(tmp_path, ddp_script, fault, optimizer):
    code, log = launch(tmp_path, "--workers", "2:2", ddp_script, tmp_path / optimizer, fault)
    assert code == 0 and "Training changes" not in log, log
    assert "w2" in log, log
    expected = torch.load(ddp_script.parent / f"{optimizer}.pt")
    torch.testing.assert_close(torch.load(tmp_path / f"{optimizer}.pt"), expected)


def test_an_undo_does_not_bring_back_what_a_scaler_set_for_one_fused_step():
    model, optimizer = build()
    with shoal.init(model, optimizer) as fleet:
        optimizer.grad_scale = torch.tensor(8.0)
        fleet._session.rollback.copy_all()
        del optimizer.grad_scale
        fleet._session.rollback.undo_repeat()
    assert not hasattr(optimizer, "grad_scale")
