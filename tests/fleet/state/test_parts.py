"""Parts that a script hands over as functions, and what a retried step does to parts."""

import argparse
import copy

import numpy as np
import pytest
import torch
from torch import nn

import shoal
from shoal.errors import UsageError
from tests.printed import list_warnings
from tests.support.threads import ThreadScript, run_workers

X = torch.arange(16.0)[:, None] / 16


def build():
    torch.manual_seed(0)
    model = nn.Linear(1, 1)
    return model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)


def train_with_own_checkpoint_code(world=None, steps=8, **options):
    """Everything changes before the backward pass, where a failure cannot be known yet."""
    model, optimizer = build()
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.9)
    average = copy.deepcopy(model)
    tensors = list(average.state_dict().values())
    arguments = argparse.Namespace(seen=np.zeros(1))
    step = 0

    def save():
        return {
            "model": model.state_dict(),
            "optimizer": optimizer.state_dict(),
            "average": average.state_dict(),
            "arguments": arguments,
            "step": step,
        }

    def load(state):
        nonlocal step, arguments
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
        average.load_state_dict(state["average"])
        arguments, step = state["arguments"], state["step"]

    with shoal.init(model, optimizer, world=world, batch_policy="constant:2", **options) as fleet:
        fleet.register("checkpoint", save=save, load=load)
        for x in fleet.steps(X, local_batch=1 if world else 2, max_steps=steps):
            if fleet.sync_gradients:
                step += 1
                arguments.seen += 2
                for tensor, parameter in zip(tensors, model.parameters(), strict=True):
                    tensor.lerp_(parameter.detach(), 0.5)
                if step > 1:
                    scheduler.step()
            fleet.backward((model(x) - 1).square().mean())
            fleet.step()
    return step, arguments.seen.tolist(), fleet.lr, model.state_dict(), average.state_dict()


def test_functions_carry_a_scripts_own_checkpoint_through_a_resume(tmp_path):
    train_with_own_checkpoint_code(steps=3, run_dir=tmp_path)
    resumed = train_with_own_checkpoint_code(run_dir=tmp_path, resume=True)
    torch.testing.assert_close(resumed, train_with_own_checkpoint_code())


@pytest.mark.parametrize("kill", [0, 3])
def test_functions_carry_it_through_a_retry_and_to_a_joiner(kill):
    script = ThreadScript(kills={0: kill}, joins={2: 5})
    _, survivor, joiner = run_workers(3, train_with_own_checkpoint_code, script)
    expected = train_with_own_checkpoint_code()
    torch.testing.assert_close(survivor, expected)
    torch.testing.assert_close(joiner, expected)


class Annealed(nn.Linear):
    def __init__(self):
        super().__init__(1, 1)
        self.calls = 0

    def forward(self, x):
        self.calls += 1
        return super().forward(x)


@pytest.mark.parametrize("is_plain", [False, True])
def test_a_retried_step_changes_counters_once(is_plain):
    def worker(world):
        model = Annealed()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with shoal.init(model, optimizer, world=world) as fleet:
            count, history = fleet.register("count", 0), fleet.register("history", [])
            for x in fleet.steps(X, local_batch=1, max_steps=6):
                count.value += 1
                history.append(count.value)
                if is_plain:
                    model(x).mean().backward()
                    optimizer.step()
                    optimizer.zero_grad()
                else:
                    fleet.backward(model(x).mean())
                    fleet.step()
        return count.value, history, model.calls

    results = run_workers(2, worker, ThreadScript(kills={0: 3}))
    assert results[1] == (6, [1, 2, 3, 4, 5, 6], 6)


@pytest.mark.parametrize("value", [torch.zeros(2**17), [[0.0] for _ in range(2**8)]])
def test_a_part_that_is_too_large_to_undo_is_named_at_the_retry(value, caplog, monkeypatch):
    monkeypatch.setattr("shoal.fleet.recovery.rollback._MAX_ENTRIES", 2**7)

    def worker(world):
        with shoal.init(*(built := build()), world=world) as fleet:
            large = fleet.register("large", copy.deepcopy(value))
            for x in fleet.steps(X, local_batch=1, max_steps=3):
                large[0] += large[0]
                fleet.backward(built[0](x).mean())
                fleet.step()

    run_workers(2, worker)
    assert list_warnings(caplog) == []
    run_workers(2, worker, ThreadScript(kills={0: 1}))
    assert "Step 1 is retried, and the registered 'large'" in caplog.text


@pytest.mark.parametrize(
    ("arguments", "options", "message"),
    [
        (("a",), {}, "either an object, or two functions"),
        (("a",), {"save": dict}, "either an object, or two functions"),
        (("a", []), {"save": dict, "load": id}, "either an object, or two functions"),
        (("a",), {"save": lambda: (n for n in ()), "load": id}, "holds a generator"),
        (("a", object()), {}, "save=..., load=..."),
        ((nn.Linear(1, 1), "a"), {}, "Expected a name"),
    ],
)
def test_a_wrong_registration_is_refused_at_once(arguments, options, message):
    with shoal.init(*build()) as fleet, pytest.raises(UsageError, match=message):
        fleet.register(*arguments, **options)


def test_a_configuration_whose_getattr_raises_key_error_can_be_registered(tmp_path):
    class Config(dict):
        __getattr__ = dict.__getitem__

    def train(steps, **options):
        with shoal.init(*(built := build()), run_dir=tmp_path, **options) as fleet:
            config = fleet.register("config", Config(step=0))
            for x in fleet.steps(X, local_batch=1, max_steps=steps):
                fleet.backward(built[0](x).mean())
                config["step"] += fleet.step()
        return config.step

    assert (train(2), train(5, resume=True)) == (2, 5)


