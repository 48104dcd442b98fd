"""Schedulers, written learning rates, several optimizers and fp16 match the plain loop."""

import json
from collections.abc import Callable
from dataclasses import dataclass, replace

import pytest
import torch
import torch.nn.functional as F
from torch import optim
from torch.optim import lr_scheduler as lrs

import shoal
from shoal.data import Order
from tests.fleet.small_fleet import classes, classifier
from tests.printed import list_warnings
from tests.support.threads import Ended, ThreadScript, run_workers

pytestmark = pytest.mark.slow

DATA = classes(25)  # with a global batch of 12, an epoch's last step has idle workers
EPOCHS = 4
DOUBLED = shoal.scaling.Linear(reference_batch=6)


def sgd(model):
    return [optim.SGD(model.parameters(), lr=0.1, momentum=0.9)]


def muon_and_adamw(model):
    matrices, rest = ([p for p in model.parameters() if p.dim() == d] for d in (2, 1))
    return [optim.Muon(matrices, lr=0.01), optim.AdamW(rest, lr=0.02)]


class WithoutRate(optim.Optimizer):
    def __init__(self, parameters):
        super().__init__(parameters, {})

    def step(self):
        for p in self.param_groups[0]["params"]:
            p.data -= 0.1 * p.grad


class WithFunction(lrs.LRScheduler):
    def __init__(self, optimizer):
        self.function = lambda step: 1 / (1 + step)
        super().__init__(optimizer)

    def get_lr(self):
        return [lr * self.function(self.last_epoch) for lr in self.base_lrs]


class Halve:
    def __init__(self, optimizer):
        self.group = optimizer.param_groups[0]

    def step(self):
        self.group["lr"] *= 0.5


def one_cycle(optimizer):
    return lrs.OneCycleLR(optimizer, optimizer.defaults["lr"], total_steps=3 * EPOCHS)


def sequential(optimizer):
    parts = [lrs.LinearLR(optimizer, total_iters=2), lrs.MultiStepLR(optimizer, [2, 5], 0.5)]
    return lrs.SequentialLR(optimizer, parts, [6])


@dataclass
class Script:
    """``when`` says who steps the schedulers: ``shoal``, or the loop at the given place."""

    scheduler: Callable | None = None
    when: str = "step"
    optimizers: Callable = sgd
    register: bool = False
    precision: str = "fp32"

    def build(self):
        model = classifier()
        optimizers = self.optimizers(model)
        schedulers = [self.scheduler(o) for o in optimizers] if self.scheduler else []

        def reach(*places):
            for one in schedulers if self.when in places else ():
                one.step(*[1.0] * isinstance(one, lrs.ReduceLROnPlateau))

        return model, optimizers, schedulers, reach

    def loss(self, logits, y, step):
        overflows = self.precision == "fp16" and step in (1, 3)
        return F.cross_entropy(logits.float(), y) * (1e4 if overflows else 0.1)

    def plain(self):
        model, optimizers, _, reach = self.build()
        scaler, rates = torch.amp.GradScaler("cpu", enabled=self.precision == "fp16"), {}
        for epoch in range(EPOCHS):
            reach("epoch_start")
            for rows in torch.as_tensor(Order(n=25, seed=0, epoch=epoch).take(0, 25)).split(12):
                model.zero_grad()
                for part in rows.split(4):
                    with torch.autocast("cpu", torch.float16, enabled=scaler.is_enabled()):
                        loss = self.loss(model(DATA[0][part]), DATA[1][part], len(rates))
                    scaler.scale(loss * (len(part) / len(rows))).backward()
                for optimizer in optimizers:
                    scaler.step(optimizer)
                scaler.update()
                rates[len(rates) + 1] = float(optimizers[0].param_groups[0].get("lr", 0))
                reach("step", "shoal")
            reach("epoch_end")
        return model.state_dict(), rates, scaler.get_scale()

    def train(self, world=None, *, stop_at=None, **options):
        model, optimizers, schedulers, reach = self.build()
        options = {"batch_policy": "constant:12", "precision": self.precision, **options}
        if self.when == "shoal":
            options["scheduler"] = schedulers
        rates = {}
        with shoal.init(model, optimizers, world=world, seed=0, **options) as fleet:
            if self.register:
                fleet.register("scheduler", schedulers[0])
            for _ in fleet.epochs(EPOCHS):
                reach("epoch_start")
                for x, y in fleet.batches(DATA, local_batch=4):
                    fleet.backward(self.loss(model(x), y, fleet.step_count))
                    is_last = fleet.sync_gradients
                    if fleet.step():
                        rates[fleet.step_count] = fleet.lr
                    if is_last:  # also after an aborted step
                        reach("step")
                    if fleet.step_count == stop_at:
                        fleet.stop()
                reach("epoch_end")
        return model.state_dict(), rates, fleet.loss_scale

    def check(self, *results):
        weights, rates, scale = self.plain()
        for result in results:
            assert result[1] == pytest.approx({step: rates[step] for step in result[1]})
            torch.testing.assert_close(result[0], weights)
            assert result[2] == scale


