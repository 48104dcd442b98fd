"""``shoal run --scaling`` and ``--batch-policy`` in every loop style. The oracle is plain PyTorch."""

import math
from functools import partial
from unittest.mock import Mock

import pytest
import torch
import torch.distributed as dist
from torch.nn.functional import mse_loss
from torch.nn.parallel import DistributedDataParallel
from torch.testing import assert_close

import shoal
from shoal.cli.options import add_batch_policy
from shoal.distributed.control.overrides import RunOverrides
from shoal.distributed.virtual import VirtualEvent, VirtualWorld
from shoal.fleet.optim.scaling import FirstStep, RateScaling
from shoal.fleet.overrides.imposed_scaling import ImposedScaling
from tests.fleet.growth_oracle import X, Y, make_loader, make_model, read_weights
from tests.fleet.scaling_oracle import (
    BATCHES,
    OPTIMIZERS,
    impose,
    list_multipliers,
    run_resized,
    train_plain,
)
from tests.printed import list_warnings
from tests.support.threads import Ended, ThreadScript, run_workers

pytestmark = pytest.mark.filterwarnings("ignore:Exception ignored .* <generator object Fleet")


@pytest.fixture(autouse=True)
def automatic_scaling(monkeypatch):
    impose(monkeypatch, scaling="auto")


@pytest.fixture
def default_group():
    shoal.init_process_group()
    yield
    dist.destroy_process_group()


def train(world, kind="sgd", style="fleet", after_epoch=None, **options):
    model = make_model()
    optimizer = OPTIMIZERS[kind](model)
    with shoal.init(model, optimizer, world=world, **options) as fleet:
        for _ in fleet.epochs(3):
            for x, y in fleet.batches(make_loader()):
                if style == "fleet":
                    fleet.backward(mse_loss(model(x), y))
                    fleet.step()
                    continue
                optimizer.zero_grad()
                if style == "two passes":
                    (mse_loss(model(x), y) / 2).backward()
                (mse_loss(model(x), y) / (2 if style == "two passes" else 1)).backward()
                optimizer.step()
            if after_epoch:
                after_epoch(optimizer)
    return read_weights(model)


@pytest.mark.parametrize("kind", OPTIMIZERS)
@pytest.mark.parametrize("style", ["fleet", "plain", "two passes"])
@pytest.mark.fast_cases(1)
def test_the_rate_follows_the_workers(kind, style, default_group, caplog):
    results = run_resized(partial(train, kind=kind, style=style))
    assert_close(results, [train_plain(kind)] * 2)
    assert list_warnings(caplog) == []


