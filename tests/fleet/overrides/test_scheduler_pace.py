"""Under ``--scaling``, a scheduler that the script steps follows the samples, and ends with the run."""

import math
from functools import partial

import pytest
import torch
from torch.nn.functional import mse_loss
from torch.optim import lr_scheduler
from torch.testing import assert_close
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import shoal
from shoal.distributed.virtual import VirtualWorld
from shoal.fleet import default_group as default_group_module
from shoal.fleet.overrides.scheduler_pace import SchedulerPace
from tests.fleet.growth_oracle import X, Y, make_decay, make_loader, make_model, read_weights
from tests.fleet.scaling_oracle import OPTIMIZERS, impose, run_resized, train_plain
from tests.printed import list_warnings
from tests.support.threads import ThreadScript, run_workers

pytestmark = pytest.mark.filterwarnings("ignore:Exception ignored .* <generator object Fleet")


@pytest.fixture(autouse=True)
def automatic_scaling(monkeypatch):
    impose(monkeypatch, scaling="auto")


def train(world, make_scheduler, *, batch=4, every=1, when="update", epochs=None, **options):
    """Return the weights, and the scheduler's position and rate after each of its calls."""
    model = make_model()
    optimizer = OPTIMIZERS["adamw"](model)
    scheduler = make_scheduler(optimizer)
    drop_last = options.pop("drop_last", False)
    positions = []

    def step_scheduler():
        scheduler.step()
        positions.append((scheduler.last_epoch, optimizer.param_groups[0]["lr"]))

    with shoal.init(model, optimizer, world=world, **options) as fleet:
        fleet.ignore_state("positions")
        for _ in fleet.epochs(3, **epochs or {}):
            batches = fleet.batches(make_loader(batch, drop_last=drop_last))
            for x, y in batches:
                mse_loss(model(x), y).backward()
                if (batches.index + 1) % every == 0:
                    optimizer.step()
                    optimizer.zero_grad()
                    if when == "update":
                        step_scheduler()
                if when == "last batch" and batches.index == len(batches) - 1:
                    step_scheduler()
            if when == "epoch":
                step_scheduler()
    return read_weights(model), positions


def run_shrunk(make_scheduler, **options):
    """Return the first worker's positions. The second worker leaves after four steps."""
    worker = partial(train, make_scheduler=make_scheduler, **options)
    return run_workers(2, worker, ThreadScript(leaves={1: 3}))[0][1]


def cosine(steps):
    return partial(lr_scheduler.CosineAnnealingLR, T_max=steps)