SCRIPTS = {
    "one_cycle": Script(one_cycle, register=True),
    "one_cycle_by_shoal": Script(one_cycle, "shoal"),
    "sequential": Script(sequential),
    "function_in_state": Script(WithFunction, register=True),
    "per_epoch": Script(lambda o: lrs.StepLR(o, 2), "epoch_end"),
    "plateau": Script(lambda o: lrs.ReduceLROnPlateau(o, patience=1), "epoch_end"),
    "writes": Script(Halve, "epoch_start"),
    "tensor_lr": Script(
        Halve, optimizers=lambda m: [optim.Adam(m.parameters(), torch.tensor(0.01))]
    ),
    "no_lr": Script(optimizers=lambda m: [WithoutRate(m.parameters())]),
    "muon_and_adamw": Script(WithFunction, optimizers=muon_and_adamw),
    "fp16": Script(one_cycle, precision="fp16"),
}
every_script = pytest.mark.parametrize("script", SCRIPTS.values(), ids=SCRIPTS)


@every_script
@pytest.mark.parametrize(
    "sync", [None, shoal.sync.Leader(sync_every=2, pull=0.1)], ids=["allreduce", "leader"]
)
@pytest.mark.ci_cases(
    "allreduce-one_cycle",
    "allreduce-one_cycle_by_shoal",
    "allreduce-sequential",
    "allreduce-function_in_state",
    "allreduce-per_epoch",
    "allreduce-plateau",
    "allreduce-writes",
    "allreduce-tensor_lr",
    "allreduce-no_lr",
    "allreduce-fp16",
    "leader-plateau",
    "leader-no_lr",
)
def test_alone_and_resumed(script, sync, tmp_path, caplog):
    options = {"sync": sync, "run_dir": tmp_path, "resume": True}
    for step in (4, 6):
        assert max(script.train(stop_at=step, **options)[1]) == step
    script.check(script.train(sync=sync), script.train(**options))
    assert not [r for r in caplog.records if r.name.endswith(("rates", "worker_state"))]


@every_script
@pytest.mark.parametrize("join", [5, 6])
def test_through_a_kill_and_a_join(script, join):
    killed, *results = run_workers(3, script.train, ThreadScript(kills={0: 1}, joins={2: join}))
    assert killed == Ended("killed")
    assert all(11 in result[1] for result in results)
    script.check(*results)


@pytest.mark.parametrize("name", ["one_cycle", "per_epoch", "plateau"])
def test_scaling_does_not_compound(name):
    expected = {step: 2 * lr for step, lr in SCRIPTS[name].plain()[1].items()}
    assert SCRIPTS[name].train(scaling=DOUBLED)[1] == pytest.approx(expected)


def test_a_write_over_a_scaled_rate_warns_and_the_advice_works(caplog):
    script = Script(Halve, "epoch_end")
    scaling = shoal.scaling.Linear(reference_batch=4)
    assert script.train(scaling=scaling, scheduler="manual")[1][12] == pytest.approx(0.3 / 8)
    assert list_warnings(caplog) == []
    script.train(scaling=scaling)
    assert 'scheduler="manual"' in caplog.text


def test_param_groups_show_the_scaled_rate_until_the_script_writes_one():
    model, (optimizer,), _, _ = Script().build()
    seen = []
    with shoal.init(model, optimizer, schedule=lambda samples: 0.5) as fleet:
        for x, _ in fleet.steps(DATA, local_batch=4, max_steps=4):
            optimizer.load_state_dict(
                optimizer.state_dict()
                | {"param_groups": json.loads(json.dumps(optimizer.state_dict()["param_groups"]))}
            )
            if fleet.step_count == 2:
                optimizer.param_groups[0]["lr"] = 0.05
            fleet.backward(model(x).mean())
            fleet.step()
            seen.append((fleet.lr, optimizer.param_groups[0]["lr"]))
    assert seen == [(0.05, 0.05)] * 2 + [(0.025, 0.05)] * 2


