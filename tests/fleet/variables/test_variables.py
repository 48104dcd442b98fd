"""The script's own variables: each is reported, and ordinary ones cause no warning."""

import argparse
import collections
import copy
import dataclasses
import gc
import itertools
import logging
import math
import random
import re
import sys
import time
import types
import weakref

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import LambdaLR
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader, TensorDataset

import shoal
from shoal.errors import UsageError
from tests.support.threads import run_workers

X = torch.arange(8.0)[:, None] / 8
best_score = math.inf


def start(model=None, **options):
    torch.manual_seed(0)
    model = nn.Linear(1, 1) if model is None else model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    return model, optimizer, shoal.init(model, optimizer, batch_policy="constant:2", **options)


def warnings_of(caplog):
    return [record.message for record in caplog.records if record.name.startswith("shoal")]


def reported(caplog):
    """Return the names in the messages, in their order."""
    lists = re.findall(r"Training changes (.*?), which", caplog.text)
    return [name for names in lists for name in names.split(", ")]


def noted(caveats):
    lists = re.findall(r"would not get `(.*?)`\. Register", caveats.getvalue())
    return [name for names in lists for name in names.split("`, `")]


def run_steps(fleet, model, after_step, steps=4, data=X):
    with fleet:
        for x in fleet.steps(data, local_batch=1, max_steps=steps):
            fleet.backward(model(x[0] if isinstance(x, list | tuple) else x).square().mean())
            if fleet.step():
                after_step()


class Meter:
    def __init__(self):
        self.total = 0.0

    def update(self, value):
        self.total += value

    def reset(self):
        self.total = 0.0


class Stopper:
    def __init__(self):
        self.best = math.inf
        self.calls = 0

    def should_stop(self, loss):
        self.calls += 1
        self.best = min(self.best, loss)
        return self.calls > 99


def keep_best(score):
    global best_score
    best_score = min(best_score, score)


def train_with_state(world=None, stop=None, **options):
    model, _, fleet = start(world=world, **options)
    averaged = AveragedModel(model)
    shadow = {name: p.detach().clone() for name, p in model.named_parameters()}
    large = torch.zeros(100, 100)
    noise = np.random.default_rng(0)
    arguments = argparse.Namespace(rate=0.5, seen=0)
    stopper = Stopper()
    updates = 0
    best = None
    with fleet:
        for _ in fleet.epochs(3):
            for x in fleet.batches(X, local_batch=1):
                fleet.backward(model(x).square().mean() * min(1, (updates + 1) / 8))
                if fleet.step():
                    updates += 1
                    arguments.seen += 2
                    averaged.update_parameters(model)
                    large.data.add_(noise.random())
                    for name, parameter in model.named_parameters():
                        shadow[name].lerp_(parameter.detach(), arguments.rate)
                    if stopper.should_stop(model.weight.item()) or fleet.step_count == stop:
                        fleet.stop()
                    if fleet.step_count == 2:
                        best = copy.deepcopy(model.state_dict())
    numbers = [updates, arguments.seen, stopper.calls, stopper.best]
    return [numbers, model.state_dict(), averaged.state_dict(), shadow, large, dict(best)]


def test_each_variable_gets_one_message_and_the_likeliest_comes_first(tmp_path, caplog):
    train_with_state(run_dir=tmp_path)
    first, *_, later = warnings_of(caplog)
    counters = ["arguments.seen", "stopper.calls"]
    assert reported(caplog) == [
        "averaged",
        "large",
        "shadow",
        "noise",
        *counters,
        "stopper.best",
        "updates",
        "best",
    ]
    assert '`fleet.register("averaged", averaged)`' in first
    assert later.startswith("Training changes best, which")


def test_a_run_without_joins_or_checkpoints_is_not_reported(caplog):
    train_with_state()
    assert not warnings_of(caplog)


def test_strict_mode_stops_with_the_message_and_ignore_prints_nothing(tmp_path, caplog):
    with pytest.raises(UsageError, match=r"Training changes averaged.*\nTraining changes large"):
        train_with_state(unregistered_state="error")
    train_with_state(run_dir=tmp_path, unregistered_state="ignore")
    assert not warnings_of(caplog)
    with pytest.raises(UsageError, match=r"unregistered_state must be .* got 'strict'"):
        start(unregistered_state="strict")


