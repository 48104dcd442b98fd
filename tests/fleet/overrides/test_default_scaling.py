"""Without an option, the rate follows the workers. The oracle is plain PyTorch."""

from functools import partial
from pathlib import Path

import pytest
import torch
from torch.nn.functional import mse_loss
from torch.testing import assert_close

import shoal
from shoal.distributed.base import Membership
from shoal.fleet.optim.scaling import RateScaling
from shoal.launcher.config import LaunchConfig
from tests.fleet.growth_oracle import make_loader, make_model, read_weights
from tests.fleet.overrides.test_imposed_scaling import default_group, train  # noqa: F401
from tests.fleet.scaling_oracle import BATCHES, OPTIMIZERS, impose, run_resized, train_plain
from tests.printed import list_warnings
from tests.support.threads import ThreadScript, run_workers
from tests.warm_start import run_shoal

pytestmark = pytest.mark.filterwarnings("ignore:Exception ignored .* <generator object Fleet")

UNSCALED = [1.0] * len(BATCHES)


@pytest.mark.parametrize("style", ["fleet", "plain", "two passes"])
@pytest.mark.parametrize("kind", ["sgd", "adamw"])
@pytest.mark.fast_cases(2)
@pytest.mark.usefixtures("default_group")
def test_the_rate_follows_the_workers(kind, style, caplog):
    assert_close(run_resized(partial(train, kind=kind, style=style)), [train_plain(kind)] * 2)
    assert list_warnings(caplog) == []


@pytest.mark.parametrize("chooser", ["script", "command"])
def test_unscaled_keeps_the_rate(chooser, monkeypatch, caplog):
    options = {"scaling": shoal.scaling.Unscaled()} if chooser == "script" else {}
    impose(monkeypatch, **({"scaling": "unscaled"} if chooser == "command" else {}))
    expected = train_plain("sgd", multipliers=UNSCALED)
    assert_close(run_resized(partial(train, **options)), [expected] * 2)
    assert list_warnings(caplog) == []