def test_a_resize_does_not_distort_a_scheduler_that_shoal_steps(tmp_path):
    script = SCRIPTS["one_cycle_by_shoal"]
    script.train(run_dir=tmp_path, stop_at=3)
    rates = script.train(run_dir=tmp_path, resume=True, batch_policy="constant:24")[1]
    expected = script.plain()[1]
    assert list(rates.values()) == [expected[step] for step in (4, 6, 7, 9, 10, 12)]


@pytest.mark.parametrize("name", ["one_cycle", "sequential", "function_in_state", "writes"])
def test_keep_lr_false_lowers_the_whole_schedule(name, tmp_path):
    SCRIPTS[name].train(run_dir=tmp_path, stop_at=4)
    lower = replace(SCRIPTS[name], optimizers=lambda m: [optim.SGD(m.parameters(), 0.01, 0.9)])
    rates = lower.train(run_dir=tmp_path, resume=True, keep_lr=False)[1]
    assert list(rates.values()) == pytest.approx(list(lower.plain()[1].values())[4:])


@pytest.mark.parametrize("options", [{"drop_last": True}, {"limit_steps": 2}])
def test_a_scheduler_that_shoal_steps_follows_short_epochs(options):
    model, optimizers, (scheduler,), _ = Script(one_cycle).build()
    with shoal.init(model, optimizers, scheduler=scheduler) as fleet:
        for x, _ in fleet.steps(DATA, local_batch=7, max_steps=12, **options):
            assert scheduler.last_epoch == fleet.step_count
            fleet.backward(model(x).mean())
            fleet.step()
    assert scheduler.last_epoch == 12


def test_fp16_skips_the_same_steps_with_exact_sums_and_noise_estimates():
    script = SCRIPTS["fp16"]
    script.check(*run_workers(2, lambda world: script.train(world, deterministic=True)))
    weights, _, scale = script.train(scaling=shoal.scaling.AdaScale(reference_batch=4))
    assert scale == 2**14 and all(value.isfinite().all() for value in weights.values())


def test_a_group_added_to_the_first_of_two_optimizers_reaches_a_joiner():
    def worker(world=None):
        model = classifier()
        first, second, *rest = model.parameters()
        optimizers = [optim.SGD([first], 0.1, 0.9), optim.Adam([second])]
        with shoal.init(model, optimizers, world=world, batch_policy="constant:12") as fleet:
            for x, y in fleet.steps(DATA, local_batch=4, max_steps=8):
                fleet.backward(F.cross_entropy(model(x), y))
                if fleet.step() and fleet.step_count == 1:
                    optimizers[0].add_param_group({"params": rest, "lr": 0.3})
        return model.state_dict()

    torch.testing.assert_close(run_workers(2, worker, ThreadScript(joins={1: 4}))[1], worker())


@pytest.mark.parametrize("when", ["step", "shoal"])
def test_accelerate_wrappers_and_a_transformers_scheduler(when, tmp_path):
    prepare = pytest.importorskip("accelerate").Accelerator(cpu=True).prepare
    cosine = pytest.importorskip("transformers").get_cosine_schedule_with_warmup
    script = Script(lambda o: prepare(cosine(o, 2, 12)), when, lambda m: [prepare(*sgd(m))])
    script.train(run_dir=tmp_path, stop_at=4)
    script.check(script.train(run_dir=tmp_path, resume=True))


@pytest.mark.parametrize(
    ("script", "options", "message"),
    [
        (Script(lrs.ReduceLROnPlateau, "shoal"), {}, "Step other schedulers in your loop"),
        (Script(lambda _: one_cycle(*sgd(classifier())), "shoal"), {}, "another optimizer"),
        (Script(optimizers=lambda m: sgd(m) + sgd(m)), {}, "0.weight is in two optimizers"),
        (Script(optimizers=lambda m: sgd(m.half())), {"precision": "fp16"}, r"model.float\(\)"),
        (SCRIPTS["no_lr"], {"schedule": lambda samples: 1}, "has no lr"),
        (Script(), {"schedule": lambda samples: None}, "returned None at 0 samples"),
        (Script(), {"schedule": shoal.schedules.cosine}, r"such as shoal.schedules.cosine\(\)"),
    ],
)
def test_bad_settings(script, options, message):
    with pytest.raises(shoal.UsageError, match=message):
        script.train(**options)


def test_a_scheduler_is_not_stepped_by_both_the_script_and_shoal():
    model, optimizers, (scheduler,), _ = Script(one_cycle).build()
    fleet = shoal.init(model, optimizers, scheduler=scheduler)
    with pytest.raises(shoal.UsageError, match="Remove either"), fleet:
        for x, _ in fleet.batches(DATA, local_batch=4):
            fleet.backward(model(x).mean())
            fleet.step()
            scheduler.step()