def test_what_only_another_rank_changes_is_reported(caplog):
    def worker(world):
        model, _, fleet = start(world=world)
        stopper = Stopper()
        run_steps(fleet, model, lambda: fleet.rank == 1 and stopper.should_stop(math.inf))

    run_workers(2, worker)
    assert reported(caplog) == ["stopper.calls"]


@pytest.mark.parametrize("is_copy", [False, True])
def test_a_dict_that_only_wraps_the_weights_gets_no_line_to_register_it(is_copy, tmp_path, caplog):
    model, optimizer, fleet = start(run_dir=tmp_path)
    optimizer.param_groups[0]["momentum"] = 0.9
    checkpoint = None

    def save():
        nonlocal checkpoint
        checkpoint = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": 1}
        checkpoint = copy.deepcopy(checkpoint) if is_copy else checkpoint

    run_steps(fleet, model, save)
    assert reported(caplog) == ["checkpoint"]
    assert ("fleet.register(" in caplog.text, "ignore_state" in caplog.text) == (is_copy, True)


def test_a_global_that_a_function_changes_is_reported(tmp_path, caplog, monkeypatch):
    monkeypatch.setitem(globals(), "best_score", math.inf)
    model, _, fleet = start(run_dir=tmp_path)
    with fleet:
        for epoch in fleet.epochs(1):
            for x in fleet.batches(X, local_batch=2):
                fleet.backward(model(x).mean())
                fleet.step()
            keep_best(epoch)
    assert reported(caplog) == ["best_score"]


def test_a_registered_value_that_is_assigned_anew_is_reported(tmp_path, caplog):
    model, _, fleet = start(run_dir=tmp_path)
    average = fleet.register("average", torch.zeros(1, 1))
    with fleet:
        for x in fleet.steps(X, local_batch=2, max_steps=2):
            fleet.backward(model(x).mean())
            if fleet.step():
                average = average.lerp(model.weight.detach(), 0.5)
    assert reported(caplog) == ["average"]


class Trainer:
    def __init__(self, run_dir):
        self.model, _, self.fleet = start(run_dir=run_dir)
        self.steps = 0
        self.loss = None
        self.started = 0.0

    def fit(self):
        with self.fleet:
            for x in self.fleet.steps(X, local_batch=2, max_steps=3):
                self.started = time.time()
                self.train_step(x)

    def train_step(self, x):
        self.loss = self.model(x).mean() / (1 + self.steps)
        self.fleet.backward(self.loss)
        self.steps += self.fleet.step()
        assert time.time() >= self.started


def test_the_attributes_of_a_trainer_class_are_variables(tmp_path, caplog, caveats):
    Trainer(tmp_path).fit()
    assert reported(caplog)[0] == "self.steps"
    assert "self.loss" in noted(caveats) and "self.loss" not in caplog.text


def test_a_schedules_function_does_not_hide_its_trainer(tmp_path, caplog):
    trainer = Trainer(tmp_path)
    trainer.scheduler = LambdaLR(trainer.fleet.optimizer, lambda step: 1 + 0 * trainer.started)
    trainer.fit()
    assert "self.steps" in reported(caplog)


def test_a_flag_and_a_trackers_step_are_reported_and_locals_stay(tmp_path, caplog):
    model, _, fleet = start(run_dir=tmp_path)
    writer = types.SimpleNamespace(add_scalar=lambda *_: None, lookup=locals().get)
    phase = logged = 0
    with fleet:
        for x in fleet.steps(X, local_batch=2, max_steps=4):
            fleet.backward(model(x).mean() * (1 + phase))
            fleet.step()
            writer.add_scalar("loss", 0.0, logged)
            logged += 1
            if fleet.step_count % 2 == 0:
                phase = 1
    assert sorted(reported(caplog)) == ["logged", "phase"]
    assert writer.lookup("model") is model