def test_a_rate_that_the_script_changes_is_scaled_once(caplog):
    def halve(optimizer):
        optimizer.param_groups[0]["lr"] *= 0.5

    expected = train_plain("sgd", lambda seen: 0.5 ** (seen // 64))
    assert_close(run_resized(partial(train, after_epoch=halve)), [expected] * 2)
    assert list_warnings(caplog) == []


def test_the_scripts_scheduler_follows_the_samples(caplog):
    def worker(world):
        model = make_model()
        optimizer = OPTIMIZERS["adamw"](model)
        decay = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / 24)
        with shoal.init(model, optimizer, world=world) as fleet:
            for _ in fleet.epochs(3):
                for x, y in fleet.batches(make_loader()):
                    fleet.backward(mse_loss(model(x), y))
                    if fleet.step():
                        decay.step()
        return read_weights(model)

    assert_close(run_resized(worker), [train_plain("adamw", lambda seen: 1 - seen // 8 / 24)] * 2)
    assert list_warnings(caplog) == []


def list_rates(world=None, batches=(4, 4), accumulation=1, stop=False, **options):
    """Train an epoch at each local batch in a plain loop, and return the rates of the updates."""
    model = make_model()
    optimizer = OPTIMIZERS["sgd"](model)
    rates = []
    with shoal.init(model, optimizer, world=world, unregistered_state="ignore", **options) as fleet:
        optimizer.register_step_pre_hook(lambda *_: rates.append(optimizer.param_groups[0]["lr"]))
        for epoch in fleet.epochs(len(batches)):
            if stop and epoch:
                fleet.stop()
            for index, (x, y) in enumerate(fleet.batches(make_loader(batches[epoch])), start=1):
                mse_loss(model(x), y).backward()
                if index % accumulation == 0:
                    optimizer.step()
                    optimizer.zero_grad()
    return rates


def test_a_batch_that_the_script_changes_keeps_its_rate():
    assert set(run_workers(2, partial(list_rates, batches=(4, 8, 2)))[0]) == {0.05}


@pytest.mark.parametrize(
    ("first", "resumed", "rate"),
    [
        ({}, {}, 0.025),
        ({}, {"batches": (8, 8)}, 0.05),
        ({}, {"accumulation": 2}, 0.05),
        ({}, {"batch_policy": "split:8"}, 0.05),
        ({"scaling": shoal.scaling.Unscaled()}, {}, 0.05),
    ],
    ids=["same batches", "larger batches", "more batches", "held batch", "begun unscaled"],
)
@pytest.mark.fast_cases(2)
def test_a_resume_on_half_the_workers(first, resumed, rate, tmp_path):
    stopping = ThreadScript(leaves={0: 8, 1: 8})
    run_workers(2, partial(list_rates, run_dir=tmp_path, **first), stopping)
    rates = list_rates(run_dir=tmp_path, resume=True, **resumed)
    assert len(rates) > 3 and set(rates[2:]) == {rate}


def test_an_optimizer_without_a_rate_trains_unscaled():
    model = make_model()
    optimizer = torch.optim.Optimizer(model.parameters(), {"lr": None})
    optimizer.step = lambda: None
    with shoal.init(model, optimizer) as fleet:
        assert fleet._session.executor.rule == shoal.scaling.Unscaled()


@pytest.mark.parametrize(
    ("options", "workers"),
    [
        ({"start": 4}, 4),
        ({"start": 8, "minimum": 16, "maximum": 32}, 32),
        ({"start": 4, "gather_machines": 3}, 12),
    ],
)
def test_the_command_names_the_planned_size(options, workers, tmp_path):
    config = LaunchConfig(train_script=Path(__file__), run_dir=tmp_path, **options)
    assert config.planned_workers == workers


@pytest.mark.parametrize(
    ("planned", "read", "steps", "references"),
    [
        (4, 0, ["w0 w1", "w0 w1 x2 x3", "w0"], [16, 16, 16]),
        (2, 0, ["w0 w1", "w0 w1 x2 x3", "w0"], [8, 16, 16]),
        (2, 0, ["w0 w1", "w0 w1 w2 w3", "w0"], [8, 8, 8]),
        (3, 2, ["w0 w1", "w0", "w0 w1 w2 w3", "w0"], [8, 8, 12, 12]),
        (4, 4, ["w0 w1", "w0"], [16, 16]),
    ],
    ids=[
        "planned machine",
        "own command",
        "resize",
        "read a smaller size",
        "read the planned size",
    ],
)
def test_a_late_machine_is_part_of_the_reference_batch(planned, read, steps, references):
    scaling = RateScaling(shoal.scaling.Dynamic(reference_batch=1), planned_workers=planned)
    scaling.is_default = scaling.takes_first_batch = True
    scaling.setup_workers = read
    found = []
    for names in steps:
        membership = Membership(tuple(names.split()), (0,))
        scaling.plan_step(membership, lambda workers: 4 * workers, is_batch_known=True)
        scaling.begin_step(4 * membership.workers)
        found.append(scaling.rule.reference_batch)
        scaling.commit_step(4 * membership.workers, membership.workers)
        scaling.count_steps(1, ends_update=True)
    assert found == references


SIZED_SCRIPT = """
import torch, torch.distributed as dist, shoal

shoal.init_process_group()
if dist.get_rank() == 0:  # The other rank must get the same reference batch.
    print("workers:", dist.get_world_size())
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
with shoal.init(model, optimizer) as fleet:
    for x in fleet.steps(torch.ones(64, 1), local_batch=2, max_steps=2):
        before = model.bias.item()
        fleet.backward(model(x).mean())
        fleet.step()
        assert round(before - model.bias.item(), 4) == 0.5
"""


@pytest.mark.processes
@pytest.mark.release_check
def test_a_set_up_that_has_read_a_smaller_size_keeps_its_rate(tmp_path):
    (tmp_path / "train.py").write_text(SIZED_SCRIPT)
    options = [
        "--nnodes=1:2",
        "--nproc-per-node=2",
        "--auto-resume",
        f"--run-dir={tmp_path / 'run'}",
    ]
    done = run_shoal("run", *options, str(tmp_path / "train.py"))
    assert done.returncode == 0, done.stderr