def test_each_update_has_the_rate_of_its_samples_through_a_kill_and_a_join(caplog):
    expected = train_plain("adamw", lambda seen: 1 - seen // 8 / 24)
    for weights, _ in run_resized(partial(train, make_scheduler=partial(make_decay, steps=24))):
        assert_close(weights, expected)
    assert list_warnings(caplog) == []


@pytest.mark.parametrize(
    ("options", "steps"),
    [
        ({}, 24),
        ({"batch": 5}, 21),
        ({"batch": 5, "drop_last": True}, 18),
        ({"every": 2}, 12),
    ],
)
@pytest.mark.parametrize("kind", ["cosine", "one cycle", "warm-up"])
def test_a_decay_ends_with_the_run_after_a_shrink(kind, options, steps, caplog):
    def with_warm_up(optimizer):
        parts = [lr_scheduler.LinearLR(optimizer, total_iters=2), cosine(steps - 2)(optimizer)]
        return lr_scheduler.SequentialLR(optimizer, parts, [2])

    one_cycle = partial(lr_scheduler.OneCycleLR, max_lr=0.05, total_steps=steps)
    schedulers = {"cosine": cosine(steps), "one cycle": one_cycle, "warm-up": with_warm_up}
    positions = run_shrunk(schedulers[kind], **options)
    assert len(positions) > 1.5 * steps
    assert positions[-1][0] == steps and positions[-4][0] < steps
    assert list_warnings(caplog) == []


@pytest.mark.parametrize("make", [cosine(12), partial(lr_scheduler.LinearLR, total_iters=12)])
def test_a_schedule_of_another_length_than_the_run_counts_each_call(make):
    assert [position for position, _ in run_shrunk(make)] == [*range(1, 45)]


def test_a_step_limit_that_the_run_does_not_reach_changes_nothing():
    assert run_shrunk(cosine(24), epochs={"max_steps": 1000})[-1] == (24, pytest.approx(0))


def make_linear(optimizer, steps, tells_length):
    def decay(step, num_training_steps):
        return 1 - step / num_training_steps

    function = partial(decay, num_training_steps=steps)
    return lr_scheduler.LambdaLR(
        optimizer, function if tells_length else lambda step: function(step)
    )


@pytest.mark.parametrize("tells_length", [True, False])
@pytest.mark.parametrize(("first", "second"), [(2, 1), (1, 2)])
def test_a_function_that_a_resume_plans_anew_keeps_the_runs_rates(
    first, second, tells_length, tmp_path, monkeypatch, caplog
):
    def launch(workers, **options):
        monkeypatch.setattr(default_group_module, "read_start_workers", lambda: workers)
        make = partial(make_linear, steps=48 // workers, tells_length=tells_length)
        worker = partial(train, make_scheduler=make, run_dir=tmp_path, **options)
        return run_workers(workers, worker)[0]

    with monkeypatch.context() as patches:
        impose(patches, scaling="auto", stop_step=3)
        launch(first)
    _, positions = launch(second, resume=True)
    assert positions[-1][0] == 48 // first
    rates = [0.05 * (1 - position / (48 // first)) for position, _ in positions]
    assert [rate for _, rate in positions] == pytest.approx(rates, abs=0.05 / 48 + 1e-9)
    assert list_warnings(caplog) == []


def test_a_resume_follows_a_plan_from_the_padded_length_of_a_ranks_loader(
    tmp_path, monkeypatch, caplog
):
    """Of 47 samples, three ranks have 4 whole batches each and two have 6, but the run has 3 and 5 steps."""

    def train_port(world, workers, **options):
        model = make_model()
        optimizer = OPTIMIZERS["adamw"](model)
        data = TensorDataset(X[:47], Y[:47])
        loader = DataLoader(data, 4, sampler=DistributedSampler(data, workers, 0), drop_last=True)
        scheduler = make_decay(optimizer, 10 * len(loader))
        with shoal.init(model, optimizer, world=world, run_dir=tmp_path, **options) as fleet:
            for _ in fleet.epochs(10):
                for x, y in fleet.batches(loader):
                    mse_loss(model(x), y).backward()
                    optimizer.step()
                    scheduler.step()
        return scheduler.last_epoch, optimizer.param_groups[0]["lr"]

    def launch(workers, **options):
        monkeypatch.setattr(default_group_module, "read_start_workers", lambda: workers)
        return run_workers(workers, partial(train_port, workers=workers, **options))[0]

    with monkeypatch.context() as patches:
        impose(patches, scaling="auto", stop_step=3)
        launch(3)
    assert launch(2, resume=True) == (30, pytest.approx(0.05 * (1 - 30 / 40)))
    assert list_warnings(caplog) == []


def test_a_warm_up_that_the_script_ends_by_its_own_count_gets_a_warning(caplog):
    def train_warm_up(world):
        model = make_model()
        optimizer = OPTIMIZERS["adamw"](model)
        scheduler = lr_scheduler.LambdaLR(optimizer, lambda step: (step + 1) / 13)
        with shoal.init(model, optimizer, world=world) as fleet:
            for _ in fleet.epochs(3):
                for x, y in fleet.batches(make_loader()):
                    mse_loss(model(x), y).backward()
                    optimizer.step()
                    if fleet.step_count <= 12:
                        scheduler.step()

    run_workers(2, train_warm_up, ThreadScript(leaves={1: 3}))
    (warning,) = list_warnings(caplog)
    assert "until update 12" in warning and "only 8 steps" in warning


@pytest.mark.parametrize("when", ["epoch", "last batch"])
def test_a_scheduler_of_epochs_counts_each_call(when):
    assert [position for position, _ in run_shrunk(cosine(3), when=when)] == [1, 2, 3]


def test_a_run_whose_length_is_in_steps_counts_each_call():
    positions = run_shrunk(cosine(20), epochs={"max_steps": 20})
    assert [position for position, _ in positions] == [*range(1, 21)]


@pytest.mark.parametrize("is_old", [False, True])
def test_a_resume_on_fewer_workers_ends_at_the_last_rate(is_old, tmp_path, monkeypatch):
    with monkeypatch.context() as patches:
        if is_old:
            patches.setattr(SchedulerPace, "state_dict", lambda self: None)
        impose(patches, scaling="auto", stop_step=3)
        run_workers(2, partial(train, make_scheduler=cosine(24), run_dir=tmp_path))
    _, positions = train(VirtualWorld(1), cosine(24), run_dir=tmp_path, resume=True)
    assert positions[-1] == (24, pytest.approx(0))
    assert [position for position, _ in positions].index(24) == (19 if is_old else 39)


@pytest.fixture
def default_group():
    shoal.init_process_group()
    yield
    torch.distributed.destroy_process_group()


@pytest.mark.usefixtures("default_group")
@pytest.mark.parametrize("is_planned", [True, False])
def test_a_rate_that_the_script_plans_and_writes_gets_a_warning_at_the_start(is_planned, caplog):
    model, loader = make_model(), make_loader()
    optimizer = OPTIMIZERS["adamw"](model)
    planned = len(loader) if is_planned else None
    with shoal.init(model, optimizer) as fleet:
        for _ in fleet.epochs(1):
            for number, (x, y) in enumerate(fleet.batches(loader)):
                optimizer.param_groups[0]["lr"] = math.cos(number / (planned or len(loader))) / 20
                mse_loss(model(x), y).backward()
                optimizer.step()
                assert len(list_warnings(caplog)) == (is_planned and number > 0)
    assert all("cannot advance with the samples" in each for each in list_warnings(caplog))


def test_a_script_that_counts_its_updates_is_told_to_declare_them(caplog):
    def train_counted(world):
        model = make_model()
        optimizer = OPTIMIZERS["adamw"](model)
        scheduler = cosine(24)(optimizer)
        with shoal.init(model, optimizer, world=world) as fleet:
            for _ in fleet.epochs(3):
                for x, y in fleet.batches(make_loader()):
                    mse_loss(model(x), y).backward()
                    optimizer.step()
                    scheduler.step()
                    if fleet.step_count == 24:
                        fleet.stop()

    run_workers(2, train_counted, ThreadScript(leaves={1: 3}))
    (warning,) = list_warnings(caplog)
    assert "max_steps=24" in warning


def test_a_scheduler_that_each_epoch_plans_anew_counts_each_call():
    def train_epochs(world):
        model = make_model()
        optimizer = OPTIMIZERS["adamw"](model)
        with shoal.init(model, optimizer, world=world) as fleet:
            for _ in fleet.epochs(2):
                batches = fleet.batches(make_loader())
                scheduler = make_decay(optimizer, len(batches))
                for x, y in batches:
                    mse_loss(model(x), y).backward()
                    optimizer.step()
                    scheduler.step()
        return scheduler.last_epoch, len(batches)

    assert run_workers(2, train_epochs, ThreadScript(leaves={1: 3}))[0] == (16, 16)