@pytest.mark.parametrize("declares", [False, True])
def test_meters_and_timers_are_named_and_can_be_declared(declares, tmp_path, caplog, caveats):
    tqdm = pytest.importorskip("tqdm").tqdm
    model, optimizer, fleet = start(run_dir=tmp_path)
    scheduler = LambdaLR(optimizer, lambda step: 1 / (1 + step))
    average = fleet.register("average", AveragedModel(model))
    parameters, weights = list(model.parameters()), model.state_dict()
    generator = torch.Generator().manual_seed(0)
    loader = DataLoader(X, 2, shuffle=True, generator=generator)
    logger = logging.getLogger("script")
    losses, history = [], {"loss": []}
    meter, step_time = Meter(), Meter()
    running, total, elapsed, window = 0.0, 0.0, 0.0, 0.0
    x, loss, epoch = X[:1], None, -1
    last = time.perf_counter()
    names = ["losses", "history", "meter", "step_time", "running", "total", "elapsed", "window"]
    names += ["x", "loss", "epoch", "last"]
    if declares:
        fleet.ignore_state(*names)
    with fleet, tqdm(total=12) as bar, (tmp_path / "log").open("w") as file:
        for epoch in fleet.epochs(3):
            total = 0.0
            for x in fleet.batches(loader):
                loss = model(x).square().mean()
                fleet.backward(loss)
                nn.utils.clip_grad_norm_(parameters, 1.0)
                if fleet.step():
                    scheduler.step()
                    average.update_parameters(model)
                losses.append(loss.item())
                history["loss"].append(loss.detach())
                meter.update(loss.item())
                total += loss.item()
                running = 0.9 * running + 0.1 * loss.item()
                now = time.perf_counter()
                step_time.update(now - last)
                elapsed += now - last
                last = now
                window += loss.item()
                if fleet.step_count % 3 == 0:
                    file.write(str(fleet.all_reduce(window)))
                    window = 0.0
                bar.update()
                bar.set_postfix(loss=f"{running:.2f}")
            file.write(f"{epoch} {total} {meter.total} {elapsed} {step_time.total}")
            meter.reset()
            mean = sum(losses) / len(losses)
            logger.info("mean %s", mean)
    print(losses[-1], history, weights)
    assert {name.partition(".")[0] for name in reported(caplog) + noted(caveats)} == set(
        () if declares else names
    )
    assert set(reported(caplog)) <= {"x", "epoch"}


class WindowMeter(Meter):
    def __init__(self):
        super().__init__()
        self.format = "{:.2f}"
        self.recent = collections.deque(maxlen=3)

    def update(self, value):
        super().update(value)
        self.recent.append(value)


def test_a_meters_attributes_share_one_note(tmp_path, caveats):
    model, _, fleet = start(run_dir=tmp_path)
    meter = types.SimpleNamespace(total=0.0, count=0)

    def update():
        meter.total += 0.5
        meter.count += 1

    run_steps(fleet, model, update)
    assert "would not get `meter.count`, `meter.total`." in caveats.getvalue()


def test_meters_that_each_epoch_creates_on_first_use_are_left_to_the_check(
    tmp_path, caplog, caveats
):
    def train_epoch():
        log = types.SimpleNamespace(meters=collections.defaultdict(WindowMeter))
        by_name = {}
        features = {}
        for x in fleet.batches(X, local_batch=2):
            loss = model(x).square().mean()
            fleet.backward(loss)
            fleet.step()
            log.meters["loss"].update(loss.item())
            by_name.setdefault("loss", Meter()).update(loss.item())
            features["last"] = types.SimpleNamespace(weight=0.5, inputs=x.clone())

    model, _, fleet = start(run_dir=tmp_path)
    with fleet:
        for _ in fleet.epochs(5):
            train_epoch()
    assert reported(caplog) == ["features"]
    assert set(noted(caveats)) == {"log.meters", "by_name"}


@pytest.mark.filterwarnings("ignore:.*torch.jit")
@pytest.mark.skipif(not hasattr(torch.jit, "script"), reason="this torch has no TorchScript")
def test_a_traced_module_has_no_unregistered_state(tmp_path, caplog):
    model, _, fleet = start(lambda: torch.jit.trace(nn.Linear(1, 1), X), run_dir=tmp_path)
    with fleet:
        for _ in fleet.epochs(5):
            for x in fleet.batches(X, local_batch=2):
                fleet.backward(model(x).square().mean())
                fleet.step()
    assert reported(caplog) == []