def test_a_rate_that_the_script_changes_is_scaled_once():
    def halve(optimizer):
        optimizer.param_groups[0]["lr"] *= 0.5

    expected = train_plain("sgd", lambda seen: 0.5 ** (seen // 64))
    assert_close(run_resized(partial(train, after_epoch=halve)), [expected] * 2)


def test_a_scheduler_that_shoal_steps_follows_the_samples():
    def worker(world):
        model = make_model()
        optimizer = OPTIMIZERS["adamw"](model)
        decay = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / 24)
        with shoal.init(
            model, optimizer, world=world, scheduler=decay, scheduler_steps=24
        ) as fleet:
            for _ in fleet.epochs(3):
                for x, y in fleet.batches(make_loader()):
                    fleet.backward(mse_loss(model(x), y))
                    fleet.step()
        return read_weights(model)

    assert_close(run_resized(worker), [train_plain("adamw", lambda seen: 1 - seen // 8 / 24)] * 2)


@pytest.mark.parametrize(("first", "second"), [("sgd", "sgd"), ("sgd", "adamw"), ("adamw", "sgd")])
@pytest.mark.fast_cases(1)
@pytest.mark.ci_cases()
def test_a_registered_optimizer_is_scaled_too(first, second, default_group):
    def worker(world):
        models = [DistributedDataParallel(make_model()) for _ in range(2)]
        optimizers = [OPTIMIZERS[first](models[0]), OPTIMIZERS[second](models[1])]
        with shoal.init(models[0], optimizers[0], world=world) as fleet:
            fleet.register("second", models[1])
            fleet.register("second optimizer", optimizers[1])
            for _ in fleet.epochs(3):
                for x, y in fleet.batches(make_loader()):
                    for model, optimizer in zip(models[::-1], optimizers[::-1], strict=True):
                        optimizer.zero_grad()
                        mse_loss(model(x), y).backward()
                        optimizer.step()
        return [read_weights(model) for model in models]

    multipliers = list_multipliers(first)
    if (first, second) == ("sgd", "adamw"):
        multipliers = list(map(math.sqrt, multipliers))
    expected = [train_plain(first), train_plain(second, multipliers=multipliers)]
    assert_close(run_resized(worker), [expected] * 2)


def test_a_loop_over_updates_is_scaled(default_group):
    def worker(world):
        model = make_model()
        optimizer = OPTIMIZERS["adamw"](model)
        with shoal.init(model, optimizer, world=world) as fleet:
            for _ in fleet.updates(len(BATCHES), local_batch=4):
                start = fleet.samples_seen % 64 + 4 * fleet.rank
                optimizer.zero_grad()
                mse_loss(model(X[start : start + 4]), Y[start : start + 4]).backward()
                optimizer.step()
        return read_weights(model)

    assert_close(run_resized(worker), [train_plain("adamw")] * 2)


def test_at_one_size_a_short_accumulation_changes_nothing():
    def accumulate(batches, model, optimizer):
        for index, (x, y) in enumerate(batches):
            mse_loss(model(x), y).backward()
            if index % 3 == 2:
                optimizer.step()
                optimizer.zero_grad()
        optimizer.step()
        optimizer.zero_grad()

    plain, ported = make_model(), make_model()
    optimizer = OPTIMIZERS["sgd"](plain)
    for _ in range(2):
        accumulate(make_loader(), plain, optimizer)
    optimizer = OPTIMIZERS["sgd"](ported)
    with shoal.init(ported, optimizer) as fleet:
        for _ in fleet.epochs(2):
            accumulate(fleet.batches(make_loader()), ported, optimizer)
    assert torch.equal(read_weights(ported), read_weights(plain))


@pytest.mark.parametrize(
    ("text", "own", "reference"),
    [("auto:32", None, 32), ("auto", shoal.scaling.Linear(reference_batch=16), 16)],
)
@pytest.mark.fast_cases(1)
def test_the_reference_batch_can_be_given(text, own, reference, monkeypatch):
    impose(monkeypatch, scaling=text)
    expected = train_plain("sgd", multipliers=list_multipliers("sgd", reference=reference))
    assert_close(run_resized(partial(train, scaling=own)), [expected] * 2)


@pytest.mark.parametrize("started_with", [{"scaling": "auto"}, {}])
@pytest.mark.fast_cases(1)
def test_a_resume_keeps_the_first_batch_and_may_add_the_option(started_with, monkeypatch, tmp_path):
    impose(monkeypatch, **started_with)
    stopping = ThreadScript(leaves={0: 2, 1: 2})
    assert run_workers(2, partial(train, run_dir=tmp_path), stopping) == [Ended("left", 75)] * 2
    impose(monkeypatch, scaling="auto")
    batches = [8] * 3 + [4] * 42
    expected = train_plain("sgd", batches=batches, multipliers=list_multipliers("sgd", batches))
    assert_close(train(None, run_dir=tmp_path, resume=True), expected)


def test_an_assumed_first_size_is_not_taken_for_the_reference():
    scaling = RateScaling(
        shoal.scaling.Dynamic(reference_batch=1), FirstStep(1, None, is_assumed=True)
    )
    scaling.begin_step(4)
    scaling.commit_step(4, 1)
    scaling.takes_first_batch = True  # A later resume adds the option.
    scaling.load_state_dict(scaling.state_dict(), from_peer=True)
    with pytest.raises(shoal.UsageError, match="--scaling auto:BATCH"):
        scaling.begin_step(32)


def test_a_growing_batch_has_its_final_size_as_the_reference(monkeypatch):
    growing = partial(train, None, "adamw", batch_policy="growing:16:0.25,0.5")
    scaled = growing()
    impose(monkeypatch)  # The default of a growing batch is the square root too.
    assert_close(scaled, growing())


def test_the_run_names_its_reference_batch_once(monkeypatch, tmp_path):
    impose(monkeypatch, scaling="auto:16")
    train(None, run_dir=tmp_path)
    events = (tmp_path / "events.jsonl").read_text()
    assert events.count("reference batch of 16. The first step's batch is 4.") == 1


def test_unscaled_replaces_the_scripts_rule(monkeypatch):
    impose(monkeypatch, scaling="unscaled")
    results = run_resized(partial(train, scaling=shoal.scaling.Dynamic(reference_batch=4)))
    assert_close(results, [train_plain("sgd", multipliers=[1] * len(BATCHES))] * 2)


def test_local_steps_keep_their_rate(monkeypatch):
    local = partial(train, sync=shoal.sync.LocalSGD(sync_every=2))
    scaled = local(None)
    impose(monkeypatch)
    assert torch.equal(scaled, local(None))


def test_a_cap_limits_the_batch_and_the_rate(monkeypatch):
    impose(monkeypatch, scaling="auto", batch_policy="capped:8")
    world = VirtualWorld(1, [VirtualEvent(kind="join", workers=3, at_step=2)])
    batches = [4] * 2 + [8] * 23
    multipliers = list_multipliers("sgd", batches, reference=4)
    assert_close(train(world), train_plain("sgd", batches=batches, multipliers=multipliers))


def test_a_rule_for_sgd_is_refused_for_adam(monkeypatch):
    impose(monkeypatch, scaling="dynamic")
    with pytest.raises(shoal.UsageError, match=r"has AdamW\. Use --scaling auto"):
        train(None, "adamw")


@pytest.mark.parametrize("text", ["", "sqrt", "auto:", "auto:0", "auto:1.5", "measured"])
def test_an_invalid_rule_is_refused(text):
    with pytest.raises(shoal.UsageError, match="--scaling"):
        RunOverrides(scaling=text)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("capped:64", {"batch_policy": "capped:64"}),
        ("proportional", {"batch_policy": "proportional"}),
        ("constant:64", {"global_batch": 64}),
        ("growing:64:0.5", {"global_batch": 64, "batch_growth": (0.5,)}),
    ],
)
@pytest.mark.parametrize("stored", ["capped:8", "growing:8"])
def test_a_batch_policy_replaces_that_of_a_resumed_run(text, expected, stored):
    earlier = add_batch_policy(RunOverrides(), stored)
    assert earlier.updated_by(add_batch_policy(RunOverrides(), text)).to_dict() == expected


@pytest.mark.parametrize(
    ("text", "global_batch"), [("capped", None), ("advised", None), ("capped:8", 16)]
)
def test_an_invalid_batch_policy_is_refused(text, global_batch):
    with pytest.raises(shoal.UsageError, match=r"batch.policy"):
        add_batch_policy(RunOverrides(global_batch=global_batch), text)


class Subclass(torch.optim.SGD):
    def step(self):
        super().step()
        super().step()


class Wrapper(torch.optim.Optimizer):
    """Like Lookahead, it has no hooks."""

    def __init__(self, groups):
        self.inner = torch.optim.SGD(groups)
        self.param_groups = self.inner.param_groups

    def step(self):
        self.inner.step()


def make_optimizer(kind=torch.optim.SGD, **options):
    groups = [{"params": [torch.zeros(1)], "lr": rate} for rate in (1.0, 2.0)]
    return kind(groups, **options)


def measure_update(optimizer):
    """Return the first group's update for a gradient of 1."""
    rates = [group["lr"] for group in optimizer.param_groups]
    first, second = (group["params"][0].zero_() for group in optimizer.param_groups)
    first.grad = second.grad = -torch.ones(1)
    optimizer.step()
    assert [group["lr"] for group in optimizer.param_groups] == rates
    assert first / rates[0] == second / rates[1]
    return first.item()


def attach(text, optimizer, own_rule=None):
    """Return a session in a step whose multiplier is 4."""
    session = Mock()
    session.executor.find_multiplier.return_value = 4
    session.executor.managed_optimizer.is_stepping.return_value = False
    session.worker_state.parts.on_added = []
    session.steps.on_commit = []
    session.steps.on_ranks_used = []
    ImposedScaling(text, own_rule or shoal.scaling.Unscaled(), [optimizer]).attach(session)
    return session


def close(session):
    for call in session.executor.managed_optimizer.undo_at_close.call_args_list:
        call.args[0]()


@pytest.mark.parametrize(("kind", "update"), [(torch.optim.SGD, 1), (Subclass, 2), (Wrapper, 1)])
def test_a_scripts_own_update_is_scaled_once_and_only_in_a_step(kind, update):
    make_optimizer()  # Its first instance gives SGD.step hooks, also for a subclass.
    optimizer = make_optimizer(kind)
    session = attach("auto", optimizer)
    (register,) = session.worker_state.parts.on_added
    register(Mock(source=getattr(optimizer, "inner", optimizer)))
    assert [measure_update(optimizer) for _ in range(2)] == [4 * update] * 2
    optimizer.param_groups[0]["lr"] = 0.5
    session.steps.plan = None
    assert measure_update(optimizer) == update / 2
    session.steps.plan = Mock()
    close(session)
    assert measure_update(optimizer) == update / 2


def test_the_rate_follows_the_batch_after_an_update_that_raised(caplog):
    optimizer = make_optimizer()
    session = attach("auto", optimizer)
    with pytest.raises(MemoryError):
        optimizer.step(Mock(side_effect=MemoryError))
    optimizer.param_groups[1]["lr"] = 0.5
    (begin_step,) = session.steps.on_ranks_used
    begin_step()
    assert [group["lr"] for group in optimizer.param_groups] == [1, 0.5]
    assert caplog.text.count("has that factor twice") == 1
    session.executor.find_multiplier.return_value = 2
    assert measure_update(optimizer) == 2
    close(session)


def test_a_registered_optimizer_is_checked_and_scaled_once():
    session, second = attach("linear", make_optimizer()), make_optimizer()
    (register,) = session.worker_state.parts.on_added
    for _ in range(2):
        register(Mock(source=second))
    assert measure_update(second) == 4
    with pytest.raises(shoal.UsageError, match="has Adam"):
        register(Mock(source=make_optimizer(torch.optim.Adam)))
    close(session)


@pytest.mark.parametrize(
    ("options", "rule"),
    [
        ({"dampening": 0.5}, shoal.scaling.Dynamic),
        ({"dampening": 0.5, "momentum": 0.5}, shoal.scaling.SquareRoot),
        ({"kind": torch.optim.Adam}, shoal.scaling.SquareRoot),
    ],
)
def test_the_rate_is_linear_only_if_all_optimizers_are_plain_sgd(options, rule):
    optimizers = [make_optimizer(), make_optimizer(**options)]
    assert type(ImposedScaling("auto", shoal.scaling.Unscaled(), optimizers).rule) is rule


def test_a_group_without_a_rate_cannot_be_scaled():
    optimizer = make_optimizer()
    optimizer.param_groups[1]["lr"] = None
    assert attach("unscaled", optimizer).steps.on_commit == []
    with pytest.raises(shoal.UsageError, match="needs a learning rate"):
        attach("auto", optimizer)


@pytest.mark.parametrize(
    ("text", "own", "batch"), [("auto:2", 4, 2), ("auto", 4, 4), ("auto", 0, 8)]
)
def test_the_options_reference_precedes_the_scripts_and_the_default(text, own, batch):
    rule = shoal.scaling.Linear(reference_batch=own) if own else shoal.scaling.Unscaled()
    imposed, session = ImposedScaling(text, rule, []), Mock()
    imposed.set_default_reference(8)
    imposed.attach(session)
    assert imposed.rule.reference_batch == batch
    assert session.executor.scaling.sees_accumulation == (batch == own)


@pytest.mark.parametrize(
    ("rank", "are_local", "notes"), [(0, False, 1), (1, False, 0), (0, True, 0)]
)
def test_only_rank_0_names_the_reference_of_shared_steps(rank, are_local, notes):
    session, step = attach("auto", make_optimizer()), Mock(start=0)
    session.steps.are_local = are_local
    step.plan.membership.ranks = (rank,)
    session.steps.on_commit[0](step)
    assert session.recorder.event.call_count == notes
    close(session)