@pytest.mark.parametrize(("kill", "warns"), [(0, True), (5, False)])
def test_an_average_that_is_updated_before_the_step_ends_is_restored(kill, warns, caplog):
    def worker(world):
        model, optimizer = build()
        with shoal.init(model, optimizer, world=world) as fleet:
            average = fleet.register("average", copy.deepcopy(model))
            average.bias.data.zero_()
            for x in fleet.steps(X, local_batch=1, max_steps=8):
                average.bias.data.add_(1)
                fleet.backward(model(x).mean())
                fleet.step()
        return average.bias.item()

    updates = run_workers(2, worker, ThreadScript(kills={0: kill}))[1]
    assert (updates, "'average' has parameters" in caplog.text) == (8 + warns, warns)


@pytest.mark.parametrize("per_rank", [False, True])
def test_setup_changes_a_part_only_at_the_first_start(tmp_path, per_rank):
    def train(steps, **options):
        model, optimizer = build()
        with shoal.init(model, optimizer, run_dir=tmp_path, **options) as fleet:
            history = fleet.register("history", [], per_rank=per_rank)
            assert fleet.is_primary  # This loads the run's state.
            history.append("start")
            for x in fleet.steps(X, local_batch=1, max_steps=steps):
                fleet.backward(model(x).mean())
                fleet.step()
                history.append(fleet.step_count)
        return history

    train(2)
    assert train(3, resume=True) == ["start", 1, 2, 3]


@pytest.mark.parametrize("is_through_data", [False, True])
@pytest.mark.parametrize("width", [1, 2**20])
def test_setup_changes_the_weights_only_at_the_first_start(tmp_path, is_through_data, width):
    def train(name, steps, **options):
        torch.manual_seed(0)
        model = nn.Linear(1, width)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with shoal.init(model, optimizer, run_dir=tmp_path / name, **options) as fleet:
            assert fleet.is_primary  # This loads the run's state.
            with torch.no_grad():
                (model.weight.data if is_through_data else model.weight).fill_(1)
            for x in fleet.steps(X, local_batch=1, max_steps=steps):
                fleet.backward(model(x).sum())
                fleet.step()
        return model.weight

    train("stopped", 2)
    assert torch.equal(train("stopped", 3, resume=True), train("whole", 3))


LARGE = {
    "entries": ({index: index for index in range(5000)}, lambda part: part.update({0: -1})),
    "array": (np.zeros(70_000), lambda part: part.__setitem__(1, 1.0)),
    "data": (torch.zeros(70_000), lambda part: part.data.add_(1)),
}


@pytest.mark.parametrize(("value", "change"), LARGE.values(), ids=LARGE)
def test_a_large_part_is_named_however_the_step_changes_it(value, change, caplog):
    def worker(world):
        with shoal.init(*(built := build()), world=world) as fleet:
            large = fleet.register("large", copy.deepcopy(value))
            for x in fleet.steps(X, local_batch=1, max_steps=4):
                change(large)
                fleet.backward(built[0](x).mean())
                fleet.step()

    run_workers(2, worker, ThreadScript(kills={0: 2}))
    assert "Step 2 is retried, and the registered 'large'" in caplog.text


def test_a_save_function_may_return_large_and_foreign_arrays(tmp_path):
    def train(steps, **options):
        model, optimizer = build()
        arrays = {"large": np.zeros(70_000), "big-endian": np.zeros(3, ">f4")}
        with shoal.init(model, optimizer, run_dir=tmp_path, **options) as fleet:
            fleet.register("arrays", save=lambda: arrays, load=arrays.update)
            for x in fleet.steps(X, local_batch=1, max_steps=steps):
                fleet.backward(model(x).mean())
                fleet.step()
                for array in arrays.values():
                    array += 1
        return [(array[-1], array.itemsize) for array in arrays.values()]

    train(2)
    assert train(3, resume=True) == [(3, 8), (3, 4)]


class Queue(nn.Linear):
    pointer = 0

    def forward(self, x):
        self.pointer = (self.pointer + 1) % 3
        return super().forward(x)


class CountedLoss(nn.Module):
    def __init__(self):
        super().__init__()
        self.calls = torch.zeros(())

    def forward(self, output):
        self.calls += 1
        return output.mean()

    def get_extra_state(self):
        return self.calls

    def set_extra_state(self, state):
        self.calls.copy_(state)


@pytest.mark.parametrize("kill", [0, 3])
def test_a_retry_restores_an_initial_value_and_extra_state(kill):
    def worker(world):
        model = Queue(1, 1)
        with shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.1), world=world) as fleet:
            loss = fleet.register("loss", CountedLoss())
            for x in fleet.steps(X, local_batch=1, max_steps=5):
                fleet.backward(loss(model(x)))
                fleet.step()
        return model.pointer, loss.calls.item()

    assert run_workers(2, worker, ThreadScript(kills={0: kill}))[1] == (2, 5)


@pytest.mark.slow
def test_a_torchmetrics_meter_keeps_its_sums_through_a_resume(tmp_path):
    from torchmetrics import CatMetric, MetricCollection, SumMetric

    def train(steps, **options):
        model, optimizer = build()
        meters = MetricCollection({"sum": SumMetric(), "twin": SumMetric(), "all": CatMetric()})
        with shoal.init(model, optimizer, run_dir=tmp_path, **options) as fleet:
            fleet.register("meters", meters, per_rank=True)
            for x in fleet.steps(X, local_batch=1, max_steps=steps):
                meters.update(fleet.step_count)
                fleet.backward(model(x).mean())
                fleet.step()
        return {name: value.tolist() for name, value in meters.compute().items()}

    train(3)
    assert train(5, resume=True) == {"sum": 10, "twin": 10, "all": [0, 1, 2, 3, 4]}