def test_objects_that_a_registered_object_declares_are_not_reported(tmp_path, caplog):
    model, _, fleet = start(run_dir=tmp_path)
    stopper = Stopper()
    adapter = types.SimpleNamespace(
        state_dict=dict, load_state_dict=id, carried_objects=lambda held=stopper: [held]
    )
    fleet.register("adapter", adapter)
    with fleet:
        for x in fleet.steps(X, local_batch=2, max_steps=2):
            fleet.backward(model(x).mean())
            if fleet.step() and stopper.should_stop(0):
                fleet.stop()
    assert not warnings_of(caplog)


class Mixer:
    """Its state_dict omits the generator, and holds values other than tensors and numbers."""

    def __init__(self):
        self.generator = np.random.default_rng(0)
        self.calls = 0
        self.mean = None
        self.window = collections.deque(maxlen=2)

    def update(self):
        self.calls += 1
        self.mean = np.full(2, self.calls / 2)
        self.window.append(self.calls)
        return self.generator.random()

    def state_dict(self):
        return {"calls": self.calls, "mean": self.mean, "window": self.window}

    def load_state_dict(self, state):
        vars(self).update(state)


def train_mixer(steps, **options):
    model, _, fleet = start(**options)
    mixer = fleet.register("mixer", Mixer())
    run_steps(fleet, model, mixer.update, steps)
    return mixer


def test_what_a_registered_objects_state_dict_omits_is_reported(tmp_path, caplog):
    train_mixer(4, run_dir=tmp_path)
    assert reported(caplog) == ["mixer.generator"]
    assert 'fleet.register("mixer.generator", mixer.generator, per_rank="auto")' in caplog.text


def test_a_state_dict_may_hold_arrays_and_deques(tmp_path):
    options = {"run_dir": tmp_path}
    train_mixer(3, **options)
    resumed, expected = train_mixer(4, resume=True, **options), train_mixer(4)
    assert resumed.mean.tolist() == [2, 2]
    assert (resumed.window, resumed.window.maxlen) == (expected.window, 2)


@pytest.mark.parametrize("per_rank", [False, True])
def test_a_counter_in_a_registered_modules_child_is_reported(per_rank, tmp_path, caplog):
    model, _, fleet = start(run_dir=tmp_path)
    teacher = fleet.register("teacher", nn.Sequential(Annealed()), per_rank=per_rank)
    run_steps(fleet, model, lambda: teacher(X))
    assert reported(caplog) == ["teacher[0].steps"]
    assert ("per_rank=True)`" in caplog.text) == per_rank


def test_the_advice_for_objects_in_a_container_works(tmp_path, caplog):
    def train(steps, lines=(), **options):
        model, _, fleet = start(**options)
        helpers = {"stopper": Stopper(), "average": AveragedModel(model)}
        helpers["masker"] = types.SimpleNamespace(mask=None)
        for line in lines:
            exec(line, {"fleet": fleet, "helpers": helpers})

        def update():
            helpers["stopper"].calls += 1
            if fleet.step_count == 1:
                helpers["masker"].mask = model.weight.detach() > 0
            helpers["average"].update_parameters(model)

        run_steps(fleet, model, update, steps)
        return helpers["stopper"].calls, helpers["masker"].mask, helpers["average"].state_dict()

    expected = train(4, run_dir=tmp_path / "first")
    lines = re.findall(r"`(fleet.register.*?)`", caplog.text)
    train(2, lines, run_dir=tmp_path / "second")
    torch.testing.assert_close(train(4, lines, run_dir=tmp_path / "second", resume=True), expected)


def test_looking_keeps_no_tensor_alive(tmp_path):
    model, _, fleet = start(run_dir=tmp_path)
    large = torch.zeros(200, 200)
    with fleet:
        for x in fleet.steps(X, local_batch=2, max_steps=4):
            fleet.backward(model(x).mean())
            fleet.step()
            old = weakref.ref(large)
            large = large + 1
            assert old() is None


class Annealed(nn.Linear):
    def __init__(self):
        super().__init__(1, 1)
        self.steps = 0
        self.register_buffer("constant", torch.ones(1), persistent=False)

    def forward(self, x):
        self.steps += 1
        return super().forward(x) * min(1.0, self.steps / 8) * self.constant


class Centered(Annealed):
    def __init__(self):
        super().__init__()
        self.center = torch.zeros(1)
        self.last_output = None
        self.cached_length = 0

    def forward(self, x):
        self.cached_length = max(self.cached_length, self.steps)
        self.center = 0.9 * self.center + 0.1 * self.weight.detach()[0]
        self.last_output = (super().forward(x) - self.center).detach()
        return super().forward(x) - self.center


def train_module(kind, steps, **options):
    model, _, fleet = start(kind, **options)
    with fleet:
        for x in fleet.steps(X, local_batch=2, max_steps=steps):
            fleet.backward(model(x).square().mean())
            fleet.step()
    return model.steps, model.weight


def test_a_modules_attributes_survive_a_resume(tmp_path, caplog):
    train_module(Annealed, 3, run_dir=tmp_path)
    resumed = train_module(Annealed, 6, resume=True, run_dir=tmp_path)
    torch.testing.assert_close(resumed, train_module(Annealed, 6))
    assert not reported(caplog)


def test_a_modules_attributes_that_are_not_carried_are_reported(tmp_path, caplog):
    train_module(Centered, 3, run_dir=tmp_path)
    assert {*reported(caplog)} == {
        f"model.{n}" for n in ("center", "last_output", "steps", "cached_length")
    }


def test_a_registered_container_keeps_its_aliases_and_spares_replaced_items(tmp_path):
    def train(steps, **options):
        model, _, fleet = start(**options)
        state = {"sums": {"weight": torch.zeros(1, 1)}, "steps": [], "best": model.weight.detach()}
        total, steps_done = state["sums"]["weight"], state["steps"]
        fleet.register("state", state)
        with fleet:
            for x in fleet.steps(X, local_batch=2, max_steps=steps):
                fleet.backward(model(x).square().mean())
                if fleet.step():
                    total += model.weight.detach()
                    steps_done.append(fleet.step_count)
                    if fleet.step_count == 1:
                        state["best"] = model.weight.detach().clone()
        return state, model.weight

    train(3, run_dir=tmp_path)
    torch.testing.assert_close(train(6, run_dir=tmp_path, resume=True), train(6))


@pytest.mark.parametrize("holder", ["variable", "closure", "attribute", "hidden"])
@pytest.mark.fast_cases(1)
@pytest.mark.ci_cases("hidden")
def test_an_unregistered_scheduler_is_found_or_reported(holder, tmp_path, caplog):
    def make_step(optimizer):
        scheduler = LambdaLR(optimizer, lambda step: 0.5**step)
        return {
            "variable": scheduler,
            "closure": types.SimpleNamespace(step=lambda: scheduler.step()),
            "attribute": types.SimpleNamespace(step=scheduler.step),
            "hidden": types.SimpleNamespace(step=iter(scheduler.step, 0).__next__),
        }[holder]

    def train(steps, **options):
        model, optimizer, fleet = start(run_dir=tmp_path, **options)
        schedule = make_step(optimizer)
        gc.freeze()
        with fleet:
            for x in fleet.steps(X, local_batch=2, max_steps=steps):
                fleet.backward(model(x).mean())
                if fleet.step():
                    schedule.step()
        return fleet.lr

    train(3)
    if holder == "hidden":
        assert caplog.text.count("a scheduler that is in none of the script's variables") == 1
    else:
        assert train(6, resume=True) == 0.1 * 0.5**5
        assert not warnings_of(caplog)


def train_one_epoch(model, optimizer, fleet, stop):
    pending = 0
    total = 0.0
    optimizer.zero_grad()
    for x in fleet.batches(X, local_batch=1):
        loss = model(x).square().mean()
        loss.backward()
        total += loss.item()
        pending += 1
        if pending == 3:
            optimizer.step()
            optimizer.zero_grad()
            pending = 0
        if fleet.step_count + 1 == stop:
            fleet.stop()
    if pending and not (stop and fleet.step_count >= stop):
        optimizer.step()
    return total


def train_with_own_count(world=None, stop=None, **options):
    torch.manual_seed(0)
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with shoal.init(model, optimizer, world=world, **options) as fleet:
        for _ in fleet.epochs(3):
            train_one_epoch(model, optimizer, fleet, stop)
    return model.state_dict()


def test_a_count_that_each_epoch_starts_again_is_only_noted(tmp_path, caplog, caveats):
    train_with_own_count(run_dir=tmp_path)
    assert noted(caveats) == ["pending", "total"] and not reported(caplog)


# Each place is a function that returns what the script keeps, a function that advances it, and one that
# reads it. The functions get the kept object as an argument, so that they are no second path to it.


@dataclasses.dataclass(slots=True)
class Slotted:
    steps: int = 0


class AttributeDict(dict):
    __setattr__ = dict.__setitem__
    __getattr__ = dict.__getitem__


class Curriculum(TensorDataset):
    level = 0


class Criterion(nn.Module):
    def __init__(self):
        super().__init__()
        self.centre = torch.zeros(())
        self.register_buffer("cache", torch.zeros(()), persistent=False)


class Window:
    def __init__(self):
        self.values = collections.deque(maxlen=3)


def make_class():
    class Clock:
        ticks = 0

    return Clock


def make_closure():
    calls = 0

    def count(by=1):
        nonlocal calls
        calls += by
        return calls

    return count


def make_library_holder():
    holder = collections.UserDict()
    holder["step"] = 0
    return holder


def attribute(make, name):
    def advance(kept):
        setattr(kept, name, getattr(kept, name) + 1)

    return make, advance, lambda kept: float(getattr(kept, name))


def add_window(kept):
    kept.setdefault("size", Window()).values.append(len(kept["size"].values))


def draw(generator):
    return torch.rand(1, generator=generator).item()


PLACES = {
    "kept.steps": attribute(Slotted, "steps"),
    "kept.ticks": attribute(make_class, "ticks"),
    "kept.level": attribute(lambda: Curriculum(X), "level"),
    "kept.centre": attribute(Criterion, "centre"),
    "kept.cache": attribute(Criterion, "cache"),
    "kept.calls": (make_closure, lambda kept: kept(), lambda kept: kept(0)),
    "kept.data": (make_library_holder, lambda k: k.update(step=k["step"] + 1), lambda k: k["step"]),
    "kept (attribute dict)": attribute(lambda: AttributeDict(step=0), "step"),
    "kept (count)": (lambda: itertools.count(5, 2), next, next),
    "kept (list iterator)": (lambda: iter(list(range(99))), next, next),
    "kept (generator)": (torch.Generator, draw, draw),
    "kept (array)": (lambda: np.zeros(3), lambda kept: kept.__iadd__(1), np.sum),
    "kept (set)": (set, lambda kept: kept.add(len(kept)), sorted),
    "kept (new objects)": (dict, add_window, lambda kept: repr(kept["size"].values)),
    "kept (long list)": (lambda: [0] * 9999, lambda k: k.__setitem__(5001, k[5001] + 1), sum),
    "kept (row of a large tensor)": (lambda: torch.zeros(9999, 64), lambda k: k.data[777].add_(1), torch.sum),
}  # fmt: skip


def draw_forever(items):
    while True:
        yield from items


ITERATORS = {
    "cycle": lambda: itertools.cycle([1, 2, 3]),
    "generator": lambda: draw_forever(range(50)),
    "loader": lambda: iter(DataLoader(X)),
    "map": lambda: map(float, range(50)),
}


def train_place(place, steps, **options):
    model, _, fleet = start(**options)
    kept = place[0]()
    data = kept if isinstance(kept, Curriculum) else X
    with fleet:
        for x in fleet.steps(data, local_batch=2, max_steps=steps):
            fleet.backward(model(x[0]).mean())
            if fleet.step():
                place[1](kept)
    return place[2](kept)


@pytest.mark.parametrize("name", PLACES)
@pytest.mark.fast_cases(1)
def test_each_place_is_reported(name, tmp_path, caplog):
    train_place(PLACES[name], 6, run_dir=tmp_path)
    assert reported(caplog) == [name.partition(" ")[0]]


@pytest.mark.parametrize("name", ITERATORS)
@pytest.mark.fast_cases(1)
def test_an_iterator_is_named(name, tmp_path, caplog):
    place = ITERATORS[name], next, id
    train_place(place, 3, run_dir=tmp_path / "plain")
    assert reported(caplog) == ["kept"]


def test_a_global_of_a_module_that_no_variable_refers_to_is_found(tmp_path, caplog):
    def train(steps, **options):
        sys.modules["helper"] = types.ModuleType("helper")
        vars(sys.modules["helper"]).update(__file__=str(tmp_path / "helper.py"), global_step=0)
        place = attribute(None, "global_step")
        model, _, fleet = start(**options)
        run_steps(fleet, model, lambda: place[1](sys.modules["helper"]), steps)
        return sys.modules["helper"].global_step

    try:
        train(3, run_dir=tmp_path / "plain")
    finally:
        del sys.modules["helper"]
    assert reported(caplog) == ["helper.global_step"]


def test_a_loader_that_is_zipped_with_the_batches_is_reported(tmp_path, caplog):
    model, _, fleet = start(run_dir=tmp_path)
    with fleet:
        for _ in fleet.epochs(1):
            gc.collect(1)
            for x, y in zip(fleet.batches(X, local_batch=2), DataLoader(X, 2), strict=False):
                fleet.backward((model(x) - y).mean())
                fleet.step()
    assert reported(caplog) == ["zip()"]


def test_a_best_score_that_first_changes_late_is_reported(tmp_path, caplog):
    model, _, fleet = start(run_dir=tmp_path)
    best = 0.0
    with fleet:
        for epoch in fleet.epochs(5):
            for x in fleet.batches(X[:2], local_batch=2):
                fleet.backward(model(x).mean())
                fleet.step()
            assert bool(reported(caplog)) == (best > 0)
            best = max(best, epoch - 2.0)
    assert reported(caplog) == ["best"]


class Hostile:
    calls = 0

    def fail(self, *_):
        raise RuntimeError("The search ran the script's code.")

    __getattribute__ = __eq__ = __hash__ = __len__ = __iter__ = __bool__ = __repr__ = fail
    __class__ = __dict__ = property(fail)


class HostileList(list):
    __len__ = __iter__ = __getitem__ = __eq__ = Hostile.fail


def test_the_search_runs_none_of_the_scripts_code(tmp_path, caplog):
    model, _, fleet = start(run_dir=tmp_path)
    holder = types.SimpleNamespace(items=HostileList([Hostile()]), last=Hostile())

    def change():
        holder.items.append(Hostile())
        holder.last = Hostile()

    run_steps(fleet, model, change)
    assert "holder.items" in caplog.text and "holder.last" in caplog.text


class Mixin:
    pass


class WithMixin(nn.Linear, Mixin):
    """Like a Hugging Face model or DDP, it has a base class that comes after ``nn.Module``."""


class WithExtraState(WithMixin):
    def get_extra_state(self):
        return self.history

    def set_extra_state(self, state):
        self.history = state


@pytest.mark.parametrize("kind", [WithMixin, WithExtraState])
def test_a_module_with_a_mixin_is_reported_unless_it_has_extra_state(
    kind, tmp_path, caplog, caveats
):
    def build():
        model = kind(1, 1)
        model.history = []
        return model

    model, _, fleet = start(build, run_dir=tmp_path)
    run_steps(fleet, model, lambda: model.history.append(model.weight.detach().clone()))
    assert reported(caplog) + noted(caveats) == (["model.history"] if kind is WithMixin else [])


def test_one_saved_leaf_covers_one_counter(tmp_path, caplog):
    model, _, fleet = start(run_dir=tmp_path)
    state = types.SimpleNamespace(forgotten=0, saved=0, phase=0, centre=torch.zeros(99))
    noise = random.Random(0)

    def save():
        copies = {"centre": state.centre.clone(), "noise": noise.getstate()}
        return {"saved": state.saved, "version": 1, **copies}

    def change():
        state.forgotten += 1
        state.saved += 1
        state.phase = int(state.saved > 1)
        state.centre = state.centre + noise.random()

    fleet.register("state", save=save, load=id)
    run_steps(fleet, model, change)
    assert reported(caplog) == ["state.forgotten", "state.phase"]


def test_what_a_save_function_omits_of_an_object_is_named_by_itself(tmp_path, caplog):
    class Average:
        def __init__(self):
            self.shadow = torch.zeros(99)
            self.decay = 0.0

        def state_dict(self):
            return {"shadow": self.shadow}

        def load_state_dict(self, state):
            self.shadow.copy_(state["shadow"])

    def change():
        average.shadow += 1
        average.decay += 0.25

    model, _, fleet = start(run_dir=tmp_path)
    average = Average()
    fleet.register("state", save=average.state_dict, load=average.load_state_dict)
    run_steps(fleet, model, change)
    assert reported(caplog) == ["average.decay"]
    assert 'setattr(average, "decay", v)' in caplog.text


def test_a_method_of_pythons_global_generator_is_not_reported(tmp_path, caplog):
    from random import randrange

    model, _, fleet = start(run_dir=tmp_path)
    run_steps(fleet, model, lambda: randrange(9))
    assert not warnings_of(caplog)


@pytest.mark.filterwarnings("ignore:.set_vital")
def test_the_iterator_of_a_registered_loader_is_not_reported():
    stateful = pytest.importorskip("torchdata.stateful_dataloader")
    model, _, fleet = start(unregistered_state="error")
    loader = fleet.register("loader", stateful.StatefulDataLoader(X, batch_size=4))
    batches = iter(loader)

    def draw():
        nonlocal batches
        if next(batches, None) is None:
            batches = iter(loader)

    run_steps(fleet, model, draw)
    assert fleet.step_count == 4


def test_a_total_or_a_list_is_reported_once_a_resume_has_lost_it(tmp_path, caplog):
    def train(steps, **options):
        model, _, fleet = start(run_dir=tmp_path, **options)
        kl_weight = 0.0
        losses = []

        def update():
            nonlocal kl_weight
            kl_weight += 1e-4
            losses.append(0.5)

        run_steps(fleet, model, update, steps)

    train(4)
    assert not reported(caplog)
    train(8, resume=True)
    assert sorted(reported(caplog)) == ["kl_weight", "losses"]


def test_what_begins_to_change_too_late_for_the_check_is_reported(tmp_path, caplog, caveats):
    model, _, fleet = start(run_dir=tmp_path)
    early, late = [], []
    run_steps(fleet, model, lambda: (early if fleet.step_count < 18 else late).append(0.5), 20)
    assert (noted(caveats), reported(caplog)) == (["early"], ["late"])


def test_a_copy_of_the_epoch_gets_no_line_but_a_count_of_epochs_does(tmp_path, caplog, caveats):
    model, _, fleet = start(run_dir=tmp_path)
    trainer = types.SimpleNamespace(begun=0, ended=0)
    epoch = 0
    with fleet:
        for epoch in fleet.epochs(3):
            trainer.epoch = epoch
            trainer.begun += 1
            for x in fleet.batches(X[:2], local_batch=2):
                fleet.backward(model(x).mean())
                fleet.step()
            trainer.ended += 1
    assert {"epoch", "trainer.epoch"} <= set(noted(caveats))
    assert re.findall(r'fleet.register\("(.*?)"', caplog.text) == ["trainer.begun", "trainer.ended"]


def test_the_lines_of_the_message_carry_the_state(tmp_path, caplog):
    def train(steps, lines, **options):
        model, _, fleet = start(**options)
        stopper, criterion, shadow = Stopper(), Criterion(), {"weight": torch.zeros(1, 1)}
        for line in lines:
            exec(
                line, {"fleet": fleet, "stopper": stopper, "criterion": criterion, "shadow": shadow}
            )

        def change():
            stopper.should_stop(model.weight.item())
            criterion.centre = criterion.centre + model.bias.item()
            shadow["weight"] += model.weight.detach()

        run_steps(fleet, model, change, steps)
        return vars(stopper), criterion.centre, shadow

    expected = train(6, [], run_dir=tmp_path / "first")
    lines = re.findall(r"`(fleet\.register.*?)`", caplog.text)
    caplog.clear()
    train(3, lines, run_dir=tmp_path / "second")
    torch.testing.assert_close(train(6, lines, run_dir=tmp_path / "second", resume=True), expected)
    assert not warnings_of(caplog)
